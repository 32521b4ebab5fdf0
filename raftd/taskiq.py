"""A broker and a result backend for Taskiq.

    broker = RaftdBroker("raftd://a,b,c:11301")

A task is a job, and its labels are the options of the job.
"""

import asyncio
import logging
import os
import sys
from collections.abc import AsyncGenerator, Awaitable, Callable, Coroutine
from concurrent.futures import Executor
from contextlib import suppress
from functools import partial, wraps
from inspect import iscoroutinefunction
from math import inf
from time import monotonic
from typing import Any, ClassVar, Protocol, cast
from uuid import uuid4
from weakref import WeakSet

from raftd.client import (
    AsyncClient,
    AsyncJob,
    AsyncJobs,
    NotAuthorized,
    RaftdError,
    ResultGone,
    internal,
)
from raftd.client.brokers.death_log import log_deaths
from raftd.client.brokers.early_acks import EarlyAckWarning
from raftd.client.brokers.follow_ups import (
    apply_verdict,
    build_put,
    persist_async,
    record_errors,
    record_result,
    rule_out_postponing,
)
from raftd.client.brokers.reports import (
    STARTED,
    AttemptReport,
    ReportedOutcome,
    delete_reported,
    describe_attempt,
    send_report,
)
from raftd.client.brokers.result_links import AwaitedResults, Ending, prepare_link_keys
from raftd.client.brokers.result_store import AsyncResultStore
from raftd.client.brokers.support import (
    MAX_PREFETCH,
    REFUSED_RETRY_S,
    SILENCE_LIMIT_S,
    TASK_TTR_S,
    check_ttl,
)
from raftd.client.brokers.versions import check_imports
from raftd.client.calls.attempts import TaskAttempt, Verdict, current_attempt, name_action
from raftd.client.calls.put_options import AllOptions

with check_imports("taskiq"):
    from taskiq import (
        AckableMessage,
        AsyncBroker,
        AsyncResultBackend,
        AsyncTaskiqDecoratedTask,
        AsyncTaskiqTask,
        BrokerMessage,
        TaskiqMessage,
        TaskiqMiddleware,
        TaskiqResult,
    )
    from taskiq.depends.progress_tracker import TaskProgress
    from taskiq.exceptions import NoResultError, ResultGetError, TaskiqResultTimeoutError
    from taskiq.receiver import Receiver

log = logging.getLogger("raftd.taskiq")

#: The labels that are arguments of a put, and their types.
_JOB_LABELS = {"delay": float, "priority": int, "group": str, "time_limit": float}
#: The prefix of the labels that are headers. A label cannot be a mapping.
_HEADER_PREFIX = "header_"
#: The label that `Context.requeue` adds to a task.
_REQUEUE_LABEL = "X-Taskiq-requeue"
#: Maximum number of tasks that a worker process reserves by default.
_PREFETCH = 100
#: A process id and an event loop.
_ClientKey = tuple[int, asyncio.AbstractEventLoop]
#: Running calls that finish a job. The event loop keeps only weak references to its tasks.
_finishing: set[asyncio.Task[None]] = set()
#: The unit in seconds to which Taskiq rounds the execution time of a task.
_TIME_UNIT_S = 0.01
_early_ack_warning = EarlyAckWarning("use the acknowledgement type when_saved")


def _finish_later(call: Coroutine[object, None, None]) -> None:
    task = asyncio.create_task(call)
    _finishing.add(task)
    task.add_done_callback(_finishing.discard)


class _RunningJobs:
    """The jobs of a subscription whose tasks have started.

    Taskiq takes jobs before it starts them, and a crash must not count against those that wait.
    """

    def __init__(self, jobs: AsyncJobs) -> None:
        self._jobs = jobs
        self._started: dict[int, AsyncJob] = {}  # by token
        self._peak = 1
        jobs.set_concurrency(self._peak)
        # At its end, `asyncio.run` cancels this together with the tasks, before any of them reacts.
        self._lifetime = asyncio.create_task(asyncio.Event().wait())

    @property
    def is_stopping(self) -> bool:
        """Whether the subscription or its event loop is ending."""
        return self._lifetime.cancelling() > 0

    def stop(self) -> None:
        self._lifetime.cancel()
        self._jobs.stop()

    def add(self, job: AsyncJob) -> None:
        self._started[job.token] = job
        if self._peak < len(self._started) <= MAX_PREFETCH:
            self._peak = len(self._started)
            self._jobs.set_concurrency(self._peak)

    def discard(self, job: AsyncJob) -> None:
        self._started.pop(job.token, None)

    async def fail_on_exit(self) -> None:
        """Record failed attempts if SystemExit has stopped the event loop, as for a crash.

        A task may be the cause, and would stop each worker in turn if it were released. Run this as
        a new asyncio task, so that the current exception is that of the event loop's caller.
        """
        error = sys.exception()
        is_own_loop = self._lifetime.get_loop() is asyncio.get_running_loop()
        if is_own_loop and isinstance(error, SystemExit):
            while self._started:
                _, job = self._started.popitem()
                await job.fail(error, default_backoff=True, wait=False)


