"""The outcome that a wait finds, for every way in which a job can end."""

import pytest

from raftd.protocol.schema import commands as c
from raftd.protocol.schema import operations as o
from raftd.protocol.schema.policy import Policy
from raftd.protocol.wire.client import Waited
from raftd.server.jobs.tracking import departures
from raftd.server.node.gateway.job_waits import find_outcome
from tests.packages.server.jobs.tracking.harness import HEADERS, TTR_MS, Tracked

HELD = [(1, 0)]
DEAD = {"dead_letter": "dead"}
#: The policy, the state of job 1, the operation or number of milliseconds that ends it, and the
#: outcome.
ENDS = {
    "deleted by its worker": (None, "reserved", o.Delete(HELD), "done"),
    "deleted while ready": (None, "ready", o.Delete(HELD), "removed"),
    "deleted while delayed": (None, "delayed", o.Delete(HELD), "removed"),
    "cleared": (None, "delayed", o.Clear("mail", "delayed"), "removed"),
    "cancelled": (None, "ready", o.CancelJobs([1]), "cancelled"),
    "buried": (None, "reserved", o.Bury(HELD), "dead"),
    "rejected": (Policy(**DEAD), "reserved", o.DeadLetter(HELD), "dead"),
    "rejected without a dead letter tube": (None, "reserved", o.DeadLetter(HELD), "dead"),
    "last attempt failed": (Policy(1, **DEAD), "reserved", o.Fail(HELD), "dead"),
    "last time to run expired": (Policy(1), "reserved", TTR_MS, "dead"),
    "last time limit exceeded": (Policy(1, time_limit_ms=5), "reserved", 5, "dead"),
    "time to live expired": (Policy(ttl_ms=5), "ready", 5, "expired"),
    "failed after its time to live": (Policy(1, ttl_ms=5), "reserved", TTR_MS, "dead"),
    "expired as dead": (Policy(ttl_ms=5, on_expire="dead_letter", **DEAD), "ready", 5, "dead"),
    "tube expired": (Policy(expires_ms=1_000), "delayed", 1_000, "expired"),
}


@pytest.mark.parametrize("how", ENDS)
def test_every_end_has_an_event_and_an_outcome(how):
    policy, state, end, outcome = ENDS[how]
    queue = Tracked(mail=policy)
    id = queue.add(state, headers=HEADERS)
    assert queue.outcome(id) == "pending"
    queue.events.clear()
    queue.later(end) if isinstance(end, int) else queue.request(end)
    queue.settle()
    assert id in [job for _, job, _ in queue.events]
    queue.restarted()
    assert queue.outcome(id) == outcome
    assert queue.outcome(id, readable=["other"]) == "unknown"
    assert id in queue.machine.jobs or queue.is_empty()


@pytest.mark.parametrize(
    ("overflow", "outcome"), [("drop_oldest", "removed"), ("dead_letter_oldest", "dead")]
)
def test_the_oldest_job_of_a_full_tube(overflow, outcome):
    queue = Tracked(mail=Policy(max_jobs=1, overflow=overflow, **DEAD))
    assert [queue.outcome(id) for id in (queue.add(), queue.add())] == [outcome, "pending"]


@pytest.mark.parametrize("end", [o.Release(HELD, 1_000), o.Fail(HELD)])
def test_a_retry_is_not_an_end(end):
    queue = Tracked()
    queue.add("reserved")
    queue.request(end)
    assert (queue.outcome(1), queue.outcome(2)) == ("pending", "unknown")


def with_dead_letter():
    queue = Tracked(mail=Policy(1, **DEAD), dead=Policy(retain_ms=60_000, ttl_ms=9_000))
    queue.fail(queue.add("reserved"), "no such address")
    return queue


@pytest.mark.parametrize(
    "remove",
    [
        lambda queue: (queue.reserve("dead"), queue.request(o.Delete(HELD, b"logged"))),
        lambda queue: queue.request(o.Replay(o.Selection("dead"), "delete")),
        lambda queue: queue.cancel(1),
        lambda queue: queue.later(9_000),
    ],
)
def test_a_dead_letter_stays_dead_when_it_is_removed(remove):
    queue = with_dead_letter()
    remove(queue)
    assert queue.is_empty()
    assert find_outcome(queue.machine, 1, queue.now, ["mail"]) == Waited("dead", "mail")


@pytest.mark.parametrize(
    ("readable", "found"),
    [
        (["mail", "dead"], Waited("dead", "mail", 1, None, "no such address")),
        (["dead"], Waited("dead", "dead", 1, None, "no such address")),
        (["mail"], Waited("dead", "mail", 1)),
        ([], Waited("unknown")),
    ],
)
def test_the_outcome_of_a_dead_letter_reveals_only_readable_tubes(readable, found):
    queue = with_dead_letter()
    assert find_outcome(queue.machine, 1, queue.now, readable) == found


def test_a_replayed_job_can_end_again():
    queue = with_dead_letter()
    queue.fail(queue.add("reserved"))
    assert queue.request(o.Replay(o.Selection("dead"), "move", ids=(1, 1, 7))).done == 1
    assert (queue.outcome(1), queue.outcome(2)) == ("pending", "dead")
    queue.do(c.ReserveJob(2, 1), c.Delete(2, 1))
    assert queue.outcome(1) == "done"


def test_the_outcome_and_the_result_outlast_each_other(monkeypatch):
    monkeypatch.setattr(departures, "MIN_ENDINGS", 3)
    monkeypatch.setattr(departures, "_EVICTED_TOGETHER", 1)
    queue = Tracked(mail=Policy(retain_ms=1_000), other=Policy(discards_results=True))
    for tube in ("mail", "other", "other", "other", "mail"):
        queue.request(o.Delete([(queue.add("reserved", tube), 0)], b"sent"))
        queue.restarted()
    assert find_outcome(queue.machine, 1, queue.now, ["mail"]) == Waited("done", "mail", 0, b"sent")
    assert [queue.outcome(id) for id in (2, 3)] == ["unknown", "done"]
    queue.later(1_000)
    assert queue.outcome(1) == "unknown"
    waited = find_outcome(queue.machine, 5, queue.now, ["mail"])
    assert waited == Waited("done", "mail", error=waited.error)
    assert waited.error.startswith("the result has expired")


@pytest.mark.parametrize(("state", "kicked"), [("", 1), ("buried", 1), ("delayed", 2)])
def test_a_kick_selects_its_state(state, kicked):
    queue = Tracked()
    queue.add("buried")
    queue.add("delayed")
    assert queue.request(o.Kick("mail", 9, state)).count == 1
    assert queue.where(kicked) == ("mail", "ready")
    assert queue.request(o.Kick("mail", 9, state)).count == (state == "")
