"""The work of a step: one try, and what follows from its result or its exception."""

from collections.abc import Callable
from functools import partial

import msgspec

from raftd.client import ResultGone, internal
from raftd.client.errors import describe_error
from raftd.client.internal import Wakeup, policy_document
from raftd.client.internal import checkpoint_names as names
from raftd.client.verdicts import limit_delay_s
from raftd.tasks.values import traits
from raftd.tasks.workflows import time_limits
from raftd.tasks.workflows.journal import AttemptJournal, Operation, State
from raftd.tasks.workflows.store import JournalStore
from raftd.tasks.workflows.time_limits import StepCall
from raftd.tasks.workflows.tries import (
    NO_TRIES,
    SNOOZED,
    StepInterrupted,
    StepSettings,
    Tries,
    describe_failure,
    end_try,
    read_tries,
)
from raftd.tasks.workflows.turns import Turns
from raftd.work import Bury, DeadLetter, Retry, Snooze


class _Try(msgspec.Struct, frozen=True):
    """A call that is running. `policy` is known if the step has options and can time out."""

    options: StepSettings
    tries: Tries
    policy: policy_document.PolicyDocument | None


class StepRunner:
    """The steps of an attempt. `may_retry` applies the task's `retry_on`.

    A plain step without neighbors uses the attempts of its job, and so needs a single commit. Any
    other step stores its failures, because the job's count cannot tell whose they are.
    """

    def __init__(
        self,
        journal: AttemptJournal,
        store: JournalStore,
        turns: Turns,
        may_retry: Callable[[Exception], bool],
    ) -> None:
        self._journal = journal
        self._store = store
        self._turns = turns
        self._may_retry = may_retry
        self._running: dict[Operation, _Try] = {}
        self._watches_time_limit = False
        self._follows_failure = store.job.attempts > 0

    def review(self, step: Operation) -> None:
        """Derive the state of a step without a result from its stored tries."""
        tries = read_tries(self._journal, step)
        step.is_retried = bool(tries.failures)  # a final failure has none
        if tries.failure is not None:
            step.state, step.value = State.FAILED, tries.failure
        elif tries.failures and not tries.is_open:
            step.wait(step.name_for(names.ERROR, tries.number - 1), tries.due_s)

    async def run(self, step: Operation, call: StepCall, options: StepSettings) -> None:
        store, job, tries = self._store, self._store.job, read_tries(self._journal, step)
        if step.error is not None and not isinstance(step.error, Snooze):
            store.warn(f"retrying {self._describe(step, step.error)}", step.error)
        # A stopping worker hands its job back without a failure, and the try then begins again.
        has_crashed = options.counts_crashes and self._follows_failure
        if tries.is_open and (has_crashed or options.max_attempts == 1):
            await self._count_failure(step, StepInterrupted(), True, tries, options)
            return
        if self._journal.unsaved:
            await store.save_unsaved()
        # After a failed attempt, the mark of a plain step shows where the next one has crashed.
        is_marked = options.counts_crashes or (job.attempts and store.stores_tries)
        if is_marked and not (tries.is_open or tries.is_poll):
            tries = await self._mark_start(step, tries)
        policy = None
        if job.time_limit or options.time_limit_s:
            policy = await store.read_policy() if options.counts_crashes else None
            self._watch_time_limit()
        began_s, self._running[step] = self._turns.now(), _Try(options, tries, policy)
        try:
            try:
                limit_s = options.time_limit_s
                body = await (call() if limit_s is None else self._call_within(call, limit_s))
            except BaseException:
                if job.cancelled and store.stores_tries and not tries.is_open:
                    # Only a job with a checkpoint cleans up, and this can be its first step.
                    store.save_in_background(step.name_for(names.START, tries.number), b"")
                raise
            finally:
                if not job.timed_out:
                    del self._running[step]
        except Exception as error:
            await self._try_failed(step, error, tries, options)
            return
        if store.attempt is not None and not store.attempt.can_succeed:
            raise Snooze(0)  # the function may have given up halfway
        await store.save(step.keys[0], body, self._turns.now() - began_s, options.keep)

    async def _mark_start(self, step: Operation, tries: Tries) -> Tries:
        mark = traits.attach(b"", step.checksum)
        await self._store.save(step.name_for(names.START, tries.number), mark)
        return tries._replace(is_open=True)

    async def _call_within(self, call: StepCall, limit_s: float) -> bytes:
        if self._turns.is_async:
            return await time_limits.call_in_loop(call, limit_s)
        expire = partial(internal.expire_attempt, self._store.job, limit_s)
        return time_limits.call_in_thread(call, limit_s, on_stuck=expire)

    async def _try_failed(
        self, step: Operation, error: Exception, tries: Tries, options: StepSettings
    ) -> None:
        """Raises `error` if it ends the attempt."""
        store, job = self._store, self._store.job
        is_burial = isinstance(error, Bury | ResultGone) and not isinstance(error, DeadLetter)
        if is_burial or store.is_stopped or self._journal.error is not None:
            raise error
        step.error = error
        if step.use > 1 and step.checksum and tries == NO_TRIES and store.stores_tries:
            tries = await self._mark_start(step, tries)  # the item may have moved in the next try
        if isinstance(error, Snooze):
            if (tries.failures or tries.is_open or job.attempts) and store.stores_tries:
                await store.save(step.name_for(names.ERROR, tries.number), SNOOZED)
            step.is_retried = False
            step.wait(step.keys[0], self._turns.now() + limit_delay_s(error.seconds))
            return
        may_retry = self._allows_retry(error, options)
        has_neighbors = self._turns.has_neighbors and store.stores_tries
        if options.counts_crashes or tries.failures or has_neighbors:
            await self._count_failure(step, error, may_retry, tries, options)
        elif may_retry and not job.is_last_attempt:
            raise error
        else:
            step.state, step.value = State.FAILED, describe_failure(error)

    def _allows_retry(self, error: Exception, options: StepSettings) -> bool:
        if isinstance(error, DeadLetter | Retry):
            return isinstance(error, Retry)
        if options.retry_on is None:
            return self._may_retry(error)
        if isinstance(error, ExceptionGroup) and error.subgroup(options.retry_on):
            return True
        return isinstance(error, options.retry_on)

    async def _count_failure(
        self,
        step: Operation,
        error: Exception,
        may_retry: bool,
        tries: Tries,
        options: StepSettings,
    ) -> None:
        store, step.error = self._store, error
        end = end_try(error, may_retry, tries, options, await store.read_policy(), store.job.id)
        await store.save(step.name_for(names.ERROR, tries.number), end)
        self.review(step)

    @staticmethod
    def _describe(step: Operation, error: Exception) -> str:
        return names.to_step_error(step.name, describe_error(error))

    # -- the time limit of the attempt ------------------------------------------------------------

    def _watch_time_limit(self) -> None:
        if not self._watches_time_limit:
            self._watches_time_limit = True
            internal.on_lost(self._store.job, self._reservation_lost)

    def _reservation_lost(self) -> None:
        """Make an expired time limit a failure of the running steps, which the task can handle.

        This runs in the client's thread, because the function may never return.
        """
        store, reservation = self._store, self._store.reservation
        error = time_limits.explain_time_limit(reservation.job.time_limit_ms / 1000)
        for step, running in self._running.copy().items():
            options, tries, policy = running.options, running.tries, running.policy
            reservation.failed_step = reservation.failed_step or step.name
            if store.job.timed_out and store.stores_tries and (policy or store.job.is_last_attempt):
                key = step.name_for(names.ERROR, tries.number)
                may_retry = policy is not None and self._allows_retry(error, options)
                task = policy or policy_document.PolicyDocument()
                end = end_try(error, may_retry, tries, options, task, store.job.id)
                store.save_in_background(key, end)
                if not self._journal.unreached:
                    reservation.until = Wakeup(key, 0)
