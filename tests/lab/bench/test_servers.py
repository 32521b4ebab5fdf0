"""Test the servers that `raftd bench` measures, and its clients, with the packages of Debian."""

import itertools
import os
import signal
from contextlib import ExitStack, closing
from functools import partial
from types import SimpleNamespace

import pytest

from raftd.cli.testing.bench import bench
from raftd.client import Client, NotAuthorized
from raftd.common.errors import LoadError, LocalError
from raftd.common.limits import LIMITS
from raftd.lab.bench import measurement
from raftd.lab.bench.loaders import generator
from raftd.lab.bench.loaders.amqp import AmqpConnection
from raftd.lab.bench.rounds import Row
from raftd.lab.bench.servers import COMPARISON_SERVERS, rabbitmq
from raftd.lab.bench.servers.base import NotInstalled
from raftd.lab.bench.servers.nats import NatsServer
from raftd.lab.bench.servers.raftd import RaftdServer
from raftd.protocol.connection.tls import TlsFiles, open_connection
from raftd.testing.local_cluster import free_ports, wait_for
from tests.lab.bench.harness import receive_until

pytestmark = [pytest.mark.slow, pytest.mark.measured, pytest.mark.wide]

WITH_TLS = {"nats-fsync-tls", "rabbitmq-tls", "postgresql-standby-tls"}
# Debian 12's NATS does not support fsync.
SERVERS = {**COMPARISON_SERVERS, "nats-fsync-tls": partial(NatsServer, use_tls=True)}


@pytest.fixture
def server(request):
    with ExitStack() as stack:
        try:
            # As root, PostgreSQL runs under an account that cannot enter `tmp_path`.
            started = stack.enter_context(SERVERS[request.param](None))
        except NotInstalled as missing:
            pytest.skip(str(missing))
        yield started


def run_load(server, work, **changes):
    """Run a short load of this kind in its own tube, check the job count, and return the result."""
    server.prepare(f"tube-{work}")
    values = {
        "connections": 4,
        "in_flight": 3,
        "body_bytes": 20,
        "warm_up_s": 0.2,
        "seconds": 0.5,
        **changes,
    }
    spec = generator.Spec(
        server.addresses,
        work=work,
        tubes=(f"tube-{work}",),
        protocol=server.protocol,
        tls=server.tls,
        **values,
    )
    moments = itertools.count(step=1_000_000)
    # Except for open loops, the clock advances by one millisecond at each call.
    clock = {} if spec.rate else {"now_ns": lambda: next(moments)}
    return generator.run(
        spec,
        on_finished=lambda result: measurement.check_job_count(server, spec, [result]),
        **clock,
    )


def empty_backlog(server):
    """Run a short round, which also checks the job count, and return the number of deletes."""
    row = Row("backlog", 4, 8, 20, jobs=300)
    return measurement.measure(server, row, measurement.LoadOptions(seconds=0)).operations


@pytest.mark.load
@pytest.mark.parametrize(
    "server",
    sorted(COMPARISON_SERVERS.keys() - {"raftd-production", "raftd-tls", *WITH_TLS}),
    indirect=True,
)
def test_each_server_supports_every_workload(server):
    for work in ("put", "cycle", "handoff"):
        assert sum(run_load(server, work).latencies.values()) > 0, work
    assert 300 <= empty_backlog(server) <= 300 + 4 * 8
    assert len(server.processes()) >= len(server.addresses)
    assert (server.counts().fsyncs is not None) == isinstance(server, RaftdServer)
    server.check()


@pytest.mark.load
@pytest.mark.parametrize("server", sorted(WITH_TLS), indirect=True)
def test_clients_and_nodes_require_tls(server):
    assert run_load(server, "cycle").completed
    assert empty_backlog(server) >= 300
    assert server.name.endswith(", TLS")
    connect = partial(
        generator.CONNECTIONS[server.protocol], server.addresses[0], "tube-cycle", b""
    )
    with closing(connect(server.tls)) as connection:
        assert connection.socket._tls.version() == "TLSv1.3"
    for tls in (None, TlsFiles(server.tls.ca)):
        with pytest.raises((LoadError, OSError)) as raised:
            connect(tls)
        assert raised.type is not TimeoutError
    if server.protocol == "postgresql":
        sql = "SELECT version FROM pg_stat_ssl JOIN pg_stat_replication USING (pid)"
        assert server._query(sql) == [b"TLSv1.3"]
    else:
        # The nodes have formed a cluster through these listeners.
        for address in server.peer_addresses:
            with open_connection(address, 30, server.tls) as connection:
                assert connection.version() == "TLSv1.3"


def test_rabbitmq_on_the_path_is_preferred(tmp_path, monkeypatch):
    (tmp_path / "plugins/rabbit_common-4.2.5").mkdir(parents=True)
    (tmp_path / "sbin").mkdir()
    (tmp_path / "sbin/rabbitmq-server").touch(0o700)
    monkeypatch.setenv("PATH", str(tmp_path / "sbin"))
    assert rabbitmq._find_installation() == (tmp_path, "4.2.5")


@pytest.mark.load
@pytest.mark.parametrize(
    ("server", "stop_signal"),
    [("postgresql-standby", signal.SIGQUIT), ("redis-wait", signal.SIGKILL)],
    indirect=["server"],
)
def test_put_is_not_counted_without_the_replica(server, stop_signal):
    server.prepare("t")
    with closing(
        generator.CONNECTIONS[server.protocol](server.addresses[0], "t", b"x")
    ) as connection:
        os.kill(server.processes()[1], stop_signal)
        with pytest.raises(LocalError, match="exited"):
            wait_for(server.check)
        connection.socket.settimeout(0.2)
        connection.put(1)
        with pytest.raises(TimeoutError):
            receive_until(connection, "puts_done", 1)


