"""The core of a client, connected in memory to a node that the test controls."""

from contextlib import suppress
from random import Random
from typing import Any

from msgspec.structs import replace

from raftd.client.core.core import Core
from raftd.client.core.reservations import Subscription
from raftd.client.retry import Retry
from raftd.protocol.schema import operations
from raftd.protocol.schema import replies as r
from raftd.protocol.schema.levels import FEATURE_LEVEL, MIN_LEVEL
from raftd.protocol.wire import client as w
from raftd.protocol.wire.frames import FrameDecoder
from raftd.raft.messages import Configuration, MemberAddress

PUT = operations.Put("t", [operations.NewJob(1, 0, 1_000, b"x")])


def encode_hello(**fields: int) -> bytes:
    """Return the reply to a hello from a current node, with these changes."""
    hello = w.AttachedHello("c", 1, 65_535, 1, 1, 0, 5_000, 15_000, FEATURE_LEVEL, None, MIN_LEVEL)
    return w.encode_hello(replace(hello, **fields))


class Peer:
    """A client core and its simulated node."""

    def __init__(self, nodes: int = 1) -> None:
        self.core = Core([("node", port + 1) for port in range(nodes)], "", Random(1), Retry())
        self.now_s = 0.0
        self.results: list[Any] = []

    def attach(
        self,
        epoch: int = 1,
        last_id: int = 0,
        session: int = 1,
        level: int = FEATURE_LEVEL,
        kind: type = w.OperationRequest,
    ) -> list[Any]:
        self.core.connected(self.now_s)
        self.core.output()
        self.core.received(
            encode_hello(session=session, epoch=epoch, last_id=last_id, level=level),
            self.now_s,
        )
        return self.sent(kind)

    def sent(self, kind: type = w.OperationRequest) -> list[Any]:
        """Return the requests of a kind that the core has sent since the last call."""
        decoder = FrameDecoder()
        decoder.raise_size_limit()
        decoder.feed(self.core.output())
        found = []
        while (body := decoder.next_frame()) is not None:
            request = w.decode_request(body)
            if isinstance(request, kind):
                found.append(request)
        return found

    def reply(self, id: int, reply: Any) -> None:
        assert self.core.received(w.encode_response(w.Answer(id, 9, reply)), self.now_s)

    def submit(self, what: operations.Operation, within_s: float = 10.0, done: Any = None) -> None:
        self.core.submit(what, self.now_s, self.now_s + within_s, done or self.results.append)

    def later(self, seconds: float) -> bool:
        self.now_s += seconds
        return self.core.tick(self.now_s)


def job(id: int, body: bytes = b"x", ttr_ms: int = 60_000) -> r.Job:
    return r.Job(id, id, "t", body, 1, ttr_ms, 0)


class Subscriber(Peer):
    """A client with a subscription that has received `jobs`."""

    def __init__(self, *jobs):
        super().__init__()
        self.attach()
        self.subscription = Subscription(["t"], 2, lambda: None)
        self.core.subscribe(self.subscription, self.now_s)
        (request,) = self.sent()
        self.reply(request.id, r.Subscribed())
        for number, pushed in enumerate(jobs, 1):
            self.reply(request.id, r.Pushed(number, pushed))

    def take(self):
        return self.core.take(self.subscription, self.now_s)

    def operations(self):
        return [request.what for request in self.sent()]


class FakeNode:
    """A node that announces `members` and answers each put with the job id `job`."""

    def __init__(self, members=(), cluster_id=b"own", job=1):
        addresses = {n: MemberAddress(host, 1, port) for n, (host, port) in enumerate(members, 1)}
        configuration = Configuration(cluster_id, tuple(addresses), addresses=addresses)
        self._members = w.Members("c", 1, True, configuration, 1, 1)
        self.job = job
        self._decoder = FrameDecoder()

    def answer(self, data):
        self._decoder.feed(data)
        return b"".join(map(self._answer_frame, iter(self._decoder.next_frame, None)))

    def _answer_frame(self, body):
        if body.startswith(b"raftd-client"):
            return encode_hello(max_job_size=99, epoch=2)
        request = w.decode_request(body)
        is_put = isinstance(request, w.OperationRequest)
        reply = r.InsertedMany(self.job, 1, False) if is_put else w.Done()
        if isinstance(request, w.MembersRequest):
            reply = self._members
        return w.encode_response(w.Answer(request.id, 1, reply))


def serve_once(server, node, fails):
    """Serve one connection. A node that `fails` stops when it receives the second put."""
    with suppress(OSError), server.accept()[0] as accepted:
        while data := accepted.recv(4096):
            if b"second" in data and fails:
                server.close()
                return
            accepted.sendall(node.answer(data))
