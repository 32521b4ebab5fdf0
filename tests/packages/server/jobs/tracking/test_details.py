"""Headers, progress and the history of failures, also in snapshots."""

import msgspec
import pytest

from raftd.common.limits import (
    MAX_DELIVERED_BYTES,
    MAX_FAILED_ATTEMPT_LENGTH,
    MAX_FAILED_ATTEMPTS,
    MAX_HEADERS_LENGTH,
    MAX_TRACEBACK_LENGTH,
)
from raftd.protocol.schema import commands as c
from raftd.protocol.schema import operations as o
from raftd.protocol.schema import replies as r
from raftd.protocol.schema.policy import Policy
from raftd.server.jobs.snapshot.write import dump
from tests.packages.server.jobs.tracking.harness import CHANGED, HEADERS, TTR_MS, Tracked
from tests.support.levels import TRACKING_LEVEL

OPTIONS = {"headers": HEADERS, "time_limit_ms": 90_000}
LARGE_HEADERS = (("h", "v" * (MAX_HEADERS_LENGTH - 1)),)


def reserve_with_options(queue, tube="mail"):
    queue.restarted()
    job = queue.reserve(tube)
    assert (job.headers, job.time_limit_ms) == (HEADERS, 90_000)
    return [(job.id, job.token)]


def test_headers_and_time_limit_survive_retries_dead_letters_and_replays():
    queue = Tracked(mail=Policy(max_attempts=2, dead_letter="dead"))
    queue.add(**OPTIONS)
    queue.request(o.Fail(reserve_with_options(queue), 0, "failed"))
    queue.request(o.Bury(reserve_with_options(queue)))
    queue.request(o.Kick("mail", 1))
    queue.request(o.DeadLetter(reserve_with_options(queue)))
    queue.request(o.Release(reserve_with_options(queue, "dead")))
    queue.request(o.Replay(o.Selection("dead"), "move"))
    queue.request(o.Delete(reserve_with_options(queue)))
    assert queue.is_empty()


def test_each_job_and_copy_of_a_put_has_the_headers_and_its_own_failures():
    queue = Tracked()
    queue.add(count=2, copy_to=("other",), **OPTIONS)
    queue.request(o.Bury(reserve_with_options(queue), None, "failed"))
    for tube in ("mail", "other", "other"):
        reserve_with_options(queue, tube)
    assert [len(queue.failures(id)) for id in (1, 2, 3, 4)] == [1, 0, 0, 0]


def test_the_jobs_of_a_schedule_have_its_headers():
    queue = Tracked()
    queue.plan(**OPTIONS)
    queue.restarted()
    queue.tick(0, 1_000)
    queue.tick(1_000, 2_000)
    queue.change(o.RunSchedule("daily"))
    for _ in range(2):
        reserve_with_options(queue)


def test_a_job_that_is_put_back_has_its_headers_and_has_not_ended():
    queue = Tracked()
    id = queue.add("reserved", **OPTIONS)
    queue.request(o.Delete([(id, 0)]))
    queue.do(c.PutBack(1, id, "mail", 0, TTR_MS, b"", **OPTIONS))
    assert queue.outcome(id) == "pending"
    reserve_with_options(queue)
    queue.cancel(id)
    queue.lose_worker()
    assert queue.outcome(id) == "cancelled"


def test_beanstalkd_clients_see_only_the_body():
    queue = Tracked()
    id = queue.add(**OPTIONS)
    assert queue.do(c.ReserveJob(2, id)) == [(2, r.Reserved(id, b"hello", 1))]


def test_headers_count_toward_the_size_of_deliveries():
    queue = Tracked()
    queue.add(count=1_000, headers=LARGE_HEADERS)
    queue.request(o.Subscribe(["mail"], 1_000))
    queue.settle()
    assert queue.machine.counts.reserved == MAX_DELIVERED_BYTES // MAX_HEADERS_LENGTH
    assert queue.is_bounded()


def test_jobs_without_details_have_no_entry():
    queue = Tracked(mail=Policy(max_attempts=3))
    queue.request(o.Release([(queue.add("reserved"), 0)]))
    queue.reserve()
    assert not queue.machine.tracking.details
    assert not queue.machine.tracking.attempts


