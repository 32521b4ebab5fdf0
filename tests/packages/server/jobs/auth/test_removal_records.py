"""The audit records of removals of jobs in bulk."""

import pytest

from raftd.common.limits import MAX_REPLAY_JOBS
from raftd.protocol.schema import commands as c
from raftd.protocol.schema import operations as o
from tests.packages.server.jobs.harness import Policies


def delete(*ids: int) -> o.Delete:
    return o.Delete([(id, 0) for id in ids])


def fill(count: int, tube: str = "mail", level: int | None = None) -> Policies:
    queue = Policies()
    queue.machine.level = level or queue.machine.level
    queue.request(o.Put(tube, [o.NewJob(1, 0, 600_000, b"x")] * count))
    return queue


def read_log(queue: Policies) -> list[tuple[str, str, int]]:
    return [(one.what, one.to, one.jobs) for one in queue.machine.access.tube_audit_records]


def test_only_the_jobs_that_a_request_changes_are_counted():
    queue = fill(6)
    queue.take(count=2)
    queue.request(delete(1, 3, 3, 4, 99))  # the first is a worker's delete without a token
    queue.request(o.CancelJobs([2, 3, 5]))
    queue.request(o.CancelJobs([2, 99]))
    assert read_log(queue) == [("delete-jobs", "mail", 2), ("cancel-jobs", "mail", 2)]


def test_deletes_of_workers_and_single_removals_are_not_recorded():
    queue = fill(4)
    queue.take(count=2)
    queue.request(o.Delete([(id, queue.machine.jobs[id].token) for id in (1, 2)]))
    queue.request(delete(3))
    queue.request(o.CancelJobs([4]))
    assert (len(queue.machine.jobs), read_log(queue)) == (0, [])


def test_requests_of_a_minute_share_a_record_despite_other_records_and_a_restart():
    queue = fill(7)
    queue.request(delete(1, 2))
    queue.request(o.Declare("other"))
    queue.restarted()
    queue.request(delete(3, 4), later=30_000)
    queue.request(delete(5))
    queue.request(delete(6, 7), later=30_000)
    expected = [("delete-jobs", "mail", 5), ("declare", "other", 0), ("delete-jobs", "mail", 2)]
    assert read_log(queue) == expected


@pytest.mark.parametrize(("tubes", "targets"), [("ab", {"a": 1, "b": 1}), ("abcde", {"*": 5})])
def test_request_has_a_record_for_each_tube_unless_they_are_many(tubes, targets):
    queue = Policies()
    queue.request(delete(*map(queue.put, tubes)))
    assert read_log(queue) == [("delete-jobs", *target) for target in targets.items()]


def test_data_of_frameworks_is_not_recorded():
    queue = fill(2, "results;celery")
    queue.request(delete(1, 2))
    assert (len(queue.machine.jobs), read_log(queue)) == (0, [])


def test_each_clear_has_a_record_that_counts_all_its_steps():
    queue = fill(MAX_REPLAY_JOBS + 5)
    step = queue.request(o.Clear("mail", "ready"))
    queue.request(o.Clear("mail", "ready", after=step.after))
    queue.put()
    queue.request(o.Clear("mail", "ready"))
    assert [jobs for _, _, jobs in read_log(queue)] == [MAX_REPLAY_JOBS + 5, 1]


def test_buried_jobs_that_are_deleted_by_id_share_a_record():
    queue = fill(3)
    queue.request(o.Bury([(id, 0) for id, _ in queue.take(count=3)]))
    for ids in ((1, 2), (3,)):
        queue.request(o.Replay(o.Selection("mail"), "delete", ids=ids))
    assert read_log(queue) == [("replay-delete", "mail", 3)]


def test_level_11_neither_adds_nor_changes_a_record():
    queue = fill(6, level=11)
    queue.request(delete(1, 2))
    queue.do(c.Perform(1, o.CancelJobs([3, 4])))
    queue.request(o.Clear("mail", "ready"))
    assert (len(queue.machine.jobs), read_log(queue)) == (0, [("clear-ready", "mail", 0)])