def test_nats_without_sync_support_is_reported(tmp_path, monkeypatch):
    program = tmp_path / "nats-server"
    program.write_text("#!/bin/sh\necho nats-server: v2.9.10\n")
    program.chmod(0o700)
    monkeypatch.setenv("PATH", str(tmp_path))
    with pytest.raises(NotInstalled, match=r"2\.9\.10 does not support"):
        COMPARISON_SERVERS["nats-fsync"](tmp_path).__enter__()
    assert list(tmp_path.iterdir()) == [program]


def test_command_offers_every_server():
    (against,) = (option for option in bench.params if option.name == "against")
    assert set(against.type.choices) == {*COMPARISON_SERVERS, "all"}


@pytest.mark.parametrize(
    ("work", "count"), [("put", 99), ("put", 105), ("cycle", 5), ("backlog", 5)]
)
def test_wrong_job_count_fails_the_round(work, count, monkeypatch):
    monkeypatch.setattr(measurement, "_COUNT_TIMEOUT_S", 0)
    server = SimpleNamespace(count_jobs=lambda tube: count)
    spec = generator.Spec([], 4, 1, 20, work, 0, 1, jobs=100 if work == "backlog" else 0)
    result = generator.LoadResult(1, {}, 0, unanswered=4, completed=100)
    with pytest.raises(LocalError, match=f"found {count} jobs"):
        measurement.check_job_count(server, spec, [result])


@pytest.mark.parametrize(
    ("to", "nodes", "expected"),
    [
        ("all", "abc", "abc"),
        ("leader", "abc", "a"),
        ("followers", "abc", "bc"),
        ("followers", "a", "a"),
    ],
)
def test_clients_connect_to_the_selected_nodes(to, nodes, expected):
    server = SimpleNamespace(
        addresses=list(nodes), prepare=lambda tube: None, protocol="http", tls=None
    )
    options = measurement.LoadOptions(seconds=1, to=to)
    (spec,) = measurement._prepare(server, Row("put", 4, 1, 20), options)
    assert spec.addresses == list(expected)


@pytest.mark.extended
def test_raftd_supports_every_workload(tmp_path):
    with RaftdServer(tmp_path, 1) as server:
        before = server.counts()
        for work in ("put", "cycle", "handoff"):
            assert sum(run_load(server, work).latencies.values()) > 0, work
        wait_for(lambda: server.counts().since(before).fsyncs)  # nodes cache their metrics
        assert server.counts().since(before).loop_iterations
        assert server.name == "raftd, 1 node"


@pytest.mark.load
def test_snapshots_are_counted(tmp_path):
    with RaftdServer(tmp_path, 1) as server, Client(server.url) as client:
        before = server.counts()
        assert before.snapshots == 0
        for _ in range(LIMITS.snapshot_min_bytes // 60_000 + 1):
            client.put("t", os.urandom(60_000))
            client.reserve("t").delete()
        wait_for(lambda: server.counts().since(before).snapshots)


def test_metrics_requests_ignore_proxy_variables(tmp_path, monkeypatch):
    monkeypatch.setenv("http_proxy", f"http://127.0.0.1:{free_ports(1)[0]}")
    monkeypatch.setenv("no_proxy", "")
    with RaftdServer(tmp_path, 1) as server:
        assert server.counts().loop_iterations


@pytest.mark.load
def test_raftd_with_tls(tmp_path):
    with COMPARISON_SERVERS["raftd-tls"](tmp_path) as server:
        assert server.tls is not None
        assert sum(run_load(server, "cycle").latencies.values()) > 0
        assert server.counts().fsyncs
        assert server.name == "raftd with TLS, 3 nodes"


@pytest.mark.load
def test_production_has_a_user_a_policy_and_workers(tmp_path):
    with COMPARISON_SERVERS["raftd-production"](tmp_path) as server, ExitStack() as stack:
        server.prepare("bench-a")
        server.attach_workers("bench-a", stack)
        with Client(server.url) as client:
            client.put_many("bench-a", [b"job"] * 20)
            wait_for(lambda: client.stats("bench-a").reserved == 8)
            assert client.policy("bench-a").policy.dead_letter == "bench-dead"
            with pytest.raises(NotAuthorized):
                client.put("other", b"job")
        options = measurement.LoadOptions(seconds=0.2, warm_up=0.1)
        assert measurement.measure(server, Row("put", 2, 8, 20), options).operations


@pytest.mark.extended
def test_open_loop_keeps_its_rate(tmp_path):
    with RaftdServer(tmp_path, 1) as server:
        result = run_load(server, "put", rate=200.0, in_flight=1, warm_up_s=0.0, seconds=1.0)
    assert 100 <= sum(result.latencies.values()) <= 201


def test_exited_server_is_reported(tmp_path):
    with RaftdServer(tmp_path, 1) as server:
        os.kill(server.processes()[0], signal.SIGKILL)
        with pytest.raises(LocalError, match="node 1 exited with status -9"):
            wait_for(server.check)


def test_confirms_in_any_order_count_once():
    connection = AmqpConnection.__new__(AmqpConnection)
    connection.puts_done, connection._confirmed, connection._confirmed_above = 0, 0, set()
    counted = []
    for tag, is_multiple in ((2, False), (1, False), (5, False), (4, True), (7, True)):
        connection._confirm(tag, is_multiple)
        counted.append(connection.puts_done)
    assert counted == [1, 2, 3, 5, 7]
