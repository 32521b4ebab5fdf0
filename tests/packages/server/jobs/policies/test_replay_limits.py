"""A replay into a tube with a size limit."""

import pytest

from raftd.protocol.schema import operations as o
from raftd.protocol.schema.levels import ADMISSION_LEVEL
from raftd.protocol.schema.policy import Policy
from tests.packages.server.jobs.tracking.harness import Tracked

REPLAY = o.Replay(o.Selection("dead"), "move")


def with_dead_letters(overflow, **limit):
    """Return a queue with 20 dead letters, and one job of one byte in their source tube."""
    queue = Tracked(mail=Policy(1, dead_letter="dead"))
    for _ in range(20):
        id = queue.put()
        queue.take()
        queue.fail(id)
    queue.set(mail=Policy(dead_letter="dead", overflow=overflow, **limit))
    queue.put()
    return queue


def list_jobs(queue, tube):
    return [id for id in range(1, 22) if id in queue.machine.jobs and queue.where(id)[0] == tube]


@pytest.mark.parametrize("limit", ["max_jobs", "max_bytes"])
@pytest.mark.parametrize("overflow", ["reject", "drop_oldest", "dead_letter_oldest"])
def test_a_replay_skips_the_jobs_that_do_not_fit(overflow, limit):
    queue = with_dead_letters(overflow, **{limit: 5})
    reply = queue.request(REPLAY)
    assert (reply.done, reply.skipped) == (4, 16)
    assert list_jobs(queue, "mail") == [1, 2, 3, 4, 21]
    assert list_jobs(queue, "dead") == list(range(5, 21))


def test_a_replay_evicts_jobs_at_an_older_level():
    queue = with_dead_letters("drop_oldest", max_jobs=5)
    queue.machine.level = ADMISSION_LEVEL
    assert (queue.request(REPLAY).done, len(queue.machine.jobs)) == (20, 5)
