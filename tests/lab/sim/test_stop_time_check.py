"""The simulator's check that a worker has its stop time (I77)."""

import pytest

from raftd.lab.sim import mutants
from raftd.lab.sim.checks import Violation
from raftd.lab.sim.checks.workers.stop_time import watch_stop_times
from raftd.protocol.schema.operations import StartJobs
from raftd.protocol.schema.policy import Policy
from tests.packages.server.jobs.tracking.harness import Tracked


def test_early_end_of_the_stop_time_is_detected():
    with mutants.applied("retry starts during the stop time"):
        queue = Tracked(mail=Policy(time_limit_ms=1_500))
        queue.request(StartJobs([(queue.add("reserved"), 0)], 2_000))
        watch_stop_times(queue.machine)
        with pytest.raises(Violation, match="I77"):
            queue.later(1_500)
