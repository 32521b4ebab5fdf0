"""An application: its tasks, and the resources that they share."""

# An `async def` function is also an ordinary callable, so the order of the overloads decides.
# mypy: disable-error-code="overload-overlap"

import re
from collections.abc import AsyncIterator, Callable, Coroutine, Iterable, Iterator, Mapping
from contextlib import AbstractAsyncContextManager as AsyncManager
from contextlib import AsyncExitStack, asynccontextmanager, contextmanager, nullcontext
from functools import cached_property
from itertools import islice
from types import MappingProxyType
from typing import Any, Protocol, Unpack, cast, overload

from raftd.client import Client, Duration, JobInfo
from raftd.tasks.clients import SharedClients
from raftd.tasks.declarations import (
    Declaration,
    TaskOptions,
    find_leftovers,
    is_displaced,
    update,
    update_or_check,
)
from raftd.tasks.handler import AppContext
from raftd.tasks.initial_policy import InitialPolicy
from raftd.tasks.middleware import Middleware
from raftd.tasks.puts import Batch
from raftd.tasks.task import AsyncTask, Conditions, SyncTask, Task
from raftd.work.options import JobFunction, is_async, log
from raftd.work.startup.application import WorkerApplication
from raftd.work.startup.lifespans import Lifespan, Lifespans, create_manager

#: The names that are valid both for a tube and for a schedule.
_NAME = re.compile(r"\w[\w.-]{0,98}", re.ASCII)


class _Decorator(Protocol):
    @overload
    def __call__[**P, R](
        self, function: Callable[P, Coroutine[Any, Any, R]], /
    ) -> AsyncTask[P, R]: ...
    @overload
    def __call__[**P, R](self, function: Callable[P, R], /) -> SyncTask[P, R]: ...


class _Tasks(dict[str, Task[..., Any]]):
    """The tasks of the application `app_name`, by name."""

    def __init__(self, app_name: str) -> None:
        self._app_name = app_name

    def __missing__(self, key: str) -> Task[..., Any]:
        if (task := self.get(str(key).removeprefix(f"{self._app_name}."))) is None:
            raise KeyError(f"application {self._app_name} has no task {key!r}; is it imported?")
        return task


