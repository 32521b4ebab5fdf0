"""The errors of an outage for programs that use kombu or Celery.

Each class is both the client's exception and kombu's OperationalError, so a program can catch
either.
"""

from collections.abc import Iterator
from contextlib import contextmanager

from kombu.exceptions import OperationalError

from raftd.client import errors


class Unreachable(errors.Unreachable, OperationalError):
    """No node was reachable in time."""


class TimedOut(errors.TimedOut, OperationalError):
    """The request took effect, but its reply was late."""


class OutcomeUnknown(errors.OutcomeUnknown, OperationalError):
    """The request was sent, but no reply arrived."""


_CLASSES: dict[type, type[errors.RaftdError]] = {
    errors.Unreachable: Unreachable,
    errors.TimedOut: TimedOut,
    errors.OutcomeUnknown: OutcomeUnknown,
}


@contextmanager
def as_operational_errors() -> Iterator[None]:
    """Raise the connection errors of a block or function as the classes of this module."""
    try:
        yield
    except errors.CONNECTION_ERRORS as error:
        if (converted := _CLASSES.get(type(error))) is None:
            raise
        raise converted(*error.args) from error
