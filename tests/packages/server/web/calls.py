"""HTTP requests without a connection, to nodes of a simulated cluster."""

from collections.abc import Callable
from typing import Any
from unittest.mock import patch

import msgspec
from twisted.internet.defer import Deferred

from raftd.server.config import Dashboard
from raftd.server.listeners.context import ServerContext
from raftd.server.node.node import Node
from raftd.server.web.auth.cookies import BrowserSessions
from raftd.server.web.auth.csrf import is_cross_site
from raftd.server.web.http import problems
from raftd.server.web.http.openapi import specification
from raftd.server.web.http.routing import Router
from raftd.server.web.http.site import respond
from raftd.server.web.v1.router import v1
from raftd.server.web.v1.tube_listing import TubeTable

JSON = {"Content-Type": "application/json"}

_specifications: dict[tuple[str, ...], bytes] = {}


def _cached_specification(routes) -> bytes:
    """Generate the specification once, because that takes longer than most tests of a route."""
    names = tuple(route.name for route in routes)
    if names not in _specifications:
        _specifications[names] = specification(routes)
    return _specifications[names]


def router_of(
    node: Node, clock: Any, context: ServerContext, sessions: BrowserSessions | None = None
) -> Router:
    """Return a router with all routes of `/v1` for this node."""
    own = sessions if sessions is not None else BrowserSessions(clock, "sim", node.config.node)
    with patch("raftd.server.web.v1.router.specification", _cached_specification):
        return v1(node, clock, context, TubeTable(clock, node.observations), own, Dashboard.FULL)


def begin(call: FakeCall, handler: Any) -> None:
    """Pass a call to its handler, which replies later."""
    Deferred.fromCoroutine(respond(call, handler))


class FakeStream:
    """A substitute for `site.Stream` that records the data."""

    def __init__(self) -> None:
        self.written = b""
        self.unsent = 0
        self.is_aborted = self.is_finished = False

    def write(self, data: bytes) -> None:
        self.written += data

    def abort(self) -> None:
        self.is_aborted = True

    def finish(self) -> None:
        self.is_finished = True

    def take_events(self) -> list[tuple[str, str, dict]]:
        """Return the id, name and data of each event since the last call."""
        parts, self.written = self.written.decode().split("\n\n"), b""
        events = []
        for part in parts:
            fields = dict(
                line.split(": ", 1)
                for line in part.splitlines()
                if ": " in line and not line.startswith("retry")
            )
            if "event" in fields:
                events.append(
                    (fields.get("id", ""), fields["event"], msgspec.json.decode(fields["data"]))
                )
        return events


class FakeCall:
    """A substitute for `site.Call` that records the response as a status and a value."""

    def __init__(
        self, method: str, path: str, body: object = None, headers: dict[str, str] | None = None
    ) -> None:
        self.method = method
        path, _, self.query = path.partition("?")
        self.parts = path.split("/")[1:]
        self.body = (
            body
            if isinstance(body, bytes)
            else msgspec.json.encode(body)
            if body is not None
            else b""
        )
        self.headers = headers if headers is not None else JSON if body is not None else {}
        self.response: tuple[int, object] | None = None
        self.response_headers: dict[str, str] = {}
        self.on_disconnect: Callable[[], None] = lambda: None
        self.on_login_ended: Callable[[], None] = lambda: None
        self.is_open = True
        self.login = None
        self.session = None
        self.transport = None
        #: Called by a test with whether the response was sent completely.
        self.on_sent: Callable[[bool], None] | None = None

    def header(self, name: str) -> str | None:
        return self.headers.get(name)

    def has_any_header(self, names: frozenset[bytes]) -> bool:
        return any(name.lower().encode() in names for name in self.headers)

    @property
    def is_cross_site(self) -> bool:
        return is_cross_site(self.method, self.header, ("queue.example",))

    def reply_json(self, status: int, value: object, headers: dict[str, str] | None = None) -> None:
        if self.is_open:
            self.response, self.response_headers, self.is_open = (
                (status, msgspec.to_builtins(value)),
                headers or {},
                False,
            )

    def reply(
        self, status: int, body: bytes, kind: str = "", headers: dict[str, str] | None = None
    ) -> None:
        self.reply_json(status, msgspec.json.decode(body) if body else None, headers)

    def problem(self, name: str, detail: str = "", headers: dict[str, str] | None = None) -> None:
        self.reply(*problems.encode(self.parts, name, detail, headers or {}))

    def fail(self) -> None:
        self.problem("internal")

    def try_hold(self, size_bytes: int) -> bool:
        return True

    def end_hold(self) -> None:
        pass

    def when_sent(self, on_sent: Callable[[bool], None]) -> None:
        self.on_sent = on_sent

    def stream(
        self, kind: str, producer: object, headers: dict[str, str] | None = None
    ) -> FakeStream | None:
        self.response, self.is_open = (200, None), False
        return FakeStream() if self.method != "HEAD" else None

    def hang_up(self) -> None:
        self.is_open = False
        self.on_disconnect()

    @property
    def problem_name(self) -> str:
        """The name of the problem in the response."""
        assert self.response is not None
        return self.response[1]["type"].partition("#")[2]
