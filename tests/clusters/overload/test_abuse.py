"""Clients that misuse the leader of three real nodes: it must keep leadership and serve others."""

import http.client
import json
import resource
import signal
import socket
import subprocess
import sys
from contextlib import ExitStack, suppress
from pathlib import Path

import msgspec
import pytest
import yaml
from click.testing import CliRunner

from raftd.cli.main import main
from raftd.lab.bench.loaders.generator import LoadResult, Spec
from raftd.server.listeners.client_limits import RESERVED_DESCRIPTORS
from raftd.testing.local_cluster import LocalNode, free_ports, wait_for
from tests.clusters.harness import Closed, LineClient, ProcessCluster
from tests.clusters.overload.harness import Observer, print_result
from tests.support.paths import ROOT

pytestmark = [
    pytest.mark.extended,
    pytest.mark.slow,
    pytest.mark.timed,
    pytest.mark.measured,
    pytest.mark.wide,
]

#: Maximum work between two ticks. One poll accepts or reads all connections that are ready.
CROWD_WORK_MS = 100
#: For each kind of abuse: connections, seconds, and the maximum memory growth of the leader in MB.
#: Acknowledged puts stay in memory, so they have no limit.
ABUSES = {
    "garbage": (64, 3.0, 64),
    "nonsense": (500, 1.0, 128),
    "deletes": (500, 1.0, 128),
    "puts-unread": (500, 1.0, None),
    "big_puts": (200, 1.0, None),
    "oversized": (500, 1.0, 128),
    "statistics": (500, 1.0, 128),
    "statistics-unread": (500, 1.0, 128),
    "dribble": (500, 1.0, 64),
}


def start_abuse(kind: str, port: int, count: int, seconds: float) -> subprocess.Popen[str]:
    arguments = [
        sys.executable,
        "-m",
        "tests.clusters.overload.abuse",
        kind,
        str(port),
        str(count),
        str(seconds),
    ]
    return subprocess.Popen(
        arguments, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True, cwd=ROOT
    )


def memory_mb(node: LocalNode, field: str = "VmRSS") -> float:
    """Return a size of the process: VmRSS is the current size, VmHWM the peak size."""
    status = Path(f"/proc/{node.process.pid}/status").read_text()
    return int(status.split(f"{field}:")[1].split()[0]) / 1024


def put_with_retries(client: LineClient, body: bytes) -> int:
    """Put a job, and try again while the queue is full."""
    for _ in range(10_000):
        client.send(b"put 0 0 60 %d\r\n%b\r\n" % (len(body), body))
        reply = client.read_line()
        if reply != b"OUT_OF_MEMORY":
            break
    word, _, id = reply.partition(b" ")
    assert word == b"INSERTED", reply
    return int(id)


@pytest.mark.load
@pytest.mark.parametrize("kind", ABUSES)
def test_leader_keeps_leadership_under_abuse(tmp_path, capsys, kind):
    count, seconds, max_mb = ABUSES[kind]
    with ProcessCluster(tmp_path, 3) as cluster:
        leader = cluster.wait_for_followers()
        client = cluster.client(leader)
        assert client.delete(client.put(b"x"))  # one flood deletes job 1, so it must be gone
        memory_before_mb = memory_mb(cluster.running[leader])
        served = 0
        with (
            Observer(cluster, leader) as observer,
            start_abuse(kind, cluster.addresses[leader]["line"], count, seconds) as abuser,
        ):
            while abuser.poll() is None:
                client.ask(b"use good")
                assert client.reserve_and_delete(put_with_retries(client, b"x"))
                served += 1
            assert abuser.returncode == 0
            result = json.loads(abuser.communicate()[0])
        growth_mb = memory_mb(cluster.running[leader], "VmHWM") - memory_before_mb
        observer.check(
            capsys,
            f"{kind}, {count} connections, {seconds:g} s: {result}; memory grew by "
            f"{growth_mb:.0f} MB; another client completed {served} cycles",
            CROWD_WORK_MS,
            floods=count,
        )
    assert max_mb is None or growth_mb < max_mb
    assert served > 0


@pytest.mark.load
def test_leader_serves_64_busy_and_2000_idle_connections(tmp_path, capsys):
    idle, busy = 2_000, 64
    with ProcessCluster(tmp_path, 3) as cluster:
        leader = cluster.wait_for_followers()
        memory_before_mb = memory_mb(cluster.running[leader])
        with (
            Observer(cluster, leader) as observer,
            start_abuse("idle", cluster.addresses[leader]["line"], idle, 0) as idle_clients,
        ):
            assert json.loads(idle_clients.stdout.readline()) == {"answered": idle}
            with_idle = memory_mb(cluster.running[leader])
            spec = Spec([cluster.line_address(leader)], busy, 1, 200, "cycle", 0.5, 5.0)
            load = subprocess.run(
                [
                    sys.executable,
                    "-m",
                    "raftd.lab.bench.loaders.generator",
                    msgspec.json.encode(spec).decode(),
                ],
                stdout=subprocess.PIPE,
                check=True,
                timeout=60,
            )
            result = msgspec.json.decode(load.stdout, type=LoadResult)
            stats = cluster.read_stats(leader)
            idle_clients.communicate(timeout=30)
        cycles = sum(result.latencies.values()) / result.seconds
        observer.check(
            capsys,
            f"{idle} idle connections: {memory_before_mb:.0f} MB before, {with_idle:.0f} MB with "
            f"them, {1024 * (with_idle - memory_before_mb) / idle:.1f} KB each; "
            f"{busy} busy connections: {cycles:,.0f} cycles/s",
            CROWD_WORK_MS,
        )
    assert int(stats["current-connections"]) >= idle
    assert (with_idle - memory_before_mb) * 1024 / idle < 64
    assert cycles > 0


