"""Each check of cancels, time limits and waits in `raftd chaos` can fail."""

from collections import Counter

import msgspec
import pytest

from raftd.client import JobResult
from raftd.lab.chaos.control_checks import MAX_ATTEMPTS, ControlledJob, check
from raftd.lab.sim.checks.recorded_calls import RecordedCall
from raftd.protocol.schema import operations
from raftd.protocol.schema import replies as r

pytestmark = pytest.mark.slow


def ended(outcome, course="succeed", body=b"", attempts=0, **seen):
    result = JobResult(1, "control", attempts, 0.0, body, outcome)
    return ControlledJob("name", course, 1, result=result, **seen)


def recorded(index, operation, reply):
    operation, reply = msgspec.msgpack.decode(msgspec.msgpack.encode((operation, reply)))
    return RecordedCall([], 0, replied_at=1, index=index, reply=[0, 1, reply], operation=operation)


def delivery(index, token):
    job = r.Job(1, token, "control", b"name", 0, 1_000, 0)
    return recorded(index, operations.Subscribe(["control"], 1), r.Pushed(1, job))


def find_kinds(job, *calls):
    return [problem.partition(":")[0] for problem in check([job], list(calls), Counter())]


@pytest.mark.parametrize(
    "job",
    [
        ended("done", body=b"name", completed="yes", cancelled="yes"),
        ended("done", body=b"name", completed="unknown"),
        ended("cancelled", cancelled="unknown", completed="unknown"),
        ended("dead", attempts=MAX_ATTEMPTS, cancelled="unknown"),
        ended("dead", cancelled="yes"),
        ended("expired", "expire"),
        ended("removed", "remove"),
    ],
)
def test_possible_outcomes_are_accepted(job):
    assert find_kinds(job) == []


@pytest.mark.parametrize(
    "job",
    [
        ControlledJob("name", "succeed", 1),
        ended("done", body=b"name"),
        ended("done", body=b"other", completed="yes"),
        ended("cancelled"),
        ended("cancelled", cancelled="yes", completed="yes"),
        ended("dead"),
        ended("dead", attempts=MAX_ATTEMPTS - 1),
        ended("dead", attempts=MAX_ATTEMPTS, cancelled="yes"),
        ended("dead", "expire", attempts=MAX_ATTEMPTS),
        ended("expired"),
        ended("removed", "expire"),
    ],
)
def test_a_wait_that_hangs_or_has_a_wrong_outcome_is_reported(job):
    assert find_kinds(job) == ["wait"]


def test_a_handler_that_is_never_stopped_is_reported():
    assert find_kinds(ended("dead", "hang", attempts=MAX_ATTEMPTS, hanging={7})) == ["time limit"]


@pytest.mark.parametrize(
    ("deliveries", "missed", "kinds"),
    [([9], [], []), ([12, 9], [], []), ([11], [1], []), ([11], [], ["cancel"])],
)
def test_only_a_delivery_before_the_cancel_may_start(deliveries, missed, kinds):
    cancel = recorded(10, operations.CancelJobs([1]), r.UnchangedJobs(missed))
    job = ended("cancelled", cancelled="yes", tokens=[7])
    assert find_kinds(job, cancel, *(delivery(index, 7) for index in deliveries)) == kinds
