"""The HTTP server: twisted.web with limits on connections, sizes and the duration of requests.

Each complete request is passed to the handler as a `Call`. The handler replies to it once,
immediately or later.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping
from functools import partial
from io import BytesIO
from typing import Any, cast
from urllib.parse import unquote

import msgspec
from twisted.internet.defer import CancelledError, Deferred
from twisted.internet.interfaces import IAddress
from twisted.internet.protocol import connectionDone
from twisted.logger import Logger
from twisted.python.failure import Failure
from twisted.web import http
from twisted.web.http import NO_BODY_CODES

from raftd.jobs.rights import Login
from raftd.limits import MAX_HTTP_BODY_BYTES
from raftd.node.loop import Node
from raftd.server.access import Permissions
from raftd.server.authentication import Authentication
from raftd.server.limiter import ConnectionLimiter
from raftd.server.sockets import unsent, write_at_once
from raftd.server.stats import Counters
from raftd.web import problems
from raftd.web.heads import encode_head
from raftd.web.origin import has_foreign_name, is_cross_site
from raftd.web.sessions import BrowserSession

#: Seconds between checks for a fully sent reply.
SENT_CHECK_S = 0.1
#: Seconds to keep draining a rejected request. If the connection were closed immediately, the
#: client might not receive the reply.
HTTP_LINGER_S = 1.0
#: The maximum time in seconds for receiving a request.
REQUEST_TIMEOUT_S = 10.0
HTTP_IDLE_S = 60
#: The maximum total size in bytes of incomplete request bodies.
MAX_BUFFERED_BODY_BYTES = 64 << 20
#: Bytes allowed in a request body beyond twice the maximum job size. (JSON can double the size of a
#: job.)
HTTP_BODY_SLACK = 64 << 10

JSON = "application/json"
#: The placeholder for a request target without a path, such as `*` or `host:80`.
NO_PATH = "*"


class Call:
    """A request. `parts` are the percent-decoded parts of the path."""

    def __init__(self, request: _Request) -> None:
        self.method: str = request.method.decode("ascii", "replace")
        self.parts = _split_path(request.path)
        #: The raw query string.
        self.query: str = request.uri.partition(b"?")[2].decode("ascii", "replace")
        self.body: bytes = request.content.read() if request.content is not None else b""
        self._headers = {
            name.decode().lower(): values[0].decode("latin-1")
            for name, values in request.requestHeaders.getAllRawHeaders()
        }
        self._is_delivery_checked = False
        self._channel: Channel = request.channel
        self._request: _Request | None = request
        #: The caller's login, if any (`callers.py`).
        self.login: Login | None = None
        #: The browser session, if the login comes from its cookie.
        self.session: BrowserSession | None = None
        #: Called once if the client disconnects before the reply.
        self.on_disconnect: Callable[[], None] = _nothing
        #: Called if the login ends while the call waits or its reply is streamed.
        self.on_login_ended: Callable[[], None] = _nothing
        self._channel.site.open_calls.add(self)
        self._channel.call = self

    @property
    def is_open(self) -> bool:
        """Whether the client is still waiting for a reply."""
        return self._request is not None

    def header(self, name: str) -> str | None:
        """Return the first header with this name. It can contain any bytes."""
        return self._headers.get(name.lower())

    @property
    def is_cross_site(self) -> bool:
        """Whether this is a cross-site request."""
        return is_cross_site(self.method, self.header, self._channel.site.names)

    @property
    def has_foreign_name(self) -> bool:
        """Whether a browser used an unrecognized host name."""
        return has_foreign_name(self.method, self.header, self._channel.site.names)

    def client_disconnected(self) -> None:
        """Call `on_disconnect`, unless the reply has started."""
        if self._take_request() is not None:
            self.on_disconnect()

    def _take_request(self) -> _Request | None:
        """Take the unanswered request, or return None if it was already taken."""
        request, self._request = self._request, None
        self._channel.site.open_calls.discard(self)
        return request

    def reply(
        self, status: int, body: bytes, kind: str = JSON, headers: Mapping[str, str] | None = None
    ) -> None:
        """Reply once. Do nothing if the client has disconnected."""
        request = self._take_request()
        if request is None:
            return
        data = request.begin_reply(status, kind, len(body), headers)
        if self.method != "HEAD" and status not in NO_BODY_CODES:
            data += body
        if self._is_delivery_checked:
            # The reactor reads before it writes, so it detects an earlier disconnect first.
            self._channel.transport.write(data)
        else:
            write_at_once(self._channel.transport, data)
        request.finish()

    def reply_json(
        self, status: int, value: object, headers: Mapping[str, str] | None = None
    ) -> None:
        """Reply with a line of JSON."""
        self.reply(status, msgspec.json.encode(value) + b"\n", headers=headers)

    @property
    def host(self) -> str | None:
        """The source address."""
        return self._channel.host

    @property
    def transport(self) -> Any:
        """The transport of the connection, which provides the client certificate."""
        return self._channel.transport

    @property
    def known_logins(self) -> dict[str | BrowserSession, Login]:
        """Cached logins for this connection, keyed by Authorization header or browser session."""
        return self._channel.known_logins

    def log_in(self, login: Login) -> bool:
        """Log the connection in. Return False if this exceeds the user's connection quota.

        This removes earlier logins, because a proxy can send requests from several users over one
        connection.
        """
        return self._channel.log_in(login)

    def log_refusal(self, reason: str, detail: str = "") -> None:
        """Log and count a rejected call."""
        self._channel.site.log_refusal(self, reason, detail)

    def problem(
        self, name: str, detail: str = "", headers: Mapping[str, str] | None = None
    ) -> None:
        """Reply with an error. `name` is a problem type in `problems.py`."""
        self.reply(
            problems.PROBLEMS[name].status,
            problems.encode(name, detail),
            problems.CONTENT_TYPE,
            headers,
        )
        if name == "not-authorized":
            self.log_refusal(name)

    def fail(self) -> None:
        """Log the current exception and reply with 500."""
        if self._channel.site.limiter.can_log(self.host):
            _log.failure("internal error: returned HTTP 500; the node continues")
        self.problem("internal")

    def when_sent(self, on_sent: Callable[[bool], None]) -> None:
        """Once the reply is sent, call `on_sent` with True if the client was still connected.

        Call this immediately before `reply`. `on_sent` is called in a later reactor iteration. The
        connection is closed if the client reads nothing for too long.
        """
        self._is_delivery_checked = True
        self._channel.when_sent(on_sent)

    def stream(
        self, kind: str, producer: Any, headers: Mapping[str, str] | None = None
    ) -> Stream | None:
        """Start a streamed reply. Return None if the client has disconnected, or for HEAD requests.

        `producer` (an IPushProducer) is paused while the client is reading too slowly, and stopped
        when the client disconnects.
        """
        request = self._take_request()
        if request is None:
            return None
        self.transport.write(request.begin_reply(200, kind, None, headers))
        if self.method == "HEAD":
            request.finish()
            return None
        request.registerProducer(producer, True)
        return Stream(request)


def _nothing() -> None:
    pass


def _split_path(target: bytes) -> list[str]:
    """Return the percent-decoded path segments of a request target in origin or absolute form."""
    if not target.startswith(b"/"):
        scheme, _, rest = target.partition(b"://")
        if scheme not in (b"http", b"https") or not rest:
            return [NO_PATH]
        target = b"/" + rest.partition(b"/")[2]
    path = target[1:].decode("utf-8", "replace")
    return [unquote(part) for part in path.split("/")] if "%" in path else path.split("/")


class Stream:
    """A streamed reply."""

    def __init__(self, request: _Request) -> None:
        self._request = request

    def write(self, data: bytes) -> None:
        self._request.write(data)

    @property
    def unsent(self) -> int:
        """The number of bytes that the client has not received."""
        return unsent(self._request.channel.transport)

    def finish(self) -> None:
        self._request.unregisterProducer()
        self._request.finish()

    def abort(self) -> None:
        self._request.channel.transport.abortConnection()


#: A function that replies to a call, immediately or later.
Handler = Callable[[Call], Awaitable[object]]
_log = Logger("raftd.http")


async def respond(call: Call, handler: Handler) -> None:
    """Call the handler. If it raises an exception, reply with an error."""
    try:
        await handler(call)
    except CancelledError:  # already answered, or the client has disconnected
        pass
    except problems.Rejected as rejected:
        call.problem(rejected.problem, str(rejected), rejected.headers)
    except Exception:
        call.fail()


class _Request(http.Request):
    channel: Any
    content: Any
    path: bytes

    def __init__(self, channel: Any, queued: object = False) -> None:
        super().__init__(channel, queued, parsePOSTFormSubmission=False)

    def gotLength(self, length: int | None) -> None:
        self._max_bytes: int = self.channel.max_body_bytes()
        if length is not None and length > self._max_bytes:
            self._too_large()
        # Above 100 kB, Twisted would use a temporary file, whose descriptor the connection limit
        # does not account for.
        self.content = BytesIO()

    def handleContentChunk(self, data: bytes) -> None:
        self._arrived += len(data)
        self.channel.site.arriving_bytes += len(data)
        if self._arrived > self._max_bytes:
            self._too_large()
        elif self.channel.site.arriving_bytes > MAX_BUFFERED_BODY_BYTES:
            self._refuse(
                "overloaded",
                "too many incomplete requests; try again",
            )
        else:
            super().handleContentChunk(data)

    def _too_large(self) -> None:
        """Reject the request and ignore the rest of its body."""
        self._refuse("too-large", f"the body is larger than {self._max_bytes} bytes")

    def _refuse(self, problem: str, detail: str) -> None:
        if not self._refused:
            self._refused = True
            self._release_body_bytes()
            self.channel.refuse(problem, detail)

    def _release_body_bytes(self) -> None:
        """Release the body's buffer quota."""
        self.channel.site.arriving_bytes -= self._arrived
        self._arrived = 0

    _refused = False
    _arrived = 0

    def process(self) -> None:
        """Handle the complete request. Under load, wait for a later reactor iteration, so that
        heartbeats are not delayed."""
        limiter = self.channel.site.limiter
        if self._refused:
            return
        self._release_body_bytes()
        if limiter.has_time(self.channel.site.clock.seconds()):
            self._serve()
        else:
            limiter.wait(self)

    def begin_reply(
        self, status: int, kind: str, length: int | None, headers: Mapping[str, str] | None
    ) -> bytes:
        """Return the head of the reply, which the caller must send. See `encode_head`."""
        self.channel.site.counters.http_answers[status] += 1
        self.startedWriting = True  # prevents twisted.web from sending its own head
        fields = dict(headers or ())
        if not self.channel.persistent:
            fields["Connection"] = "close"
        has_length = length is not None or "Content-Length" in fields
        if not has_length and self.clientproto == b"HTTP/1.1" and self.method != b"HEAD":
            self.chunked = True
            fields["Transfer-Encoding"] = "chunked"
        return encode_head(self.clientproto, status, kind, length, fields)

    def resume(self) -> None:
        """See `LimitedConnection.resume`."""
        self._serve()

    def hung_up(self, is_gone: bool) -> None:
        """Do nothing: HTTP reads are never paused, so the transport detects disconnects."""

    def connectionLost(self, reason: Failure) -> None:
        if self.channel is not None:
            self.channel.site.limiter.forget(self)
            self._release_body_bytes()
        super().connectionLost(reason)

    def _serve(self) -> None:
        hosts = len(self.requestHeaders.getRawHeaders(b"Host", ()))
        if hosts > 1 or (not hosts and self.clientproto == b"HTTP/1.1"):
            Call(self).problem("bad-request", "the request must have one Host header")
        else:
            Deferred.fromCoroutine(respond(Call(self), self.channel.site.handler))


