"""Exceptions can cross the boundary of a process, as in a pool of `multiprocessing`."""

import copy
import pickle

import pytest

from raftd import client, work
from raftd.common import errors

pytestmark = pytest.mark.slow

KINDS = {
    kind
    for module in (errors, client, client.errors, work)
    for kind in vars(module).values()
    if isinstance(kind, type) and issubclass(kind, BaseException)
}
ARGUMENTS = {
    work.Snooze: (60,),
    work.Retry: (60, "busy"),
    errors.NotLeader: (2,),
    errors.CorruptionError: ("damaged", "Nothing was changed"),
}


@pytest.mark.parametrize("kind", sorted(KINDS, key=repr))
def test_exception_survives_pickle_and_copy(kind):
    error = kind(*ARGUMENTS.get(kind, ("the reason",)))
    error.add_note("a note")
    for other in pickle.loads(pickle.dumps(error)), copy.copy(error), copy.deepcopy(error):
        assert (type(other), other.args, vars(other)) == (kind, error.args, vars(error))
