"""The HTTP server: connections, with limits on their number, buffers and durations.

Each complete request is passed to the handler as an `HttpRequest`. The handler replies to it once,
immediately or later.
"""

from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass, field
from functools import partial
from urllib.parse import unquote

import msgspec
from twisted.internet.defer import CancelledError, Deferred
from twisted.internet.interfaces import IAddress, IPushProducer
from twisted.internet.protocol import Protocol, ServerFactory, connectionDone
from twisted.logger import Logger
from twisted.python.failure import Failure
from twisted.web.http import NO_BODY_CODES, toChunk
from zope.interface import implementer

from raftd.common.clock import Clock, DelayedCall, cancel_if_active
from raftd.common.limits import MAX_HTTP_BODY_BYTES
from raftd.protocol.schema.users import Login
from raftd.server.listeners.auth.authentication import Authentication
from raftd.server.listeners.auth.read_permissions import Permissions
from raftd.server.listeners.client_limits import ConnectionLimiter
from raftd.server.listeners.context import ServerContext
from raftd.server.listeners.runtime.sockets import SocketTransport, tune, unsent, write_immediately
from raftd.server.node.node import Node
from raftd.server.web.auth.cookies import BrowserSession
from raftd.server.web.auth.csrf import BROWSER_HEADERS, has_unknown_host, is_cross_site
from raftd.server.web.http import problems
from raftd.server.web.http.parser import RequestParser
from raftd.server.web.http.response_head import encode_head

#: Seconds between checks for a fully sent reply.
SENT_CHECK_S = 0.1
#: Seconds to keep draining a rejected request. If the connection were closed immediately, the
#: client might not receive the reply.
HTTP_LINGER_S = 1.0
#: The maximum time in seconds for receiving a request.
REQUEST_TIMEOUT_S = 10.0
HTTP_IDLE_S = 60
#: Seconds after which an idle connection that has not closed is aborted.
_CLOSE_TIMEOUT_S = 15
#: The maximum total size in bytes of incomplete request bodies.
MAX_BUFFERED_BODY_BYTES = 64 << 20
#: Bytes allowed in a request body beyond twice the maximum job size. (JSON can double the size of a
#: job.)
HTTP_BODY_SLACK = 64 << 10

JSON = "application/json"
#: The placeholder for a request target without a path, such as `*` or `host:80`.
NO_PATH = "*"
_HTTP_1_1 = b"HTTP/1.1"


