"""The operations of one attempt, from their calls to the end of the task's function."""

import asyncio
import time
from collections.abc import Awaitable, Callable
from contextlib import suppress
from contextvars import Context
from functools import partial
from math import inf
from typing import NoReturn

import msgspec

from raftd.client import JobResult, RaftdError, Successor, TimedOut
from raftd.client.calls import checkpoints
from raftd.client.errors import NO_ROOM_ERRORS, describe_error
from raftd.client.internal import checkpoint_names as names
from raftd.common.limits import MAX_ERROR_LENGTH
from raftd.common.reporting import format_exact_seconds
from raftd.tasks.context_variables import reset_variable
from raftd.tasks.middleware import RunningJob
from raftd.tasks.workflows import ending
from raftd.tasks.workflows.branches import Branches, scope
from raftd.tasks.workflows.errors import Cancelled, Halted, InvalidSignal, StepFailed
from raftd.tasks.workflows.journal import (
    AttemptJournal,
    Effect,
    Kind,
    Operation,
    State,
    StoredFailure,
    decode_failure,
)
from raftd.tasks.workflows.stays import Stay
from raftd.tasks.workflows.steps import StepRunner
from raftd.tasks.workflows.store import POLL_S, JournalStore
from raftd.tasks.workflows.time_limits import StepCall
from raftd.tasks.workflows.tries import StepSettings
from raftd.tasks.workflows.turns import LoopTurns, Turns
from raftd.work import DeadLetter, Snooze

_CONCURRENT_NAME = (
    "the name {!r} is used in two concurrent branches, so their results could be swapped; add a "
    "key of the branch to it"
)
_INHERITED_NAME = (
    "the name {!r} was used by the task that has died, whose result would be returned; give the "
    "steps of a dead_letter task their own names"
)
_SECOND_WAIT = (
    "the job has already waited for the signal {!r}; for a series of values, declare it with "
    "repeats=True"
)
_SHIFTED_ITEM = (
    "use {} of the name {!r} has the arguments that use {} had in an earlier attempt, so an item "
    "would be skipped or repeated; compute the items of a loop in a step, or add a key of the item "
    "to the name"
)
_REPEATED_EFFECT = (
    "{} is outside of steps, so it would be repeated after the wait for {}; move it into a step"
)
_SKIPPED_CLEANUP = (
    "the job was cancelled after {0!r}, but the code no longer gets that far, so it may have "
    "missed a cleanup; move new steps behind {0!r} and replay the job, or delete it"
)
_CLEANED_UP = "the failure is final, because a step has run for it in `except` or `finally`"
_LEFT_CLEANUP = (
    "an earlier attempt has run {!r} in `except` or `finally`, so the job cannot continue as if "
    "nothing had failed; put a new job. The error was: {}"
)
_EARLY_CLEANUP = (
    "{!r} does not run for this error, because an earlier attempt has got further, and stored {!r}"
)
_PUT_IN_CLEANUP = (
    "put_on_success() is in the cleanup of a cancelled job, which never succeeds; call put() in a "
    "step instead, and replay the job"
)
_UNREACHED = (
    "an earlier attempt has stored {!r}, but this attempt did not reach it; names must be the same "
    "in each attempt, so compute a random value or a time in a step, and do not rename steps"
)