class _Attempt(TaskAttempt):
    """One execution of a task, including its middleware."""

    def __init__(self, client: AsyncClient, job: AsyncJob, running: _RunningJobs) -> None:
        super().__init__(job.id)
        self._client = client
        self._running = running
        self._started_s, self._acknowledged_s = monotonic(), inf
        self._job = job
        self._runner: asyncio.Task[object] | None = None
        #: The reason why Taskiq skips the message, from the start until it has found the task.
        self.skip_reason = ""
        #: The id of the task, once its function is about to start.
        self.task_id: str | None = None
        #: The exception that the function has raised.
        self.exception: BaseException | None = None
        #: The task's name, its number of earlier attempts and its duration, once it has ended.
        self._ending: tuple[str, object, float] | None = None
        self._is_report_due = False  # whether the job was deleted before the task had ended

    def start(self) -> None:
        """Make this the attempt of the current asyncio task, or cancel that task."""
        if self._runner is None and (runner := asyncio.current_task()) is not None:
            if self._job.expired or self._job.cancelled:
                _finish_later(self._job.release(wait=False))
                raise asyncio.CancelledError
            self._runner, self._started_s = runner, monotonic()
            self.skip_reason = "not a Taskiq message"
            runner.add_done_callback(self._runner_ended)
            self.limit_s = self._started_s + (self._job.time_limit or inf)
            current_attempt.set(self)
            self._running.add(self._job)
            self._job.start()

    @property
    def has_ended(self) -> bool:
        """Whether the function has returned or raised an exception."""
        return self._ending is not None

    def is_replaced_by(self, message: BrokerMessage) -> bool:
        """Return whether a message retries or requeues this task."""
        is_own = message.task_id == self.task_id
        return is_own and (self.has_ended or _REQUEUE_LABEL in message.labels)

    def is_interrupted_by(self, exception: BaseException | None) -> bool:
        """Return whether a stopping worker has cancelled the task, whose job is then released."""
        is_reserved = self._acknowledged_s == inf
        is_cancelled = isinstance(exception, asyncio.CancelledError)
        return is_reserved and is_cancelled and self._running.is_stopping

    def function_ended(self, message: TaskiqMessage) -> None:
        duration_s = monotonic() - self._started_s
        self._ending = message.task_name, message.labels.get("_retries"), duration_s

    def report(self) -> None:
        """Report the end of a task that was acknowledged early."""
        if self._is_report_due:
            self._is_report_due = False
            send_report(self._job, self._describe())

    def _describe(self) -> AttemptReport:
        if self._ending is None:
            return STARTED
        # A task raises NoResultError to end without a result, for example to requeue itself.
        if self.exception is None or isinstance(self.exception, NoResultError):
            return describe_attempt("done", *self._ending)
        outcome: ReportedOutcome = "retried" if self.retry_id else "failed"
        return describe_attempt(outcome, *self._ending, self.exception, retry_id=self.retry_id)

    async def acknowledge(self) -> None:
        """Delete the job, unless the task was skipped or could not publish a message."""
        if self._runner is not None:
            self._runner.remove_done_callback(self._runner_ended)
        self._acknowledged_s = monotonic()
        await self._finish(None)

    def check_acknowledgement(self, duration_s: float) -> None:
        """Warn if the job was deleted before a function that has just ended after `duration_s`.

        A broker has no access to the worker's acknowledgement type.
        """
        if 0 < duration_s <= monotonic() - self._acknowledged_s + _TIME_UNIT_S / 2:
            _early_ack_warning.check(self._client, self._job.tube)

    def _runner_ended(self, runner: asyncio.Task[object]) -> None:
        """Finish the job of a task that has ended without an acknowledgement."""
        exception = asyncio.CancelledError() if runner.cancelled() else runner.exception()
        if self.is_interrupted_by(exception):
            _finish_later(self._release())
            return
        if exception is not None:
            log.error("job %d failed outside of its task", self._job.id, exc_info=exception)
        # Taskiq 0.12 does not acknowledge a message that it skips. A task that has succeeded may
        # still be acknowledged manually.
        if (exception := exception or self.exception) is not None or self.skip_reason:
            _finish_later(self._finish(exception))

    async def _release(self) -> None:
        await self._running.fail_on_exit()
        internal.release_if_held(self._job)  # the client may stay open

    async def _finish(self, exception: BaseException | None) -> None:
        self.can_repeat = False
        self._running.discard(self._job)
        if not self.has_ended:
            self.error = None  # the function has acknowledged its task, and can handle the error
        rejection = Verdict("bury", self.skip_reason) if self.skip_reason else None
        if (verdict := self.judge(crash=exception, rejection=rejection)) is not None:
            await apply_verdict(verdict, self._job)
        else:
            self._is_report_due = not self.has_ended
            await delete_reported(self._job, self._describe())