@pytest.mark.parametrize("failure", [o.Fail, o.DeadLetter, o.Bury])
def test_a_failure_is_stored_with_its_worker_and_traceback(failure):
    queue = Tracked()
    id = queue.add("reserved")
    queue.request(failure([(id, 0)], error="e" * 1_000, traceback="line 1"), later=7)
    queue.restarted()
    details = queue.machine.tracking.find_details(id)
    assert details.traceback == "line 1"
    assert details.failures == ((queue.now, "alpha", "e" * MAX_FAILED_ATTEMPT_LENGTH),)


def test_the_history_has_the_latest_failures_of_every_kind():
    queue = Tracked(mail=Policy(backoff_ms=(0,)))
    id = queue.add("reserved")
    for number in range(MAX_FAILED_ATTEMPTS):
        queue.fail(id, f"error {number}")
        queue.reserve()
    queue.later(TTR_MS)
    queue.reserve()
    queue.lose_worker()
    errors = ["error 2", "error 3", "error 4", "the time to run expired", "the worker disconnected"]
    assert queue.failures(id) == [("alpha", error) for error in errors]


def test_progress_belongs_to_the_attempt():
    queue = Tracked()
    id = queue.add("reserved")
    report = o.ReportProgress([(id, 0)], 0.4, "400 rows")
    assert queue.do(c.Perform(2, report)) == [(2, r.UnchangedJobs([id]))]
    assert queue.request(report) == CHANGED
    queue.restarted()
    attempt = queue.machine.tracking.attempts[id]
    assert (attempt.progress, attempt.progress_text) == (0.4, "400 rows")
    queue.fail(id)
    assert queue.request(report) == r.UnchangedJobs([id])
    assert not queue.machine.tracking.attempts


def test_snapshot_pieces_are_small_despite_tracebacks_and_results():
    queue = Tracked(mail=Policy(retain_ms=60_000))
    queue.add(count=100, headers=LARGE_HEADERS)
    held = [(id, 0) for id, _ in queue.take(count=100)]
    queue.request(o.Bury(held[10:], None, "failed", "t" * MAX_TRACEBACK_LENGTH))
    for job in held[:10]:
        queue.request(o.Delete([job], bytes(30_000)))
    assert max(map(len, dump(queue.machine, piece_bytes=50_000))) <= 50_000
    queue.restarted()


def lose_worker_with_many_jobs(queue):
    """End a session that has more jobs than one entry can requeue."""
    queue.add(count=1_000)
    while queue.take(count=100):
        pass
    queue.lose_worker()
    assert queue.machine.closing


@pytest.mark.parametrize("level", [TRACKING_LEVEL - 1, TRACKING_LEVEL])
def test_a_snapshot_does_not_change_the_worker_in_later_failures(level):
    queues = Tracked(), Tracked()
    for queue in queues:
        queue.machine.level = level
        lose_worker_with_many_jobs(queue)
    queues[0].restarted()
    for queue in queues:
        queue.entry(c.Features(TRACKING_LEVEL))
        queue.settle()
    assert queues[0].failures(1_000) == queues[1].failures(1_000) != []


def test_nothing_is_tracked_below_level_8():
    queue = Tracked()
    queue.machine.level = TRACKING_LEVEL - 1
    queue.do(c.Attach(11, b"worker", "alpha"))  # discards the session's state of higher levels
    queue.request(o.Delete([(queue.add("reserved"), 0)]))
    queue.request(o.Bury([(queue.add("reserved"), 0)], None, "failed", "line 1"))
    queue.request(o.Touch([(queue.add("reserved"), 0)]))
    queue.request(o.Subscribe(["other"], 1, 1, reports_start=True))
    (wait,) = queue.machine.clients.sessions[1].waits.values()
    assert not wait.reports_start
    tags = {msgspec.msgpack.decode(piece)[0] for piece in dump(queue.machine)}
    lose_worker_with_many_jobs(queue)
    tags |= {msgspec.msgpack.decode(piece)[0] for piece in dump(queue.machine)}
    assert max(tags) < 39
