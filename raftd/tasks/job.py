"""A call of a task, as its caller sees it: the state and the result of one job."""

from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from functools import partial
from typing import Any, Literal, overload

from raftd.client import (
    Duration,
    JobInfo,
    JobResult,
    Key,
    NotFound,
    RaftdError,
    ResultGone,
    StepValues,
    TimedOut,
    internal,
)
from raftd.client.calls.attempts import current_attempt
from raftd.client.calls.checkpoints import StepValuesFound, read_step, send_signal
from raftd.common.errors import reduce_error
from raftd.tasks.clients import SharedClients
from raftd.tasks.codec import CallCodec, describe_without_input
from raftd.tasks.values.converter import find_converter
from raftd.tasks.values.hints import NoJsonForm
from raftd.work import DeadLetter
from raftd.work.outcome import FunctionAttempt

TaskState = Literal["open", "waiting", "running", "done", "dead", "cancelled", "expired", "removed"]

#: Seconds for reading the outcome of a job that has ended. Only an outage delays the reply.
_OUTCOME_TIMEOUT_S = 30.0
_MAX_ID = 2**63 - 1
#: A position behind all values of a step, so that a read returns only the job's tube.
_SKIP_ALL = 2**32 - 1
_DEADLOCK = (
    "the job of {} has not ended, and result() holds a slot of the worker that it needs; put the "
    "job with spawn(), whose result() waits without a slot, or serve it with a separate worker"
)


class _FinalTimeout(TimedOut, DeadLetter):
    """A timeout that a task can catch, but that is not retried."""


class TaskFailed(RaftdError):
    """The job has ended without success. `outcome` and `error` are those of its `JobResult`."""

    def __init__(self, end: JobResult) -> None:
        reason = f": {end.error}" if end.error else ""
        super().__init__(f"job {end.id} has ended as {end.outcome}{reason}")
        self.outcome = end.outcome
        self.error = end.error

    __reduce__ = reduce_error


@dataclass(frozen=True)
class TaskStatus[R]:
    """The state of a job. A web framework can return it as JSON.

    `state` is `open` for a parent that is not closed, `waiting`, `running`, or an outcome: `done`,
    `dead`, `cancelled`, `expired` or `removed`. `attempts` counts the failed attempts, and `error`
    is the last error. `progress` is the last fraction that a running task has reported.

    If `result_gone` is true, the job is done, but its result is missing. `error` is then the cause,
    and reading `result` raises ResultGone.

    Until the job ends, `checkpoints` counts the values that its steps have stored. `awaits` is what
    it waits for between them, such as `signal:approval`; see `JobInfo`.
    """

    state: TaskState
    attempts: int
    error: str
    progress: float | None = None
    progress_text: str = ""
    result: R | None = None
    checkpoints: int = 0
    awaits: str = ""
    result_gone: bool = False


class _StatusWithoutResult(TaskStatus[Any]):
    """A `TaskStatus` with `result_gone`."""

    def __getattribute__(self, name: str) -> Any:
        if name == "result":
            raise ResultGone(f"the job is done, but {self.error}")
        return super().__getattribute__(name)

    def __repr__(self) -> str:
        return f"<status of a job that is done, but {self.error}>"


