"""Reservations that count as failed attempts when a worker or a node is lost."""

import msgspec
import pytest

from raftd.protocol.schema import commands as c
from raftd.protocol.schema import operations
from raftd.protocol.schema import replies as r
from raftd.protocol.schema.levels import FEATURE_LEVEL
from raftd.protocol.schema.policy import Policy
from raftd.server.jobs.snapshot.read import load
from raftd.server.jobs.snapshot.write import dump
from raftd.server.jobs.work_budget import COSTS
from tests.packages.server.jobs.harness import Policies, Queue, put
from tests.support.levels import ATTEMPTS_LEVEL

SESSION_TIMEOUT_MS = 5_000
#: Work limits with which an entry closes no session, but the next one does.
NO_CARRYOVER = msgspec.structs.replace(COSTS, entry=0, commands=0, carryover=0)


class Worker(Policies):
    """A client that receives `prefetch` of five jobs and works on `concurrency` of them."""

    def __init__(self, concurrency: int, level: int = FEATURE_LEVEL, prefetch: int = 4) -> None:
        super().__init__()
        self.machine.level = level
        self.set(mail=Policy(max_attempts=5))
        self.jobs = [self.put() for _ in range(5)]
        self.request(operations.Subscribe(["mail"], prefetch, concurrency))
        self.subscription = self.asked

    @property
    def attempts(self) -> list[int]:
        """Number of failed attempts for each job, or -1 if it was deleted."""
        jobs = self.machine.jobs
        return [self.machine.attempts(jobs[id]) if id in jobs else -1 for id in self.jobs]

    def finish(self, id: int) -> None:
        job = self.machine.jobs[id]
        assert self.request(operations.Delete([(id, job.token)])) == r.UnchangedJobs([])

    def dies(self) -> None:
        self.do(c.Detach(11))
        self.later(SESSION_TIMEOUT_MS)


@pytest.mark.parametrize(
    ("concurrency", "attempts"),
    [
        (1, [1, 0, 0, 0, 0]),
        (3, [1, 1, 1, 0, 0]),
        (0, [1, 1, 1, 1, 0]),
        (-1, [1, 1, 1, 1, 0]),
        (2**64 - 1, [1, 1, 1, 1, 0]),
    ],
)
def test_only_jobs_in_progress_fail_if_the_worker_is_lost(concurrency, attempts):
    worker = Worker(concurrency)
    worker.dies()
    assert worker.attempts == attempts
    assert all(worker.where(id) == ("mail", "ready") for id in worker.jobs)


def test_only_the_job_that_crashes_its_worker_is_dead_lettered():
    worker = Worker(1)
    worker.set(mail=Policy(max_attempts=1, dead_letter="dead"))
    worker.dies()
    assert [worker.where(id)[0] for id in worker.jobs] == ["dead"] + ["mail"] * 4


def test_before_level_7_all_jobs_fail_if_the_worker_is_lost():
    worker = Worker(1, level=ATTEMPTS_LEVEL - 1)
    worker.dies()
    assert worker.attempts == [1, 1, 1, 1, 0]


def test_flow_sets_the_concurrency_of_older_subscriptions():
    worker = Worker(1, level=ATTEMPTS_LEVEL - 1, prefetch=0)
    worker.machine.level = ATTEMPTS_LEVEL
    worker.request(operations.Flow(worker.subscription, 0, 4, 1))
    worker.dies()
    assert worker.attempts == [1, 0, 0, 0, 0]


def test_jobs_can_be_finished_in_any_order():
    worker = Worker(2)
    worker.finish(worker.jobs[1])
    worker.dies()
    assert worker.attempts == [1, -1, 1, 0, 0]


def test_jobs_from_a_reserve_are_in_progress():
    worker = Worker(1, prefetch=2)
    assert worker.take(count=3) == [(id, 0) for id in worker.jobs[2:]]
    worker.dies()
    assert worker.attempts == [1, 0, 1, 1, 1]


