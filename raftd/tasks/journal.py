"""The checkpoints of a job during one attempt, and the rules for its steps and waits.

Each attempt runs the function from its start. A step, wait or child whose checkpoint exists returns
at once. Anything else is *new work*, which follows three rules:

1. It does not start once the attempt is ending: after a wait, a cancellation or an exception of a
   step. It raises `Halted` instead, and `conclude` ignores what the function has made of that.
2. It first stores the failures and the results of children that the function has seen. A failure
   thus becomes final only if the function handles it, and no later attempt takes another path.
   It also lets stored failures be raised first, so that they cancel the same branches again.
3. It raises an exception only after concurrent steps have finished, because a task group would
   cancel them.
"""

from __future__ import annotations

import asyncio
import sys
from collections.abc import Awaitable, Callable, Iterator
from contextvars import ContextVar
from functools import cached_property, partial
from math import inf
from time import monotonic
from typing import Literal, NamedTuple, NoReturn, TypeVar

import msgspec

from raftd.client import (
    AsyncJob,
    JobResult,
    NotFound,
    RaftdError,
    Refused,
    ResultGone,
    Successor,
    TooLarge,
    internal,
)
from raftd.client.calls import checkpoints
from raftd.client.calls import jobs as job_calls
from raftd.client.calls.attempts import RequestWait, TaskAttempt, current_attempt
from raftd.client.calls.base import Call
from raftd.client.errors import CONNECTION_ERRORS, NO_ROOM_ERRORS, describe_error
from raftd.client.internal import checkpoint_names as names
from raftd.client.verdicts import VERDICTS
from raftd.common.errors import reduce_error
from raftd.common.limits import MAX_ERROR_LENGTH
from raftd.common.reporting import printable
from raftd.tasks.middleware import RunningJob
from raftd.tasks.waiters import LoopWaiter, ThreadWaiter
from raftd.work import Bury, DeadLetter, Retry, Snooze
from raftd.work.options import log
from raftd.work.outcome import FunctionAttempt

T = TypeVar("T")

#: Seconds until a job checks again for an event that does not wake it.
_POLL_S = 5.0
#: Iterations of the event loop without a step, after which an exception is raised. A wait takes
#: twice as many, so that the function can first react to the failure of a concurrent step.
_QUIET_ITERATIONS = 10

_TOO_FULL = "steps cannot begin until other jobs have finished, because the memory is full"
_INTERRUPTED = (
    "it was cancelled, so the task cannot go on; put a timeout inside the step, or pass it to "
    "wait()"
)
_CAUGHT = (
    "the task has caught an exception of step {!r} ({}), but the step will be retried; steps in "
    "`except` or `finally` run only for StepFailed, which is raised after the last attempt, so "
    "handle other exceptions inside the step"
)
_HANDLED = "the failure is final, because step {!r} has run for it in `except` or `finally`"
_LATE = (
    "{!r} cannot start until the job's wait has ended; if its branch awaits something outside of "
    "steps, move that call into a step"
)
_UNREACHED = (
    "an earlier attempt has stored {!r}, but this attempt did not reach it; names must be the same "
    "in each attempt, so compute a random value or a time in a step, and do not rename steps"
)

#: The name of the step whose function is running, or "".
current_step: ContextVar[str] = ContextVar("raftd_step", default="")


class StepFailed(Exception):
    """The step named `step` has failed for good, and `error` is the text of its last exception.

    A task can catch this, for example to undo its earlier steps. Otherwise, the job is dead.
    """

    def __init__(self, step: str, error: str) -> None:
        super().__init__(names.to_step_error(step, error))
        self.step = step
        self.error = error

    __reduce__ = reduce_error


class Halted(BaseException):
    """The attempt is ending, and the function will run again from its start."""


class _Stored(NamedTuple):
    time_s: float
    body: bytes


class _Failure(msgspec.Struct, omit_defaults=True):
    """The value of a `failure:` checkpoint. Only a child can have another `outcome`."""

    error: str
    outcome: Literal["dead", "cancelled", "expired", "removed"] = "dead"


class _Wait(NamedTuple):
    end_s: float
    name: str
    is_for_children: bool = False
    #: The verdict of a step that polls.
    snooze: Snooze | None = None


