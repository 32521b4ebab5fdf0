"""Detect a missing `await`, or a failed background put. Python only prints a warning for them."""

import asyncio
from collections.abc import Callable, Coroutine
from concurrent.futures import Future
from contextvars import ContextVar
from functools import partial
from inspect import CORO_CREATED, getcoroutinestate
from types import MethodType
from typing import Any, NamedTuple, cast

_Coroutine = Coroutine[Any, Any, Any]
#: Iterations of the event loop in which a task must start its call. Each wrapper needs one or two.
_START_ITERATIONS = 10


class _Call(NamedTuple):
    coroutine: _Coroutine
    error: str
    #: Whether the call is a put, which a background task may run.
    can_start_later: bool


class Unawaited(dict[object, _Call]):
    """The calls that a function has not started, by arbitrary keys, and its background puts."""

    def __init__(self) -> None:
        #: For each put that is running, a future for its end. It can run in another thread's loop.
        self.puts: set[Future[None]] = set()
        #: The tasks in which a put has failed.
        self.failed_tasks: set[asyncio.Task[Any]] = set()

    async def run_put(self, put: Callable[[], _Coroutine]) -> Any:
        self.puts.add(ended := Future[None]())
        try:
            return await put()
        except Exception:
            self.failed_tasks.update(filter(None, [asyncio.current_task()]))
            raise
        finally:
            self.puts.remove(ended)
            ended.set_result(None)


unawaited: ContextVar[Unawaited | None] = ContextVar("raftd_unawaited", default=None)


def must_be_awaited[Method: Callable[..., _Coroutine]](
    advice: str, can_start_later: bool = False
) -> Callable[[Method], Method]:
    """Decorate an `async def` method. If a function calls it without `await`, its attempt fails.

    With `can_start_later`, the function can also pass the call on, for example to `create_task`.
    """

    def decorate(method: Method) -> Method:
        return cast(Method, _WatchedMethod(method, advice, can_start_later))

    return decorate


class _WatchedMethod:
    """Outside of an attempt, the method is unchanged, so that frameworks still see `async def`."""

    def __init__(
        self, method: Callable[..., _Coroutine], advice: str, can_start_later: bool
    ) -> None:
        self.__func__ = method
        self._options = method.__name__, advice, can_start_later

    def __get__(self, instance: object, owner: type) -> Callable[..., _Coroutine]:
        if instance is None:
            return self.__func__
        method = MethodType(self.__func__, instance)
        return method if unawaited.get() is None else partial(self._call, method)

    def _call(self, method: Callable[..., _Coroutine], /, *args: Any, **kwargs: Any) -> _Coroutine:
        return watch(partial(method, *args, **kwargs), *self._options)


def watch(
    call: Callable[[], _Coroutine], name: str, advice: str, can_start_later: bool = False
) -> _Coroutine:
    """Return a coroutine for `call` that the running function must await."""
    if (pending := unawaited.get()) is None:
        return call()

    async def run() -> Any:
        del pending[call]
        return await (pending.run_put(call) if can_start_later else call())

    error = f"{name}() was called without `await`, so it had no effect; {advice}"
    pending[call] = _Call(run(), error, can_start_later)
    return pending[call].coroutine


def _list_unstarted(pending: Unawaited) -> list[_Call]:
    calls = list(pending.values())
    return [call for call in calls if getcoroutinestate(call.coroutine) == CORO_CREATED]


async def finish_background_puts() -> None:
    """Wait for the puts that the running function has passed to other tasks.

    Raise the error of a put, unless its task has caught it, or the function has already seen it.
    """
    if (pending := unawaited.get()) is None or not (
        pending or pending.puts or pending.failed_tasks
    ):
        return
    seen = {task for task in pending.failed_tasks if task.done() and not task._log_traceback}
    await _let_tasks_start(pending)
    while puts := pending.puts.copy():
        await asyncio.wait(list(map(asyncio.wrap_future, puts)))
        await _let_tasks_start(pending)
    for task in pending.failed_tasks - seen:
        if task.done() and not task.cancelled() and (error := task.exception()):
            raise error


async def _let_tasks_start(pending: Unawaited) -> None:
    for _ in range(_START_ITERATIONS):
        unstarted = _list_unstarted(pending)
        if not unstarted or not all(call.can_start_later for call in unstarted):
            return
        await asyncio.sleep(0)


def find_missing_await(pending: Unawaited) -> RuntimeError | None:
    """Close the calls that have not started, and return the error of the first."""
    unstarted = _list_unstarted(pending)
    for call in unstarted:
        call.coroutine.close()
    return RuntimeError(unstarted[0].error) if unstarted else None
