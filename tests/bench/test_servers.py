"""Test the servers that `raftd bench` measures, and its clients, with the packages of Debian."""

from __future__ import annotations

import itertools
import os
import signal

import pytest

from raftd.bench import load
from raftd.bench.loaders.amqp import AmqpConnection
from raftd.bench.local import LocalError, wait_for
from raftd.bench.servers import COMPARISON_SERVERS
from raftd.bench.servers.base import NotInstalled
from raftd.bench.servers.raftd import RaftdServer


def run_load(server, work, **changes):
    """Run a short load of this kind in its own tube and return the result."""
    server.prepare(f"tube-{work}")
    values = {
        "connections": 4,
        "in_flight": 3,
        "body_bytes": 20,
        "warm_up_s": 0.2,
        "seconds": 0.5,
        **changes,
    }
    spec = load.Spec(
        server.addresses,
        work=work,
        tubes=(f"tube-{work}",),
        protocol=server.protocol,
        tls=server.tls,
        **values,
    )
    moments = itertools.count(step=1_000_000)
    # Except for open loops, the clock advances by one millisecond at each call.
    return load.run(spec) if spec.rate is not None else load.run(spec, now_ns=lambda: next(moments))


@pytest.mark.load
@pytest.mark.parametrize("name", [name for name in COMPARISON_SERVERS if "raftd" not in name])
def test_each_server_supports_every_work(name, tmp_path):
    try:
        with COMPARISON_SERVERS[name](tmp_path) as server:
            before = server.counts()
            for work in ("put", "cycle", "handoff"):
                result = run_load(server, work)
                assert sum(result.latencies.values()) > 0, work
                assert result.unanswered >= 0
            assert len(server.processes()) == (1 if name == "beanstalkd" else 3)
            assert server.counts().since(before).fsyncs is None
            server.check()
    except NotInstalled as missing:
        pytest.skip(str(missing))


def test_raftd_supports_every_work(tmp_path):
    with RaftdServer(tmp_path, 1) as server:
        before = server.counts()
        for work in ("put", "cycle", "handoff"):
            assert sum(run_load(server, work).latencies.values()) > 0, work
        done = server.counts().since(before)
        assert done.fsyncs
        assert done.loop_iterations
        assert server.name == "raftd, 1 node"


def test_raftd_with_tls(tmp_path):
    with COMPARISON_SERVERS["raftd-tls"](tmp_path) as server:
        assert server.tls is not None
        assert sum(run_load(server, "cycle").latencies.values()) > 0
        assert server.counts().fsyncs
        assert server.name == "raftd with TLS, 3 nodes"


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
