"""Test `raftd chaos`: the proxy between the nodes, and a short run."""

import shutil
from random import Random
from typing import Any

import pytest
import pytest_twisted
from twisted.internet import reactor
from twisted.internet.defer import Deferred
from twisted.internet.endpoints import TCP4ClientEndpoint, connectProtocol
from twisted.internet.protocol import Factory, Protocol

from raftd.lab.chaos.proxy import Proxy
from raftd.protocol.wire.frames import FrameDecoder, frame
from tests.packages.cli.harness import processes_below, run

pytestmark = [pytest.mark.slow, pytest.mark.measured]


class Peer(Protocol):
    """A protocol that records the received frames.

    The Deferred of `wait_for` fires after `count` frames or when the connection is closed.
    """

    transport: Any

    def __init__(self) -> None:
        self.frames: list[bytes] = []
        self.is_closed = False
        self.in_frame = False
        self._decoder = FrameDecoder()
        self._waits: list[tuple[int, Deferred[None]]] = []

    def dataReceived(self, data: bytes) -> None:
        self._decoder.feed(data)
        while (body := self._decoder.next_frame()) is not None:
            self.frames.append(body)
        self.in_frame = self._decoder.is_in_frame
        self._poll()

    def connectionLost(self, reason: object = None) -> None:
        self.is_closed = True
        self._poll()

    def _poll(self) -> None:
        for count, wait in list(self._waits):
            if self.is_closed or len(self.frames) >= count:
                self._waits.remove((count, wait))
                wait.callback(None)

    def wait_for(self, count: int) -> Deferred[None]:
        wait: Deferred[None] = Deferred()
        self._waits.append((count, wait))
        self._poll()
        return wait


class Listener(Factory):
    def __init__(self) -> None:
        self.accepted: Deferred[Peer] = Deferred()

    def buildProtocol(self, addr: object) -> Peer:
        peer = Peer()
        reactor.callLater(0, self.accepted.callback, peer)
        return peer


class Pair:
    """Node 2 (`caller`), connected to node 1 (`callee`) through the proxy."""

    async def __aenter__(self) -> Pair:
        listener = Listener()
        self._ports = [reactor.listenTCP(0, listener, interface="127.0.0.1") for _ in range(2)]
        addresses = {
            node: ("127.0.0.1", port.getHost().port)
            for node, port in zip((1, 2), self._ports, strict=True)
        }
        self.proxy = Proxy(reactor, Random(1), "127.0.0.2", addresses, lambda body: body[0])
        self.caller = await connectProtocol(
            TCP4ClientEndpoint(reactor, "127.0.0.2", addresses[1][1]), Peer()
        )
        self.caller.transport.write(frame(b"\2"))
        self.callee = await listener.accepted
        await self.callee.wait_for(1)
        assert self.callee.frames.pop() == b"\2"
        return self

    async def __aexit__(self, *error: object) -> None:
        self.proxy.close()
        for peer in (self.caller, self.callee):
            peer.transport.abortConnection()
            await peer.wait_for(1_000_000)
        for port in self._ports:
            await port.stopListening()


@pytest_twisted.ensureDeferred
async def test_proxy_forwards_frames_in_order():
    async with Pair() as pair:
        for number in range(50):
            pair.caller.transport.write(frame(b"to %d" % number))
            pair.callee.transport.write(frame(b"from %d" % number))
        await pair.callee.wait_for(50)
        await pair.caller.wait_for(50)
        assert pair.callee.frames == [b"to %d" % number for number in range(50)]
        assert pair.caller.frames == [b"from %d" % number for number in range(50)]