class Workflow:
    """The steps, waits and children of one attempt of `job`.

    `branches` is None for an ordinary function, and `may_retry` applies the task's `retry_on`.
    `outer_error` is an exception that was already being handled around the function.
    """

    def __init__(
        self,
        job: RunningJob,
        branches: Branches | None,
        may_retry: Callable[[Exception], bool],
        is_dead_letter: bool,
        outer_error: BaseException | None,
        effect: Effect,
    ) -> None:
        self._journal = journal = AttemptJournal(job.tube, is_dead_letter)
        now = time.monotonic if branches is None else asyncio.get_running_loop().time
        self._store = JournalStore(job, journal, now)
        stay = Stay(journal, self._store, now, effect)
        turns = (
            Turns(journal, stay, now) if branches is None else LoopTurns(journal, stay, branches)
        )
        self._turns, self._effect = turns, effect
        self._steps = StepRunner(journal, self._store, turns, may_retry)
        self._store.reservation.read_signals = journal.read_signals
        self.is_async = turns.is_async
        self._outer_error = outer_error
        self._has_pending_children = bool(job.children and job.children.pending)
        self._awaited_signals: set[str] = set()
        self._mailboxes: set[str] = set()
        #: The exceptions behind the failures, and those whose handlers have called a step.
        self._causes: dict[StepFailed, Exception] = {}
        self._cleaned_up: list[BaseException] = []
        #: The steps and children that were called for exceptions of the function's own code.
        self._handlers: list[Operation] = []
        #: The names and checksums of the calls so far.
        self._calls: set[tuple[str, str]] = set()
        self._has_raised_cancelled = self._has_put_in_cleanup = self._has_failed_cleanup = False
        #: Whether an operation has met the worker's interruption, and why one could not work.
        self._has_halted = False
        self._pause: Callable[[], Snooze] | None = None
        self._loads: set[asyncio.Task[None]] = set()
        if self._store.attempt is not None:
            self._store.attempt.is_waiting = self._is_waiting
        if self.is_async:
            self._store.reservation.on_signal = partial(
                self._signal_sent, asyncio.get_running_loop()
            )

    @property
    def is_cancelled(self) -> bool:
        return self._journal.is_cancelled

    def _is_waiting(self) -> bool:
        halted, error = self._turns.halted, self._journal.error
        errors = [error[1]] if error else [each.error for each in halted or ()]
        return halted is not None and all(isinstance(each, Snooze | None) for each in errors)

    async def start(self) -> None:
        """Read the checkpoints, and record a cancellation, before the function is called."""
        await self._store.load()
        if self._store.reservation.is_cleaning_up and names.CANCEL not in self._journal.stored:
            await self._store.save(names.CANCEL, b"")

    def _signal_sent(self, loop: asyncio.AbstractEventLoop) -> None:
        async def load() -> None:
            with suppress(RaftdError):  # the next checkpoint or the suspension finds the signal
                await self._store.load()
            self._turns.journal_changed()

        def start_load() -> None:
            if not self._turns.has_ended or self.is_cancelled:
                self._loads.add(task := loop.create_task(load()))
                task.add_done_callback(self._loads.discard)

        with suppress(RuntimeError):  # the loop is closed
            loop.call_soon_threadsafe(start_load, context=Context())

    def reject(self, step: str, problem: str) -> NoReturn:
        """Make the job dead because of a mistake that every attempt would repeat."""
        self._journal.abort(step, error := DeadLetter(problem))
        raise error

    def successor_added(self) -> None:
        if self._has_raised_cancelled and _follows_cancellation(self._turns.find_handled()):
            self._has_put_in_cleanup = True  # it is reported after the rest of the cleanup

    # -- operations -------------------------------------------------------------------------------

    def open(self, kind: Kind, name: str, use: int = 0, is_exclusive: bool = True) -> Operation:
        """Return the operation for a call. Without `use`, count the name.

        With `is_exclusive`, concurrent branches cannot share the name.
        """
        if is_exclusive and not self._turns.may_use(name):
            self.reject("", _CONCURRENT_NAME.format(name))
        operation = Operation(kind, name, use or self._journal.claim(name))
        if (name, operation.use) in self._journal.inherited:
            self.reject("", _INHERITED_NAME.format(name))
        operation.is_late = self._turns.has_ended
        handled = self._turns.find_handled()
        if handled is not None and handled is not self._outer_error:
            operation.is_cleanup = operation.has_effect or _follows_cancellation(handled)
            if operation.has_effect and not any(each is handled for each in self._cleaned_up[-1:]):
                self._cleaned_up.append(handled)
            if operation.has_effect and isinstance(handled, Exception):
                operation.cause = None if ending.is_repeatable(handled) else handled
            if operation.cause is not None:
                self._handlers.append(operation)
        elif self._journal.is_cancelled and (operation.has_effect or self._has_raised_cancelled):
            operation.is_cleanup = self._turns.is_in_finally()
        return operation

    def identify(self, operation: Operation, checksum: str) -> None:
        """Give a step or a child its checksum. Reject it if that is stored for another use.

        Arguments that this attempt has already used with the name do not identify an item.
        """
        if checksum and (call := (operation.name, checksum)) not in self._calls:
            self._calls.add(call)
            operation.checksum = checksum
            use = self._journal.calls.get(call, operation.use)
            if use != operation.use and not self.is_cancelled:
                self.reject("", _SHIFTED_ITEM.format(operation.use, operation.name, use))

    async def _perform(self, operation: Operation, work: Callable[[], Awaitable[None]]) -> bytes:
        """Return the checkpoint that ends an operation. Call `work` whenever it has a turn."""
        try:
            while True:
                if self._store.is_stopped:
                    self._has_halted = True
                    raise Halted
                await self._turns.take(operation)
                if operation.state is State.RETURNED:
                    break
                await self._work(operation, work)
            if operation.key == names.CANCEL:
                self._has_raised_cancelled = True
                raise Cancelled
        except BaseException as error:
            self._turns.leave(operation, error)
            raise
        self._turns.leave(operation, None)
        return self._journal.find(operation.key) or b""

    async def _work(self, operation: Operation, work: Callable[[], Awaitable[None]]) -> None:
        if pause := self._store.find_pause(needs_room=operation.has_effect):
            self._pause, operation.state = pause, State.HELD
            return
        journal, operation.state = self._journal, State.NEW
        if journal.unreached and (error := self._find_wrong_path(operation)):
            journal.abort("", error)
            return
        outer = scope.set(None) if self.is_async else None
        try:
            await work()
        except Exception as error:
            journal.abort(operation.name, error)
        finally:
            if outer is not None:
                reset_variable(outer)

    def _find_wrong_path(self, operation: Operation) -> Exception | None:
        """Return the error if new work contradicts the checkpoints that have not been reached."""
        journal = self._journal
        if operation.cause is None or journal.newest not in journal.unreached:
            return self._find_left_cleanup()
        self._store.warn(_EARLY_CLEANUP.format(operation.name, journal.newest[0]))
        return operation.cause

    def _find_left_cleanup(self) -> DeadLetter | None:
        for (name, use), error in self._journal.cleanups.items():
            if (name, use) in self._journal.unreached and not self.is_cancelled:
                return DeadLetter(_LEFT_CLEANUP.format(name, error.decode(errors="replace")))
        return None

    async def step(self, step: Operation, call: StepCall, options: StepSettings) -> bytes:
        """Return the stored result of a step, which `call` computes. Raises StepFailed."""
        name, use = step.name, step.use
        step.keys = names.join(names.STEP, name, use), names.join(names.FAILURE, name, use)
        if self._journal.has_tries and not self._journal.is_over(step):
            self._steps.review(step)
        body = await self._perform(step, partial(self._steps.run, step, call, options))
        if step.key == step.keys[0]:
            return body
        self._has_failed_cleanup |= step.is_cleanup and step.key not in self._journal.stored
        failure = decode_failure(body)
        error = StepFailed(step.name, failure.error, failure.kind)
        if step.error is not None:
            self._causes[error] = step.error
        raise error

    async def sleep(self, sleep: Operation, seconds: float) -> None:
        sleep.keys = (sleep.name_for(names.SIGNAL),)
        if await self._wait(sleep, sleep.name_for(names.DEADLINE), seconds) and sleep.use == 1:
            self._journal.read_signals[sleep.name] = 1

    async def receive[T](
        self, wait: Operation, timeout_s: float, repeats: bool, decode: Callable[[bytes], T]
    ) -> T:
        """Return the next value of a signal. `decode` receives b"" after the timeout."""
        journal, name = self._journal, wait.name
        if repeats:
            await self._mark_mailbox(wait)
        wait.keys = (wait.name_for(names.TIMEOUT) if repeats else names.SIGNAL + name,)
        wait.is_mailbox = repeats
        body = await self._wait(wait, names.SIGNAL + name, timeout_s)
        if not repeats:
            if name in self._awaited_signals:
                self.reject("", _SECOND_WAIT.format(name))
            self._awaited_signals.add(name)
            journal.read_signals.update({name: 1} if body else {})
        # Once the function has handled an invalid value, a replacement must not change its path.
        key = wait.name_for(names.FAILURE)
        if (failure := journal.find(key)) is None:
            try:
                return decode(body)
            except ValueError as error:
                text = str(error)[:MAX_ERROR_LENGTH]
                failure = journal.unsaved[key] = msgspec.json.encode(StoredFailure(text))
        number = names.parse(wait.key).use
        raise InvalidSignal(decode_failure(failure).error, self._store.job.id, name, number, key)

    def report_unread(self) -> None:
        """Log the signals that end with the job."""
        for name, count in self._journal.count_unread().items():
            self._store.warn(f"has ended without reading {count} value(s) of the signal {name!r}")

    async def _mark_mailbox(self, wait: Operation) -> None:
        if wait.name not in self._mailboxes:
            key = names.MAILBOX + wait.name
            mark = Operation("wait", wait.name, keys=(key,), is_cleanup=wait.is_cleanup)
            await self._perform(mark, partial(self._store.save, key, b""))
            self._mailboxes.add(wait.name)

    async def _wait(self, wait: Operation, awaits: str, timeout_s: float) -> bytes:
        def review() -> None:
            if (end_s := self._find_end_s(wait, timeout_s)) is not None:
                wait.wait(awaits, end_s)

        async def work() -> None:
            await self._advance_timer(wait, timeout_s, wait.keys[0])
            review()

        review()
        return await self._perform(wait, work)

    def _find_end_s(self, wait: Operation, timeout_s: float) -> float | None:
        """Return the end of a wait, or None if its deadline has yet to be stored."""
        if (deadline := self._journal.stored.get(wait.name_for(names.DEADLINE))) is None:
            return inf if timeout_s == inf else None
        return deadline.time_s + int(deadline.body) / 1000

    async def _advance_timer(self, wait: Operation, timeout_s: float, timeout_key: str) -> None:
        """Store the deadline of a wait, or the empty checkpoint that ends it once that is due."""
        if (end_s := self._find_end_s(wait, timeout_s)) is None:
            await self._store.save(wait.name_for(names.DEADLINE), b"%d" % round(timeout_s * 1000))
        elif end_s <= self._turns.now():
            await self._store.save(timeout_key, b"")

    async def spawn(self, spawn: Operation, child: Successor) -> int:
        """Put a child unless an earlier attempt has done so, and return its id."""

        async def work() -> None:
            await self._store.save_unsaved()
            try:
                await self._store.save_child(key, child, spawn.checksum)
                self._has_pending_children = True
            except NO_ROOM_ERRORS as error:  # the children may need this worker to make room
                self._store.warn(f"waiting for room for the child {spawn.name!r}: {error}")
                spawn.wait(key, self._turns.now() + POLL_S)

        spawn.keys = (key := spawn.name_for(names.CHILD),)
        return int(await self._perform(spawn, work))

    async def join(
        self, join: Operation, use: int, child: JobResult, timeout_s: float | None
    ) -> JobResult:
        """Return the end of the child with the number `use`. Raises TimedOut.

        `child` has its id and tube. If `timeout_s` is None, wait for all children.
        """
        result, failure = (
            names.join(each, join.name, use) for each in (names.RESULT, names.FAILURE)
        )
        timeout_key = join.name_for(names.SIGNAL)
        join.keys = (result, failure, timeout_key)[: 2 if timeout_s in (None, inf) else 3]

        async def work() -> None:
            if isinstance(join.value, JobResult):
                await self._store.save(result, join.value.body)
            elif timeout_s is None and self._has_pending_children:
                join.wait(result, child=0)
            elif (end := await self._store.read_outcome(child.id)) is None:
                await self._child_is_pending(join, child.id, timeout_s)
            elif end.outcome == "done":
                join.state, join.value = State.SEEN, end
            else:
                join.state, join.value = State.FAILED, StoredFailure(end.error, end.outcome)

        body = await self._perform(join, work)
        if join.key == result:
            return msgspec.structs.replace(child, body=body)
        if join.key != failure:
            assert timeout_s is not None
            raise TimedOut(
                f"the child {join.name!r} has not ended within {format_exact_seconds(timeout_s)}"
            )
        end = decode_failure(body)
        return msgspec.structs.replace(child, outcome=end.outcome, error=end.error)

    async def _child_is_pending(self, join: Operation, id: int, timeout_s: float | None) -> None:
        end_s: float | None = inf
        if timeout_s is not None:
            await self._advance_timer(join, timeout_s, join.keys[-1])
            end_s = self._find_end_s(join, timeout_s)
        assert end_s is not None
        if self._has_pending_children and timeout_s is not None:
            join.wait(join.keys[0], end_s, id)
        else:  # it was replayed after its death, and has no parent now
            join.wait(join.keys[0], min(end_s, self._turns.now() + POLL_S))

    # -- the end of the attempt -------------------------------------------------------------------

    async def conclude(self, raised: BaseException | None) -> Snooze | None:
        """Raise the error of the attempt, or return the verdict of a job that must wait.

        `raised` is the exception of the function. Return None if the function has succeeded, or
        has cleaned up.
        """
        journal, store, turns = self._journal, self._store, self._turns
        is_own = raised is not None and journal.error is None and turns.halted is None
        try:
            if not store.is_stopped:
                ended = await turns.finish(partial(self._outlasts_function, raised is None))
                if self.is_cancelled:
                    errors = [task.exception() for task in ended if not task.cancelled()]
                    raised = _find_cleanup_error([raised, *errors])
        finally:
            turns.close()
            store.reservation.on_signal = None
        if store.has_advanced and journal.unreached:
            store.warn(_UNREACHED.format(next(iter(journal.unreached))[0]))
        if store.is_stopped and journal.error is None:
            return self._stopped(raised)
        if journal.error is not None and not is_own:
            raise self._blame(*journal.error)
        if turns.halted is not None and (self.is_cancelled or not is_own):
            return await self._suspend(turns.halted)
        if raised is not None and self._has_nothing_to_clean_up:
            store.warn("ends as cancelled, although its function has failed", raised)
            return None
        if raised is None:
            if self.is_cancelled and (skipped := journal.find_skipped_step()):
                raise DeadLetter(_SKIPPED_CLEANUP.format(skipped))
            if self._has_put_in_cleanup:
                raise DeadLetter(_PUT_IN_CLEANUP)
            if journal.cleanups and (left := self._find_left_cleanup()):
                raise left
            for error, cause in self._causes.items():
                store.warn(f"handled the failure of {error}", cause)
            return None
        final = ending.find_final_error(raised, journal, self._causes, self._cleaned_up)
        if final or isinstance(raised, DeadLetter):
            await self._mark_cleanups(raised)
        if final:
            if final.is_cleaned_up:
                store.warn(_CLEANED_UP)
            raise self._blame(final.step, final.verdict) from raised
        raise raised

    @property
    def _has_nothing_to_clean_up(self) -> bool:
        """Whether a cancelled job that has raised an exception would gain nothing from a retry.

        An exception that follows Cancelled can have interrupted the cleanup.
        """
        is_unfinished = self._has_raised_cancelled or self._has_failed_cleanup
        return self.is_cancelled and not (is_unfinished or self._journal.unreached)

    async def _mark_cleanups(self, raised: BaseException) -> None:
        """Store which steps have run for the exception that makes the job dead."""
        journal = self._journal
        journal.unsaved.clear()  # a replay tries these failed steps again
        for each in self._handlers if self._store.stores_tries else ():
            assert each.cause is not None
            key = each.name_for(names.CLEANUP)
            if key not in journal.stored and ending.has_escaped([each.cause], raised):
                text = describe_error(each.cause)[:MAX_ERROR_LENGTH]
                journal.unsaved[key] = text.encode(errors="replace")
        await self._store.save_unsaved()

    def _stopped(self, raised: BaseException | None) -> Snooze | None:
        """Conclude an attempt that the worker has interrupted. It reports the cause itself."""
        if isinstance(raised, Exception | asyncio.CancelledError):
            raise raised
        is_complete = raised is None and self._turns.halted is None and not self._has_halted
        return None if is_complete else Snooze(0)

    def _outlasts_function(self, has_returned: bool, operation: Operation) -> bool:
        """Return whether an operation continues although the function has ended.

        A step that is running always ends first. After a return, so do its retries.
        """
        if self.is_cancelled:
            return True
        is_poll = isinstance(operation.error, Snooze)
        return has_returned and operation.has_effect and not (operation.is_late or is_poll)

    def _blame(self, step: str, error: Exception) -> Exception:
        if self._store.attempt is not None:
            self._store.attempt.failed_step = step
        return error

    async def _suspend(self, operations: list[Operation]) -> Snooze:
        """Return the verdict for the open operations, or raise the exception of a failed try."""
        journal, store, effect = self._journal, self._store, self._effect.description
        if not store.is_stopped:
            await store.save_unsaved()
        waits = [each for each in operations if each.state is State.WAITING]
        if self._pause is not None or not waits:
            return self._pause() if self._pause else Snooze(0)
        errors = [(each.name, each.error) for each in waits if each.error is not None]
        failures = [each for each in errors if not isinstance(each[1], Snooze)]
        if effect and (awaited := [each.awaits for each in waits if not each.is_retried]):
            raise DeadLetter(_REPEATED_EFFECT.format(effect, awaited[0]))
        plan = ending.plan_suspension(journal, waits, self._turns.awaits_lock, self._turns.now())
        if store.attempt is not None:
            store.attempt.is_polling = bool(errors) and not failures
        if len(errors) == len(waits) and not failures:  # only polls
            return Snooze(max(0, plan.delay_s))
        if not failures:
            return checkpoints.suspend(store.job.key, plan.until, plan.delay_s)
        for name, error in failures[1:]:
            store.warn(f"will retry {names.to_step_error(name, describe_error(error))}", error)
        if not journal.unreached:  # with random names, each attempt would have new tries
            store.reservation.until = plan.until
            store.reservation.until_ms = checkpoints.to_delay_ms(plan.delay_s)
        raise self._blame(*failures[0])


def _follows_cancellation(error: BaseException | None) -> bool:
    """Return whether an exception is a cancellation, or was raised in its handler."""
    while error is not None and not isinstance(error, asyncio.CancelledError):
        error = error.__context__
    return error is not None


def _find_cleanup_error(errors: list[BaseException | None]) -> BaseException | None:
    expected = asyncio.CancelledError, Halted
    leaves = (leaf for error in errors for leaf in ending.list_leaves(error))
    return next((leaf for leaf in leaves if not isinstance(leaf, expected)), None)
