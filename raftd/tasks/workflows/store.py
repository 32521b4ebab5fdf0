"""The requests with which the steps of an attempt read and extend the journal of their job."""

import asyncio
import time
from collections.abc import Callable
from contextlib import AbstractAsyncContextManager, nullcontext
from functools import partial

from msgspec.structs import replace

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
from raftd.client.calls import arguments, checkpoints, jobs, tubes
from raftd.client.calls.attempts import RequestWait, TaskAttempt, current_attempt
from raftd.client.calls.base import Call
from raftd.client.errors import CONNECTION_ERRORS, NO_ROOM_ERRORS
from raftd.client.internal import checkpoint_names as names
from raftd.client.internal import policy_document
from raftd.common.reporting import printable
from raftd.tasks.middleware import RunningJob
from raftd.tasks.values import traits
from raftd.tasks.workflows.journal import AttemptJournal
from raftd.work import DeadLetter, Snooze
from raftd.work.options import log
from raftd.work.outcome import FunctionAttempt

#: Seconds until a job checks again for an event that does not wake it.
POLL_S = 5.0

#: The beginning of the checkpoints that mark the start of a try.
_START = names.START[:-1]
_NO_LOCK: AbstractAsyncContextManager[None] = nullcontext()
_TOO_FULL = "steps cannot run until other jobs have finished, because the memory is full"