def _find_attempt() -> _Attempt | None:
    attempt = current_attempt.get()
    return attempt if isinstance(attempt, _Attempt) else None


class _Message(AckableMessage):
    """A message, with the attempt that starts when a worker processes the message."""

    model_config: ClassVar = {"arbitrary_types_allowed": True}
    attempt: _Attempt


class _Receiver(Protocol):
    """Taskiq's worker, which runs `callback` in a new asyncio task for each message."""

    broker: AsyncBroker
    executor: Executor | None
    callback: Callable[..., Awaitable[None]]
    #: The limits on the running tasks, if any, and on the tasks that it takes from the broker.
    sem: asyncio.Semaphore | None
    sem_prefetch: asyncio.Semaphore


def _count_startable(receiver: _Receiver) -> int:
    """Return the number of tasks that a worker can start soon.

    Taskiq takes ordinary functions without regard to its threads. A second task for each thread
    keeps the thread busy while a result is stored.
    """
    count = min(receiver.sem_prefetch._value, _PREFETCH) if receiver.sem else _PREFETCH
    tasks = receiver.broker.get_all_tasks().values()
    if tasks and not any(iscoroutinefunction(task.original_func) for task in tasks):
        return min(count, 2 * getattr(receiver.executor, "_max_workers", count))
    return count


def _start_attempts(initialize: Callable[..., None]) -> Callable[..., None]:
    """Extend the constructor of `Receiver`, so that its `callback` starts the message's attempt.

    Middleware would be too late: it sees neither the message nor a failure to decode it. Each
    receiver is changed separately, because a program's subclass can replace `callback`. The broker
    also learns here how many tasks its worker can take.
    """

    @wraps(initialize)
    def create(receiver: _Receiver, *arguments: object, **options: object) -> None:
        initialize(receiver, *arguments, **options)
        callback = receiver.callback
        if isinstance(receiver.broker, RaftdBroker):
            receiver.broker._default_prefetch = _count_startable(receiver)

        async def process(message: object, *arguments: object, **options: object) -> None:
            if isinstance(message, _Message):
                message.attempt.start()
            await callback(message, *arguments, **options)

        receiver.callback = process

    return create


Receiver.__init__ = _start_attempts(Receiver.__init__)


class _Outcome(TaskiqMiddleware):
    """Middleware that records how a task's function has ended, before other middleware runs."""

    def pre_execute(self, message: TaskiqMessage) -> TaskiqMessage:
        if (attempt := _find_attempt()) is not None:
            attempt.task_id = message.task_id
        return message

    def on_error[T](
        self, message: TaskiqMessage, result: TaskiqResult[T], exception: BaseException
    ) -> None:
        if (attempt := _find_attempt()) is not None:
            if attempt.is_interrupted_by(exception):
                raise exception  # Taskiq would store a failure, and acknowledge the task
            attempt.function_ended(message)
            attempt.exception = exception
            if isinstance(exception, NoResultError):
                attempt.error = None  # the function has handled the error

    def post_execute[T](self, message: TaskiqMessage, result: TaskiqResult[T]) -> None:
        if (attempt := _find_attempt()) is None:
            return
        attempt.check_acknowledgement(result.execution_time)
        if not attempt.has_ended:
            attempt.function_ended(message)
            attempt.error = None  # the function has handled the error
        attempt.report()


def _find_job_options(labels: dict[str, Any]) -> AllOptions:
    """Return the options of a put that labels specify. Taskiq converts most labels to text."""
    named = {name: parse(labels[name]) for name, parse in _JOB_LABELS.items() if name in labels}
    named["delay"] = max(named.get("delay", 0), 0)
    headers = {
        name.removeprefix(_HEADER_PREFIX): str(value)
        for name, value in labels.items()
        if name.startswith(_HEADER_PREFIX)
    }
    is_retry = "_retries" in labels
    return cast(AllOptions, named) | {"ttr": TASK_TTR_S, "headers": headers, "is_retry": is_retry}


