"""The context variables of jobs. Each job starts with those of the import and the lifespans."""

import dataclasses
import decimal
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import Context, ContextVar, copy_context
from copy import copy
from datetime import date, time, timedelta, tzinfo
from enum import Enum
from ipaddress import IPv4Address, IPv6Address
from numbers import Number
from pathlib import PurePath
from types import NoneType
from typing import Any
from uuid import UUID

import msgspec

#: The modules and names of the classes that libraries keep in a context variable, and then change
#: in place. A copy of the context would share these objects with all other jobs.
_COPIED_CLASSES = (("decimal", "Context"), ("sentry_sdk", "Scope"))
_IMMUTABLE_CLASSES = (
    *(NoneType, str, bytes, Number, range, Enum, UUID, PurePath, IPv4Address, IPv6Address),
    *(date, time, timedelta, tzinfo),
)


def _list_copied_classes() -> tuple[type, ...]:
    """Return the classes that exist. Another thread may still be importing their module."""
    found = (getattr(sys.modules.get(module), name, None) for module, name in _COPIED_CLASSES)
    return tuple(filter(None, found))


def _list_portable(context: Context) -> list[tuple[ContextVar[Any], object]]:
    """Return the variables that can be passed to another thread or task.

    Any other variable may hold an object that its library creates on first use, and then expects to
    own: a connection, or a dictionary with the current tenant.
    """
    classes = _list_copied_classes()
    return [
        (variable, value)
        for variable, value in context.items()
        if variable.name.startswith("raftd_") or isinstance(value, classes) or _is_immutable(value)
    ]


def _is_immutable(value: object) -> bool:
    """Return whether no part of a value can change. A hash does not show that: a model has one."""
    kind: Any = type(value)  # `isinstance` would evaluate a lazy object
    if issubclass(kind, _IMMUTABLE_CLASSES):
        return True
    parts: Any = value
    if hasattr(kind, "__dataclass_params__") and kind.__dataclass_params__.frozen:
        parts = [getattr(value, field.name, None) for field in dataclasses.fields(kind)]
    elif issubclass(kind, msgspec.Struct) and kind.__struct_config__.frozen:
        parts = msgspec.structs.astuple(parts)
    elif hasattr(kind, "__pydantic_fields_set__") and kind.model_config.get("frozen"):
        parts = vars(value).values()
    elif not issubclass(kind, tuple | frozenset):
        return False
    return all(map(_is_immutable, parts))


class WorkerContext:
    """A snapshot of the current context, from which any thread can derive that of a job."""

    def __init__(self, for_threads: bool = False) -> None:
        self._context, current = Context(), copy_context()
        for variable, value in _list_portable(current) if for_threads else current.items():
            self._context.run(variable.set, value)
        classes = _list_copied_classes()
        self._mutable = [item for item in self._context.items() if isinstance(item[1], classes)]

    def copy(self) -> Context:
        context = self._context.copy()
        for variable, value in self._mutable:
            context.run(variable.set, copy(value))
        return context


@contextmanager
def adopt_variables(context: Context) -> Iterator[None]:
    """Set the portable variables of `context` in the current context, during the block."""
    tokens = [variable.set(value) for variable, value in _list_portable(context)]
    try:
        yield
    finally:
        for token in tokens:
            token.var.reset(token)


def call_with_variables[T](context: Context, function: Callable[[], T]) -> T:
    """Call `function` in a copy of this thread's context, with the portable variables of `context`.

    The thread keeps its own context for decimals, or else receives a copy.
    """

    def call() -> T:
        for variable, value in _list_portable(context):
            variable.set(variable.get(copy(value)) if isinstance(value, decimal.Context) else value)
        return function()

    return copy_context().run(call)