class App[State](WorkerApplication):
    """A set of tasks, whose tubes start with `name` and a period. Run it with `raftd work`.

    `lifespan` returns a context manager, which can be asynchronous. Each worker process enters it
    before its first job, and leaves it after its last. Each function in `middleware` takes a job,
    and returns a context manager that the worker enters around that job; the first is the
    outermost. Asynchronous middleware can wrap only `async def` tasks.

    `url` defaults to $RAFTD_URL. `timeout` limits each call to the cluster, such as a put during an
    outage; by default, a call fails after 30 seconds without progress. With `history`, the cluster
    keeps a record of each finished job of each task, for the task's `retain_s`.
    """

    @overload
    def __init__(
        self: App[None],
        name: str,
        *,
        middleware: Iterable[Middleware] = (),
        url: str | None = None,
        timeout: Duration | None = None,
        history: bool | None = None,
    ) -> None: ...
    @overload
    def __init__(
        self,
        name: str,
        *,
        lifespan: Lifespan[State],
        middleware: Iterable[Middleware] = (),
        url: str | None = None,
        timeout: Duration | None = None,
        history: bool | None = None,
    ) -> None: ...
    def __init__(
        self,
        name: str,
        *,
        lifespan: Lifespan[Any] = nullcontext,
        middleware: Iterable[Middleware] = (),
        url: str | None = None,
        timeout: Duration | None = None,
        history: bool | None = None,
    ) -> None:
        self.name = _check_name(name)
        self.url = url
        self._lifespan = lifespan
        self._defaults: TaskOptions = {} if history is None else {"history": history}
        self._context = AppContext(SharedClients(self, timeout), list(middleware))
        self._tasks = _Tasks(name)
        self._declarations: list[Declaration] = []
        self._states: list[State] = []

    # -- tasks --------------------------------------------------------------------------------

    @overload
    def task[**P, R](self, function: Callable[P, Coroutine[Any, Any, R]], /) -> AsyncTask[P, R]: ...
    @overload
    def task[**P, R](self, function: Callable[P, R], /) -> SyncTask[P, R]: ...
    @overload
    def task(self, /, **options: Unpack[TaskOptions]) -> _Decorator: ...
    def task(self, function: Any = None, /, **options: Unpack[TaskOptions]) -> Any:
        """Declare a function as a task. Use this method as a decorator, with or without options.

        `TaskOptions` lists the options, most of which set the policy of the task's tube. By
        default, a job has ten attempts within about two hours, and its result is kept for an hour.
        """
        if function is None:
            return lambda function: self._add_task(function, options)
        return self._add_task(function, options)

    def _add_task(self, function: Callable[..., Any], options: TaskOptions) -> Task[..., Any]:
        if not callable(function):
            raise TypeError(f"{function!r} is not a function; pass options by name, such as name=")
        if not (name := options.get("name") or getattr(function, "__name__", "")):
            raise TypeError(f"{function!r} has no name; use app.task(name=…)(function)")
        _check_name(name)
        tube = f"{self.name}.{name}"
        if name in self._tasks:
            raise ValueError(f"two tasks have the tube {tube}; pass name= to one of them")
        kind = AsyncTask if is_async(function) else SyncTask
        retry_on = options.get("retry_on", Exception)
        declaration = Declaration(tube, self._defaults | options)
        policy = InitialPolicy(tube, declaration.declared)
        task: Task[..., Any] = kind(self, self._context, tube, function, retry_on, policy)
        if "cron" in options:
            task.encode()  # a schedule passes no arguments
        self._declarations.append(declaration)
        handler = options.get("dead_letter")
        context = handler._context if isinstance(handler, Task) else self._context
        context.dead_letter_tubes.add(declaration.declared.policy.dead_letter)
        self._tasks[name] = task
        return task

    @cached_property
    def tasks(self) -> Mapping[str, Task[..., Any]]:
        """The tasks by name, as in `app.tasks["send_mail"].put(…)`. A tube also works as a key."""
        return MappingProxyType(self._tasks)

    def batch(self) -> Batch:
        """Return a block, for `with` or `async with`, that collects the jobs of `put_on_success`.

        If the block ends without an exception, its jobs are sent together. They are not put
        atomically: if the block then raises RaftdError, some of them can have been stored. Inside
        another batch, they wait for that batch. They do not wait for the end of a task, so its
        retry puts them again unless they have a `key`.

        With Django, a job is put only if the `atomic` blocks around its `put_on_success` commit.
        If one of them is inside the batch, a later exception does not discard the job. If the last
        commit follows the batch, it puts the jobs.
        """
        return Batch()

    async def search(self, limit: int = 100, **conditions: Unpack[Conditions]) -> list[JobInfo]:
        """Return up to `limit` jobs of all tasks that meet the conditions of `Client.find`."""
        client, found = await self._context.clients.find_async(), list[JobInfo]()
        jobs = client.find(f"{self.name}.*", **conditions)
        while len(found) < limit and (job := await anext(jobs, None)) is not None:
            found += filter(self._owns, [job])
        return found

    def search_sync(self, limit: int = 100, **conditions: Unpack[Conditions]) -> list[JobInfo]:
        """Do the same as `search`, but block the calling thread."""
        jobs = self._context.clients.find().find(f"{self.name}.*", **conditions)
        return list(islice(filter(self._owns, jobs), limit))

    def _owns(self, job: JobInfo) -> bool:
        """The name of another application can begin with that of this one."""
        names = (tube.removeprefix(f"{self.name}.") for tube in (job.tube, job.origin))
        return not self._tasks.keys().isdisjoint(names)

    def apply(self) -> None:
        """Store the options and schedules that have changed since the last call. This blocks.

        A worker does this when it starts. If its user lacks the right `manage`, call this method
        as part of your deployment. Raises RaftdError.
        """
        with self._context.clients.create() as client:
            update(client, self._declarations)
            self._log_warnings(client)

    def _log_warnings(self, client: Client) -> None:
        for problem in find_leftovers(client, f"{self.name}.", self._declarations):
            log.warning("%s", problem)

    # -- resources ----------------------------------------------------------------------------

    @property
    def state(self) -> State:
        """The value of the lifespan, such as a database pool. Raises RuntimeError outside of it."""
        if not self._states:
            raise RuntimeError(
                f"the lifespan of application {self.name} is not open; "
                "use `async with app.lifespan()` or `with app.using_state(value)`"
            )
        return self._states[-1]

    @asynccontextmanager
    async def lifespan(self, _web_app: object = None, /) -> AsyncIterator[None]:
        """Enter the lifespan outside of a worker, as in `FastAPI(lifespan=app.lifespan)`."""
        async with AsyncExitStack() as stack:
            if isinstance(manager := create_manager(self._lifespan), AsyncManager):
                state = await stack.enter_async_context(manager)
            else:
                state = stack.enter_context(manager)
            with self._set_state(cast(State, state)):
                yield

    @contextmanager
    def using_state(self, state: State) -> Iterator[None]:
        """Replace the lifespan with a fake `state` during a block, also in `run_tasks`."""
        former, self._lifespan = self._lifespan, lambda: nullcontext(state)
        try:
            with self._set_state(state):
                yield
        finally:
            self._lifespan = former

    @contextmanager
    def _set_state(self, state: State) -> Iterator[None]:
        self._states.append(state)
        try:
            yield
        finally:
            self._states.pop()

    # -- the worker's interface ---------------------------------------------------------------

    def list_handlers(self) -> dict[str, JobFunction]:
        return {task.tube: task.create_handler() for task in self._tasks.values()}

    def prepare_cluster(self, client: Client) -> None:
        update_or_check(client, self._declarations)
        self._log_warnings(client)

    def check_cluster(self, worker: Client) -> None:
        if is_displaced(worker, self._declarations):
            self.apply()

    def enter_lifespan(self, lifespans: Lifespans) -> None:
        lifespans.enter_context(self._set_state(lifespans.enter(self._lifespan)))


def _check_name(name: str) -> str:
    if not _NAME.fullmatch(name):
        raise ValueError(f"invalid name {name!r}: must be 1 to 99 letters, digits, _, . or -")
    return name
