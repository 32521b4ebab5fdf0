"""Simulated clusters whose body files are small."""

from random import Random

import msgspec

from raftd.common.limits import Limits
from raftd.lab.sim.cluster import SimCluster
from raftd.protocol.schema import commands as c
from raftd.protocol.schema import replies as r
from raftd.server.storage.bodies import body_path
from tests.packages.server.node.harness import Client

BODY_BYTES = 1_000
SMALL = Limits(
    segment_bytes=10_000,
    snapshot_min_bytes=20_000,
    snapshot_chunk_bytes=4_000,
    log_memory_bytes=5_000,
    resident_body_bytes=5 * BODY_BYTES,
    body_file_bytes=10 * BODY_BYTES,
    read_ahead_bytes=4 * BODY_BYTES,
)


def body(id: int) -> bytes:
    return Random(id).randbytes(BODY_BYTES)


def put(cluster: SimCluster, jobs: int, node: int = 1) -> None:
    """Put jobs one at a time. The body of each is `body(id)`."""
    client = Client(cluster, node)
    for count in range(1, jobs + 1):
        client.put(body(cluster[node].machine.last_id + 1))
        assert cluster.run(3_000, lambda count=count: len(client.results) == count)
    client.session.close()
    cluster.run(100)


def with_backlog(
    jobs: int,
    nodes: int = 3,
    log: list[str] | None = None,
    **limits: int,
) -> SimCluster:
    cluster = SimCluster(
        nodes,
        limits=msgspec.structs.replace(SMALL, **limits),
        log=(log if log is not None else []).append,
    )
    cluster.config = msgspec.structs.replace(cluster.config, snapshot_log_bytes=20_000)
    cluster.start()
    assert cluster.run(5_000, lambda: cluster[1].is_at_min_level)
    put(cluster, jobs)
    return cluster


def delete(cluster: SimCluster, ids, node: int = 1) -> None:
    client = Client(cluster, node)
    for id in ids:
        client.submit(c.Delete(client.session.number, id))
    assert cluster.run(3_000, lambda: len(client.results) == len(ids))


def reserve_all(cluster: SimCluster, node: int) -> dict[int, bytes]:
    """Reserve all ready jobs with pipelined commands, release them, and return their bodies."""
    client = Client(cluster, node)
    count = cluster[node].machine.counts.ready
    for _ in range(count):
        client.reserve()
    assert cluster.run(10_000, lambda: len(client.results) == count)
    assert {type(reply) for reply in client.results} == {r.Reserved}
    client.session.close()
    cluster.run(100)
    return {reply.id: reply.body for reply in client.results}


def damage(cluster: SimCluster, node: int, id: int) -> str:
    """Flip a bit in the body of a job, and return the path of its file."""
    stored = cluster[node].machine.jobs[id].body
    path = body_path(f"data/{node}/bodies", stored.file)
    cluster.disks[node].flip_bit(path, stored.offset + 7)
    return path


def restart(cluster: SimCluster, *nodes: int) -> None:
    for node in nodes:
        cluster.crash(node)
    cluster.start(*nodes)
    cluster.run(2_000)


def expected(ids) -> dict[int, bytes]:
    return {id: body(id) for id in ids}


def files(cluster: SimCluster, node: int) -> dict[str, int]:
    """Return the size of each file in `bodies/`, by path."""
    disk, directory = cluster.disks[node], f"data/{node}/bodies"
    paths = (f"{directory}/{name}" for name in disk.names(directory))
    return {path: disk.size(path) for path in paths}
