"""Helpers for the tests of imports and exports."""

from contextlib import contextmanager, suppress

import pytest

from raftd.client.errors import NotFound
from raftd.common.errors import RaftdError


def empty(queue):
    """Remove all jobs, policies, pauses and declarations."""
    for stats in list(queue.tubes()):
        queue.resume(stats.tube)
        queue.delete_many(queue.find(stats.tube))
        queue.set_policy(stats.tube, None)
        with suppress(NotFound):
            queue.undeclare(stats.tube)


def bodies(queue, tube):
    return [job.body for job in queue.find(tube)]


@contextmanager
def failing(owner, name, when):
    """Make a method fail instead of running if `when` accepts its arguments."""
    original = getattr(owner, name)

    def method(self, *arguments):
        if when(*arguments):
            raise RaftdError("interrupted by the test")
        return original(self, *arguments)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(owner, name, method)
        yield