def test_only_jobs_in_progress_fail_if_the_worker_hangs():
    worker = Worker(1)
    worker.later(60_000)
    assert worker.attempts == [1, 0, 0, 0, 0]
    assert [worker.job(id)["timeouts"] for id in worker.jobs] == [1, 1, 1, 1, 0]


def test_a_worker_continues_with_the_next_job_after_a_timeout():
    worker = Worker(1)
    worker.request(operations.Touch([(id, 0) for id in worker.jobs[1:4]]), later=30_000)
    worker.later(30_000)
    assert worker.attempts == [1, 0, 0, 0, 0]
    worker.request(operations.Flow(worker.subscription, 4))
    worker.dies()
    assert worker.attempts == [1, 1, 0, 0, 0]


def test_session_and_time_to_run_end_in_the_same_entry():
    """Log time jumps after an outage of the cluster."""
    worker = Worker(1)
    worker.do(c.Detach(11))
    worker.later(60_000)
    assert worker.attempts == [1, 0, 0, 0, 0]


def test_prefetched_jobs_of_a_cancelled_subscription_do_not_fail():
    worker = Worker(1)
    worker.request(operations.StopReserving(worker.subscription))
    worker.dies()
    assert worker.attempts == [1, 0, 0, 0, 0]


@pytest.mark.parametrize("cancelled", [False, True])
def test_jobs_in_progress_are_restored_from_a_snapshot(cancelled):
    worker = Worker(2)
    worker.request(operations.Touch([(id, 0) for id in worker.jobs[1:4]]), later=30_000)
    worker.later(30_000)  # the first job times out
    if cancelled:
        worker.request(operations.StopReserving(worker.subscription))
    worker.restarted()
    worker.dies()
    assert worker.attempts == [1, 1, int(cancelled), 0, 0]
    assert not worker.machine.clients.prefetched


@pytest.mark.parametrize("restarted", [False, True])
def test_planned_shutdown_releases_the_jobs_of_connections(restarted):
    queue = Policies(mail=Policy(max_attempts=1, dead_letter="dead"))
    id = queue.put()
    queue.do(c.Watch(2, "mail"), c.Reserve(2, 0))
    queue.machine.costs = queue.machine._costs_since_level_2 = NO_CARRYOVER
    queue.do(c.ReleaseSessions(0))
    assert queue.where(id) == ("mail", "reserved")
    if restarted:
        queue.restarted()
    queue.machine._costs_since_level_2 = COSTS
    queue.entry(c.OpenGateway(1, 2))
    assert queue.where(id) == ("mail", "ready")
    assert queue.machine.attempts(queue.machine.jobs[id]) == 0


def test_planned_shutdown_keeps_client_sessions():
    worker = Worker(1)
    worker.do(c.ReleaseSessions(0))
    assert worker.machine.counts.reserved == 4
    assert worker.request(operations.Touch([(worker.jobs[0], 0)])) == r.UnchangedJobs([])


def test_session_without_a_connection_receives_no_jobs():
    """The session still waits for jobs if the entry that detaches it has no steps left."""
    queue = Policies()
    queue.request(operations.Subscribe(["mail"], 4))
    queue.machine.costs = queue.machine._costs_since_level_2 = NO_CARRYOVER
    id = queue.do(c.Detach(11), c.Put(1, 10, 0, 60_000, b"b", "mail"))[-1][1].id
    assert queue.machine.clients.detaching
    queue.machine._costs_since_level_2 = COSTS
    queue.do()
    assert queue.where(id) == ("mail", "ready")


def test_a_snapshot_keeps_errors_if_no_client_session_has_existed():
    queue = Queue()
    queue.do(put(1), c.Reserve(1, 0), c.Perform(1, operations.Fail([(1, 0)], 0, "it broke")))
    assert load(dump(queue.machine)).clients.errors == {1: "it broke"}
