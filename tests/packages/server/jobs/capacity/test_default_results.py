"""The results that only the default keeps, and the causes for which a result is missing."""

import pytest

from raftd.protocol.schema import commands as c
from raftd.protocol.schema import operations as o
from raftd.protocol.schema import replies as r
from raftd.protocol.schema.policy import Policy, PolicyChange
from raftd.server.jobs.tracking.departures import Endings
from raftd.server.listeners.native.workflows import find_child_results
from raftd.server.node.gateway.job_waits import find_outcome
from tests.packages.server.jobs.auth.harness import ROOT
from tests.packages.server.jobs.capacity.harness import (
    BOB,
    HOUR_MS,
    LIMIT,
    Tenants,
    open_parent,
    read_children,
)
from tests.packages.server.jobs.harness import JOB

RETAINS = Policy(retain_ms=HOUR_MS)


def set_policy(queue, policy):
    queue.do(c.SetPolicies(ROOT, [PolicyChange("mail", policy)]))


def wait(queue, id):
    queue.restart()
    return find_outcome(queue.machine, id, queue.now, ["mail"])


def flood(queue, **options):
    return [queue.finish(bytes(4_000), **options) for _ in range(50)]


@pytest.fixture
def queue():
    queue = Tenants()
    set_policy(queue, None)
    return queue


def test_result_is_kept_for_an_hour(queue):
    id = queue.finish(b"42")
    queue.later(HOUR_MS - 1_000)
    assert wait(queue, id).result == b"42"
    queue.later(2_000)
    assert "has expired" in wait(queue, id).result_loss
    assert not queue.machine.kept.size_bytes


@pytest.mark.parametrize("policy", [None, Policy(discards_results=True)])
def test_job_without_a_result_stores_nothing_and_misses_nothing(queue, policy):
    set_policy(queue, policy)
    end = wait(queue, queue.finish(b""))
    assert (end.result, end.result_loss, queue.machine.kept.size_bytes) == (b"", "", 0)


def test_default_results_displace_no_other_results(queue):
    set_policy(queue, RETAINS)
    kept = [queue.finish(bytes(4_000)) for _ in range(10)]
    set_policy(queue, None)
    defaults = flood(queue, session=BOB)
    assert "evicted" in wait(queue, defaults[0]).result_loss
    assert queue.result(defaults[-1])
    set_policy(queue, RETAINS)
    kept += [queue.finish(bytes(4_000)) for _ in range(11)]
    assert all(map(queue.result, kept))
    assert queue.machine.kept.default_results.size_bytes <= LIMIT / 16
    assert not any(queue.machine.kept.evicted.values())
    queue.fill()
    assert not any(map(queue.result, defaults))


@pytest.mark.parametrize("has_history", [False, True])
def test_default_result_has_room_beside_full_budgets(queue, has_history):
    set_policy(queue, Policy(retain_ms=HOUR_MS, has_history=has_history))
    for _ in range(400):
        queue.finish(b"" if has_history else b"old")
    set_policy(queue, None)
    assert queue.result(queue.finish(bytes(4_000)))


def test_default_results_of_children_take_no_room_from_jobs(queue):
    plain = Tenants()
    set_policy(plain, None)
    for each, result in (queue, bytes(4_000)), (plain, b""):
        parent = open_parent(each)
        for _ in range(20):
            each.finish(result, parent=parent)
    assert queue.machine.kept.default_results.size_bytes > LIMIT / 4
    assert queue.fill() == plain.fill()


def test_default_result_lasts_as_long_as_its_parent(queue):
    parent = open_parent(queue)
    child = queue.finish(b"42", parent=parent)
    queue.finish(b"", parent=parent)
    queue.later(2 * HOUR_MS)
    queue.restart()
    assert [each.result for each in read_children(queue, parent, True).results] == [b"42"]
    queue.perform(o.Delete([(parent, 0)]))
    assert "has expired" in wait(queue, child).result_loss
    assert not queue.machine.kept.size_bytes


@pytest.mark.parametrize("cause", ["not retained", "evicted", "too large", "converted", "success"])
def test_parent_remembers_a_loss_longer_than_the_outcome_of_its_child(queue, cause):
    parent = open_parent(queue)
    set_policy(queue, Policy(discards_results=cause == "not retained"))
    child = queue.put(parent=parent).first
    if cause == "success":
        queue.perform(o.CancelJobs([child]))
    else:
        unsent = {"too large": "too-large", "converted": "unconvertible"}.get(cause, "")
        queue.perform(o.Delete([queue.reserve()], b"" if unsent else b"42", unsent=unsent))
    flood(queue)
    assert f"child {child}" in read_children(queue, parent, True).error
    queue.machine.tracking.endings = Endings()
    queue.restart()
    assert cause in read_children(queue, parent, True).error
    assert read_children(queue, parent).results == []


def test_result_that_the_user_cannot_read_is_not_omitted_silently(queue):
    parent = open_parent(queue)
    queue.finish(b"42", parent=parent)
    found = find_child_results(queue.machine, parent, 0, True, queue.now, ["albums"])
    assert "may not read" in found.error


def test_step_at_the_limit_is_not_rejected_for_its_default_result(queue):
    parent = open_parent(queue)
    queue.put(parent=parent)
    queue.fill()
    step = o.DeleteAndPut(queue.reserve(), [o.Put("mail", [JOB], parent=parent)], b"42")
    assert type(queue.perform(step)) is r.InsertedMany
    assert "evicted" in read_children(queue, parent, True).error