class HttpRequest:
    """A request. `parts` are the percent-decoded path segments."""

    def __init__(self, channel: SiteConnection, request: RequestParser) -> None:
        assert request.headers is not None
        path, _, query = request.target.decode("utf-8", "replace").partition("?")
        self.method = request.method.decode()
        self.parts = _split_path(path)
        #: The raw query string.
        self.query = query
        self.body = bytes(request.body)
        self.channel = channel
        #: The transport of the connection, which provides the client certificate.
        self.transport = channel.transport
        #: Whether the client is still waiting for a reply.
        self.is_open = True
        self._headers = request.headers
        self._may_be_browser = self.has_any_header(BROWSER_HEADERS)
        self._is_delivery_checked = False
        #: The caller's login, if any (`web/auth/authenticate.py`).
        self.login: Login | None = None
        #: The browser session, if the login comes from its cookie.
        self.session: BrowserSession | None = None
        #: Called once if the client disconnects before the reply.
        self.on_disconnect: Callable[[], None] = do_nothing
        #: Called if the login expires or is revoked during a long poll or a streamed reply.
        self.on_login_ended: Callable[[], None] = do_nothing

    def header(self, name: str) -> str | None:
        """Return the first value of a header, decoded as Latin-1 but not validated, or None."""
        value = self._headers.get(name.lower().encode())
        return None if value is None else value.decode("latin-1").rstrip(" \t")

    def has_any_header(self, names: frozenset[bytes]) -> bool:
        """Return whether the request has one of these headers, whose names are in lowercase."""
        return not names.isdisjoint(self._headers)

    @property
    def is_cross_site(self) -> bool:
        return self._may_be_browser and is_cross_site(
            self.method, self.header, self.channel.site.names
        )

    @property
    def has_unknown_host(self) -> bool:
        """Whether a browser used an unrecognized host name."""
        return self._may_be_browser and has_unknown_host(
            self.method, self.header, self.channel.site.names
        )

    def reply(
        self, status: int, body: bytes, kind: str = JSON, headers: Mapping[str, str] | None = None
    ) -> None:
        """Send the reply, unless one was already sent or the client has disconnected."""
        if not self.is_open:
            return
        self.is_open = False
        data = self.channel.begin_reply(status, kind, len(body), headers or {})
        if self.method != "HEAD" and status not in NO_BODY_CODES:
            data += body
        if self._is_delivery_checked:
            # Queue the write, so that the reactor can first detect a client that has disconnected.
            self.transport.write(data)
        else:
            write_immediately(self.transport, data)
        self.channel.count_write(len(data))
        self.channel.finish_reply()

    def try_hold(self, size_bytes: int) -> bool:
        """Return whether an incomplete reply of `size_bytes` can grow. If so, it counts toward the
        node's budget for replies until `end_hold` is called."""
        site = self.channel.site
        return site.limiter.replies.try_hold(self.channel, size_bytes, site.node)

    def end_hold(self) -> None:
        """Undo `try_hold`."""
        self.channel.site.limiter.replies.end_hold(self.channel)

    def reply_json(
        self, status: int, value: object, headers: Mapping[str, str] | None = None
    ) -> None:
        """Reply with a line of JSON."""
        self.reply(status, msgspec.json.encode(value) + b"\n", headers=headers)

    def log_refusal(self, reason: str, detail: str = "") -> None:
        """Log and count a rejected request."""
        site, host = self.channel.site, self.channel.host
        site.limiter.refusals["http", reason] += 1
        if site.limiter.can_log(host):
            user = Permissions(site.node, self.login).user
            request = f"{self.method} /{'/'.join(self.parts)}"
            _log.info(
                "not authorized: {client} at {host}: {request!r}",
                client=f"user {user}" if user else detail or "an unknown user",
                host=host,
                request=f"{request} ({detail})" if user and detail else request,
            )

    def problem(
        self, name: str, detail: str = "", headers: Mapping[str, str] | None = None
    ) -> None:
        """Reply with an error. `name` is a problem type in `problems.py`."""
        self.reply(*problems.encode(self.parts, name, detail, headers or {}))
        if name == "not-authorized":
            self.log_refusal(name)

    def fail(self) -> None:
        """Log the current exception and reply with 500."""
        if self.channel.site.limiter.can_log(self.channel.host):
            _log.failure("internal error: returned HTTP 500; the node is still running")
        self.problem("internal")

    def when_sent(self, on_sent: Callable[[bool], None]) -> None:
        """Once the reply is sent, call `on_sent` with True if the client was still connected.

        Call this immediately before `reply`. `on_sent` is called in a later reactor iteration. The
        connection is closed if the client reads nothing for too long.
        """
        self._is_delivery_checked = True
        self.channel.when_sent(on_sent)

    def stream(
        self, kind: str, producer: IPushProducer, headers: Mapping[str, str] | None = None
    ) -> StreamedReply | None:
        """Start a streamed reply. Return None if the client has disconnected, or for HEAD requests.

        `producer` is paused while the client is reading too slowly, and stopped when the client
        disconnects.
        """
        if not self.is_open:
            return None
        self.is_open = False
        channel, fields, has_body = self.channel, dict(headers or ()), self.method != "HEAD"
        is_chunked = has_body and "Content-Length" not in fields and channel.version == _HTTP_1_1
        if is_chunked:
            fields["Transfer-Encoding"] = "chunked"
        self.transport.write(channel.begin_reply(200, kind, None, fields))
        if not has_body:
            channel.finish_reply()
            return None
        channel.producer = producer
        return StreamedReply(channel, is_chunked)


def do_nothing() -> None:
    pass


def _split_path(target: str) -> list[str]:
    """Return the percent-decoded segments of a path, or of an absolute URL without a query."""
    if not target.startswith("/"):
        scheme, _, rest = target.partition("://")
        if scheme not in ("http", "https") or not rest:
            return [NO_PATH]
        target = "/" + rest.partition("/")[2]
    parts = target[1:].split("/")
    return [unquote(part) for part in parts] if "%" in target else parts


