"""The simulator's check that a suspended job does not miss a signal (I74)."""

import pytest

from raftd.lab.sim import mutants
from raftd.lab.sim.checks import Violation
from raftd.lab.sim.checks.workers.checkpoints import CheckpointCheck
from raftd.protocol.schema import commands as c
from raftd.protocol.schema import operations as o
from tests.packages.server.jobs.harness import Policies


class Checked(Policies):
    """A queue that is checked after each entry."""

    check = None

    def entry(self, payload=None, later=0):
        self.check = self.check or CheckpointCheck(self.machine)
        effects = super().entry(payload, later)
        self.check.entry_applied(c.encode_payload(payload))
        return effects


def suspend_after_an_ignored_request():
    """Suspend a job that has stored a checkpoint since the first copy of the request."""
    queue = Checked()
    id = queue.put()
    queue.take()
    job = (id, queue.machine.jobs[id].token)
    queue.request(o.Checkpoint(job, "step:a", b""))
    release = o.Release([job], 8_000, None, True, o.Wakeup("signal:a", 10))
    # The state machine ignores a batch that follows a lost batch.
    queue.entry(c.Batch(1, 1, queue.seq + 2, [c.SessionRequest(11, 9, 0, [], release)]))
    queue.request(o.Checkpoint(job, "step:b", b""))
    queue.request(release)
    assert queue.machine.workflows.journals.find_awaited(queue.machine.jobs[id]) == "signal:a"
    return queue, id


def test_ignored_request_does_not_begin_a_wait():
    suspend_after_an_ignored_request()


def test_missed_signal_is_detected_after_an_ignored_request():
    queue, id = suspend_after_an_ignored_request()
    with mutants.applied("signal does not wake its job"), pytest.raises(Violation, match="I74"):
        queue.request(o.Signal(id, "a", b""))
