"""Send randomly changed input to the listeners of a node without credentials.

`python -m tests.protocols.fuzzing.unauthenticated --inputs 1000000 --seed 1` uses a new connection
for each input. The cluster has users, so no input may change or disclose anything, raise an
exception, or leave data behind.
"""

import argparse
import sys
import time
from collections import Counter
from random import Random
from typing import Any

from twisted.internet.task import Clock

from raftd.common.limits import MAX_FRAME_BYTES
from raftd.protocol.wire import client as w
from raftd.protocol.wire.frames import frame
from raftd.server.listeners.auth.authentication import Authentication
from raftd.server.web.auth.authenticate import RequestAuthenticator
from raftd.server.web.auth.cookies import BrowserSessions
from raftd.server.web.http.site import HttpRequest, Site
from tests.packages.server.listeners.harness import Listener, Listeners, make_users
from tests.packages.server.web.calls import router_of
from tests.protocols.fuzzing.__main__ import peak_bytes
from tests.protocols.fuzzing.mutate import load_corpus, mutate

HIDDEN_BODY = b"confidential content"
TOKEN = "raftd-none-of-theirs"
_REQUESTS = [
    b"GET /v1/stats HTTP/1.1\r\nHost: a\r\nAuthorization: Bearer raftd-x\r\n\r\n",
    b"GET /v1/jobs/1 HTTP/1.1\r\nHost: a\r\nAuthorization: Basic cm9vdDpyYWZ0ZC14\r\n\r\n",
    b"POST /v1/tubes/t/jobs HTTP/1.1\r\nHost: a\r\n"
    + b"Content-Type: application/json\r\nContent-Length: 12\r\n\r\n"
    + b'{"body":"x"}',
    b"POST /v1/reserve HTTP/1.1\r\nHost: a\r\n"
    + b"Content-Type: application/json\r\nContent-Length: 15\r\n\r\n"
    + b'{"tubes":["t"]}',
    b"DELETE /v1/session HTTP/1.1\r\nHost: a\r\nCookie: raftd-1=x\r\nRaftd-Page: y\r\n\r\n"
    + b"GET /v1/session HTTP/1.1\r\nHost: a\r\n\r\n",
    b'GET /v1/backup HTTP/1.1\r\nHost: a\r\nCookie: __Host-raftd-1=x; a="b\r\n\r\n'
    + b"GET /v1/series HTTP/1.1\r\nHost: a\r\nCookie: raftd-1=\r\n\r\n",
    b"GET /metrics HTTP/1.1\r\nHost: a\r\nAuthorization: Digest x\r\n\r\n"
    + b"GET /events HTTP/1.1\r\nHost: a\r\n\r\n",
]
_COMMANDS = [
    b"auth root x\r\nput 0 0 60 1\r\nx\r\n",
    b"reserve\r\n",
    b"peek 1\r\nauth root raftd-x\r\nstats\r\n",
    b"list-tubes\r\nquit\r\n",
]


class FuzzedNode:
    """A node with a job and a user, and its listeners."""

    def __init__(self) -> None:
        self.listeners = Listeners(1)
        self.cluster = self.listeners.cluster
        self.node = self.cluster[1]
        self._prepare()
        clock: Any = self.cluster.scheduler
        self.authentication = Authentication(clock)
        context = self.listeners.context[1]
        sessions = BrowserSessions(clock, "sim", 1)
        self._callers = RequestAuthenticator(self.node, clock, self.authentication, sessions)
        self._router = router_of(self.node, clock, context, sessions)
        limiter = self.listeners.limiter[1]
        self._http_clock = Clock()
        self._site = Site(
            self._http_clock,
            limiter,
            context,
            self.authentication,
            self._respond,
            frozenset("a"),
        )
        self._site.node = self.node
        self.before = self.state()

    def _prepare(self) -> None:
        producer = self.listeners.line()
        producer.send(
            b"use hidden-tube\r\nput 0 0 60 %d\r\n%b\r\n" % (len(HIDDEN_BODY), HIDDEN_BODY)
        )
        producer.hang_up()
        self.cluster.run(100)
        make_users(self.listeners, TOKEN)

    async def _respond(self, call: HttpRequest) -> None:
        await self._callers.authenticate(call)
        if not await self._router.handles(call):
            call.reply_json(404, {})

    def state(self) -> list[object]:
        machine = self.node.machine
        users = [(user.name, list(user.tokens)) for user in machine.access.users.values()]
        sessions = [
            len(machine.clients.sessions),
            sum(len(row.sessions) for row in machine.gateways.values()),
        ]
        return [
            sorted(machine.jobs),
            sorted(machine.tubes),
            users,
            len(machine.access.records),
            sessions,
        ]

    def send(self, name: str, data: bytes, ms: float) -> bytes:
        if name == "http":
            listener = Listener(self.cluster, self._site.buildProtocol(None))
        else:
            listener = self.listeners.line() if name == "line" else self.listeners.client()
        reply = listener.send(data, ms)
        self._http_clock.advance(ms / 1_000)
        if not listener.is_closed or listener.protocol is not None:
            listener.hang_up()
        return reply + listener.wait(0)


def run(inputs: int, seed: int) -> Counter[str]:
    """Return the number of inputs for each listener. Raises AssertionError with the input."""
    random = Random(seed)
    corpus = load_corpus()
    hellos = [data for data in corpus["client"] if data.startswith(b"raftd")]
    hellos += [
        w.encode_hello(w.SessionHello("sim", b"t" * 16, "x", "raftd-x"))[4:],
        w.encode_hello(w.ClientHello("sim"))[4:],
    ]
    parts = {"line": corpus["line"] + _COMMANDS, "client": hellos, "http": _REQUESTS}
    target = FuzzedNode()
    counts: Counter[str] = Counter()
    peak = 0
    for number in range(inputs):
        name = random.choice(("line", "line", "client", "client", "http"))
        examples = parts[name]
        data = mutate(random.choice(examples), examples, random)
        if name == "client":
            data = frame(data[:8_000]) + random.choice([b"", *map(frame, corpus["client"][:5])])
        try:
            reply = target.send(name, data, 1 if number % 50 else 50)
        except Exception as error:  # every exception is a bug
            raise AssertionError(
                f"{name}: {type(error).__name__}: {error}, for {data.hex()}"
            ) from error
        assert b"HTTP/1.1 500" not in reply, f"{name}: a bug: {data.hex()}"
        assert HIDDEN_BODY not in reply, f"{name}: {data.hex()}"
        assert b"hidden-tube" not in reply or b"hidden-tube" in data, f"{name}: {data.hex()}"
        counts[name] += 1
        if number == min(1_000, inputs // 2):
            peak = peak_bytes()
    target.cluster.run(60_000)
    assert target.state() == target.before
    assert not any(target.node.pending.values()), target.node.pending
    assert peak_bytes() - peak <= MAX_FRAME_BYTES, (
        f"{peak_bytes() - peak:,} additional bytes of memory"
    )
    return counts


def main() -> None:
    parser = argparse.ArgumentParser(
        description="Test listeners with random input without credentials."
    )
    parser.add_argument("--inputs", type=int, default=1_000_000)
    parser.add_argument("--seed", type=int, default=1)
    options = parser.parse_args()
    started = time.monotonic()
    try:
        counts = run(options.inputs, options.seed)
    except AssertionError as error:
        sys.exit(str(error)[:4_000])
    print(
        f"{dict(counts)}, seed {options.seed}: nothing changed or disclosed; "
        f"{time.monotonic() - started:.0f} s"
    )


if __name__ == "__main__":
    main()
