"""The outcome of an attempt whose function has raised an exception, or must wait."""

from collections.abc import Iterator
from traceback import walk_tb
from typing import NamedTuple

from raftd.client.internal import Wakeup
from raftd.client.internal import checkpoint_names as names
from raftd.client.verdicts import VERDICTS
from raftd.common.limits import MAX_AWAITED_CHILDREN, MAX_OTHER_WAITS
from raftd.tasks.job import TaskFailed
from raftd.tasks.workflows.errors import InvalidSignal, StepFailed
from raftd.tasks.workflows.journal import AttemptJournal, Operation
from raftd.tasks.workflows.store import POLL_S
from raftd.work import DeadLetter, Retry

_HANDLED_SIGNAL = (
    "this is final, because a step or a wait has followed it, as in `except` or `finally`; put a "
    "new job"
)


class Suspension(NamedTuple):
    until: Wakeup
    delay_s: float


def plan_suspension(
    journal: AttemptJournal, waits: list[Operation], awaits_lock: bool, now_s: float
) -> Suspension:
    """Return the events that wake a job whose open operations are `waits`."""
    waits = sorted(waits, key=lambda wait: wait.end_s)
    awaited = dict.fromkeys(name for wait in waits for name in _list_awaited(journal, wait))
    first, *others = awaited
    others.sort(key=lambda name: not name.startswith(names.ERROR[:-1]))  # a kick looks for them
    ids = list(dict.fromkeys(wait.child for wait in waits if wait.child))
    delay_s = 0 if any(map(journal.is_over, waits)) else waits[0].end_s - now_s
    if len(ids) > MAX_AWAITED_CHILDREN:
        delay_s = min(delay_s, POLL_S)
    if awaits_lock:  # nothing tells the job when another one releases it
        last_s = max((stored.time_s for stored in journal.stored.values()), default=now_s)
        delay_s = min(delay_s, max(POLL_S, now_s - last_s))
    until = Wakeup(
        first,
        len(journal.stored),
        any(wait.child == 0 for wait in waits),
        tuple(others[:MAX_OTHER_WAITS]),
        tuple(ids[:MAX_AWAITED_CHILDREN]),
    )
    return Suspension(until, delay_s)


def _list_awaited(journal: AttemptJournal, wait: Operation) -> Iterator[str]:
    yield journal.find_slot(wait.name) if wait.is_mailbox else wait.awaits
    if wait.kind == "result" and (deadline := wait.name_for(names.DEADLINE)) in journal.stored:
        yield deadline


class FinalError(NamedTuple):
    verdict: DeadLetter
    step: str = ""
    is_cleaned_up: bool = False


def find_final_error(
    raised: BaseException,
    journal: AttemptJournal,
    causes: dict[StepFailed, Exception],
    cleaned_up: list[BaseException],
) -> FinalError | None:
    """Return the verdict if another attempt must not follow the exception `raised`.

    `causes` has the exceptions behind the failures, and steps have run for those in `cleaned_up`.
    """
    for error in list_leaves(raised):
        if isinstance(error, StepFailed):
            cause = causes.get(error)
            is_own = cause is not None and not isinstance(cause, DeadLetter | Retry)
            return FinalError(DeadLetter(cause if cause and is_own else error.error), error.step)
        if isinstance(error, InvalidSignal):
            remedy = _HANDLED_SIGNAL if error.key in journal.stored else error.remedy
            return FinalError(DeadLetter(f"{error}; {remedy}"))
    is_error = isinstance(raised, Exception) and not isinstance(raised, VERDICTS)
    if is_error and has_escaped(cleaned_up, raised):  # a retry would continue after the cleanup
        return FinalError(DeadLetter(raised), is_cleaned_up=True)
    return None


def has_escaped(handled: list[BaseException], raised: BaseException) -> bool:
    """Return whether `raised` is one of the exceptions in `handled`, or was raised in its place."""
    leaves = {id(leaf) for each in handled for leaf in list_leaves(each)}
    return any(id(origin) in leaves for origin in _list_origins(raised))


def is_repeatable(error: BaseException) -> bool:
    """Return whether the checkpoints make each later attempt raise `error` too."""
    return all(
        isinstance(leaf, StepFailed | TaskFailed | InvalidSignal) or not isinstance(leaf, Exception)
        for leaf in list_leaves(error)
    )


def _list_origins(error: BaseException, depth: int = 0) -> Iterator[BaseException]:
    """Yield an exception, and those for which a `raise` in their handlers has substituted it."""
    for leaf in list_leaves(error):
        yield leaf
        origin = leaf.__cause__ or leaf.__context__
        if origin is not None and depth < 100 and (leaf.__cause__ or _is_raised_for(leaf, origin)):
            yield from _list_origins(origin, depth + 1)


def _is_raised_for(error: BaseException, origin: BaseException) -> bool:
    """Return whether `error` comes from the function that has caught `origin`, not from a call."""
    frames = [frame for frame, _ in walk_tb(error.__traceback__)]
    caught = origin.__traceback__
    return caught is not None and frames[-1:] == [caught.tb_frame]


def list_leaves(error: BaseException | None) -> Iterator[BaseException]:
    if isinstance(error, BaseExceptionGroup):
        for each in error.exceptions:
            yield from list_leaves(each)
    elif error is not None:
        yield error