def discard_received(connections: list[socket.socket]) -> int:
    """Read the bytes that have arrived, and return their number."""
    total = 0
    for connection in connections:
        with suppress(BlockingIOError):
            total += len(connection.recv(1 << 20, socket.MSG_DONTWAIT))
    return total


@pytest.mark.load
def test_client_waits_for_few_replies_to_each_pipelining_client(tmp_path, capsys):
    """A connection that used the budget of a whole loop iteration would get 40 replies in turn."""
    count = 500
    with ProcessCluster(tmp_path, 1) as cluster, ExitStack() as stack:
        client, address = cluster.client(1), cluster.line_address(1)
        others = [stack.enter_context(socket.create_connection(address)) for _ in range(count)]
        wait_for(lambda: int(client.stats()["current-connections"]) > count)
        # The node must not answer the first connections before the last ones have sent.
        cluster.running[1].process.send_signal(signal.SIGSTOP)
        for other in others:
            other.sendall(b"stats\r\n" * 120)
        cluster.running[1].process.send_signal(signal.SIGCONT)
        wait_for(lambda: int(client.stats()["cmd-stats"]) > count * 120, 60)
        discard_received(others)
        reply_bytes = int(client.ask(b"stats").split()[1])
        replies = discard_received(others) / reply_bytes / count
    print_result(capsys, f"{replies:.1f} replies to each of {count} clients during one `stats`")
    assert 0 < replies < 20


def test_connections_over_the_descriptor_limit_are_closed(tmp_path):
    max_clients = 40
    line, peer = free_ports(2)
    config = tmp_path / "c.yaml"
    config.write_text(
        yaml.safe_dump(
            {
                "cluster": "t",
                "data": "data",
                "nodes": {1: {"host": "127.0.0.1", "line": line, "peer": peer}},
            }
        )
    )
    limit = max_clients + RESERVED_DESCRIPTORS
    node = LocalNode(
        config,
        1,
        tmp_path / "log",
        preexec_fn=lambda: resource.setrlimit(resource.RLIMIT_NOFILE, (limit, limit)),
    )
    try:
        wait_for(lambda: "became leader" in node.log.read_text(), description="the node serving")
        clients = [LineClient(line) for _ in range(max_clients)]
        for client in clients:
            client.put(b"x")
        for _ in range(20):
            with pytest.raises(Closed):
                LineClient(line).ask(b"list-tube-used")
        # connections to the peer listener use neither client slots nor descriptors of the log
        peer_connections = [LineClient(peer) for _ in range(200)]
        assert clients[0].put(b"y" * 60_000) == max_clients + 1
        clients.pop().close()
        assert wait_for(lambda: _is_served(line), description="a free connection slot")
        for client in clients + peer_connections:
            client.close()
        assert node.log.read_text().count("refusing clients: ") == 1
        assert "Traceback" not in node.log.read_text()
    finally:
        node.kill()


def test_users_can_connect_while_unauthenticated_clients_use_all_connections(tmp_path):
    max_clients = 40
    line, peer, client, web = free_ports(4)
    config = tmp_path / "c.yaml"
    address = {"host": "127.0.0.1", "line": line, "peer": peer, "client": client, "http": web}
    config.write_text(yaml.safe_dump({"cluster": "t", "data": "data", "nodes": {1: address}}))
    limit = max_clients + RESERVED_DESCRIPTORS
    node = LocalNode(
        config,
        1,
        tmp_path / "log",
        preexec_fn=lambda: resource.setrlimit(resource.RLIMIT_NOFILE, (limit, limit)),
    )

    def create_first_user() -> str:
        url = f"raftd://127.0.0.1:{client}"
        return CliRunner().invoke(main, ["init", "root"], env={"RAFTD_URL": url}).stdout.strip()

    try:
        token = wait_for(create_first_user, description="the first user")
        idle_clients = [LineClient(line) for _ in range(2 * max_clients)]
        # Clients that are still waiting to be accepted would displace the next connection.
        assert idle_clients[-1].ask(b"list-tube-used") == b"NOT_AUTHORIZED"
        for _ in range(5):
            connection = http.client.HTTPConnection("127.0.0.1", web, timeout=10)
            connection.request("GET", "/v1/users", headers={"Authorization": f"Bearer {token}"})
            assert connection.getresponse().status == 200
            connection.close()
        for idle_client in idle_clients:
            idle_client.close()
        assert "Traceback" not in node.log.read_text()
    finally:
        node.kill()


def _is_served(port: int) -> bool:
    try:
        client = LineClient(port)
        served = client.ask(b"list-tube-used") == b"USING default"
        client.close()
    except Closed:
        return False
    return served