class TaskJob[R]:
    """A job of a task, with the ID `id`. Each method has a blocking twin that ends in `_sync`.

    The methods raise NotFound if the job is unknown or belongs to another task, so the ID can come
    from a web request.
    """

    def __init__(
        self,
        clients: SharedClients,
        tube: str,
        codec: CallCodec[R],
        id: int,
        is_new: bool,
        unique: Key | None = None,
        has_key: bool = False,
    ) -> None:
        if not 0 < id <= _MAX_ID:
            raise NotFound(f"task {tube} has no job {id}")
        self.id = id
        #: Whether the put has created this job. It is false if the put has found or replaced a job
        #: with its `unique` key or repeated an earlier put with its `key`, and for `Task.job`.
        self.is_new = is_new
        #: Whether another attempt of the calling task would put another job.
        self._would_repeat = is_new and not has_key
        self._clients = clients
        self._tube = tube
        self._codec = codec
        #: The unique key by which the job was put or found.
        self._unique = unique
        #: Whether the job is known to belong to the task.
        self._is_checked = is_new or unique is not None

    def __repr__(self) -> str:
        return f"<job {self.id} of task {self._tube}>"

    async def result(self, timeout: Duration | None = None) -> R:
        """Wait until the job has ended, through all its retries, and return the task's result.

        Raises TaskFailed unless the job is done, ResultGone if it has no result, and ValueError if
        the result does not match the annotation. After `timeout` seconds, it raises TimedOut, and
        the job is not affected.

        In a task, use `Task.spawn` instead. Waiting tasks could occupy all slots of their worker,
        so a wait without a timeout for a job of the same worker raises an error. An uncaught
        timeout of such a wait makes the task's job dead if a retry would put another job.
        """
        client = await self._clients.find_async()
        with self._prevent_deadlock(timeout) as timeout:
            end = await client.wait(self.id, timeout)
        return self._to_result(end)

    def result_sync(self, timeout: Duration | None = None) -> R:
        """Do the same as `result`, but block the calling thread."""
        with self._prevent_deadlock(timeout) as timeout:
            end = self._clients.find().wait(self.id, timeout)
        return self._to_result(end)

    @contextmanager
    def _prevent_deadlock(self, timeout: Duration | None) -> Iterator[Duration | None]:
        """Yield the timeout for a wait. A task can read the result of a job that has ended."""
        attempt = current_attempt.get()
        if (
            not isinstance(attempt, FunctionAttempt)
            or attempt.has_ended
            or self._tube not in attempt.tubes
        ):
            yield timeout
            return
        problem = _DEADLOCK.format(self._tube)
        if timeout is None and self._would_repeat:
            raise DeadLetter(problem)
        try:
            yield timeout or 0
        except TimedOut:
            if timeout is None:
                raise RuntimeError(problem) from None
            raise (_FinalTimeout if self._would_repeat else TimedOut)(problem) from None

    async def status(self) -> TaskStatus[R]:
        """Return the job's state, progress and result, without waiting for its end.

        Raises ValueError if the result does not match the annotation.
        """
        client = await self._clients.find_async()
        job = await client.get_job(self.id)
        if job is not None and _lacks_result(job):
            with suppress(NotFound):
                return self._to_status(await client.wait(self.id, _OUTCOME_TIMEOUT_S))
        return self._to_status(job or await client.wait(self.id, _OUTCOME_TIMEOUT_S))

    def status_sync(self) -> TaskStatus[R]:
        """Do the same as `status`, but block the calling thread."""
        client = self._clients.find()
        job = client.get_job(self.id)
        if job is not None and _lacks_result(job):
            with suppress(NotFound):
                return self._to_status(client.wait(self.id, _OUTCOME_TIMEOUT_S))
        return self._to_status(job or client.wait(self.id, _OUTCOME_TIMEOUT_S))

    async def info(self) -> JobInfo:
        """Return the job's details, such as its times. After its end, this needs `history`."""
        return self._to_info(await (await self._clients.find_async()).get_job(self.id))

    def info_sync(self) -> JobInfo:
        """Do the same as `info`, but block the calling thread."""
        return self._to_info(self._clients.find().get_job(self.id))

    def _to_info(self, job: JobInfo | None) -> JobInfo:
        self._check_task(job)
        assert job is not None
        return job

    @overload
    async def read[T](
        self, name: str, kind: type[T], *, after: int = 0, timeout: Duration | None = 0
    ) -> StepValues[T]: ...
    @overload
    async def read(
        self, name: str, kind: object, *, after: int = 0, timeout: Duration | None = 0
    ) -> StepValues[Any]: ...
    async def read(
        self, name: str, kind: object, *, after: int = 0, timeout: Duration | None = 0
    ) -> StepValues[Any]:
        """Return the values of the step `name` after the first `after`. This needs no worker.

        With `after=-1`, return only the newest. If there is none, wait up to `timeout` seconds for
        one. After the job's end, only the last value of a step with `keep=True` remains. Raises
        ValueError if a value does not have the type `kind`.
        """
        client, decode = await self._clients.find_async(), _create_decoder(name, kind)
        if not self._is_checked:
            self._check_task(await internal.call_async(client, read_step(self.id, name, _SKIP_ALL)))
        return decode(await client.read_step(self.id, name, after=after, timeout=timeout))

    @overload
    def read_sync[T](
        self, name: str, kind: type[T], *, after: int = 0, timeout: Duration | None = 0
    ) -> StepValues[T]: ...
    @overload
    def read_sync(
        self, name: str, kind: object, *, after: int = 0, timeout: Duration | None = 0
    ) -> StepValues[Any]: ...
    def read_sync(
        self, name: str, kind: object, *, after: int = 0, timeout: Duration | None = 0
    ) -> StepValues[Any]:
        """Do the same as `read`, but block the calling thread."""
        client, decode = self._clients.find(), _create_decoder(name, kind)
        if not self._is_checked:
            self._check_task(internal.call(client, read_step(self.id, name, _SKIP_ALL)))
        return decode(client.read_step(self.id, name, after=after, timeout=timeout))

    async def cancel(self) -> None:
        """Cancel the job, as `Client.cancel` does. Raises NotFound if it has ended."""
        client = await self._clients.find_async()
        self._check_task(await client.peek(self.id))
        await client.cancel(self.id)

    def cancel_sync(self) -> None:
        """Do the same as `cancel`, but block the calling thread."""
        client = self._clients.find()
        self._check_task(client.peek(self.id))
        client.cancel(self.id)

    async def close(self) -> None:
        """Let a job that was put with `open_for` run, once its children have ended."""
        client = await self._clients.find_async()
        self._check_task(await client.peek(self.id))
        await client.close_parent(self.id)

    def close_sync(self) -> None:
        """Do the same as `close`, but block the calling thread."""
        client = self._clients.find()
        self._check_task(client.peek(self.id))
        client.close_parent(self.id)

    async def _signal(
        self, name: str, body: bytes, repeats: bool = False, key: Key | None = None
    ) -> bool:
        client, id = await self._clients.find_async(), self.id
        send = partial(send_signal, name=name, body=body, repeats=repeats, key=key)
        if not self._is_checked:
            self._check_task(await client.peek(id) or await client.wait(id, _OUTCOME_TIMEOUT_S))
        if self._unique is None or not repeats:
            return await internal.call_async(client, send(id))
        while True:  # the job may have continued in a successor
            with suppress(NotFound):
                if await internal.call_async(client, send(id)):
                    return True
            holder = await client.get_unique(self._tube, self._unique)
            if holder is None or holder.id <= id:
                return False
            id = holder.id

    def _signal_blocking(
        self, name: str, body: bytes, repeats: bool = False, key: Key | None = None
    ) -> bool:
        client, id = self._clients.find(), self.id
        send = partial(send_signal, name=name, body=body, repeats=repeats, key=key)
        if not self._is_checked:
            self._check_task(client.peek(id) or client.wait(id, _OUTCOME_TIMEOUT_S))
        if self._unique is None or not repeats:
            return internal.call(client, send(id))
        while True:
            with suppress(NotFound):
                if internal.call(client, send(id)):
                    return True
            holder = client.get_unique(self._tube, self._unique)
            if holder is None or holder.id <= id:
                return False
            id = holder.id

    def _check_task(self, job: JobInfo | JobResult | StepValuesFound | None) -> None:
        source = job.origin if isinstance(job, JobInfo) else ""  # of a dead letter
        if job is None or self._tube not in (job.tube, source):
            raise NotFound(f"task {self._tube} has no job {self.id}")
        self._is_checked = True

    def _to_result(self, end: JobResult) -> R:
        self._check_task(end)
        if end.outcome != "done":
            raise TaskFailed(end)
        return self._codec.decode_result(end)

    def _to_status(self, job: JobInfo | JobResult) -> TaskStatus[R]:
        self._check_task(job)
        if isinstance(job, JobInfo) and job.state == "finished" and job.outcome:
            error = "" if job.outcome == "done" else job.error
            if _lacks_result(job):
                error = "the result is missing, and the cluster no longer knows the cause"
            job = JobResult(
                job.id, job.tube, job.attempts, 0, job.result or b"", job.outcome, error
            )
        if isinstance(job, JobResult):
            if job.result_gone and self._codec.has_result:
                return _StatusWithoutResult("done", job.attempts, job.error, result_gone=True)
            if job.result_gone:
                return TaskStatus("done", job.attempts, "")
            result = self._codec.decode_result(job) if job.body else None
            return TaskStatus(job.outcome, job.attempts, job.error, result=result)
        state: TaskState = "open" if job.children and job.children.is_open else "waiting"
        attempts = job.attempts
        if job.death or job.state == "buried":
            state, attempts = "dead", job.death_attempts or job.attempts
        elif job.state == "reserved":
            state = "running"
        progress = (job.progress, job.progress_text) if state == "running" else (None, "")
        return TaskStatus(state, attempts, job.error, *progress, None, job.checkpoints, job.awaits)


def _create_decoder(name: str, kind: object) -> Callable[[StepValues[bytes]], StepValues[Any]]:
    """Return a function that converts the values of a step to `kind`. Raises TypeError."""
    try:
        converter = find_converter(kind)
    except NoJsonForm as error:
        raise TypeError(f"step {name!r} cannot be read as this type: {error}") from None

    def decode(found: StepValues[bytes]) -> StepValues[Any]:
        try:
            return StepValues(map(converter.load, found), found.after, found.has_ended)
        except Exception as error:  # validators are application code
            problem = describe_without_input(error)
        raise ValueError(f"a value of step {name!r} is invalid: {problem}")

    return decode


def _lacks_result(job: JobInfo) -> bool:
    """Return whether a record of the history lacks its result. Only a wait has the cause."""
    return job.outcome == "done" and job.result is None