class _Clients:
    """A client for each process and event loop, because a client cannot be used in another."""

    def __init__(self, url: str | None) -> None:
        self._url = url
        self._open: dict[_ClientKey, tuple[AsyncClient, AsyncGenerator[None]]] = {}

    async def get(self) -> AsyncClient:
        key = os.getpid(), asyncio.get_running_loop()
        if key not in self._open:
            self._forget_closed_loops()
            client = AsyncClient(self._url, silence_limit=SILENCE_LIMIT_S)
            lifetime = self._keep_open(key, client)
            self._open[key] = client, lifetime
            await anext(lifetime)
        return self._open[key][0]

    async def close(self) -> None:
        """Close the client of the running event loop, unless the caller is a task of its worker."""
        found = self._open.get((os.getpid(), asyncio.get_running_loop()))
        if found and _find_attempt() is None:
            await found[1].aclose()

    def _forget_closed_loops(self) -> None:
        """Drop the clients of event loops that were closed without closing their generators."""
        for pid, loop in list(self._open):
            if pid == os.getpid() and loop.is_closed():
                self._open.pop((pid, loop), None)

    async def _keep_open(self, key: _ClientKey, client: AsyncClient) -> AsyncGenerator[None]:
        """Close a client when this generator is closed, which `asyncio.run` does at its end."""
        try:
            yield
        finally:
            self._open.pop(key, None)
            await client.close()


class RaftdBroker(AsyncBroker):
    """A broker for the cluster at `url`, or at `$RAFTD_URL`.

    Workers run the tasks in `tube`, which receives all tasks without the label `queue_name`.
    Each worker process reserves up to `prefetch` tasks, including those that are running. The
    default is the number of tasks that it can start soon, but at most 100.
    """

    def __init__(
        self, url: str | None = None, *, tube: str = "taskiq", prefetch: int | None = None
    ) -> None:
        super().__init__()
        self._clients = _Clients(url)
        self._tube = tube
        self._prefetch = prefetch
        self._default_prefetch = _PREFETCH
        self._running: WeakSet[_RunningJobs] = WeakSet()

    async def startup(self) -> None:
        await self._clients.get()  # report an invalid URL early
        await super().startup()

    async def shutdown(self) -> None:
        await super().shutdown()
        try:
            await asyncio.gather(*(running.fail_on_exit() for running in self._running))
        finally:
            await self._clients.close()

    def find_task(self, task_name: str) -> AsyncTaskiqDecoratedTask | None:
        task = super().find_task(task_name)
        if (attempt := _find_attempt()) is not None and attempt.skip_reason:
            attempt.skip_reason = f"unknown task {task_name!r}" if task is None else ""
        return task

    async def kick(self, message: BrokerMessage) -> None:
        """Put a task into the queue."""
        client, options = await self._clients.get(), _find_job_options(message.labels)
        tube = message.labels.get("queue_name") or self._tube
        results = None
        if isinstance(backend := self.result_backend, RaftdResultBackend):
            results = AwaitedResults(
                backend._url, backend._namespace, [f"result {message.task_id}"]
            )
        options |= {"key": str(uuid4()), "link_keys": prepare_link_keys(client, results)}
        if options["is_retry"]:
            rule_out_postponing()
        build = partial(build_put, tube, message.message, options)
        id = await persist_async(client, lambda: internal.call_async(client, build()))
        rule_out_postponing()
        if (attempt := _find_attempt()) is not None and attempt.is_replaced_by(message):
            attempt.error = None  # the retry publishes all messages again
            attempt.retry_id = id

    async def listen(self) -> AsyncGenerator[AckableMessage]:
        if not any(isinstance(middleware, _Outcome) for middleware in self.middlewares):
            self.add_middlewares(_Outcome())  # after a task, Taskiq calls the last middleware first
        client = await self._clients.get()
        log_deaths(client)
        prefetch = self._default_prefetch if self._prefetch is None else self._prefetch
        while True:
            jobs = client.jobs(self._tube, prefetch=prefetch, auto_start=False)
            running = _RunningJobs(jobs)
            self._running.add(running)
            try:
                async for job in jobs:
                    attempt = _Attempt(client, job, running)
                    yield _Message(data=job.body, ack=attempt.acknowledge, attempt=attempt)
                return
            except NotAuthorized as error:  # Taskiq would restart the process, and abort its tasks
                log.error("cannot reserve jobs in tube %s: %s", self._tube, error)
            finally:
                running.stop()
            await asyncio.sleep(REFUSED_RETRY_S)


