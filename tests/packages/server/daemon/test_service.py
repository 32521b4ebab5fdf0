"""The service on the real reactor, with real sockets and files."""

import subprocess
import sys
from typing import Any

import pytest
import pytest_twisted
from twisted.internet import reactor
from twisted.internet.defer import Deferred
from twisted.internet.endpoints import TCP4ClientEndpoint, connectProtocol
from twisted.internet.protocol import Protocol
from twisted.internet.task import Clock, deferLater
from twisted.logger import capturedLogs, formatEvent

from raftd.common.errors import ConfigError
from raftd.common.limits import LIMITS, Limits
from raftd.server import config
from raftd.server.daemon.service import STOP_TIMEOUT_S, RaftdService
from raftd.server.listeners.peer.dialler import describe_majority
from raftd.server.listeners.runtime.deferreds import run_in_slices
from raftd.server.web.auth.csrf import has_unknown_host
from raftd.server.web.metrics import Metrics
from raftd.testing.local_cluster import free_ports


class LineClient(Protocol):
    """A client that waits for a number of bytes."""

    transport: Any

    def __init__(self) -> None:
        self.received = b""
        self.wanted: tuple[int, Deferred[bytes]] | None = None
        self.lost: Deferred[None] = Deferred()

    def dataReceived(self, data: bytes) -> None:
        self.received += data
        if self.wanted is not None and len(self.received) >= self.wanted[0]:
            (size, waiting), self.wanted = self.wanted, None
            result, self.received = self.received[:size], self.received[size:]
            waiting.callback(result)

    def expect(self, size: int) -> Deferred[bytes]:
        waiting: Deferred[bytes] = Deferred()
        self.wanted = (size, waiting)
        self.dataReceived(b"")
        return waiting.addTimeout(10, reactor)

    def connectionLost(self, reason: object = None) -> None:
        self.lost.callback(None)


def services(tmp_path, count: int, limits: Limits = LIMITS) -> list[RaftdService]:
    ports = free_ports(2 * count)
    nodes = {
        n: {"host": "127.0.0.1", "line": ports[2 * n - 2], "peer": ports[2 * n - 1]}
        for n in range(1, count + 1)
    }
    loaded = config.check({"cluster": "t", "data": str(tmp_path), "nodes": nodes})

    return [RaftdService(loaded, node, reactor, limits=limits) for node in nodes]


async def connect(service: RaftdService) -> LineClient:
    port = service.config.address(service.node_id).line
    return await connectProtocol(TCP4ClientEndpoint(reactor, "127.0.0.1", port), LineClient())


@pytest.mark.parametrize("count", [1, 3])
@pytest_twisted.ensureDeferred
async def test_job_put_on_one_node_is_reserved_on_another(tmp_path, count):
    running = services(tmp_path, count)
    for service in running:
        service.privilegedStartService()
        service.startService()
    try:
        producer, worker = await connect(running[0]), await connect(running[-1])
        producer.transport.write(b"put 0 0 60 5\r\nhello\r\n")
        worker.transport.write(b"reserve\r\n")
        assert await producer.expect(12) == b"INSERTED 1\r\n"
        assert await worker.expect(21) == b"RESERVED 1 5\r\nhello\r\n"
    finally:
        for client in (producer, worker):
            client.transport.loseConnection()
            await client.lost
        for service in running:
            await service.stopService()


@pytest.mark.extended
@pytest.mark.parametrize("close_command", [b"", b"quit\r\n"])
@pytest_twisted.ensureDeferred
async def test_client_that_reads_no_replies_is_disconnected(tmp_path, close_command):
    (service,) = services(tmp_path, 1, Limits(no_progress_s=0.3))
    service.privilegedStartService()
    service.startService()
    client, stalled = await connect(service), await connect(service)
    try:
        body = bytes(60_000)
        for _ in range(150):
            client.transport.write(b"put 0 0 60 60000\r\n" + body + b"\r\n")
        await client.expect(sum(len(b"INSERTED %d\r\n" % number) for number in range(1, 151)))
        stalled.transport.pauseProducing()
        stalled.transport.write(b"reserve\r\n" * 150 + close_command)
        machine = service.node.machine
        assert await until(lambda: machine.counts.reserved > 50), "the jobs are reserved"
        assert await until(lambda: machine.counts.reserved == 0), "the client is dropped"
        client.transport.write(b"use still-served\r\n")
        assert await client.expect(20) == b"USING still-served\r\n"
    finally:
        for connection in (client, stalled):
            connection.transport.abortConnection()
        await service.stopService()