class Channel(http.HTTPChannel):
    """An HTTP connection."""

    requestFactory = cast(Any, _Request)
    maxHeaders = 100
    listener = "http"
    transport: Any
    site: Site
    host: str | None = None
    _request_timeout_call: Any = None

    def __init__(self) -> None:
        super().__init__()
        self.known_logins: dict[str | BrowserSession, Login] = {}
        #: The newest request.
        self.call: Call | None = None

    def log_in(self, login: Login) -> bool:
        """See `Call.log_in`."""
        self.known_logins.clear()
        is_accepted = self.site.authentication.log_in(self.site.node, login, self)
        if is_accepted:
            self.site.limiter.logged_in(self)
        else:
            self.site.limiter.await_login(self)
        return is_accepted

    def connectionMade(self) -> None:
        super().connectionMade()
        self._peer_address, self._own_address = self.transport.getPeer(), self.transport.getHost()
        self.site.limiter.await_login(self)

    def setTimeout(self, period: float | None) -> Any:
        """Keep the idle timer running during requests, because replacing it is expensive."""
        return super().setTimeout(None if self._is_lost else HTTP_IDLE_S)

    def timeoutConnection(self) -> None:
        if not self._handlingRequest:  # otherwise the reply restarts the timer
            super().timeoutConnection()

    def getPeer(self) -> Any:
        """Return the cached address, because twisted.web reads it for each request."""
        return self._peer_address

    def getHost(self) -> Any:
        """Return the cached address, which saves a system call for each request."""
        return self._own_address

    @property
    def is_login_required(self) -> bool:
        """See `UnauthenticatedConnection.is_login_required`."""
        return self.site.node.has_users

    def check_login(self) -> bool:
        """See `UnauthenticatedConnection.check_login`: each request has its own login."""
        return False

    def abort(self) -> None:
        """See `UnauthenticatedConnection.abort`."""
        self.transport.abortConnection()

    def login_ended(self) -> None:
        """Log the connection out when its login expires or is revoked."""
        self.known_logins.clear()
        self.site.limiter.await_login(self)
        if self.call is not None:
            self.call.on_login_ended()

    _is_receiving = False  # whether a request is incomplete
    _is_lost = False
    _was_all_sent = False  # whether all replies had been sent when the connection was lost
    _is_refused = False
    _dropped = 0  # bytes that arrived before the reply to the current request

    def max_body_bytes(self) -> int:
        return max(MAX_HTTP_BODY_BYTES, self.site.node.max_job_size * 2 + HTTP_BODY_SLACK)

    def when_sent(self, on_sent: Callable[[bool], None]) -> None:
        """See `Call.when_sent`. The first check is in the next iteration, because a disconnect may
        not have been detected yet."""
        self.callLater(0, partial(self._check_sent, on_sent, unsent(self.transport), 0.0))

    def _check_sent(self, on_sent: Callable[[bool], None], before: int, idle_s: float) -> None:
        """Check whether the reply has been sent. `before` is the number of unsent bytes at the last
        check, and `idle_s` the time without progress."""
        now = unsent(self.transport)
        if self._is_lost or not now:
            on_sent(not self._is_lost or self._was_all_sent)
        elif idle_s >= self.site.node.config.limits.no_progress_s and now >= before:
            self.transport.abortConnection()
            on_sent(False)
        else:
            idle_s = idle_s + SENT_CHECK_S if now >= before else 0.0
            self.callLater(SENT_CHECK_S, partial(self._check_sent, on_sent, now, idle_s))

    def dataReceived(self, data: bytes) -> None:
        if self._is_refused:
            return  # ignore the rest of the request until the connection is closed
        if not self._handlingRequest and data.strip():
            self._is_receiving = True
        super().dataReceived(data)
        # Most requests arrive in one piece and need no timer.
        if self._is_receiving and self._request_timeout_call is None:
            self._request_timeout_call = self.callLater(REQUEST_TIMEOUT_S, self._too_slow)

    def lineReceived(self, line: bytes) -> None:
        if self._is_refused:  # the rest of a packet can follow the rejected data
            return
        try:
            super().lineReceived(line)
        except ValueError:  # Content-Length has too many digits for `int`
            self._respondToBadRequestAndDisconnect()

    def rawDataReceived(self, data: bytes) -> None:
        """Drop requests that arrive before the reply to the current request, and close the
        connection after this reply.

        Keep reading in order to detect a disconnect.
        """
        if self._is_refused:
            return
        if not self._handlingRequest:
            super().rawDataReceived(data)
            return
        self.persistent = False
        self._dropped += len(data)
        if self._dropped > MAX_HTTP_BODY_BYTES:
            self.transport.abortConnection()

    def requestDone(self, request: Any) -> None:
        super().requestDone(request)
        if self._waitingForTransport:  # wait until the client has read the reply
            cast(Any, self._networkProducer).pauseProducing()

    def lineLengthExceeded(self, line: bytes) -> None:
        self.refuse("bad-request", "request line or header too long")

    def _respondToBadRequestAndDisconnect(self) -> None:
        self.refuse("bad-request", "invalid HTTP request")

    def _send100Continue(self) -> None:
        if not self._is_refused:
            super()._send100Continue()

    def allContentReceived(self) -> None:
        self._cancel_request_timeout()
        self.site.limiter.renew(self)
        super().allContentReceived()

    def _cancel_request_timeout(self) -> None:
        self._is_receiving = False
        if self._request_timeout_call is not None and self._request_timeout_call.active():
            self._request_timeout_call.cancel()
        self._request_timeout_call = None

    def _too_slow(self) -> None:
        self._request_timeout_call = None
        self.refuse("too-slow", f"the request did not arrive within {REQUEST_TIMEOUT_S:g} s")

    def refuse(self, problem: str, detail: str) -> None:
        """Reject an incomplete request and close the connection."""
        if self._is_refused:
            return
        self._is_refused = True
        self._cancel_request_timeout()
        status = problems.PROBLEMS[problem].status
        body = problems.encode(problem, detail)
        head = encode_head(
            b"HTTP/1.1", status, problems.CONTENT_TYPE, len(body), {"Connection": "close"}
        )
        self.site.counters.http_answers[status] += 1
        self.transport.write(head + body)
        self.callLater(HTTP_LINGER_S, self.transport.loseConnection)

    def connectionLost(self, reason: Failure = connectionDone) -> None:
        self._is_lost = True
        self._was_all_sent = not unsent(self.transport)
        self._cancel_request_timeout()
        self.site.authentication.log_out(self)
        self.site.limiter.logged_in(self)
        super().connectionLost(reason)
        call, self.call = self.call, None
        if call is not None:
            call.client_disconnected()
        self.site.limiter.release(self.host)


