"""Middleware: the context managers that an application enters around each job."""

import inspect
from collections.abc import Callable
from contextlib import AbstractAsyncContextManager, AbstractContextManager
from typing import Any, NoReturn

from raftd.client import AsyncJob, Job
from raftd.work.options import JobFunction, is_async

#: The job of a running task: an `AsyncJob` if the task is an `async def` function.
RunningJob = Job | AsyncJob
#: A function that takes the job, and returns an ordinary or an asynchronous context manager.
Middleware = Callable[[RunningJob], AbstractContextManager[Any] | AbstractAsyncContextManager[Any]]

_UNDECORATED = "decorate it with contextlib.contextmanager or asynccontextmanager"
_NEEDS_LOOP = "it is asynchronous, and the task is an ordinary function"


def wrap(handler: JobFunction, middleware: Middleware, tube: str) -> JobFunction:
    """Return `handler` inside of `middleware`. Raises TypeError if it clearly cannot be entered."""

    def reject(problem: str) -> NoReturn:
        name = getattr(middleware, "__qualname__", repr(middleware))
        raise TypeError(f"the middleware {name} cannot wrap task {tube}: {problem}")

    def check(manager: object) -> AbstractContextManager[Any]:
        if isinstance(manager, AbstractContextManager):
            return manager
        if isinstance(manager, AbstractAsyncContextManager):
            reject(_NEEDS_LOOP)
        reject(f"it has returned a {type(manager).__name__} object, not a context manager")

    def handle(job: Job) -> object:
        with check(middleware(job)):
            return handler(job)
        return None  # the middleware has suppressed an exception

    async def handle_async(job: AsyncJob) -> object:
        if isinstance(manager := middleware(job), AbstractAsyncContextManager):
            async with manager:
                return await handler(job)
        else:
            with check(manager):
                return await handler(job)
        return None

    if problem := _find_problem(middleware, is_async(handler)):
        reject(problem)
    return handle_async if is_async(handler) else handle


def _find_problem(middleware: object, has_loop: bool) -> str:
    """Return why calling `middleware` cannot work, or "". Only a call reveals other mistakes."""
    kinds = inspect.isgeneratorfunction, inspect.isasyncgenfunction, inspect.iscoroutinefunction
    if not callable(middleware):
        return "it is not a function that takes the job"
    if any(is_kind(middleware) for is_kind in kinds):
        return _UNDECORATED
    declared = inspect.unwrap(getattr(middleware, "func", middleware))  # also in a `partial`
    if isinstance(declared, type):
        needs_loop = hasattr(declared, "__aenter__") and not hasattr(declared, "__enter__")
    else:
        needs_loop = inspect.isasyncgenfunction(declared)
    return _NEEDS_LOOP if needs_loop and not has_loop else ""