@pytest.mark.extended
@pytest_twisted.ensureDeferred
async def test_client_that_reads_slowly_stays_connected(tmp_path):
    (service,) = services(tmp_path, 1, Limits(no_progress_s=1.0))
    service.privilegedStartService()
    service.startService()
    client = await connect(service)
    try:
        body = bytes(60_000)
        for _ in range(100):
            client.transport.write(b"put 0 0 60 60000\r\n" + body + b"\r\n")
        await client.expect(sum(len(b"INSERTED %d\r\n" % number) for number in range(1, 101)))
        expected = sum(len(b"RESERVED %d 60000\r\n" % number) + 60_002 for number in range(1, 101))
        waiting = client.expect(expected)
        client.transport.write(b"reserve\r\n" * 100)
        for _ in range(12):  # read slowly for two seconds
            client.transport.pauseProducing()
            await deferLater(reactor, 0.16)
            client.transport.resumeProducing()
            await deferLater(reactor, 0.004)
        assert len(await waiting) == expected
    finally:
        client.transport.abortConnection()
        await service.stopService()


async def until(condition, timeout_s: float = 10.0) -> bool:
    """Wait until `condition` is true and return whether it is."""
    for _ in range(int(timeout_s / 0.01)):
        if condition():
            return True
        await deferLater(reactor, 0.01)
    return bool(condition())


@pytest.mark.extended
@pytest_twisted.ensureDeferred
async def test_log_has_reasons_for_missing_connections(tmp_path):
    _, service, _ = services(tmp_path, 3)
    service.privilegedStartService()
    service.startService()
    try:
        assert await until(lambda: service._peers.find_problem(1))
        with capturedLogs() as events:
            await service._links._log_no_leader()
        (line,) = map(formatEvent, events)
        assert "Unreachable voters: [1, 3] of [1, 2, 3]" in line
        assert "Node 1: Connection was refused by other side" in line
        assert "Node 3: the peer has not connected to this node; see the peer's log" in line
    finally:
        await service.stopService()


@pytest.mark.extended
@pytest_twisted.ensureDeferred
async def test_node_stops_in_time_if_peer_does_not_read(tmp_path):
    first, second, _ = services(tmp_path, 3)
    for service in (first, second):
        service.privilegedStartService()
        service.startService()
    client = await connect(first)
    client.transport.write(b"put 0 0 60 5\r\nhello\r\n")
    await client.expect(12)
    (connection,) = second._peers._all
    connection.transport.pauseProducing()
    for _ in range(300):
        client.transport.write(b"put 0 0 60 60000\r\n" + bytes(60_000) + b"\r\n")
    await deferLater(reactor, 0.5)
    client.transport.abortConnection()
    started = reactor.seconds()
    await first.stopService()
    await second.stopService()
    assert reactor.seconds() - started < 2 * STOP_TIMEOUT_S + 5  # with a margin for a busy machine


@pytest_twisted.ensureDeferred
async def test_metrics_report_failed_snapshots(tmp_path, monkeypatch):
    (service,) = services(tmp_path, 1)
    service.privilegedStartService()
    service.startService()
    node = service.node
    metrics = Metrics(node, service._context)

    async def take() -> bytes:
        node.compaction.take(node.machine, is_due=True, body_files=())
        assert await until(lambda: not node.compaction.is_taking)
        return await run_in_slices(reactor, metrics.render())

    def refuse(path, parts, done) -> None:
        reactor.callLater(0, done, OSError("no space"))

    try:
        assert await until(lambda: node.machine.applied_index > 0)
        with monkeypatch.context() as patch:
            patch.setattr(service._snapshot_writer, "write", refuse)
            await take()
            measured = await take()
        assert b"\nraftd_snapshot_failures_total 2.0\n" in measured
        assert b"\nraftd_snapshot_failing_seconds 0.0\n" not in measured
        measured = await take()
        assert b"\nraftd_snapshot_failures_total 2.0\n" in measured
        assert b"\nraftd_snapshot_failing_seconds 0.0\n" in measured
    finally:
        await service.stopService()


