"""The exceptions that decide what happens to a job, in a worker function or in `with job:`.

Programs import them from `raftd.work`, because `raftd.client.Retry` configures reconnection.
"""

import signal
from functools import partial
from traceback import walk_tb
from typing import SupportsFloat

from raftd.client.retry import Duration, to_seconds
from raftd.common.errors import reduce_error
from raftd.common.exit_signals import STOP_SIGNALS
from raftd.common.reporting import format_exact_seconds
from raftd.protocol.schema.operations import Fail, Release


def _check_delay(delay: Duration) -> float:
    """Raise TypeError in the handler. A later error would affect the worker's other jobs too."""
    if not isinstance(seconds := to_seconds(delay), SupportsFloat):
        raise TypeError(f"the first argument must be a delay in seconds, not {delay!r:.60}")
    return seconds if isinstance(seconds, int) else float(seconds)


class Snooze(Exception):
    """A request to run the job again after `seconds`, without counting this attempt."""

    def __init__(self, seconds: Duration) -> None:
        self.seconds = _check_delay(seconds)
        super().__init__(f"retry in {format_exact_seconds(self.seconds)}")

    __reduce__ = reduce_error


class Suspended(Snooze):
    """The end of an attempt that waits between its steps. `operation` hands the job back."""

    def __init__(self, reason: str, operation: Release | Fail) -> None:
        self.seconds, self.operation = operation.delay_ms / 1000, operation
        self.is_postponed = isinstance(operation, Fail)
        Exception.__init__(self, reason)


class Retry(Exception):
    """A failed attempt, with an optional `error`. The job is retried after `seconds`."""

    def __init__(self, seconds: Duration, error: BaseException | str = "") -> None:
        self.seconds = _check_delay(seconds)
        self.error = error
        super().__init__(str(error) or f"retry in {format_exact_seconds(self.seconds)}")

    __reduce__ = reduce_error


class Bury(Exception):
    """A permanent failure: the job stays buried, with `error`, until it is kicked or deleted."""

    def __init__(self, error: BaseException | str = "") -> None:
        super().__init__(str(error))
        self.error = error


class DeadLetter(Bury):
    """A permanent failure that moves the job to the dead letter tube, if the policy has one."""


#: The exceptions that finish a job and then count as handled.
VERDICTS = (Snooze, Retry, Bury)

# Tracebacks and pickles use the public names.
for _kind in Snooze, Retry, Bury, DeadLetter:
    _kind.__module__ = "raftd.work"

#: A process that a signal has stopped conventionally exits with this status plus the signal.
_SIGNAL_STATUS = 128


def is_failure(error: BaseException) -> bool:
    """Return whether `error` is the failure of a job, rather than a request to stop."""
    if isinstance(error, BaseExceptionGroup):
        return any(map(is_failure, error.exceptions))
    if isinstance(error, SystemExit):
        has_error_status = error.code not in (None, 0, *range(_SIGNAL_STATUS + 1, 255))
        return has_error_status and not _is_raised_by_stop_signal(error)
    return isinstance(error, Exception)


def _is_raised_by_stop_signal(error: BaseException) -> bool:
    """Return whether `error` has passed through the installed handler of a stop signal."""
    handlers = map(signal.getsignal, STOP_SIGNALS)
    functions = [item.func if isinstance(item, partial) else item for item in handlers]
    codes = [getattr(function, "__code__", None) for function in functions]
    return any(frame.f_code in codes for frame, _ in walk_tb(error.__traceback__))


#: Maximum delay in seconds. The client would reject an infinite delay.
_MAX_DELAY_S = 1e9


def limit_delay_s(seconds: float) -> float:
    """Clamp the delay of a `Retry` or `Snooze` to the valid range. NaN becomes 0."""
    is_nan = seconds != seconds
    return 0.0 if is_nan else min(max(seconds, 0.0), _MAX_DELAY_S)