class JournalStore:
    """The cluster, as an attempt of `job` sees it. For an ordinary function, the methods block."""

    def __init__(self, job: RunningJob, journal: AttemptJournal, now: Callable[[], float]) -> None:
        self.job = job
        self.reservation = internal.find_reservation(job)
        attempt = current_attempt.get()
        self.attempt = attempt if isinstance(attempt, FunctionAttempt) else None
        #: Whether this attempt has stored a checkpoint.
        self.has_advanced = False
        self._journal = journal
        self._now = now
        self._must_pause = self.reservation.job.must_pause
        self._policy: policy_document.PolicyDocument | None = None
        is_async = isinstance(job, AsyncJob)
        self._reading = asyncio.Lock() if is_async else _NO_LOCK
        self._saving = asyncio.Lock() if is_async else _NO_LOCK

    @property
    def stores_tries(self) -> bool:
        """Whether the cluster accepts the checkpoints of tries."""
        return internal.stores_declarations(internal.find_client(self.job))

    @property
    def is_stopped(self) -> bool:
        """Whether the worker is interrupting the function, so that nothing more counts."""
        reservation, attempt = self.reservation, self.attempt
        return (
            reservation.lost or reservation.must_stop or (attempt is not None and attempt.is_late)
        )

    @property
    def is_worker_wanted(self) -> bool:
        """Whether the worker has prefetched jobs, has no subscription, or is stopping."""
        subscription = self.reservation.subscription
        if subscription is None or subscription.ready or self.is_stopped:
            return True
        return self.attempt is not None and self.attempt.is_stopping

    def find_pause(self, needs_room: bool) -> Callable[[], Snooze] | None:
        """Return the verdict if the job or its worker cannot continue now."""
        job = self.job
        if self.reservation.job.checkpoints is None or (needs_room and self._must_pause):
            if job.is_last_attempt and not job.attempts:  # a postponement would be its only attempt
                return partial(Snooze, POLL_S)
            return partial(checkpoints.postpone, job.key, _TOO_FULL)
        is_stopping = self.has_advanced and self.attempt is not None and self.attempt.is_stopping
        return partial(Snooze, 0) if is_stopping or self.is_stopped else None

    def warn(self, text: str, error: BaseException | None = None) -> None:
        job = self.job
        log.warning("job %d in tube %s: %s", job.id, job.tube, printable(text), exc_info=error)

    # -- reading ----------------------------------------------------------------------------------

    async def load(self, unless_stored: str = "") -> None:
        """Read the checkpoints that the journal lacks."""
        async with self._reading:
            after = None if unless_stored in self._journal.stored else len(self._journal.stored)
            while (first := after) is not None:
                page, after = await self._send(checkpoints.read(self.job.id, first))
                for position, each in enumerate(page, first):
                    body = arguments.with_traits(each.body, each.traits)
                    self._journal.add(position, each.name, body, self._now() - each.age)

    async def ask_to_stay(self) -> bool:
        """Return whether the job may stay reserved during a short wait, and read its signals."""
        may_stay, count = await self._call(checkpoints.ask_to_stay(self.job.key))
        if may_stay and count > len(self._journal.stored):
            await self.load()
        return may_stay

    async def read_outcome(self, child: int) -> JobResult | None:
        """Return the end of a child, or None if it has not ended. Raises ResultGone."""
        try:
            end = await self._call(jobs.wait(child, 0))
        except NotFound as error:
            raise ResultGone(f"the outcome of the child is unknown: {error}") from None
        except CONNECTION_ERRORS:
            return None
        if end.result_gone:
            raise ResultGone(f"the child is done, but {end.error}")
        return end

    async def read_policy(self) -> policy_document.PolicyDocument:
        """Return the policy of the task, which has the default options of its steps."""
        if self._policy is None:
            found = await self._send(tubes.policy(self.job.tube))
            self._policy = found.policy if found else policy_document.PolicyDocument()
        return self._policy

    # -- writing ----------------------------------------------------------------------------------

    async def save(self, key: str, value: bytes, run_s: float = 0, is_kept: bool = False) -> None:
        """Store a checkpoint after the unsaved ones, unless another value has come first."""
        if self._journal.unsaved:
            await self.save_unsaved()
        await self._write(key, value, run_s, is_kept)

    async def save_child(self, key: str, child: Successor, checksum: str) -> None:
        """Put a child, and store its id and `checksum`. This does not wait for room."""
        await self._write(key, traits.attach(b"", checksum), child=child)

    def save_in_background(self, key: str, value: bytes) -> None:
        """Send a checkpoint from any thread, ahead of the attempt's outcome."""
        internal.submit(internal.find_client(self.job), self._to_write(key, value), lambda _: None)

    async def save_unsaved(self) -> None:
        """Store the failures and results that the function has seen. They share their commits."""
        if not self._journal.unsaved:
            return
        async with self._saving:
            unsaved = list(self._journal.unsaved.items())
            replies = await self._call_all([self._to_write(*item) for item in unsaved])
            for (key, body), reply in zip(unsaved, replies, strict=True):
                if not isinstance(reply, BaseException):
                    if not self._written(key, body, reply):
                        await self.load(unless_stored=key)
                    continue
                try:
                    await self._write(key, body)
                except DeadLetter as error:
                    problem = f"the result of {names.parse(key).name!r} cannot be stored: {error}"
                    self._journal.abort("", DeadLetter(problem))
                    raise

    def _resets_attempts(self, key: str) -> bool:
        return self._journal.resets_attempts and not key.startswith(_START)

    def _to_write(self, key: str, value: bytes) -> Call[checkpoints.Checkpointed]:
        return checkpoints.write(self.reservation.key, key, value, self._resets_attempts(key))

    async def _write(
        self,
        key: str,
        value: bytes,
        run_s: float = 0,
        is_kept: bool = False,
        child: Successor | None = None,
    ) -> None:
        job, resets_attempts = self.reservation.key, self._resets_attempts(key)
        try:
            call = checkpoints.write(job, key, value, resets_attempts, run_s, is_kept, child)
            reply = await self._send(call, waits_for_room=child is None)
        except Refused as error:
            if type(error) in (Refused, TooLarge):  # no attempt could store it
                raise DeadLetter(str(error)) from None
            raise
        if child is not None:
            value = arguments.with_traits(b"%d" % reply.child, arguments.traits(value))
        if not self._written(key, value, reply):
            await self.load(unless_stored=key)

    def _written(self, key: str, body: bytes, reply: checkpoints.Checkpointed) -> bool:
        """Record a write. Return False if another value or another checkpoint came first."""
        self._must_pause = reply.must_pause
        if reply.is_stored:
            self.has_advanced = self.has_advanced or not key.startswith(_START)
            self._journal.add(reply.count - 1, key, body, self._now())
            if self.job.attempts and self._resets_attempts(key):
                self._attempts_reset(reply.is_last_attempt)
        return key in self._journal.stored

    def _attempts_reset(self, is_last: bool) -> None:
        self.reservation.job = replace(self.reservation.job, failures=0, is_last_attempt=is_last)
        for view in self.job, self.attempt.job if self.attempt else self.job:
            view.attempts, view.is_last_attempt = 0, is_last

    # -- requests ---------------------------------------------------------------------------------

    async def _send[T](self, call: Call[T], waits_for_room: bool = True) -> T:
        """Repeat a call for as long as the job is reserved, so that no step has run in vain."""
        pauses = None
        while True:
            try:
                return await self._call(call)
            except RaftdError as error:
                pauses = pauses or RequestWait(TaskAttempt(self.job.id, can_repeat=False))
                delay_s = pauses.find_delay_s(error, time.monotonic())
                gives_up = isinstance(error, NO_ROOM_ERRORS) and not waits_for_room
                if delay_s is None or gives_up or self.job.lost or self.job.cancelled:
                    raise
                if pauses.count == 1:
                    self.warn(f"waiting for the cluster: {error}")
            if isinstance(self.job, AsyncJob):
                await asyncio.sleep(delay_s)
            else:
                time.sleep(delay_s)

    async def _call[T](self, call: Call[T]) -> T:
        if isinstance(self.job, AsyncJob):
            return await internal.call_for_job(self.job, call)
        return internal.call(internal.find_client(self.job), call)

    async def _call_all[T](self, calls: list[Call[T]]) -> list[T | BaseException]:
        if isinstance(self.job, AsyncJob):
            return await asyncio.gather(*map(self._call, calls), return_exceptions=True)
        client = internal.find_client(self.job)
        return [*internal.call_all([(client, call) for call in calls])]
