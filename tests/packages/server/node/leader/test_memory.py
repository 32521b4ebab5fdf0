"""The cluster rejects puts at the smallest memory limit of its members."""

from msgspec.structs import replace

from raftd.lab.sim.cluster import SimCluster
from raftd.protocol.schema import commands as c
from raftd.protocol.schema import operations as o
from raftd.protocol.schema import replies as r
from tests.packages.server.node.harness import Client

LIMIT = 100_000
JOB = o.NewJob(0, 0, 60_000, b"x" * 100)


def start(limits=(LIMIT,) * 3):
    cluster = SimCluster(3)
    for node, limit in enumerate(limits, 1):
        cluster.config = replace(cluster.config, max_memory_bytes=limit)
        cluster.start(node)
    assert cluster.run(5_000, lambda: cluster[1].is_at_min_level)
    cluster.run(300)
    return cluster


def ask(cluster, client, *commands):
    count = len(client.results) + len(commands)
    for command in commands:
        client.submit(command)
    assert cluster.run(2_000, lambda: len(client.results) == count)
    cluster.run(60)
    return client.results[-1]


def put(cluster, client, count=1):
    return type(ask(cluster, client, c.PutMany(client.session.number, "mail", [JOB] * count)))


def delete(cluster, client, ids):
    ask(cluster, client, *(c.Delete(client.session.number, id) for id in ids))
    cluster.run(100)


def test_limit_of_a_member_that_is_down_applies_after_a_restart():
    cluster = start((10 * LIMIT, 10 * LIMIT, LIMIT))
    cluster.run(100)
    cluster.crash(3)
    cluster.run(50)
    cluster.config = replace(cluster.config, max_memory_bytes=10 * LIMIT)
    cluster.crash(1)
    cluster.crash(2)
    cluster.start(1, 2)
    client = Client(cluster, 1)
    assert put(cluster, client, 100) is r.InsertedMany
    assert put(cluster, client, 118) is r.OutOfMemory


def test_idempotency_keys_do_not_block_an_empty_queue():
    cluster = start()
    client = Client(cluster, cluster.leader)
    number = client.session.number
    ask(cluster, client, *(c.PutMany(number, "mail", [JOB], f"{key:255}") for key in range(160)))
    delete(cluster, client, range(1, 161))
    assert put(cluster, client) is r.InsertedMany
    assert list(client.node.machine.keys.used)[-1] == f"{159:255}"
