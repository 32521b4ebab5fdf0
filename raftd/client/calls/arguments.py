"""Validation and conversion of client method arguments.

A value of an unexpected type is converted if the conversion is unambiguous. An invalid value raises
Refused with a message that names the argument.
"""

from collections.abc import Iterable, Iterator, Mapping
from datetime import timedelta
from numbers import Number, Real
from operator import index
from traceback import format_exception, format_tb
from typing import Any, NoReturn, Self, cast
from uuid import UUID

import msgspec

from raftd.client.errors import Refused, describe_error
from raftd.client.results import JobInfo
from raftd.client.retry import Duration
from raftd.common.json_values import encode_json
from raftd.common.limits import (
    MAX_CREDIT,
    MAX_ERROR_LENGTH,
    MAX_PROGRESS_LENGTH,
    MAX_TRACEBACK_LENGTH,
)
from raftd.protocol.schema import operations
from raftd.protocol.wire.tube_names import is_tube_name
from raftd.protocol.wire.validation import INVALID_TUBE

Body = bytes | str
#: An idempotency key or a unique key.
Key = str | int | float | UUID
_SHOWN_CHARACTERS = 60
_MAX_DIGITS = 20
# Constants, because building a union takes longer than the `isinstance` call that uses it.
_NUMBERS = (int, float)
_BINARY = (bytes, bytearray, memoryview)


def text(name: str, value: str) -> str:
    """Return `value` as a str. Raises Refused if it is not valid Unicode text."""
    if not isinstance(value, str):
        _reject(name, "a string", value)
    value = str.__str__(value)  # msgspec cannot encode subclasses of str
    if not value.isascii() and value != value.encode(errors="replace").decode():
        raise Refused(f"{name} must be valid Unicode text")
    return value


def key(name: str, value: Key) -> str:
    """Return an idempotency key or a unique key as a str."""
    if isinstance(value, str):
        return text(name, value)
    if isinstance(value, bool) or not isinstance(value, Number | UUID):
        _reject(name, "a string, a number or a UUID", value)
    return str(value)


def headers(value: Mapping[str, str] | None) -> operations.Headers:
    if value is None:
        return ()
    return tuple(
        (text("a header name", name), text(f"header {_shorten(name)}", item))
        for name, item in mapping("headers", value).items()
    )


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


def id_batches(ids: Iterable[int | JobInfo], size: int) -> list[list[int]]:
    """Return the distinct job ids in lists of at most `size`."""
    if isinstance(ids, str | bytes) or not isinstance(ids, Iterable):
        _reject("ids", "a list of job ids", ids)
    numbers = (id.id if isinstance(id, JobInfo) else whole_number("id", id) for id in ids)
    found = list(dict.fromkeys(numbers))
    return [found[start : start + size] for start in range(0, len(found), size)]


def error(value: BaseException | str) -> str:
    """Return the error message to store with a job."""
    return describe_error(value)[:MAX_ERROR_LENGTH]


def traceback(cause: BaseException | str, given: str | None = None) -> str:
    """Return the traceback to store with a job: `given`, or else the traceback of `cause`."""
    if given is None:
        if not isinstance(cause, BaseException) or cause.__traceback__ is None:
            return ""
        try:
            parts = format_exception(cause)
        except Exception:  # the exception's __getattr__ can fail
            parts = [*format_tb(cause.__traceback__), describe_error(cause)]
        # A long message must not displace the frames.
        given = "\n".join(part[:MAX_ERROR_LENGTH].removesuffix("\n") for part in parts)
    elif not isinstance(given, str):
        _reject("traceback", "a string", given)
    return describe_error(given)[-MAX_TRACEBACK_LENGTH:]


def progress(fraction: float, description: str) -> tuple[float, str]:
    """Validate a progress report, and shorten its text to the limit."""
    if not isinstance(fraction, Real) or not 0 <= float(fraction) <= 1:
        _reject("fraction", "a number from 0 to 1", fraction)
    return float(fraction), text("text", description)[:MAX_PROGRESS_LENGTH]


