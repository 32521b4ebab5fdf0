"""Test the result links of jobs, and the operation that stores a result record."""

import pytest

from raftd.protocol.schema import commands as c
from raftd.protocol.schema import operations as o
from raftd.protocol.schema import replies as r
from raftd.protocol.schema.policy import Policy, PolicyChange
from raftd.protocol.schema.users import Right
from tests.packages.server.jobs.auth.harness import ROOT
from tests.packages.server.jobs.capacity.harness import BOB, RESULTS, Tenants, value
from tests.packages.server.jobs.harness import JOB

LINK_KEYS = o.LinkKeys(RESULTS, ("link own",), ("link shared",))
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


def read_links(queue):
    return [queue.read(key) for key in LINK_KEYS.all_keys]


@pytest.mark.parametrize("stop", STOPS.values(), ids=STOPS)
def test_stopped_job_leaves_links_that_belong_to_its_sender(queue, stop):
    queue.do(c.SetPolicies(ROOT, [PolicyChange("mail", Policy(dead_letter="dead"))]))
    id = queue.put(session=BOB, link_keys=LINK_KEYS).first
    queue.restart()
    assert read_links(queue) == [None, None]
    stop(queue, id)
    assert read_links(queue) == [b"%d" % id] * 2
    queue.perform(o.StoreResultRecord(RESULTS, "other", b""), BOB)
    assert len(queue.machine.kept.results.holdings) == 1
    queue.restart()


def test_restore_stores_the_links_of_a_cancelled_job_that_was_running(queue):
    id = queue.put(link_keys=LINK_KEYS).first
    queue.reserve()
    queue.perform(o.CancelJobs([id]))
    queue.machine.close_all_sessions()
    queue.restart()
    assert read_links(queue) == [b"%d" % id] * 2


def test_completed_job_leaves_no_link(queue):
    queue.finish(b"", link_keys=LINK_KEYS)
    assert read_links(queue) == [None, None]
    assert not queue.machine.tracking.link_keys


def test_put_removes_earlier_links_unless_they_are_shared(queue):
    id = queue.put(link_keys=LINK_KEYS).first
    queue.perform(o.CancelJobs([id]))
    queue.put(link_keys=LINK_KEYS)
    assert read_links(queue) == [None, b"%d" % id]


def test_links_need_the_right_to_put_into_their_tube(queue):
    queue.as_user(MAILER, queue.user("mailer", (Right.PUT, "mail")))
    queue.perform(value("link own"))
    id = queue.put(session=MAILER, link_keys=LINK_KEYS).first
    queue.perform(o.CancelJobs([id]))
    assert read_links(queue) == [b"v", None]
    assert queue.perform(o.StoreResultRecord(RESULTS, "key", b""), MAILER) == r.NotAuthorized()


def test_links_respect_the_size_limit_of_their_tube(queue):
    queue.do(c.SetPolicies(ROOT, [PolicyChange(RESULTS, Policy(max_jobs=1))]))
    id = queue.put(link_keys=LINK_KEYS).first
    queue.perform(o.CancelJobs([id]))
    assert read_links(queue) == [b"%d" % id, None]


def test_links_are_ignored_below_their_level(queue):
    queue.machine.level = 9
    id = queue.put(link_keys=LINK_KEYS).first
    queue.perform(o.CancelJobs([id]))
    assert read_links(queue) == [None, None]


def test_value_is_set_or_kept(queue):
    assert queue.perform(
        o.StoreResultRecord(RESULTS, "key", b"1", if_absent=True)
    ) == r.ResultRecordStored(True)
    assert queue.perform(
        o.StoreResultRecord(RESULTS, "key", b"2", if_absent=True)
    ) == r.ResultRecordStored(False)
    assert queue.read("key") == b"1"
    assert queue.perform(o.StoreResultRecord(RESULTS, "key", b"3")) == r.ResultRecordStored(False)
    assert queue.read("key") == b"3"


def test_value_replaces_an_ordinary_job_with_its_key(queue):
    id = queue.perform(o.Put(RESULTS, [JOB], unique=o.Unique("key"))).first
    assert queue.perform(o.StoreResultRecord(RESULTS, "key", b"new")) == r.InsertedMany(id, 1, True)
    assert queue.read("key") == b"new"
