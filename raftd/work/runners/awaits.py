"""Detect a missing `await` that would lose a job or an outcome. Python only prints a warning."""

from __future__ import annotations

import gc
import sys
from collections.abc import Callable, Coroutine
from contextvars import ContextVar
from functools import partial
from inspect import CORO_CREATED, getcoroutinestate
from types import MethodType
from typing import Any, NamedTuple, TypeVar, cast

_Coroutine = Coroutine[Any, Any, Any]
_Method = TypeVar("_Method", bound=Callable[..., _Coroutine])
#: The references to a coroutine that only its `_Call` has: that field, and `getrefcount`'s own.
_OWN_REFERENCES = 2


class _Call(NamedTuple):
    coroutine: _Coroutine
    error: str
    #: Whether the call still has its effect after the worker has finished the job.
    can_start_later: bool


#: The calls that a function has not started, by arbitrary keys.
Unawaited = dict[object, _Call]

unawaited: ContextVar[Unawaited | None] = ContextVar("raftd_unawaited", default=None)


def must_be_awaited(advice: str, can_start_later: bool = False) -> Callable[[_Method], _Method]:
    """Decorate an `async def` method. If a function calls it without `await`, its attempt fails.

    With `can_start_later`, the function can also pass the call on, for example to `create_task`.
    """

    def decorate(method: _Method) -> _Method:
        return cast(_Method, _WatchedMethod(method, advice, can_start_later))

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
        return await call()

    error = f"{name}() was called without `await`, so it had no effect; {advice}"
    pending[call] = _Call(run(), error, can_start_later)
    return pending[call].coroutine


def find_missing_await(pending: Unawaited, result: object) -> RuntimeError | None:
    """Close the lost calls of a function that has returned `result`. Return the first error.

    A call that can start later is lost only if nothing refers to it, or if it is in the result.
    Looking for its task would not do, because it can be nested in a call such as `wait_for`.
    """
    returned = set(map(id, gc.get_referents(result)))
    lost = [
        call
        for call in list(pending.values())
        if getcoroutinestate(call.coroutine) == CORO_CREATED
        and (
            not call.can_start_later
            or sys.getrefcount(call.coroutine) <= _OWN_REFERENCES
            or id(call.coroutine) in returned
        )
    ]
    for call in lost:
        call.coroutine.close()
    return RuntimeError(lost[0].error) if lost else None
