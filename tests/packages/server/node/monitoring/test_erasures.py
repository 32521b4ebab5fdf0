"""A node forgets the errors of erased jobs, even if it has missed the erasure."""

import pytest
from msgspec import msgpack

from raftd.protocol.schema import commands as c
from raftd.protocol.schema import operations as o
from raftd.protocol.schema.levels import FEATURE_LEVEL
from raftd.server.jobs.tracking.erasure import FIRST_ID_CURSOR
from raftd.server.node.monitoring.observations import SavedPart
from tests.packages.server.node.monitoring.harness import Queue

ERASE = o.Erase("*", (("tenant", "ada"),), after=FIRST_ID_CURSOR)


def fail_and_delete():
    """Return a queue without jobs, whose observations have the errors of two customers."""
    queue = Queue()
    queue.entry(c.Features(FEATURE_LEVEL))
    for name in "ada", "ada", "bob":
        queue.perform(o.Put("mail", [o.NewJob(1, 0, 60_000, b"")], headers=(("tenant", name),)))
        id = queue.reserve("mail")
        queue.finish(o.Bury([(id, 0)], error=f"Declined: {name}", traceback=name))
        queue.perform(o.Delete([(id, 0)]))
    return queue


def list_names(queue):
    kinds = queue.observations.errors.find("mail", queue.machine.now_ms)
    shown = msgpack.encode([kinds, queue.observations.ended("mail")])
    queue.sample()
    saved = msgpack.encode(list(queue.observations.save()))
    return [[name for name in (b"ada", b"bob") if name in data] for data in (shown, saved)]


@pytest.mark.parametrize("samples", [0, 1])
def test_errors_are_found_by_the_headers_of_their_jobs(samples):
    queue = fail_and_delete()
    queue.sample(samples)
    queue.perform(ERASE)
    assert list_names(queue) == [[b"bob"]] * 2
    kinds = queue.observations.errors.find("mail", queue.machine.now_ms)
    assert {kind.title: kind.count for kind in kinds} == {"Declined: …": 2, "Declined: bob": 1}


@pytest.mark.parametrize(("has_seen_it", "names"), [(True, [b"bob"]), (False, [])])
def test_node_that_starts_from_a_later_snapshot_forgets_all_errors(has_seen_it, names):
    first, second = fail_and_delete(), Queue()
    first.sample()
    parts = list(map(msgpack.encode, first.observations.save()))
    first.perform(ERASE)
    first.sample()
    if has_seen_it:
        parts = list(map(msgpack.encode, first.observations.save()))
    second.machine = first.machine
    second.events.follow(first.machine)
    for part in parts:
        second.observations.load(msgpack.decode(part, type=SavedPart))
    assert list_names(second) == [names] * 2
