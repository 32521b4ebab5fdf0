"""The tries of a step that counts its own failures. This module has no I/O and no clock."""

from collections.abc import Sequence
from dataclasses import dataclass
from functools import cached_property
from typing import NamedTuple

import msgspec

from raftd.client import Backoff
from raftd.client.errors import describe_error
from raftd.client.internal import backoff_ms, policy_document
from raftd.client.internal import checkpoint_names as names
from raftd.client.verdicts import limit_delay_s
from raftd.common.limits import MAX_ERROR_LENGTH
from raftd.tasks.workflows.journal import AttemptJournal, Operation, StoredFailure
from raftd.work import DeadLetter, Retry

#: The backoff if neither the step nor its task has one.
_BACKOFF = Backoff(1.0, factor=3.0)


@dataclass(frozen=True)
class StepSettings:
    """The options of `step.using`. None selects those of the task."""

    max_attempts: int | None = None
    backoff: Sequence[float] | Backoff | None = None
    retry_on: tuple[type[Exception], ...] | None = None
    time_limit_s: float | None = None
    keep: bool = False

    @cached_property
    def counts_crashes(self) -> bool:
        """Whether a checkpoint precedes each try."""
        return (self.max_attempts, self.backoff, self.retry_on, self.time_limit_s) != (None,) * 4

    def to_document(self) -> policy_document.PolicyDocument:
        backoff = self.backoff
        return policy_document.PolicyDocument(
            max_attempts=self.max_attempts,
            backoff=backoff if isinstance(backoff, Backoff | None) else list(backoff),
            time_limit_s=self.time_limit_s,
        )


class StepInterrupted(Exception):
    """The failure of a try whose worker has crashed or stopped."""

    def __str__(self) -> str:
        return "the worker has crashed or stopped during the step"


class TryEnd(msgspec.Struct, omit_defaults=True):
    """The value of an `error:` checkpoint. A failure without `delay_ms` is final."""

    error: str = ""
    kind: str = ""
    delay_ms: int | None = None
    snoozed: bool = False


class Tries(NamedTuple):
    """The tries of a step since the job's last death."""

    #: The number of the next try, or of the one that has begun without an end.
    number: int = 1
    is_open: bool = False
    failures: int = 0
    #: Whether the last try has snoozed. A poll stores nothing, so that the journal does not grow.
    is_poll: bool = False
    #: The end of the backoff, or the final failure.
    due_s: float = 0.0
    failure: StoredFailure | None = None


NO_TRIES = Tries()


def read_tries(journal: AttemptJournal, step: Operation) -> Tries:
    tries, stored = NO_TRIES, journal.stored
    while journal.has_tries:
        number = tries.number
        start, end = (
            stored.get(step.name_for(each, number)) for each in (names.START, names.ERROR)
        )
        if (last := end or start) is None:
            break
        if last.rank < journal.death_rank:
            tries = Tries(number + 1)
        elif end is None:
            return tries._replace(is_open=True, due_s=0.0)
        elif (ending := msgspec.json.decode(end.body, type=TryEnd)).snoozed:
            tries = Tries(number + 1, is_poll=True)
        elif ending.delay_ms is None:
            tries = Tries(number + 1, failure=StoredFailure(ending.error, kind=ending.kind))
        else:
            due_s = end.time_s + ending.delay_ms / 1000 if end.rank > journal.kick_rank else 0.0
            tries = Tries(number + 1, failures=tries.failures + 1, due_s=due_s)
    return tries


def describe_failure(error: Exception) -> StoredFailure:
    reason = error.error if isinstance(error, DeadLetter | Retry) else error
    kind = type(reason if isinstance(reason, BaseException) else error).__name__
    return StoredFailure(describe_error(reason)[:MAX_ERROR_LENGTH], kind=kind)


def end_try(
    error: Exception,
    may_retry: bool,
    tries: Tries,
    own: StepSettings,
    task: policy_document.PolicyDocument,
    job_id: int,
) -> bytes:
    """Return the `error:` checkpoint for a try that has failed. `task` has the default options."""
    failure, failures, delay_ms = describe_failure(error), tries.failures + 1, None
    max_attempts = own.max_attempts or task.max_attempts
    if may_retry and (max_attempts is None or failures < max_attempts):
        if isinstance(error, Retry):
            delay_ms = round(limit_delay_s(error.seconds) * 1000)
        else:
            backoff = own.to_document().backoff or task.backoff or _BACKOFF
            policy = policy_document.to_policy(policy_document.PolicyDocument(backoff=backoff))
            delay_ms = backoff_ms(policy, job_id, failures)
    return msgspec.json.encode(TryEnd(failure.error, failure.kind, delay_ms))


SNOOZED = msgspec.json.encode(TryEnd(snoozed=True))
