"""Test `raftd bench failover`."""

import re
import subprocess
import sys
from types import SimpleNamespace

import pytest

from raftd.lab.bench.failover import FAULTS, _Clients, measure
from raftd.lab.bench.servers.raftd import RaftdServer
from tests.packages.cli.harness import run

pytestmark = [pytest.mark.slow, pytest.mark.timed, pytest.mark.measured]


def test_outage_includes_the_time_before_the_first_reply():
    clients = _Clients(SimpleNamespace(addresses=[]))
    clients.reply_times = [9.999, *(10.5 + number / 1_000 for number in range(100))]
    assert clients.measure_outage_s(began=10, ended=10.001) == 0.5


@pytest.mark.load
def test_puts_resume_after_every_fault(tmp_path):
    lines: list[str] = []
    with RaftdServer(tmp_path, 3) as server:
        for fault in FAULTS:
            first = server.processes()[0]
            (measure_outage_s,) = measure(server, fault, 1, lines.append)
            assert measure_outage_s > 0
            # Otherwise, the next fault would measure how long a node takes to start.
            assert all(map(server.cluster.stats, server.cluster.nodes)), fault
            assert server.processes()[0] != first, fault
        server.check()
    assert [line.split(",")[2].strip() for line in lines] == list(FAULTS)


_CLOSE_PROXY = """
import sys
from pathlib import Path
from twisted.python.threadable import isInIOThread
from raftd.lab.bench import failover
from raftd.lab.chaos import proxy

close = proxy.Proxy.close
proxy.Proxy.close = lambda self: (print("in the reactor's thread:", isInIOThread()), close(self))
with failover._start_proxied_server(Path(sys.argv[1])):
    pass
"""


@pytest.mark.load
def test_proxy_is_closed_in_the_reactor_thread(tmp_path):
    """In another thread, a connection could close while it was being aborted."""
    done = subprocess.run(
        [sys.executable, "-c", _CLOSE_PROXY, str(tmp_path)],
        capture_output=True,
        text=True,
        timeout=60,
    )
    assert (done.returncode, done.stdout, done.stderr) == (0, "in the reactor's thread: True\n", "")


@pytest.mark.load
def test_command_isolates_the_leader(tmp_path):
    """Nodes must not bypass the proxy by using addresses from the log."""
    done = run("bench", "failover", "--times", "1", "--data", str(tmp_path))
    assert (done.returncode, done.stderr) == (0, "")
    gaps = dict(re.findall(r"raftd, 3 nodes, ([a-z ]+), 1 of 1: ([\d,]+) ms", done.stdout))
    assert list(gaps) == [*FAULTS, "isolation"]
    assert (
        int(gaps["isolation"].replace(",", "")) > 150
    )  # without a leader for an election timeout after its last heartbeat