_WaitResult = Callable[..., Awaitable[TaskiqResult]]


def _wait_at_node(wait_result: _WaitResult) -> _WaitResult:
    """Extend `wait_result`, so that it waits for a result at the node instead of sleeping.

    Taskiq has no hook for this: `is_ready`, which must not wait, calls the same backend method.
    """

    @wraps(wait_result)
    async def wait(task: AsyncTaskiqTask, *arguments: Any, **options: Any) -> TaskiqResult:
        if isinstance(task.result_backend, RaftdResultBackend):
            return await task.result_backend._wait_result(task, *arguments, **options)
        return await wait_result(task, *arguments, **options)

    return wait


AsyncTaskiqTask.wait_result = _wait_at_node(AsyncTaskiqTask.wait_result)


class RaftdResultBackend(AsyncResultBackend):
    """A result backend for the cluster at `url`, or at `$RAFTD_URL`.

    It stores results and progress as JSON in the tube `results;NAMESPACE`, for `result_ttl` seconds
    or, if that is None, indefinitely.
    """

    def __init__(
        self,
        url: str | None = None,
        *,
        namespace: str = "taskiq",
        result_ttl: float | None = 86_400,
    ) -> None:
        self._clients = _Clients(url)
        self._url = url
        self._namespace = namespace
        self._ttl_s = check_ttl(result_ttl)

    async def shutdown(self) -> None:
        await self._clients.close()

    async def set_result[T](self, task_id: str, result: TaskiqResult[T]) -> None:
        with record_errors(), name_action("store the result"):
            await self._set(f"result {task_id}", result.model_dump_json())

    async def is_result_ready(self, task_id: str) -> bool:
        """Return whether a task has ended, even if its result was evicted."""
        try:
            return await self._find_result(task_id) is not None
        except ResultGone:
            return True

    async def get_result[T](self, task_id: str, with_logs: bool = False) -> TaskiqResult[T]:
        """Return the result of a task. Raises ResultGetError if it is not stored.

        If the result was evicted, the cause of that error is ResultGone. If the task's job has
        ended without a result, the result is an error.
        """
        try:
            data = await self._find_result(task_id)
        except ResultGone as error:
            raise ResultGetError from error
        if data is None:
            raise ResultGetError
        if isinstance(data, Ending):
            failure = RaftdError(data.text)
            return TaskiqResult(is_err=True, return_value=None, execution_time=0, error=failure)
        result = TaskiqResult.model_validate_json(data)
        if not with_logs:
            result.log = None
        return result

    async def set_progress[T](self, task_id: str, progress: TaskProgress[T]) -> None:
        with name_action("store the progress"):
            await self._set(f"progress {task_id}", progress.model_dump_json())

    async def get_progress[T](self, task_id: str) -> TaskProgress[T] | None:
        data = await (await self._open_store()).get(f"progress {task_id}")
        return None if data is None else TaskProgress.model_validate_json(data)

    async def _wait_result(
        self,
        task: AsyncTaskiqTask,
        check_interval: float = 0.2,
        timeout: float = -1,
        with_logs: bool = False,
    ) -> TaskiqResult:
        """Check a task as Taskiq's `wait_result` does, but end a pause when the result is stored.

        All pauses share one wait, because a cancelled wait still counts toward the node's limit.
        """
        began_s, stored = monotonic(), None
        try:
            while not await task.is_ready():
                if 0 < timeout < monotonic() - began_s:
                    raise TaskiqResultTimeoutError(timeout=timeout)
                if stored is None:
                    store = await self._open_store()
                    stored = asyncio.create_task(store.wait(f"result {task.task_id}"))
                with suppress(TimeoutError):
                    await asyncio.wait_for(asyncio.shield(stored), check_interval)
                    break
        finally:
            if stored is not None:
                stored.cancel()
        return await task.get_result(with_logs=with_logs)

    async def _find_result(self, task_id: str) -> bytes | Ending | None:
        store, key = await self._open_store(), f"result {task_id}"
        return await store.get(key, raise_if_evicted=True) or await store.find_ending(key)

    async def _open_store(self) -> AsyncResultStore:
        return AsyncResultStore(await self._clients.get(), self._namespace)

    async def _set(self, key: str, text: str) -> None:
        client = await self._clients.get()
        store = AsyncResultStore(client, self._namespace)
        call = partial(store.set, key, text.encode(), self._ttl_s)
        await persist_async(client, call)
        record_result()