@pytest_twisted.ensureDeferred
async def test_cut_link_keeps_frames_until_heal():
    async with Pair() as pair:
        pair.proxy.cut({(2, 1)}, 60, buffer_frames=True)
        pair.proxy.slow_down({(1, 2)}, 60, (0.01, 0.03))
        for number in range(3):
            pair.caller.transport.write(frame(b"held %d" % number))
            pair.callee.transport.write(frame(b"late %d" % number))
        await pair.caller.wait_for(3)
        assert pair.caller.frames == [b"late 0", b"late 1", b"late 2"]
        assert pair.callee.frames == []
        assert pair.proxy.counts["frames kept"] == 3
        pair.proxy.heal()
        pair.caller.transport.write(frame(b"after"))
        await pair.callee.wait_for(4)
        assert pair.callee.frames == [b"held 0", b"held 1", b"held 2", b"after"]


@pytest_twisted.ensureDeferred
async def test_cut_link_loses_only_whole_frames():
    async with Pair() as pair:
        pair.caller.transport.write(frame(b"one"))
        await pair.callee.wait_for(1)
        pair.proxy.cut({(2, 1)}, 60, buffer_frames=False)
        pair.caller.transport.write(frame(b"two"))
        pair.callee.transport.write(frame(b"two went before this was asked"))
        await pair.caller.wait_for(1)
        while not pair.proxy.counts["frames lost"]:
            await _next_iteration()
        pair.proxy.heal()
        pair.caller.transport.write(frame(b"three"))
        await pair.callee.wait_for(2)
        assert pair.callee.frames == [b"one", b"three"]


@pytest_twisted.ensureDeferred
async def test_connection_breaks_within_a_frame():
    async with Pair() as pair:
        pair.proxy.break_connections((2, 1))
        pair.caller.transport.write(frame(b"never whole"))
        pair.caller.transport.write(frame(b"nothing follows"))
        await pair.callee.wait_for(1)
        await pair.caller.wait_for(1)
        assert (
            pair.callee.frames,
            pair.callee.in_frame,
            pair.callee.is_closed,
            pair.caller.is_closed,
        ) == ([], True, True, True)


@pytest_twisted.ensureDeferred
async def test_longest_of_overlapping_cuts_applies():
    async with Pair() as pair:
        pair.proxy.cut({(2, 1)}, 60, buffer_frames=True)
        pair.proxy.cut({(2, 1)}, 0.01, buffer_frames=True)
        pair.proxy.slow_down({(2, 1)}, 0.01, (0, 0))
        pair.proxy.cut({(1, 2)}, 0.05, buffer_frames=True)
        pair.caller.transport.write(frame(b"held"))
        pair.callee.transport.write(frame(b"held for a moment"))
        await pair.caller.wait_for(1)
        assert (pair.callee.frames, pair.caller.frames) == ([], [b"held for a moment"])


def _next_iteration() -> Deferred[None]:
    turn: Deferred[None] = Deferred()
    reactor.callLater(0, turn.callback, None)
    return turn


@pytest.mark.load
def test_short_run_loses_no_jobs_and_cleans_up(tmp_path, monkeypatch, capsys):
    monkeypatch.setenv("TMPDIR", str(tmp_path))
    for _ in range(3):
        done = run("chaos", "--minutes", "0.12")
        with capsys.disabled():
            print(f"\n{done.stdout}")
        table = {
            line[:40].strip(): line.split()[-1]
            for line in done.stdout.splitlines()
            if line.startswith("  ") and line.strip()
        }
        assert [table[row] for row in ("lost", "phantoms", "out of order", "other problems")] == [
            "0"
        ] * 4, done.stderr
        assert processes_below(tmp_path) == []
        if (
            "inconclusive" not in done.stdout
        ):  # in a short run, all nodes may be down most of the time
            break
        shutil.rmtree(next(tmp_path.iterdir()))
    assert (done.returncode, done.stderr) == (0, "")
    assert int(table["entries committed"].replace(",", "")) > 50
    put, completed, possibly_completed = (
        table[row].replace(",", "")
        for row in (
            "jobs put by Python clients",
            "jobs completed by Python clients",
            "jobs possibly completed",
        )
    )
    assert int(put) == int(completed) + int(possibly_completed) > 50
    assert table["duplicated"] == "0"
    assert int(table["waits checked"]) > 0
    assert int(table["attempts in workflows checked"]) > 0
    assert list(tmp_path.iterdir()) == []