class AttemptJournal:
    """The steps of one attempt of `job`. `may_retry` applies the task's `retry_on`.

    The task of a dead letter inherits checkpoints that it never reaches. It resets no attempts,
    whose count separates its own errors from the cause of the death.
    """

    def __init__(
        self, job: RunningJob, may_retry: Callable[[Exception], bool], is_dead_letter: bool
    ) -> None:
        self._job = job
        self._may_retry = may_retry
        self._is_dead_letter = is_dead_letter
        self.is_async = isinstance(job, AsyncJob)
        self._waiter = LoopWaiter(job) if isinstance(job, AsyncJob) else ThreadWaiter(job)
        self._reservation = internal.find_reservation(job)
        attempt = current_attempt.get()
        self._attempt = attempt if isinstance(attempt, FunctionAttempt) else None
        self._stored: dict[str, _Stored] = {}
        #: The checkpoints that rule 2 has yet to store.
        self._unsaved: dict[str, bytes] = {}
        #: The names that the function has used, and those that only earlier attempts have used.
        self._used: set[str] = set()
        self._unreached: dict[str, None] = {}
        self._has_advanced = False
        self._has_pending_children = bool(job.children and job.children.pending)
        self._has_raised_failure = False
        #: The steps that were called in `except` or `finally`, with the exception of that block.
        self._cleanups: dict[str, Exception] = {}
        self._waits: list[_Wait] = []
        #: The reasons for which the attempt ends: an error in a step, or a verdict without one.
        self._error: tuple[str, Exception] | None = None
        self._pause: Callable[[], Snooze] | None = None
        self._is_closed = False

    # -- steps, waits and children ----------------------------------------------------------------

    async def step(self, name: str, call: Callable[[], Awaitable[bytes]]) -> bytes:
        """Return the stored result of a step, which `call` computes. Raises StepFailed."""
        self._claim(name)
        if isinstance(handled := sys.exception(), Exception):
            self._cleanups[name] = handled
        if (stored := self._stored.get(names.STEP + name)) is not None:
            return stored.body
        cause = None
        if (failure := self._find_failure(name)) is None:
            if (
                cause := await self._do_new_work(name, partial(self._run_step, name, call))
            ) is None:
                return self._stored[names.STEP + name].body
            if isinstance(cause, Snooze):  # as an error, it would hide those of concurrent steps
                await self._suspend(
                    _Wait(monotonic() + cause.seconds, names.STEP + name, snooze=cause)
                )
            reason = cause.error if isinstance(cause, DeadLetter | Retry) else cause
            failure = _Failure(describe_error(reason)[:MAX_ERROR_LENGTH])
        await self._reveal(name, failure)
        raise StepFailed(name, failure.error) from cause

    async def _run_step(self, name: str, call: Callable[[], Awaitable[bytes]]) -> Exception | None:
        """Run a step, and store its result. Return its exception if that is final or a snooze."""
        await self._save_seen()
        began_s = monotonic()
        try:
            body = await call()
        except Exception as error:
            if isinstance(error, Snooze) or (self._error is None and self._is_final(error)):
                return error
            raise
        if self._attempt is not None and not self._attempt.can_succeed:
            return Snooze(0)
        await self._save(names.STEP + name, body, monotonic() - began_s)
        return None

    def _is_final(self, error: Exception) -> bool:
        if isinstance(error, Bury | ResultGone):
            return isinstance(error, DeadLetter)
        return self._job.is_last_attempt or not self._may_retry(error)

    async def wait(self, name: str, timeout_s: float, is_sleep: bool) -> bytes:
        """Return the value of a signal, or b"" after the timeout."""
        self._claim(name)
        if names.SIGNAL + name not in self._stored:
            end_s = await self._do_new_work(name, partial(self._find_deadline, name, timeout_s))
            if names.SIGNAL + name not in self._stored:
                await self._suspend(
                    _Wait(end_s, (names.DEADLINE if is_sleep else names.SIGNAL) + name)
                )
        return self._stored[names.SIGNAL + name].body

    async def _find_deadline(self, name: str, timeout_s: float) -> float:
        """Return the end of a wait. If it has passed, store an empty signal unless one arrives."""
        await self._save_seen()
        deadline = names.DEADLINE + name
        if deadline not in self._stored:
            if timeout_s == inf:
                return inf
            await self._save(deadline, b"%d" % round(timeout_s * 1000))
        start_s, duration_ms = self._stored[deadline]
        if (end_s := start_s + int(duration_ms) / 1000) <= monotonic():
            await self._save(names.SIGNAL + name, b"")
        return end_s

    async def spawn(self, name: str, child: Successor) -> int:
        """Put a child unless an earlier attempt has done so, and return its id."""
        self._claim(name)
        if names.CHILD + name not in self._stored:
            await self._do_new_work(name, partial(self._put_child, name, child))
        if names.CHILD + name not in self._stored:  # the children may need this worker to make room
            await self._suspend(_Wait(monotonic() + _POLL_S, names.CHILD + name))
        return int(self._stored[names.CHILD + name].body)

    async def _put_child(self, name: str, child: Successor) -> None:
        await self._save_seen()
        try:
            await self._save(names.CHILD + name, child)
            self._has_pending_children = True
        except NO_ROOM_ERRORS as error:
            self._warn(f"waiting for room for the child {name!r}: {error}")

    async def join(self, name: str, id: int, tube: str) -> JobResult:
        """Return the end of a child, once all children have ended."""
        result = names.RESULT + name
        if result in self._stored or result in self._unsaved:
            body = self._stored[result].body if result in self._stored else self._unsaved[result]
            return JobResult(id, tube, 0, 0.0, body)
        if (failure := self._find_failure(name)) is None:
            end = await self._do_new_work(name, partial(self._read_outcome, name, id))
            if isinstance(end, _Wait):
                await self._suspend(end)
            if end.outcome == "done":
                self._unsaved[result] = end.body
                return end
            failure = _Failure(end.error, end.outcome)
        await self._reveal(name, failure)
        return JobResult(id, tube, 0, 0.0, b"", failure.outcome, failure.error)

    async def _read_outcome(self, name: str, id: int) -> JobResult | _Wait:
        wait = _Wait(inf, names.RESULT + name, is_for_children=True)
        if not self._has_pending_children:
            try:
                end = await self._waiter.call(job_calls.wait(id, 0))
            except NotFound as error:
                raise ResultGone(f"the outcome of the child is unknown: {error}") from None
            except CONNECTION_ERRORS:  # it was replayed after its death, and has no parent now
                wait = _Wait(monotonic() + _POLL_S, wait.name)
            else:
                if end.result_gone:
                    raise ResultGone(f"the child is done, but {end.error}")
                return end
        await self._save_seen()
        return wait

    def reject(self, problem: str) -> NoReturn:
        """Make the job dead because of a mistake that every attempt would repeat."""
        error = DeadLetter(problem)
        self._error = self._error or (current_step.get(), error)
        raise error

    # -- the rules --------------------------------------------------------------------------------

    def _claim(self, name: str) -> None:
        if name in self._used:
            self.reject(
                f"the name {name!r} is used twice; each step, wait and child needs its own name, "
                "so add a counter or a key to it in a loop"
            )
        self._used.add(name)
        self._unreached.pop(name, None)

    async def _do_new_work(self, name: str, work: Callable[[], Awaitable[T]]) -> T:
        await self._waiter.delay_start(self._replay_iterations)
        if self._is_closed and self._pause == self._to_suspension and sys.exception() is None:
            self._warn(_LATE.format(name))
        self._pause = self._pause or self._find_pause()
        if self._pause is not None or self._error is not None or self._is_closed:
            await self._halt()
        try:
            with self._waiter:
                return await work()
        except Exception as error:
            self._error = self._error or (name, error)
            if self._error[1] is not error:  # only the first exception decides the outcome
                await self._halt()
            await self._waiter.settle(_QUIET_ITERATIONS)
            raise
        except BaseException as error:
            self._interrupted(name, error)
            raise

    @cached_property
    def _replay_iterations(self) -> int:
        """The iterations in which the function reacts to the failures of earlier attempts."""
        return 2 * _QUIET_ITERATIONS * sum(name.startswith(names.FAILURE) for name in self._stored)

    def _find_pause(self) -> Callable[[], Snooze] | None:
        """Return the verdict if the job or its worker cannot continue now."""
        job = self._job
        if self._reservation.job.checkpoints is None:
            if job.is_last_attempt and not job.attempts:  # a postponement would be its only attempt
                return partial(Snooze, _POLL_S)
            return partial(checkpoints.postpone, job.key, _TOO_FULL)
        is_stopping = self._has_advanced and self._attempt is not None and self._attempt.is_stopping
        return partial(Snooze, 0) if is_stopping or job.lost or job.cancelled else None

    def _interrupted(self, name: str, error: BaseException) -> None:
        """Record a cancellation, unless a task group has reacted to a failure or a wait."""
        is_reaction = self._has_raised_failure and isinstance(error, asyncio.CancelledError)
        if not is_reaction and self._pause is None:
            self._error = self._error or (name, StepInterrupted(_INTERRUPTED))

    async def _halt(self) -> NoReturn:
        await self._waiter.settle(2 * _QUIET_ITERATIONS)
        raise Halted

    async def _suspend(self, wait: _Wait) -> NoReturn:
        self._waits.append(wait)
        try:
            await self._waiter.settle(2 * _QUIET_ITERATIONS)
            # Another branch has handled a failure, and has no further step that would store it.
            while self._unsaved and not (self._is_closed or self._pause or self._error):
                await self._do_new_work(names.split_name(wait.name)[1], self._save_seen)
                await self._waiter.settle(2 * _QUIET_ITERATIONS)
        except asyncio.CancelledError as error:
            if self._pause is None:
                self._waits.remove(wait)
            self._interrupted(names.split_name(wait.name)[1], error)
            raise
        if not self._is_closed:
            self._pause = self._pause or self._to_suspension
        raise Halted

    def _to_suspension(self) -> Snooze:
        waits = sorted(self._waits, key=lambda wait: wait.end_s)
        end_s, name = waits[0].end_s, next((wait.name for wait in waits if not wait.snooze), "")
        if not name and (snooze := waits[0].snooze):
            return snooze
        children = any(wait.is_for_children for wait in self._waits)
        # A concurrent step can have read a signal after its wait had begun.
        for prefix, awaited in (names.split_name(wait.name) for wait in self._waits):
            if prefix in (names.SIGNAL, names.DEADLINE) and names.SIGNAL + awaited in self._stored:
                end_s = 0
        delay_s, seen = end_s - monotonic(), len(self._stored)
        return checkpoints.suspend(self._job.key, name, delay_s, seen, children)

    async def _reveal(self, name: str, failure: _Failure) -> None:
        """Prepare to raise a final failure, which the function may handle."""
        await self._waiter.settle(_QUIET_ITERATIONS)
        if self._pause is not None or self._error is not None:
            await self._halt()
        self._has_raised_failure = True
        if names.FAILURE + name not in self._stored:
            self._unsaved[names.FAILURE + name] = msgspec.json.encode(failure)

    # -- the end of the attempt -------------------------------------------------------------------

    async def close(self) -> None:
        """Let the steps finish that the function has left running, and start no others."""
        self._is_closed = True
        await self._waiter.settle(0)

    def conclude(self, raised: BaseException | None) -> Snooze | None:
        """Raise the error of the attempt, or return the verdict of a job that must wait.

        `raised` is the exception of the function. Return None if the function has succeeded.
        """
        if self._has_advanced and self._unreached and not self._is_dead_letter:
            self._warn(_UNREACHED.format(next(iter(self._unreached))))
        errors = [error for error in _list_leaves(raised) if not isinstance(error, Halted)]
        if self._error is not None:
            self._raise_step_error(*self._error, errors)
        if self._pause is not None:
            return self._pause()
        cleanups = [name for name, each in self._cleanups.items() if each is raised]
        if is_handled := bool(cleanups) and not isinstance(raised, VERDICTS):
            self._warn(_HANDLED.format(cleanups[0]))
        for error in errors:
            if isinstance(error, StepFailed):
                self._blame(error.step)
                cause = error.__cause__
                is_own = cause is not None and not isinstance(cause, DeadLetter | Retry)
                raise DeadLetter(cause if cause and is_own else error.error) from error
        if is_handled and isinstance(raised, Exception):  # a retry would continue after the cleanup
            raise DeadLetter(raised) from raised
        if raised is not None:
            raise raised
        return None

    def _raise_step_error(self, step: str, error: Exception, own: list[BaseException]) -> NoReturn:
        """Raise the exception of a step, unless the function has raised its `own` instead."""
        if own and not any(each is leaf for each in own for leaf in _list_leaves(error)):
            if not isinstance(error, StepInterrupted):
                self._blame(step)
            raise own[0]
        if not own and not isinstance(error, (*VERDICTS, StepInterrupted)):
            self._warn(_CAUGHT.format(step, describe_error(error)))
        self._blame(step)
        raise error

    def _blame(self, step: str) -> None:
        if self._attempt is not None:
            self._attempt.failed_step = step

    def _warn(self, text: str) -> None:
        log.warning("job %d in tube %s: %s", self._job.id, self._job.tube, printable(text))

    # -- checkpoints ------------------------------------------------------------------------------

    async def load(self) -> None:
        """Read all checkpoints: before the function starts, and after another write came first."""
        after: int | None = 0
        while after is not None:
            page, after = await self._send(checkpoints.read(self._job.id, after))
            for checkpoint in page:
                self._stored[checkpoint.name] = _Stored(
                    monotonic() - checkpoint.age, checkpoint.body
                )
                prefix, name = names.split_name(checkpoint.name)
                if prefix != names.SIGNAL and name not in self._used:
                    self._unreached[name] = None

    def _find_failure(self, name: str) -> _Failure | None:
        stored = self._stored.get(names.FAILURE + name)
        return None if stored is None else msgspec.json.decode(stored.body, type=_Failure)

    async def _save_seen(self) -> None:
        """Apply rule 2. The writes share their commits."""
        if not self._unsaved:
            return
        async with self._waiter.lock:
            unsaved = list(self._unsaved.items())
            replies = await self._waiter.call_all([self._to_write(*item) for item in unsaved])
            for (name, body), reply in zip(unsaved, replies, strict=True):
                if isinstance(reply, BaseException):
                    await self._save(name, body)
                else:
                    await self._saved(name, body, reply)
                self._unsaved.pop(name, None)  # another thread can have stored it too

    @property
    def _resets_attempts(self) -> bool:
        """Whether a checkpoint resets the attempts. With random names, they would never end."""
        return not (self._unreached or self._is_dead_letter)

    def _to_write(
        self, name: str, value: bytes | Successor, run_s: float = 0
    ) -> Call[checkpoints.Checkpointed]:
        return checkpoints.write(self._job.key, name, value, self._resets_attempts, run_s)

    async def _save(self, name: str, value: bytes | Successor, run_s: float = 0) -> None:
        try:
            call = self._to_write(name, value, run_s)
            reply = await self._send(call, waits_for_room=isinstance(value, bytes))
        except Refused as error:
            if type(error) in (Refused, TooLarge):  # no attempt could store it
                raise DeadLetter(str(error)) from None
            raise
        await self._saved(name, value if isinstance(value, bytes) else b"%d" % reply.child, reply)

    async def _saved(self, name: str, body: bytes, reply: checkpoints.Checkpointed) -> None:
        if reply.is_stored:
            self._stored[name], self._has_advanced = _Stored(monotonic(), body), True
        else:
            await self.load()
        if self._job.attempts and reply.is_stored and self._resets_attempts:
            self._attempts_reset(reply.is_last_attempt)

    def _attempts_reset(self, is_last: bool) -> None:
        reservation = self._reservation
        reservation.job = msgspec.structs.replace(
            reservation.job, failures=0, is_last_attempt=is_last
        )
        for view in self._job, self._attempt.job if self._attempt else self._job:
            view.attempts, view.is_last_attempt = 0, is_last

    async def _send(self, call: Call[T], waits_for_room: bool = True) -> T:
        """Repeat a call for as long as the job is reserved, so that no step has run in vain."""
        pauses = RequestWait(TaskAttempt(self._job.id, can_repeat=False))
        while True:
            try:
                return await self._waiter.call(call)
            except RaftdError as error:
                delay_s = pauses.find_delay_s(error, monotonic())
                gives_up = isinstance(error, NO_ROOM_ERRORS) and not waits_for_room
                if delay_s is None or gives_up or self._job.lost or self._job.cancelled:
                    raise
                if pauses.count == 1:
                    self._warn(f"waiting for the cluster: {error}")
            await self._waiter.sleep(delay_s)


class StepInterrupted(RuntimeError):
    """A step or a wait was cancelled, and the function went on."""


def _list_leaves(error: BaseException | None) -> Iterator[BaseException]:
    if isinstance(error, BaseExceptionGroup):
        for each in error.exceptions:
            yield from _list_leaves(each)
    elif error is not None:
        yield error
