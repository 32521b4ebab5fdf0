"""Nodes with small memory limits."""

from msgspec.structs import replace

from raftd.cli.cluster import status
from raftd.common.limits import LIMITS
from raftd.lab.sim.cluster import SimCluster
from raftd.protocol.wire import client as w
from tests.packages.cli.cluster.harness import render_table
from tests.packages.protocol.wire.harness import STATUS
from tests.packages.server.listeners.harness import Client, Listeners

LIMIT = 100_000
TOKEN = "raftd-of-root"
FULL = b"OUT_OF_MEMORY"


def start(*limits, buffer_bytes=LIMITS.resident_body_bytes):
    """Return the listeners of a cluster whose nodes have these memory limits, and its log."""
    log = []
    buffers = replace(LIMITS, resident_body_bytes=buffer_bytes)
    cluster = SimCluster(len(limits), log=log.append, limits=buffers)
    for node, limit in enumerate(limits, 1):
        cluster.config = replace(cluster.config, max_memory_bytes=limit)
        cluster.start(node)
    assert cluster.run(5_000, lambda: cluster[1].is_at_min_level)
    cluster.run(300)
    return Listeners(cluster=cluster), log


def put(line, size_bytes=100, count=1):
    """Put jobs with the line protocol. Return the first word of the last reply."""
    command = b"put 0 0 600 %d\r\n%s\r\n" % (size_bytes, b"x" * size_bytes)
    replies = line.send(command * count, 100).splitlines()
    assert len(replies) == count
    return replies[-1].split()[0]


def fill(line):
    assert any(put(line, count=20) == FULL for _ in range(30))


def show_status(listeners, node=1):
    """Return the output of `raftd status` for the reply of a node."""
    ((_, reply),) = Client(listeners.client(node)).send(w.SnapshotsRequest(1))
    return " ".join(render_table(status._with_failures(STATUS, reply)).split())


def count_lines(log, text):
    return sum(text in line for line in log)
