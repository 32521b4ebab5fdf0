"""Checksums that tell the calls of a loop apart, because a repeated name has only its number.

Arguments can be any objects, so a checksum covers only their *keys*: simple values, IDs, and the
first keys in a sequence or a record. It has 16 bits, and so reveals little about a secret.
"""

import dis
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import suppress
from datetime import date
from decimal import Decimal
from enum import Enum
from functools import lru_cache, partial
from itertools import islice
from pathlib import PurePath
from types import CodeType, FunctionType
from typing import Any
from uuid import UUID
from zlib import crc32

from raftd.common.json_values import is_model, list_field_names
from raftd.common.trailers import encode_checksum

_SIMPLE = str, int, float, bytes, UUID, date, Decimal, Enum, PurePath
#: The limits for one argument. A growing list must not make each replay slower.
_MAX_KEYS = 8
_MAX_DEPTH = 2


def compute_checksums(
    function: Callable[..., object] | None, args: Iterable[object], kwargs: Mapping[str, object]
) -> bytes:
    """Return the checksums of a call, in the form of a trailer."""
    checksums = b""
    for value in (*args, *kwargs.values()) if kwargs else args:
        if isinstance(value, _SIMPLE):
            checksums += _to_checksum(value)
        else:
            checksums += _describe(value, _MAX_DEPTH)
    if isinstance(function, partial):
        return checksums + compute_checksums(function.func, function.args, function.keywords)
    if not isinstance(function, FunctionType):
        return checksums + _describe(getattr(function, "__self__", None), 0)
    if "<locals>" in function.__qualname__ and not hasattr(function, "__wrapped__"):
        # A function can change the contents of the objects that it has captured.
        checksums += b"".join(_describe(value, 0) for value in _list_captured(function))
    return checksums


def _describe(value: object, depth: int) -> bytes:
    return b"".join(map(_to_checksum, islice(_list_keys(value, depth), _MAX_KEYS)))


def _to_checksum(key: object) -> bytes:
    data = key if isinstance(key, bytes) else str(key).encode("utf-8", "ignore")
    return encode_checksum(crc32(data))


def _list_keys(value: Any, depth: int) -> Iterator[object]:
    if isinstance(key := value if isinstance(value, _SIMPLE) else _find_id(value), _SIMPLE):
        yield key
    elif depth:
        for part in islice(_list_parts(value), _MAX_KEYS):
            yield from _list_keys(part, depth - 1)


def _find_id(value: Any) -> object:
    with suppress(Exception):  # a property is application code
        if isinstance(value, Mapping):
            return value.get("id")
        return value.pk if hasattr(type(value), "pk") else value.id
    return None


def _list_parts(value: Any) -> Iterable[object]:
    if isinstance(value, list | tuple):
        return value
    if isinstance(value, dict):
        return value.values()
    names = type(value).model_fields if is_model(value) else list_field_names(type(value))
    return (getattr(value, name, None) for name in names or ())


def _list_captured(function: FunctionType) -> Iterator[object]:
    """Yield the defaults of a local function, and the outer variables that it only reads."""
    yield from function.__defaults__ or ()
    code = function.__code__
    for name, cell in zip(code.co_freevars, function.__closure__ or (), strict=True):
        if name not in _list_assigned(code):
            with suppress(ValueError):  # it has no value yet
                yield cell.cell_contents


@lru_cache
def _list_assigned(code: CodeType) -> set[str]:
    return {each.argval for each in dis.get_instructions(code) if each.opname == "STORE_DEREF"}
