"""The JSON encoding of the values that programs pass as bodies and results.

It converts a value, for example a time to a string, but raises an error instead of losing one.
"""

import dataclasses
import math
import re
from collections.abc import Iterator, Mapping, Sequence, Set
from typing import Any

import msgspec

#: The text that Pydantic writes in place of a secret.
_MASK = b"**********"
#: Infinity or NaN in MessagePack. Other data can match too, which costs only a search.
_NOT_FINITE = re.compile(rb"\xcb[\x7f\xff][\xf0-\xff]")


def is_model(value: object) -> bool:
    """Return whether a value is a model of Pydantic, without importing Pydantic."""
    return hasattr(type(value), "model_dump")


def dump_model(value: Any) -> object:
    """Return a Pydantic model as JSON data. Raises TypeError."""
    if not is_model(value):
        raise TypeError(f"Encoding objects of type {type(value).__name__} is unsupported")
    try:
        return value.model_dump(mode="json", by_alias=True)
    except Exception as error:  # a serializer is application code
        raise TypeError(f"cannot encode a {type(value).__name__}: {error}") from error


_encode = msgspec.json.Encoder(enc_hook=dump_model).encode


def encode_json(value: object) -> bytes:
    """Return a value as JSON. Raises TypeError, ValueError, OverflowError or RecursionError."""
    data = _encode(value)
    is_masked = _MASK in data
    if is_masked or (b"null" in data and not _is_surely_finite(value)):
        for path, part in list_parts(value, "json"):
            # A serializer of the model can have revealed a secret.
            if (loss := describe_loss(part)) and (is_masked or isinstance(part, float)):
                raise ValueError(f"{path} {loss}")
    return data


def _is_surely_finite(value: object) -> bool:
    """Return whether a value has neither infinity nor NaN. This is faster than `list_parts`."""
    try:
        return not _NOT_FINITE.search(msgspec.msgpack.encode(value))
    except TypeError, OverflowError:
        return False


def describe_loss(part: object) -> str:
    """Return why JSON would lose the content of a scalar, and the remedy, or else ""."""
    if isinstance(part, float) and not math.isfinite(part):
        return f"is {part}, which JSON does not have; use None, a Decimal or a str"
    if isinstance(part, str) and not part.isascii() and re.search("[\ud800-\udfff]", part):
        return "has a surrogate, which is not valid Unicode; replace it, or use bytes"
    if hasattr(type(part), "get_secret_value"):
        return "is a secret, which would be written as asterisks; use a str, or leave it out"
    return ""


def list_field_names(cls: Any) -> Sequence[str] | None:
    """Return the fields of a dataclass, a class of attrs or a struct, and otherwise None."""
    if dataclasses.is_dataclass(cls):
        return [field.name for field in dataclasses.fields(cls)]
    if hasattr(cls, "__attrs_attrs__"):
        return [field.name for field in cls.__attrs_attrs__]
    return getattr(cls, "__struct_fields__", None)


def list_parts(value: Any, path: str) -> Iterator[tuple[str, object]]:
    """Yield the scalars in the value at `path`, each with its own path."""
    if is_model(value):
        value = value.model_dump(warnings=False)
        parts = {f".{k}": v for k, v in value.items()} if isinstance(value, dict) else {"": value}
    elif (names := list_field_names(type(value))) is not None:
        parts = {f".{name}": getattr(value, name, None) for name in names}
    elif isinstance(value, Mapping):
        parts = {f"[{key!r}]": part for key, part in value.items()}
    elif isinstance(value, Sequence | Set) and not isinstance(value, str | bytes | bytearray):
        parts = {f"[{index}]": part for index, part in enumerate(value)}
    else:
        yield path, value
        return
    for step, part in parts.items():
        yield from list_parts(part, path + step)
