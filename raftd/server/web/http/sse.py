"""Server-sent events: the parts that `/events` and `/summary` share."""

from collections.abc import Callable
from typing import Any

import msgspec
from twisted.internet.interfaces import IPushProducer
from zope.interface import implementer

from raftd.server.listeners.auth.read_permissions import Permissions
from raftd.server.node.node import Node
from raftd.server.web.http.problems import Rejected
from raftd.server.web.http.site import HttpRequest, StreamedReply

EVENT_STREAM = "text/event-stream"


def check_stream_request(call: HttpRequest, is_full: bool) -> None:
    """Raise Rejected if the request cannot start a stream. `is_full` means that the maximum number
    of streams is open."""
    if call.method not in ("GET", "HEAD"):
        raise Rejected("no-such-method", headers={"Allow": "GET, HEAD"})
    # Another site cannot read the stream, but the stream would count toward the limit.
    if call.is_cross_site and (call.header("Origin") or call.header("Sec-Fetch-Site")):
        raise Rejected("cross-site")
    if is_full:
        raise Rejected("too-many-streams")


def encode_event(name: str, fields: object, id: str = "") -> bytes:
    head = f"id: {id}\n" if id else ""
    return f"{head}event: {name}\ndata: ".encode() + msgspec.json.encode(fields) + b"\n\n"


@implementer(IPushProducer)
class Subscriber:
    """A client of an event stream. `on_closed` receives the subscriber when its stream ends."""

    stream: StreamedReply

    def __init__(self, node: Node, call: HttpRequest, on_closed: Callable[[Any], None]) -> None:
        self.permissions = Permissions(node, call.login)
        self.is_open = False
        self._node = node
        self._session = call.session
        self._on_closed = on_closed
        self._is_paused = False

    def start(self, call: HttpRequest) -> bool:
        """Start the reply. Return False if the client has disconnected, or for HEAD requests."""
        # Without this header, nginx holds the events back until its buffer is full.
        stream = call.stream(f"{EVENT_STREAM}; charset=utf-8", self, {"X-Accel-Buffering": "no"})
        if stream is not None:
            self.stream, self.is_open = stream, True
            stream.write(b"retry: 1000\n\n")
        return self.is_open

    @property
    def is_logged_in(self) -> bool:
        """Whether the login and the browser session, if any, are still valid."""
        if not self._node.has_users:
            return True
        if self._session is not None:
            return self._session.is_valid(self._node)
        return self.permissions.user is not None

    def end(self) -> None:
        """End the stream if it is open."""
        if self.is_open:
            self.stopProducing()
            self.stream.finish()

    def pauseProducing(self) -> None:
        self._is_paused = True

    def resumeProducing(self) -> None:
        self._is_paused = False

    def stopProducing(self) -> None:
        if self.is_open:
            self.is_open = False
            self._on_closed(self)