WALL_CLOCK = """
import sys, threading, time
real, step = time.time, [0.0]
time.time = lambda: real() + step[0]  # before Twisted takes it
from twisted.internet import reactor
from raftd.server import tap
options = tap.Options()
options.parseOptions(["--config", sys.argv[1]])
service = tap.makeService(options)
service.privilegedStartService()
service.startService()

def talk():
    import socket
    address = ("127.0.0.1", service.config.address(1).line)
    with socket.create_connection(address, timeout=30) as client:
        for step[0] in (0, -3600, 3600):
            client.sendall(b"put 0 1 60 1\\r\\nx\\r\\nreserve-with-timeout 20\\r\\n")
            asked, got = time.monotonic(), b""
            while got.count(b"\\r\\n") < 3:
                got += client.recv(1000)
            assert b"RESERVED" in got, got
            assert time.monotonic() - asked > 0.9, time.monotonic() - asked
            print("step", step[0], "served", flush=True)
    reactor.callFromThread(reactor.stop)

threading.Thread(target=talk, daemon=True).start()
reactor.run()
"""


@pytest.mark.extended
def test_timers_do_not_depend_on_wall_clock(tmp_path):
    """The default clock of Twisted is the wall clock: if it were set back by an hour, all timers
    would stop for an hour."""
    line, peer = free_ports(2)
    (tmp_path / "c.yaml").write_text(
        f"cluster: t\ndata: d\nnodes: {{1: {{host: 127.0.0.1, line: {line}, peer: {peer}}}}}"
    )
    done = subprocess.run(
        [sys.executable, "-c", WALL_CLOCK, str(tmp_path / "c.yaml")],
        capture_output=True,
        text=True,
        timeout=60,
        check=False,
    )
    assert done.stdout.split("\n")[:3] == [
        "step 0 served",
        "step -3600 served",
        "step 3600 served",
    ], done.stderr


@pytest.mark.extended
@pytest_twisted.ensureDeferred
async def test_paused_client_receives_large_jobs_completely(tmp_path):
    (service,) = services(tmp_path, 1)
    service.privilegedStartService()
    service.startService()
    client = await connect(service)
    try:
        body = bytes(range(256)) * 255
        for _ in range(20):
            client.transport.write(b"put 0 0 60 %d\r\n%b\r\n" % (len(body), body))
        replies = b"".join(b"INSERTED %d\r\n" % number for number in range(1, 21))
        assert await client.expect(len(replies)) == replies
        client.transport.pauseProducing()
        client.transport.write(b"reserve\r\n" * 20)
        expected = b"".join(
            b"RESERVED %d %d\r\n%b\r\n" % (number, len(body), body) for number in range(1, 21)
        )
        waiting = client.expect(len(expected))
        reactor.callLater(0.3, client.transport.resumeProducing)
        assert await waiting == expected
    finally:
        client.transport.loseConnection()
        await client.lost
        await service.stopService()


def test_joint_configuration_requires_majority_of_old_and_new_voters():
    assert describe_majority([frozenset({1, 2, 3})]) == "2 of [1, 2, 3]"
    assert (
        describe_majority([frozenset({1, 2, 3, 4}), frozenset({1, 2, 3})])
        == "3 of [1, 2, 3, 4] and 2 of [1, 2, 3]"
    )


NAMED_NODES = {1: {"host": "127.0.0.1", "peer": 1}, 2: {"host": "Node.Example", "peer": 1}}


@pytest.mark.extended
@pytest.mark.parametrize(
    ("name", "host"),
    [
        ("queue.example", "node.example:11303"),
        ("Queue.Example", "queue.example"),
        ("queue.example:443", "queue.example:443"),
        ("https://queue.example/", "queue.example."),
        ("Bücher.example", "xn--bcher-kva.example"),
    ],
)
def test_browsers_can_use_configured_host_names(tmp_path, name, host):
    values = {"cluster": "t", "data": str(tmp_path), "nodes": NAMED_NODES, "http_names": [name]}
    names = RaftdService(config.check(values), 1, Clock())._web.site.names
    headers = {"Host": host, "Origin": f"https://{host}"}
    assert not has_unknown_host("GET", headers.get, names)
    assert has_unknown_host("GET", {**headers, "Host": "evil.example"}.get, names)
    assert has_unknown_host("GET", {**headers, "Host": "["}.get, names)


@pytest.mark.extended
@pytest.mark.parametrize("name", ["*.example", "a b", "http://", "a:b"])
def test_invalid_host_name_prevents_start(tmp_path, name):
    values = {"cluster": "t", "data": str(tmp_path), "nodes": NAMED_NODES, "http_names": [name]}
    with pytest.raises(ConfigError) as raised:
        RaftdService(config.check(values), 1, Clock())
    assert str(raised.value) == f"http_names: invalid host name {name!r}"
