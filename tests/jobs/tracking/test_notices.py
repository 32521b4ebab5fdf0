"""Test the notices of jobs, and the operation that stores a value."""

from __future__ import annotations

import pytest

from raftd.schema import commands as c
from raftd.schema import operations as o
from raftd.schema import replies as r
from raftd.schema.policy import Policy, PolicyChange
from raftd.schema.users import Right
from tests.jobs.auth.harness import ROOT
from tests.jobs.capacity.harness import BOB, RESULTS, Tenants, value
from tests.jobs.harness import JOB

NOTICES = o.Notices(RESULTS, ("link own",), ("link shared",))
MAILER = 4

STOPS = {
    "buried": lambda queue, id: queue.perform(o.Bury([queue.reserve()])),
    "dead": lambda queue, id: queue.perform(o.DeadLetter([queue.reserve()])),
    "cancelled": lambda queue, id: queue.perform(o.CancelJobs([id])),
    "cleared": lambda queue, id: queue.perform(o.Clear("mail", "ready")),
}


@pytest.fixture
def queue():
    return Tenants()


def read_notices(queue):
    return [queue.read(key) for key in NOTICES.all_keys]


@pytest.mark.parametrize("stop", STOPS.values(), ids=STOPS)
def test_stopped_job_leaves_notices_that_belong_to_its_sender(queue, stop):
    queue.do(c.SetPolicies(ROOT, [PolicyChange("mail", Policy(dead_letter="dead"))]))
    id = queue.put(session=BOB, notices=NOTICES).first
    queue.restart()
    assert read_notices(queue) == [None, None]
    stop(queue, id)
    assert read_notices(queue) == [b"%d" % id] * 2
    queue.perform(o.SetValue(RESULTS, "other", b""), BOB)
    assert len(queue.machine.kept.results.holdings) == 1
    queue.restart()


def test_completed_job_leaves_no_notice(queue):
    queue.finish(b"", notices=NOTICES)
    assert read_notices(queue) == [None, None]
    assert not queue.machine.tracking.notices


def test_put_removes_earlier_notices_unless_they_are_shared(queue):
    id = queue.put(notices=NOTICES).first
    queue.perform(o.CancelJobs([id]))
    queue.put(notices=NOTICES)
    assert read_notices(queue) == [None, b"%d" % id]


def test_notices_need_the_right_to_put_into_their_tube(queue):
    queue.as_user(MAILER, queue.user("mailer", (Right.PUT, "mail")))
    queue.perform(value("link own"))
    id = queue.put(session=MAILER, notices=NOTICES).first
    queue.perform(o.CancelJobs([id]))
    assert read_notices(queue) == [b"v", None]
    assert queue.perform(o.SetValue(RESULTS, "key", b""), MAILER) == r.NotAuthorized()


def test_notices_respect_the_size_limit_of_their_tube(queue):
    queue.do(c.SetPolicies(ROOT, [PolicyChange(RESULTS, Policy(max_jobs=1))]))
    id = queue.put(notices=NOTICES).first
    queue.perform(o.CancelJobs([id]))
    assert read_notices(queue) == [b"%d" % id, None]


def test_notices_are_ignored_below_their_level(queue):
    queue.machine.level = 9
    id = queue.put(notices=NOTICES).first
    queue.perform(o.CancelJobs([id]))
    assert read_notices(queue) == [None, None]


def test_value_is_set_or_kept(queue):
    assert queue.perform(o.SetValue(RESULTS, "key", b"1", if_absent=True)) == r.ValueSet(True)
    assert queue.perform(o.SetValue(RESULTS, "key", b"2", if_absent=True)) == r.ValueSet(False)
    assert queue.read("key") == b"1"
    assert queue.perform(o.SetValue(RESULTS, "key", b"3")) == r.ValueSet(False)
    assert queue.read("key") == b"3"


def test_value_replaces_an_ordinary_job_with_its_key(queue):
    id = queue.perform(o.Put(RESULTS, [JOB], unique=o.Unique("key"))).first
    assert queue.perform(o.SetValue(RESULTS, "key", b"new")) == r.InsertedMany(id, 1, True)
    assert queue.read("key") == b"new"
