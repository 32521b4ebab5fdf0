"""Validation and conversion of client method arguments.

A value of an unexpected type is converted if the conversion is unambiguous. An invalid value raises
Refused with a message that names the argument.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from functools import wraps
from operator import index
from typing import Any, NoReturn, TypeVar, cast

import msgspec

from raftd.client.errors import Refused, describe_error
from raftd.limits import MAX_CREDIT, MAX_ERROR_LENGTH
from raftd.schema import operations
from raftd.wire.checks import INVALID_TUBE
from raftd.wire.line import is_tube_name

Body = bytes | str
_SHOWN_CHARACTERS = 60
_MAX_DIGITS = 20
Method = TypeVar("Method", bound=Callable[..., object])


def accepts_job(method: Method) -> Method:
    """Accept `job` as a legacy alias for a method's `id` parameter."""

    @wraps(method)
    def call(*arguments: object, job: int | None = None, **named: object) -> object:
        return method(*arguments, **named if job is None else {**named, "id": job})

    return cast(Method, call)


def accepts_which(method: Method) -> Method:
    """Accept `which` as a legacy alias for a method's `selection` parameter."""

    @wraps(method)
    def call(
        *arguments: object, which: operations.Selection | None = None, **named: object
    ) -> object:
        return method(*arguments, **named if which is None else {**named, "selection": which})

    return cast(Method, call)


def text(name: str, value: str) -> str:
    """Return `value` as a str. Raises Refused if it is not valid Unicode text."""
    if not isinstance(value, str):
        _reject(name, "a string", value)
    value = str.__str__(value)  # msgspec cannot encode subclasses of str
    if not value.isascii() and value != value.encode(errors="replace").decode():
        raise Refused(f"{name} must be valid Unicode text")
    return value


def whole_number(name: str, value: int) -> int:
    """Return `value` as an int. A str of decimal digits is also accepted."""
    if isinstance(value, str) and value.isascii() and value.isdigit() and len(value) <= _MAX_DIGITS:
        return int(value)
    try:
        return int(index(value))
    except TypeError:
        _reject(name, "an integer", value)


def whole_number_or_none(name: str, value: int | None) -> int | None:
    return None if value is None else whole_number(name, value)


def count(name: str, value: int, maximum: int = MAX_CREDIT) -> int:
    """Validate and return a job count, which must be between 1 and `maximum`."""
    value = whole_number(name, value)
    if not 1 <= value <= maximum:
        raise Refused(f"{name} must be between 1 and {maximum:,}, not {value}")
    return value


def priority(value: int | None) -> int | None:
    return whole_number_or_none("priority", value)


def job(id: int, token: int) -> list[operations.JobAndToken]:
    """Return the `jobs` field of an operation on one job."""
    return [(whole_number("id", id), whole_number("token", token))]


def error(value: BaseException | str) -> str:
    """Return the error message to store with a job."""
    return describe_error(value)[:MAX_ERROR_LENGTH]


def milliseconds(name: str, seconds: float) -> int:
    """Convert a time in seconds to milliseconds.

    A positive time is at least 1 ms, because 0 often means that there is no limit.
    """
    if not isinstance(seconds, int | float) or not 0 <= seconds < 1e12:
        raise Refused(
            f"invalid {name} {_shorten(seconds)}: expected a non-negative number of seconds"
        )
    return max(1, round(seconds * 1000)) if seconds else 0


def check_choice(name: str, value: str, *choices: str) -> None:
    if value not in choices:
        raise Refused(
            f"invalid {name} {value!r}: must be {', '.join(choices[:-1])} or {choices[-1]}"
        )


def tube(name: str) -> str:
    """Validate a tube name and return it as a str."""
    name = text("tube", name)
    if not is_tube_name(name):
        raise Refused(INVALID_TUBE)
    return name


def tubes(names: Iterable[str | Iterable[str]]) -> list[str]:
    """Return a flat list of tube names, by default `["default"]`. Items can be lists of names.

    If an item is a number, it was probably meant as a timeout, so the error suggests `timeout=`.
    """
    found: list[str] = []
    for name in names or ("default",):
        if isinstance(name, int | float):
            raise Refused(f"tubes must be strings, not {name!r}; did you mean timeout={name!r}?")
        if isinstance(name, list | tuple | set | frozenset):
            found += [text("tubes", part) for part in name]
        else:
            found.append(text("tubes", cast(str, name)))
    return found


def body(name: str, value: Body | None, json: object = msgspec.UNSET) -> bytes:
    """Return the body of a job as bytes: either `value`, or `json` serialized as JSON."""
    if json is not msgspec.UNSET:
        if value is not None:
            raise Refused(f"{name} and json cannot be combined")
        try:
            return msgspec.json.encode(json)
        except (TypeError, ValueError, OverflowError, RecursionError) as problem:
            raise Refused(f"cannot encode the json argument: {problem}") from None
    if isinstance(value, bytes | bytearray | memoryview):
        return bytes(value)
    if not isinstance(value, str):
        raise Refused(f"{name} must be bytes or str, not {type(value).__name__}")
    return text(name, value).encode()


def bodies(values: Iterable[Body] | None, json: Iterable[object] | None) -> list[bytes]:
    """Return the bodies of several jobs as bytes. A single body or a mapping is rejected."""
    if values is not None and json is not None:
        raise Refused("bodies and json cannot be combined")
    items: Any = values if json is None else json
    is_single = isinstance(items, str | bytes | bytearray | memoryview | Mapping)
    if is_single or not isinstance(items, Iterable):
        _reject("bodies" if json is None else "json", "a list of bodies", items)
    return [body("bodies", item) if json is None else body("json", None, item) for item in items]


def mapping(name: str, value: Mapping[str, Any]) -> Mapping[str, Any]:
    return value if isinstance(value, Mapping) else _reject(name, "a mapping", value)


def _reject(name: str, expected: str, value: object) -> NoReturn:
    raise Refused(f"{name} must be {expected}, not {type(value).__name__} {_shorten(value)}")


def _shorten(value: object) -> str:
    shown = repr(value)
    return shown if len(shown) <= _SHOWN_CHARACTERS else f"{shown[:_SHOWN_CHARACTERS]}…"
