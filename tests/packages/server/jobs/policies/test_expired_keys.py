"""Expired unique keys at each feature level, and nodes that differ in them before level 10."""

import pytest

from raftd.protocol.schema import commands as c
from raftd.protocol.schema import operations as o
from raftd.protocol.schema import replies as r
from raftd.server.jobs.levels import upgrade_sweep
from raftd.server.jobs.policies import unique_keys
from raftd.server.jobs.snapshot.read import load
from raftd.server.jobs.snapshot.write import dump
from tests.packages.server.jobs.harness import JOB, Queue, put

KEY_EXPIRY_LEVEL = 10
KEYS = 20


def put_unique(key, for_ms=1_000):
    return c.PutUnique(1, "mail", JOB, o.Unique(key, for_ms=for_ms))


def create_nodes(level, older_jobs=0):
    """Return two nodes whose keys have expired. Only the first node has freed them."""
    nodes = Queue(level), Queue(level)
    for node in nodes:
        node.do(c.PutMany(1, "backlog", [JOB] * older_jobs))
        node.do(*(put_unique(f"expires {number}") for number in range(KEYS)))
        node.do(put_unique("lasts", 60_000), put_unique("stays", 0))
        node.later(1_000)
    for number in range(KEYS):
        unique_keys.find_unique_job(nodes[0].machine, "mail", f"expires {number}")
    for node in nodes:
        node.later(0)
    assert nodes[0].machine.digest() != nodes[1].machine.digest()
    return nodes


@pytest.mark.parametrize(("level", "keys"), [(7, 1), (8, 1), (9, 0), (10, 0)])
def test_a_rejected_put_frees_an_expired_key_only_since_level_9(level, keys):
    queue = Queue(level)
    queue.do(put_unique("daily"))
    queue.entry(c.DiskSpace(True))
    assert queue.do(put_unique("daily"), later=1_000) == [(1, r.OutOfMemory())]
    assert len(queue.machine.policies.unique) == keys


@pytest.mark.parametrize("level", [8, 9])
def test_nodes_agree_at_level_10_and_keep_the_keys_that_have_not_expired(level):
    first, second = nodes = create_nodes(level)
    for node in nodes:
        assert not upgrade_sweep.has_ended(node.machine)
        node.entry(c.Features(KEY_EXPIRY_LEVEL))
        assert upgrade_sweep.has_ended(node.machine)
        assert [key for _, key in node.machine.policies.unique] == ["lasts", "stays"]
    assert first.machine.digest() == second.machine.digest()
    assert first.machine.usage == second.machine.usage


@pytest.mark.parametrize("older_jobs", [0, upgrade_sweep.MAX_SWEPT_JOBS])
@pytest.mark.parametrize("limit", ["disk", "exceeded", "reached by one node"])
def test_limits_that_began_with_different_sizes_agree_at_level_10(limit, older_jobs):
    first, second = nodes = create_nodes(9, older_jobs)
    payload = {
        "disk": c.DiskSpace(True, 10_000),
        "exceeded": c.MemoryLimit(5_000, 1),
        "reached by one node": c.MemoryLimit(second.machine.usage.queue_bytes, 1),
    }[limit]
    for node in nodes:
        node.entry(payload)
    limits = [(node.machine.space, node.machine.low_memory) for node in nodes]
    assert limits[0] != limits[1]
    for node in nodes:
        node.entry(c.Features(KEY_EXPIRY_LEVEL))
    assert first.do(*[put()] * 10) == second.do(*[put()] * 10)
    assert upgrade_sweep.has_ended(first.machine)
    assert first.machine.digest() == second.machine.digest()


def test_a_long_sweep_takes_several_entries_admits_the_same_puts_and_survives_a_restart():
    first, second = nodes = create_nodes(9, 3 * upgrade_sweep.MAX_SWEPT_JOBS)
    limit = c.MemoryLimit(second.machine.usage.queue_bytes + 2_000, 1)
    for node in nodes:
        node.entry(limit)
        node.entry(c.Features(KEY_EXPIRY_LEVEL))
    replies = first.do(*[put()] * 30)
    assert second.do(*[put()] * 30) == replies
    assert {type(reply) for _, reply in replies} == {r.Inserted, r.OutOfMemory}
    second.machine = load(dump(second.machine))
    for _ in range(2):
        for node in nodes:
            assert not upgrade_sweep.has_ended(node.machine)
            assert node.machine.next_due_ms() == node.now
            node.later(0)
    assert all(upgrade_sweep.has_ended(node.machine) for node in nodes)
    assert first.machine.digest() == second.machine.digest()
    assert first.machine.next_due_ms() is None


def test_inherited_outcomes_are_saved_but_not_compared():
    """Version 0.3 evicts other outcomes than later versions."""
    first, second = nodes = Queue(8), Queue(8)
    first.machine.tracking.endings.add([7], "mail", "done")
    for node in nodes:
        node.entry(c.Features(KEY_EXPIRY_LEVEL))
    assert first.machine.digest() == second.machine.digest()
    assert load(dump(first.machine)).tracking.endings.find(7) == ("mail", "done")
