"""Temporary tubes, and tubes that expire when they are unused."""

import pytest

from raftd.common.limits import MAX_SESSION_TUBES
from raftd.protocol.schema import commands as c
from raftd.protocol.schema import operations as o
from raftd.protocol.schema import replies as r
from raftd.protocol.schema.policy import Policy
from raftd.server.jobs.policies.tube_expiry import TEMPORARY_MS
from tests.packages.server.jobs.harness import Policies

TEMPORARY = o.Declare("mail", temporary=True)


def check_expires_after(queue, duration_ms):
    queue.restarted()
    end_ms = queue.now + duration_ms - 1
    while (due_ms := queue.machine.next_due_ms()) < end_ms:  # a late timer would show an outage
        queue.later(max(0, due_ms - queue.now))
    queue.later(end_ms - queue.now)
    assert "mail" in queue.machine.tubes
    queue.later(1)
    assert list(queue.machine.tubes) == ["default"]
    assert not any([queue.machine.jobs, queue.machine.declarations, queue.machine.timers])


def test_an_unused_tube_is_removed_with_jobs_in_all_states():
    queue = Policies(mail=Policy(expires_ms=5_000))
    id = queue.put()
    queue.do(c.Declare(1, "mail"), c.ReserveJob(1, id), c.Bury(1, id, 0))
    queue.later(4_000)
    queue.put()
    queue.put(delay=60_000)
    check_expires_after(queue, 1_000)
    assert queue.machine.policies.expired == 3


@pytest.mark.parametrize("use", [o.Reserve(["mail"]), o.Declare("mail")])
def test_a_use_restarts_the_period(use):
    queue = Policies(mail=Policy(expires_ms=5_000))
    queue.request(use, later=4_000)
    check_expires_after(queue, 5_000)


@pytest.mark.parametrize(
    ("start", "end"),
    [
        (c.Watch(2, "mail"), c.Ignore(2, "mail")),
        (c.Watch(2, "mail"), c.CloseSession(2)),
        (c.ReserveJob(2, 1), c.Release(2, 1, 0, 0)),
        (
            c.SessionRequest(11, 1, 1, [], o.Subscribe(["mail"], 0)),
            c.SessionRequest(11, 2, 2, [], o.StopReserving(1)),
        ),
    ],
)
def test_the_period_starts_when_the_last_use_ends(start, end):
    queue = Policies(mail=Policy(expires_ms=5_000))
    queue.put()
    queue.do(start)
    queue.do(end, later=30_000)
    check_expires_after(queue, 5_000)


def test_a_temporary_tube_lasts_as_long_as_the_sessions_that_declared_it():
    queue = Policies()
    queue.request(TEMPORARY)
    queue.do(c.Attach(12, b"other"), c.SessionRequest(12, 1, 1, [], TEMPORARY))
    queue.put()
    queue.request(o.End())
    queue.restarted()
    assert queue.machine.next_due_ms() is None
    queue.do(c.Detach(12), later=60_000)
    queue.later(queue.machine.settings.session_timeout_ms)
    check_expires_after(queue, TEMPORARY_MS)


def test_undeclaring_gives_up_a_temporary_tube_that_has_jobs():
    queue = Policies()
    queue.request(TEMPORARY)
    queue.put()
    assert queue.request(o.Undeclare("mail")) == r.NotEmpty(1)
    check_expires_after(queue, TEMPORARY_MS)


def test_a_declared_tube_does_not_become_temporary():
    queue = Policies()
    queue.request(o.Declare("mail"))
    assert queue.request(TEMPORARY) == r.Declared(False)
    queue.request(o.End())
    queue.later(60_000)
    assert "mail" in queue.machine.declarations


def test_the_temporary_tubes_of_a_session_are_limited():
    queue = Policies()
    for number in range(MAX_SESSION_TUBES):
        queue.request(o.Declare(f"tube{number}", temporary=True))
    assert queue.request(TEMPORARY) == r.TooMany()
    queue.request(o.Undeclare("tube0"))
    assert queue.request(TEMPORARY) == r.Declared(True)


def test_a_large_tube_is_removed_in_steps_that_do_not_delay_other_timers():
    queue = Policies(mail=Policy(expires_ms=5_000))
    for _ in range(3):
        queue.request(o.Put("mail", [o.NewJob(1, 0, 1_000, b"")] * 1_000))
    other = queue.put("other", delay=5_001)
    queue.later(5_000)
    queue.restarted()
    queue.later(1)
    assert queue.where(other) == ("other", "ready")
    assert queue.settle() > 1
    assert queue.is_bounded()
    assert list(queue.machine.jobs) == [other]
