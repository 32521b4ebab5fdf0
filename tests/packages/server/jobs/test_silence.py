"""The rule for silent workers in the state machine (docs/start/guarantees.md)."""

import pytest

from raftd.protocol.schema import commands as c
from raftd.protocol.schema import operations
from raftd.protocol.schema import replies as r
from raftd.protocol.schema.levels import FEATURE_LEVEL, SILENCE_LEVEL
from tests.packages.server.jobs.harness import Policies

TIMEOUT_MS, PATIENCE_MS, TTR_MS = 5_000, 20_000, 60_000
SILENT, SPEAKING = c.Liveness(11, True, PATIENCE_MS), c.Liveness(11, False, PATIENCE_MS)


class Worker(Policies):
    """A client that has reserved one job."""

    def __init__(self, level=FEATURE_LEVEL):
        super().__init__()
        self.machine.level = level
        if level >= SILENCE_LEVEL:
            self.do(SPEAKING)
        self.id = self.put()
        self.take()

    def wait_for_jobs(self, operation):
        self.asked += 1
        self.do(c.SessionRequest(11, self.asked, self.asked, [], operation))

    def keeps_job_for(self, period_ms):
        self.later(period_ms - 1)
        was_reserved = self.where(self.id) == ("mail", "reserved")
        self.later(1)
        return was_reserved and self.where(self.id) == ("mail", "ready")


WAITS = [operations.Subscribe(["mail"], 5), operations.Reserve(["mail"], 1, None)]


@pytest.mark.parametrize("wait", WAITS)
def test_silent_worker_receives_no_job_until_it_sends_again(wait):
    worker = Worker()
    worker.wait_for_jobs(wait)
    worker.do(SILENT)
    id = worker.put()
    worker.restarted()
    assert worker.where(id) == ("mail", "ready")
    ((_, delivery),) = worker.do(SPEAKING)
    assert delivery.id == worker.asked
    assert worker.where(id) == ("mail", "reserved")


def test_silent_worker_keeps_its_job_until_the_time_to_run_ends():
    worker = Worker()
    worker.do(SILENT)
    assert worker.keeps_job_for(TTR_MS)


def test_reserve_that_a_node_repeats_for_a_silent_worker_waits():
    worker = Worker()
    id = worker.put()
    worker.do(SILENT)
    worker.wait_for_jobs(operations.Reserve(["mail"], 1, None))
    assert [worker.where(job)[1] for job in (id, worker.put())] == ["ready", "ready"]


def test_end_of_silence_does_not_resume_a_suspended_subscription():
    """Only the client knows which deliveries were lost with its connection."""
    worker = Worker()
    worker.wait_for_jobs(WAITS[0])
    id = worker.put()
    worker.do(SILENT, c.Detach(11), c.Attach(11, b"worker"))
    assert worker.do(SILENT, SPEAKING) == []
    assert worker.request(operations.Flow(worker.asked, 0, 0)).job.id == id


@pytest.mark.parametrize(
    ("disconnect", "period_ms"),
    [
        (lambda worker: worker.do(c.Detach(11, is_client_gone=True)), TIMEOUT_MS),
        (lambda worker: worker.do(c.Detach(11)), PATIENCE_MS),
        (lambda worker: worker.entry(c.CloseGateway(1, 1)), PATIENCE_MS),
        (lambda worker: worker.entry(c.OpenGateway(1, 2)), PATIENCE_MS),
        (lambda worker: worker.do(c.Attach(12, b"worker"), c.Detach(12)), PATIENCE_MS),
    ],
    ids=["seen to go", "dropped", "node failed", "node restarted", "handshake abandoned"],
)
def test_time_to_return(disconnect, period_ms):
    worker = Worker()
    worker.restarted()
    disconnect(worker)
    assert worker.keeps_job_for(period_ms)


def test_session_without_jobs_has_no_patience():
    worker = Worker()
    worker.fail(worker.id)
    worker.do(c.Detach(11))
    worker.later(TIMEOUT_MS)
    assert not worker.machine.clients.sessions


@pytest.mark.parametrize(("is_gone", "period_ms"), [(True, TIMEOUT_MS), (False, PATIENCE_MS)])
def test_time_to_return_begins_again_after_an_outage(is_gone, period_ms):
    worker = Worker()
    worker.do(c.Detach(11, is_client_gone=is_gone))
    worker.later(period_ms + 1_001)
    worker.restarted()
    assert worker.keeps_job_for(period_ms)


def test_time_to_run_begins_again_after_an_outage():
    worker = Worker()
    worker.later(TTR_MS + 1_001)
    worker.restarted()
    assert worker.job(worker.id)["timeouts"] == 0
    assert worker.keeps_job_for(TTR_MS)


@pytest.mark.parametrize(("level", "late_ms"), [(FEATURE_LEVEL, 1_000), (SILENCE_LEVEL - 1, 9_000)])
@pytest.mark.parametrize("is_attached", [True, False])
def test_period_ends_without_an_outage_and_at_lower_levels(level, late_ms, is_attached):
    worker = Worker(level)
    if not is_attached:
        worker.do(c.Detach(11, is_client_gone=level >= SILENCE_LEVEL))
    worker.later((TTR_MS if is_attached else TIMEOUT_MS) + late_ms)
    assert worker.where(worker.id) == ("mail", "ready")


@pytest.mark.parametrize("ending", [[], [c.Leave(1)]], ids=["beanstalkd", "HTTP"])
def test_outage_does_not_extend_a_reservation_without_a_client_session(ending):
    queue = Policies()
    id = queue.put()
    assert isinstance(queue.do(c.ReserveJob(1, id), *ending)[0][1], r.Reserved)
    queue.later(2 * TTR_MS)
    assert queue.where(id) == ("mail", "ready")