class StreamedReply:
    def __init__(self, channel: SiteConnection, is_chunked: bool) -> None:
        self._channel = channel
        self._is_chunked = is_chunked

    def write(self, data: bytes) -> None:
        if data:  # an empty chunk would end the reply
            self._channel.transport.write(b"".join(toChunk(data)) if self._is_chunked else data)
            self._channel.count_write(len(data))

    @property
    def unsent(self) -> int:
        """The number of buffered bytes that have not been sent yet."""
        return unsent(self._channel.transport)

    def finish(self) -> None:
        if self._is_chunked:
            self._channel.transport.write(b"".join(toChunk(b"")))
        self._channel.finish_reply()

    def abort(self) -> None:
        self._channel.abort()


#: A function that replies to a request, immediately or later.
Handler = Callable[[HttpRequest], Awaitable[object]]
_log = Logger("raftd.http")


async def respond(call: HttpRequest, handler: Handler) -> None:
    """Call the handler. If it raises an exception, reply with an error."""
    try:
        await handler(call)
    except CancelledError:  # already answered, or the client has disconnected
        pass
    except problems.Rejected as rejected:
        call.problem(rejected.problem, str(rejected), rejected.headers)
    except Exception:
        call.fail()


@implementer(IPushProducer)
class SiteConnection(Protocol):
    """An HTTP connection from the address `host`, which serves one request at a time."""

    listener = "http"
    transport: SocketTransport

    def __init__(self, site: Site, host: str | None) -> None:
        self.site = site
        self.host = host
        #: Cached logins, keyed by Authorization header or browser session.
        self.known_logins: dict[str | BrowserSession, Login] = {}
        #: The most recent request and its HTTP version.
        self.call: HttpRequest | None = None
        self.version = _HTTP_1_1
        #: The producer of the reply that is being streamed.
        self.producer: IPushProducer | None = None
        self._clock = site.clock
        self._incoming: RequestParser | None = None  # the request that is incomplete
        self._buffered_bytes = 0  # its share of `Site.buffered_body_bytes`
        self._request_timer: DelayedCall | None = None
        self._idle_timer: DelayedCall | None = None
        self._replied_s = site.clock.seconds()
        self._has_valid_host = False
        self._is_replying = False  # whether the reply to a complete request is unfinished
        self._is_persistent = True
        self._is_refused = False
        self._is_closing = False  # whether the connection closes once its output is sent
        self._is_output_full = False
        self._is_lost = False
        self._is_cut_off = False  # whether the connection was aborted with an unsent reply
        self._was_all_sent = False  # whether all replies had been sent when the connection was lost
        self._dropped = 0  # bytes of pipelined requests that were discarded

    # -- requests -----------------------------------------------------------------------------

    def connectionMade(self) -> None:
        tune(self.transport)
        self.transport.registerProducer(self, True)
        self._idle_timer = self._clock.callLater(HTTP_IDLE_S, self._close_if_idle)
        self.site.channels.add(self)
        self.site.limiter.start_login_timeout(self)

    def dataReceived(self, data: bytes) -> None:
        if self._is_refused or self._is_closing:
            return
        if self._is_replying:
            self._drop_pipelined(data)
            return
        if (request := self._incoming) is None:
            if not data.strip():  # some clients send a line break after a body
                return
            max_bytes = max(MAX_HTTP_BODY_BYTES, self.site.node.max_job_size * 2 + HTTP_BODY_SLACK)
            request = RequestParser(max_bytes)
        had_head = request.headers is not None
        try:
            is_complete = request.feed(data)
        except problems.Rejected as rejected:
            self._refuse(request, rejected.problem, str(rejected))
            return
        if is_complete:
            self._request_received(request)
        else:
            self._wait_for_rest(request, had_head)

    def _drop_pipelined(self, data: bytes) -> None:
        """Close the connection after the current reply. Keep reading to detect a disconnect."""
        self._is_persistent = False
        self._dropped += len(data)
        if self._dropped > MAX_HTTP_BODY_BYTES:
            self.transport.abortConnection()

    def _wait_for_rest(self, request: RequestParser, had_head: bool) -> None:
        """Keep an incomplete request. Most requests arrive in one piece, and need no timer."""
        if self._incoming is None:
            self._incoming = request
            detail = f"the request did not arrive within {REQUEST_TIMEOUT_S:g} s"
            self._request_timer = self._clock.callLater(
                REQUEST_TIMEOUT_S, self._refuse, request, "too-slow", detail
            )
        self.site.buffered_body_bytes += len(request.body) - self._buffered_bytes
        self._buffered_bytes = len(request.body)
        if request.body and self.site.buffered_body_bytes > MAX_BUFFERED_BODY_BYTES:
            self._refuse(request, "overloaded", "too many incomplete requests; try again")
        elif not had_head and request.expects_continue:
            self.transport.write(b"HTTP/1.1 100 Continue\r\n\r\n")

    def _stop_waiting(self) -> None:
        """Undo `_wait_for_rest`."""
        cancel_if_active(self._request_timer)
        self.site.buffered_body_bytes -= self._buffered_bytes
        self._incoming, self._request_timer, self._buffered_bytes = None, None, 0

    def _refuse(self, request: RequestParser, problem: str, detail: str) -> None:
        """Reject the request, ignore further data and close the connection."""
        self._is_refused = True
        self._stop_waiting()
        parts = _split_path(request.target.decode("utf-8", "replace").partition("?")[0])
        status, body, kind, headers = problems.encode(
            parts, problem, detail, {"Connection": "close"}
        )
        self.transport.write(self.begin_reply(status, kind, len(body), headers) + body)
        self._clock.callLater(HTTP_LINGER_S, self._close)

    def _request_received(self, request: RequestParser) -> None:
        """Handle a complete request. Under load, wait for a later reactor iteration, so that
        heartbeats are not delayed."""
        if self._incoming is not None:
            self._stop_waiting()
        self.call, self.version = HttpRequest(self, request), request.version
        self._is_replying, self._is_persistent = True, request.is_persistent
        self._has_valid_host = request.has_valid_host
        limiter = self.site.limiter
        limiter.restart_login_timeout(self)
        if limiter.has_time_budget(self._clock.seconds()):
            self.resume()
        else:
            limiter.wait(self)

    def resume(self) -> None:
        """See `LimitedConnection.resume`."""
        assert self.call is not None
        if self._has_valid_host:
            Deferred.fromCoroutine(respond(self.call, self.site.handler))
        else:
            self.call.problem("bad-request", "the request must have exactly one Host header")

    def hung_up(self, is_gone: bool) -> None:
        """Do nothing: reads continue during a request, so the transport detects disconnects."""

    # -- replies ------------------------------------------------------------------------------

    def begin_reply(
        self, status: int, kind: str, length: int | None, headers: Mapping[str, str]
    ) -> bytes:
        """Return the status line and headers, which the caller must send. See `encode_head`."""
        self.site.context.counters.http_replies[status] += 1
        if not self._is_persistent:
            headers = {**headers, "Connection": "close"}
        return encode_head(self.version, status, kind, length, headers)

    def count_write(self, size_bytes: int) -> None:
        """Charge a write to the node's budget for replies if the transport's buffer is full."""
        if self._is_output_full and not (self._is_lost or self._is_cut_off):
            self.site.limiter.replies.charge(self, size_bytes, self.site.node)

    def finish_reply(self) -> None:
        """Read the next request, or close the connection if it is not persistent."""
        self._is_replying, self.producer = False, None
        self._replied_s = self._clock.seconds()
        if not self._is_persistent:
            self._close()
        elif self._is_output_full:  # wait until the client has read the reply
            self.transport.pauseProducing()

    def pauseProducing(self) -> None:
        """Pause while the transport's buffer is full."""
        self._is_output_full = True
        if self.producer is not None:
            self.producer.pauseProducing()
        if not self._is_replying:
            self.transport.pauseProducing()

    def resumeProducing(self) -> None:
        self._is_output_full = False
        self.site.limiter.replies.release(self)
        if self.producer is not None:
            self.producer.resumeProducing()
        elif not self._is_replying:
            self.transport.resumeProducing()

    def stopProducing(self) -> None:
        producer, self.producer = self.producer, None
        if producer is not None:
            producer.stopProducing()

    def when_sent(self, on_sent: Callable[[bool], None]) -> None:
        """See `HttpRequest.when_sent`. The first check follows the next poll, which detects a
        disconnect and writes the reply."""
        self._is_cut_off = self._is_cut_off or self._unsent_at_close is not None
        check = partial(self._check_sent, on_sent, unsent(self.transport), 0.0)
        # One timer can precede that poll.
        self._clock.callLater(0, partial(self._clock.callLater, 0, check))

    @property
    def _unsent_at_close(self) -> int | None:
        """See `SecureTransport`. None without TLS."""
        return getattr(self.transport, "unsent_at_close", None)

    def _check_sent(self, on_sent: Callable[[bool], None], before: int, idle_s: float) -> None:
        """Check whether the reply has been sent. `before` is the number of unsent bytes at the last
        check, and `idle_s` the time without progress."""
        now = unsent(self.transport)
        if self._is_cut_off:
            on_sent(False)
        elif self._unsent_at_close is not None:
            on_sent(not self._unsent_at_close)
        elif self._is_lost or not now:
            on_sent(not self._is_lost or self._was_all_sent)
        elif idle_s >= self.site.node.config.limits.no_progress_s and now >= before:
            self.transport.abortConnection()
            on_sent(False)
        else:
            idle_s = idle_s + SENT_CHECK_S if now >= before else 0.0
            self._clock.callLater(SENT_CHECK_S, partial(self._check_sent, on_sent, now, idle_s))

    # -- logins -------------------------------------------------------------------------------

    def log_in(self, login: Login) -> bool:
        """Log the connection in. Return False if this exceeds the user's connection quota.

        This removes earlier logins, because a proxy can send requests from several users over one
        connection.
        """
        self.known_logins.clear()
        is_accepted = self.site.authentication.log_in(self.site.node, login, self)
        if is_accepted:
            self.site.limiter.cancel_login_timeout(self)
        else:
            self.site.limiter.start_login_timeout(self)
        return is_accepted

    @property
    def is_login_required(self) -> bool:
        """See `UnauthenticatedConnection.is_login_required`."""
        return self.site.node.has_users

    def check_login(self) -> bool:
        """Return False, because HTTP requests are authenticated individually."""
        return False

    def login_ended(self) -> None:
        """Log the connection out when its login expires or is revoked."""
        self.known_logins.clear()
        self.site.limiter.start_login_timeout(self)
        if self.call is not None:
            self.call.on_login_ended()

    # -- the end of the connection ------------------------------------------------------------

    def _close_if_idle(self) -> None:
        """Close an idle connection. Moving the timer after each reply would be slower."""
        is_busy = self._is_replying or self._incoming is not None
        rest_s = HTTP_IDLE_S - (0 if is_busy else self._clock.seconds() - self._replied_s)
        if rest_s > 0:
            self._idle_timer = self._clock.callLater(rest_s, self._close_if_idle)
        else:
            self._idle_timer = self._clock.callLater(_CLOSE_TIMEOUT_S, self.abort)
            self._close()

    def _close(self) -> None:
        """Close the connection after all data has been sent."""
        if not (self._is_closing or self._is_lost):
            self._is_closing = True
            self.transport.unregisterProducer()
            self.transport.loseConnection()

    def abort(self) -> None:
        """See `UnauthenticatedConnection.abort`."""
        self._is_cut_off = self._is_cut_off or unsent(self.transport) > 0
        self.transport.abortConnection()

    def connectionLost(self, reason: Failure = connectionDone) -> None:
        self._is_lost = True
        self._was_all_sent = not unsent(self.transport)
        self._stop_waiting()
        cancel_if_active(self._idle_timer)
        self.site.authentication.log_out(self)
        self.site.limiter.cancel_login_timeout(self)
        self.site.limiter.forget(self)
        self.site.limiter.replies.release(self)
        self.site.channels.discard(self)
        self.stopProducing()
        # Break the reference cycles, because they may never be collected (`garbage_collector.py`).
        call, self.call, self._idle_timer = self.call, None, None
        if call is not None and call.is_open:
            call.is_open = False
            call.on_disconnect()
        self.site.limiter.release(self.host)


@dataclass(eq=False)
class Site(ServerFactory):
    """The HTTP listener. `handler` receives every request. `node` must be set before the reactor
    runs."""

    noisy = False

    clock: Clock
    limiter: ConnectionLimiter
    context: ServerContext
    authentication: Authentication
    handler: Handler
    #: The cluster's host names, normalized by `csrf.host_name`.
    names: frozenset[str]
    node: Node = field(init=False, repr=False)
    channels: set[SiteConnection] = field(default_factory=set)
    #: The total size of incomplete request bodies.
    buffered_body_bytes: int = 0

    def stop(self) -> None:
        """Reply to all pending requests with a `stopping` error."""
        for channel in list(self.channels):
            self.limiter.forget(channel)
            if channel.call is not None:
                channel.call.problem("stopping")

    def buildProtocol(self, addr: IAddress | None) -> SiteConnection | None:
        host = getattr(addr, "host", None)
        if not self.limiter.admit(host):
            self.limiter.refusals["http", "too-many-connections"] += 1
            return None
        return SiteConnection(self, host)
