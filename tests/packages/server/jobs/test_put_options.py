"""Puts with a time to live, with traits, and into several tubes."""

import pytest

from raftd.protocol.schema import commands as c
from raftd.protocol.schema import operations as o
from raftd.protocol.schema import replies as r
from raftd.protocol.schema.policy import Policy
from raftd.protocol.schema.users import Quota, Right, SetQuota
from raftd.server.jobs.auth.quotas import QUOTA_BURST_S
from tests.packages.server.jobs.auth.harness import Secured, only
from tests.packages.server.jobs.harness import Policies

JOB = o.NewJob(1, 0, 60_000, b"x")


@pytest.mark.parametrize(
    ("policy", "ttl_ms"), [(None, 500), (Policy(ttl_ms=900), 500), (Policy(ttl_ms=100), 100)]
)
def test_the_shorter_time_to_live_applies(policy, ttl_ms):
    queue = Policies(mail=policy)
    queue.request(o.Put("mail", [JOB], ttl_ms=500))
    queue.restarted()
    queue.later(ttl_ms - 1)
    assert queue.where(1) == ("mail", "ready")
    queue.later(1)
    assert not queue.machine.jobs
    assert ("mail" in queue.machine.tubes) == (policy is not None)


def test_a_reserved_job_expires_when_it_is_released():
    queue = Policies()
    queue.request(o.Put("mail", [JOB], ttl_ms=500))
    queue.take()
    queue.later(500)
    queue.request(o.Release([(1, 0)]))
    queue.restarted()
    assert not queue.machine.jobs
    assert queue.machine.policies.expired == 1


def test_a_dead_letter_does_not_expire_again():
    queue = Policies(mail=Policy(on_expire="dead_letter", dead_letter="dead"))
    queue.request(o.Put("mail", [JOB], ttl_ms=500))
    queue.later(500)
    queue.later(500)
    assert queue.where(1) == ("dead", "ready")


def test_copies_are_numbered_by_tube_and_put_once():
    queue = Policies()
    for is_repeat in (False, True):
        assert queue.request(o.Put("a", [JOB, JOB], "key", copy_to=("b",))) == r.InsertedMany(
            1, 4, is_repeat
        )
    assert [job.tube.name for job in queue.machine.jobs.values()] == ["a", "a", "b", "b"]


@pytest.mark.parametrize("overflow", ["drop_oldest", "dead_letter_oldest"])
def test_a_full_tube_rejects_all_copies_and_no_job_is_lost(overflow):
    queue = Policies(a=Policy(max_jobs=1, overflow=overflow, dead_letter="b"), b=Policy(max_jobs=1))
    ids = [queue.put("a")] + ([queue.put("b")] if overflow == "drop_oldest" else [])
    assert queue.request(o.Put("new", [JOB], copy_to=("a", "b"))) == r.TubeFull()
    assert list(queue.machine.jobs) == ids
    assert "new" not in queue.machine.tubes


def test_missing_tubes_can_be_skipped():
    queue, put = Policies(), o.Put("a", [JOB], copy_to=("b",), only_existing=True)
    assert queue.request(put) == r.NotFound()
    queue.request(o.Declare("b"))
    assert queue.request(put) == r.InsertedMany(1, 1, False)
    assert queue.where(1) == ("b", "ready")


@pytest.mark.parametrize("quota", [Quota(jobs_per_s=2), Quota(bytes_per_s=2)])
def test_each_copy_needs_permission_and_quota(quota):
    queue = Secured()
    queue.as_user(1, queue.user("ann", (Right.PUT, "a*")))
    queue.change(SetQuota("ann", quota))

    def put(tube):
        return only(queue.do(c.Perform(1, o.Put("a", [JOB] * QUOTA_BURST_S, copy_to=(tube,)))))

    assert put("b") == r.NotAuthorized()
    assert put("a2") == r.InsertedMany(1, 2 * QUOTA_BURST_S, False)
    assert put("a2") == r.OverQuota()


def test_each_job_keeps_its_traits_until_it_is_removed():
    queue = Policies(a=Policy(max_attempts=1, dead_letter="dead"))
    traits, before = queue.machine.tracking.traits, queue.machine.side_tables.totals.put_bytes
    queue.request(o.Put("a", [JOB] * 3, copy_to=("b",), traits=(b"x", b"", b"y")))
    assert dict(traits) == {1: b"x", 3: b"y", 4: b"x", 6: b"y"}
    assert queue.machine.side_tables.totals.put_bytes > before
    queue.take("a")
    queue.fail(1)
    queue.restarted()
    assert [job.traits for job in queue.request(o.Reserve(["dead"])).jobs] == [b"x"]
    queue.request(o.Delete([(1, 0)]))
    assert 1 not in queue.machine.tracking.traits
    queue.do(c.PutBack(1, 1, "a", 0, 1_000, b"x", traits=b"x"))
    assert queue.machine.tracking.traits[1] == b"x"


def test_replacement_has_its_own_traits():
    queue = Policies()
    for traits in b"old", b"new", b"":
        queue.request(o.Put("a", [JOB], unique=o.Unique("key", replaces=True), traits=(traits,)))
        assert queue.machine.tracking.traits.get(1) == (traits or None)