def with_seconds(document: Any) -> Any:
    """Return a policy or a schedule in which each timedelta is replaced with seconds."""
    if isinstance(document, timedelta):
        return document.total_seconds()
    if isinstance(document, msgspec.Struct):
        return msgspec.structs.replace(document, **with_seconds(msgspec.structs.asdict(document)))
    if isinstance(document, Mapping):
        return {
            name: value if name == "json" else with_seconds(value)
            for name, value in document.items()
        }
    if isinstance(document, list | tuple):
        return [with_seconds(item) for item in document]
    return document


def positive_milliseconds(name: str, duration: Duration | None) -> int:
    """Convert an optional limit to milliseconds. None becomes 0, and 0 is rejected."""
    if duration is None:
        return 0
    if not (found := milliseconds(name, duration)):
        raise Refused(f"{name} must be greater than 0")
    return found


def milliseconds(name: str, seconds: Duration) -> int:
    """Convert a duration to milliseconds.

    A positive time is at least 1 ms, because 0 often means that there is no limit.
    """
    if isinstance(seconds, timedelta):
        seconds = seconds.total_seconds()
    if not isinstance(seconds, _NUMBERS) or not 0 <= seconds < 1e12:
        raise Refused(
            f"invalid {name} {_shorten(seconds)}: expected a non-negative number of seconds"
        )
    return (round(seconds * 1000) or 1) if seconds else 0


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


class TaskBody(bytes):
    """The body of a call of a task, from `Task.encode`. Each put also sends its `traits`.

    An outbox stores both, and later puts `TaskBody(body, traits)`.
    """

    #: What JSON omits: the fields of models that are set, and the zones of times. It can be empty.
    traits: bytes

    def __new__(cls, body: bytes, traits: bytes = b"") -> Self:
        self = bytes.__new__(cls, body)
        self.traits = bytes(traits)
        return self


def with_traits(body: bytes, traits: bytes) -> bytes:
    return TaskBody(body, traits) if traits else body


def traits(value: object) -> bytes:
    return value.traits if type(value) is TaskBody else b""


def body(name: str, value: Body | None, json: object = msgspec.UNSET) -> bytes:
    """Return the body of a job as bytes: either `value`, or `json` serialized as JSON."""
    if json is not msgspec.UNSET:
        if value is not None:
            raise Refused(f"{name} and json cannot be combined")
        try:
            return encode_json(json)
        except (TypeError, ValueError, OverflowError, RecursionError) as problem:
            raise Refused(f"cannot encode the json argument: {problem}") from None
    if isinstance(value, _BINARY):
        return value if type(value) is TaskBody and value.traits else bytes(value)
    if not isinstance(value, str):
        raise Refused(f"{name} must be bytes or str, not {type(value).__name__}")
    return text(name, value).encode()


def optional_body(value: Body | None, json: object) -> bytes:
    """Return the body of a parent job, which is empty by default. See `body`."""
    return body("body", b"" if value is None and json is msgspec.UNSET else value, json)


def result(value: Body, json: object) -> bytes:
    """Return the result of a job as bytes. See `body`."""
    return bytes(body("result", value if json is msgspec.UNSET else value or None, json))


def bodies(values: Iterable[Body] | None, json: Iterable[object] | None) -> Iterator[bytes]:
    """Return the bodies of several jobs, lazily. A single body or a mapping is rejected."""
    if values is not None and json is not None:
        raise Refused("bodies and json cannot be combined")
    items: Any = values if json is None else json
    is_single = isinstance(items, str | bytes | bytearray | memoryview | Mapping)
    if is_single or not isinstance(items, Iterable):
        _reject("bodies" if json is None else "json", "a list of bodies", items)
    return (body("bodies", item) if json is None else body("json", None, item) for item in items)


def mapping[V](name: str, value: Mapping[str, V]) -> Mapping[str, V]:
    return value if isinstance(value, Mapping) else _reject(name, "a mapping", value)


def _reject(name: str, expected: str, value: object) -> NoReturn:
    raise Refused(f"{name} must be {expected}, not {type(value).__name__} {_shorten(value)}")


def _shorten(value: object) -> str:
    shown = repr(value)
    return shown if len(shown) <= _SHOWN_CHARACTERS else f"{shown[:_SHOWN_CHARACTERS]}…"