class Site(http.HTTPFactory):
    """The HTTP listener. `handler` receives every call. `node` must be set before the reactor
    runs."""

    noisy = False
    protocol = cast(Any, Channel)
    node: Node

    _log = Logger("raftd.http")

    def __init__(
        self,
        clock: Any,
        limiter: ConnectionLimiter,
        counters: Counters,
        authentication: Authentication,
        handler: Handler,
        names: frozenset[str],
    ) -> None:
        """`names` are the cluster's host names, normalized by `origin.host_name`."""
        super().__init__(timeout=HTTP_IDLE_S, reactor=clock)
        self.clock = clock
        self.counters = counters
        self.limiter = limiter
        self.authentication = authentication
        self.handler = handler
        self.names = names
        self.open_calls: set[Call] = set()
        #: The total size of incomplete request bodies.
        self.arriving_bytes = 0

    def log_refusal(self, call: Call, reason: str, detail: str) -> None:
        """See `Call.log_refusal`."""
        self.limiter.refusals["http", reason] += 1
        user = Permissions(self.node, call.login).user
        if self.limiter.can_log(call.host):
            who = f"user {user}" if user else detail or "an unknown user"
            what = f"{call.method} /{'/'.join(call.parts)}"
            if user and detail:
                what += f" ({detail})"
            self._log.info(
                "not authorized: {who} at {host}: {what!r}", who=who, host=call.host, what=what
            )

    def stop(self) -> None:
        """Reply to all open calls with the problem `stopping`."""
        for call in list(self.open_calls):
            call.problem("stopping")

    def buildProtocol(self, addr: IAddress | None) -> Any:
        host = getattr(addr, "host", None)
        if not self.limiter.admit(host):
            self.limiter.refusals["http", "too-many-connections"] += 1
            return None
        channel: Any = super().buildProtocol(addr)
        # twisted.web wraps the channel for protocol negotiation
        inner = getattr(channel, "_channel", channel)
        channel.site = inner.site = self
        inner.host = host
        return channel

    def log(self, request: Any) -> None:
        """Do not write an access log. Use a proxy if you need one."""
