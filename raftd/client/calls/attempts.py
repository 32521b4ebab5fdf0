"""The attempt of a running task, and the two decisions about it that all workers share.

A `TaskAttempt` decides how long a request of its task waits for the cluster or for room, and what
happens to the job if the task cannot be completed. `raftd work` and the brokers of the frameworks
only record their events in it. It has no clock and no I/O.
"""

from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass
from math import inf
from random import SystemRandom
from typing import Literal, NamedTuple

from raftd.client.calls import arguments
from raftd.client.errors import (
    CONNECTION_ERRORS,
    NO_ROOM_ERRORS,
    Draining,
    OverQuota,
    RaftdError,
    describe_error,
)
from raftd.client.retry import Retry
from raftd.protocol.schema import operations

#: Seconds that a task waits for space or quota if it can run again instead. The wait is limited
#: because the jobs of waiting tasks count toward the limits, and their workers run no other jobs.
ROOM_TIMEOUT_S = 10.0
_RETRY = Retry(longest_s=0.5)


class Verdict(NamedTuple):
    """The decision to keep a job that its framework would delete. It can be pickled."""

    action: Literal["release", "postpone", "fail", "bury"]
    error: str = ""
    traceback: str = ""

    @classmethod
    def from_error(cls, action: Literal["fail", "bury"], error: BaseException) -> Verdict:
        return cls(action, describe_error(error), arguments.traceback(error))

    def to_operation(self, job: operations.JobAndToken) -> operations.Operation:
        if self.action == "release":
            return operations.Release([job])
        error = arguments.error(self.error)
        if self.action == "bury":
            return operations.Bury([job], None, error, self.traceback)
        return operations.Fail(
            [job],
            error=error,
            default_backoff=True,
            traceback=self.traceback,
            lacks_room=self.action == "postpone",
        )


@dataclass(eq=False)
class TaskAttempt:
    """One execution of a task. While it is the `current_attempt`, all puts are follow-ups."""

    #: The id of its job, or 0 if that is unknown or already deleted.
    job_id: int = 0
    #: The time at which the job's time limit expires.
    limit_s: float = inf
    #: Whether brokers repeat a request after a temporary error, instead of raising the error.
    waits: bool = True
    #: Whether running the task again would send its requests again.
    can_repeat: bool = True
    #: Whether a lack of room postpones the task without a failure. Only the limit on its attempts
    #: stops a task that raises its own error, or that duplicates messages each time.
    can_postpone: bool = True
    has_stored_result: bool = False
    #: The job of the task's retry, or 0.
    retry_id: int = 0
    #: The reason why a message or a result was not stored, unless the task has handled it.
    error: BaseException | None = None
    #: The exception of the task's function, as text, if the verdict should include it.
    own_error: str = ""

    @contextmanager
    def activate(self) -> Iterator[None]:
        """Make this the `current_attempt` in the block."""
        previous = current_attempt.set(self)
        try:
            yield
        finally:
            current_attempt.reset(previous)

    def job_put(self, tube: str) -> None:
        """Note that the task is putting a job."""

    def request_failed(self, error: BaseException) -> None:
        self.error = error

    def find_patience_s(self, error: RaftdError, now_s: float) -> float:
        """Return the seconds for which a request is repeated after `error`.

        A task waits for room without a limit if another attempt would not help. That includes a
        task that has used its quota, because each attempt would use it up again. Any other wait
        ends before the time limit would make the attempt fail.
        """
        if not isinstance(error, NO_ROOM_ERRORS):
            return inf if _is_temporary(error) else 0
        has_used_quota = self.has_stored_result or not self.can_postpone
        if not self.can_repeat or (isinstance(error, OverQuota) and has_used_quota):
            return inf
        return min(ROOM_TIMEOUT_S, (self.limit_s - now_s) / 2)

    def judge(
        self, *, crash: BaseException | None = None, rejection: Verdict | None = None
    ) -> Verdict | None:
        """Return the verdict on the job of a task that has ended, or None if the job is deleted.

        `crash` is an exception that the framework has not handled as a failure of the task.
        `rejection` buries a message that the framework has given up.
        """
        if self.error is None:
            if crash is not None and not self.retry_id:
                return Verdict.from_error("fail", crash)
            return rejection
        action = vars(self.error).get("raftd_action", "publish a message")
        text = f"could not {action}: {describe_error(self.error)}"
        text += f"; the task raised {self.own_error}" if self.own_error else ""
        if rejection or self.retry_id or not _is_temporary(self.error):  # a retry runs instead
            return Verdict("bury", text)
        lacks_room = self.can_postpone and isinstance(self.error, NO_ROOM_ERRORS)
        return Verdict("postpone" if lacks_room else "fail", text)


#: The attempt that is running in this thread or asyncio task.
current_attempt: ContextVar[TaskAttempt | None] = ContextVar("raftd_attempt", default=None)


class RequestWait:
    """The delays between the tries of one request of an attempt."""

    def __init__(self, attempt: TaskAttempt) -> None:
        self._attempt = attempt
        self._until_s = inf
        #: The number of delays that were returned.
        self.count = 0

    def find_delay_s(self, error: RaftdError, now_s: float) -> float | None:
        """Return the delay before the next try, or None if the request must give up."""
        left_s = self._attempt.find_patience_s(error, now_s)
        if left_s < inf:
            self._until_s = min(self._until_s, now_s + left_s)
            left_s = self._until_s - now_s
        if left_s <= 0:
            return None
        self.count += 1
        return min(_RETRY.wait_s(self.count, SystemRandom()), left_s)


@contextmanager
def name_action(action: str) -> Iterator[None]:
    """Make a verdict attribute an error of the block to `action`, instead of to a publish."""
    try:
        yield
    except BaseException as error:  # includes the interruption of a task by its time limit
        vars(error)["raftd_action"] = action
        raise


def _is_temporary(error: BaseException) -> bool:
    return isinstance(error, (*NO_ROOM_ERRORS, *CONNECTION_ERRORS, Draining))
