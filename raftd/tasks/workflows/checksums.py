"""Checksums that distinguish the calls of a loop, because a repeated name has only its number.

Arguments can be any objects, so a checksum covers only their *keys*: simple values, IDs, and the
first keys in a sequence or a record.
"""

from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import suppress
from datetime import date
from decimal import Decimal
from enum import Enum
from functools import partial
from hashlib import blake2b
from itertools import islice
from pathlib import PurePath
from types import MethodType
from typing import Any
from uuid import UUID

from raftd.common.json_values import is_model, list_field_names

_SIMPLE = int, str, float, bytes, UUID, date, Decimal, Enum, PurePath
#: The limits for one argument. A growing list must not make each replay slower.
_MAX_KEYS = 8
_MAX_DEPTH = 2


def compute_checksum(
    function: Callable[..., object] | None, args: Iterable[object], kwargs: Mapping[str, object]
) -> str:
    """Return the checksum of a call, or "" if it has no keys."""
    if not (keys := _list_call_keys(function, args, kwargs)):
        return ""
    return blake2b(b"\0".join(map(_to_bytes, keys)), digest_size=8).hexdigest()


def _list_call_keys(
    function: Callable[..., object] | None, args: Iterable[object], kwargs: Mapping[str, object]
) -> list[object]:
    """Return the keys of the arguments, with those of a partial and the object of a method."""
    keys: list[object] = []
    for value in (*args, *kwargs.values()) if kwargs else args:
        if isinstance(value, _SIMPLE):
            keys.append(value)
        else:
            keys += islice(_list_keys(value, _MAX_DEPTH), _MAX_KEYS)
    if isinstance(function, partial):
        keys += _list_call_keys(function.func, function.args, function.keywords)
    elif isinstance(function, MethodType):  # it can change the fields of its object
        keys += _list_keys(function.__self__, 0)
    return keys


def _to_bytes(key: object) -> bytes:
    if isinstance(key, int):  # `str` rejects very large numbers
        return b"%x" % key
    return key if isinstance(key, bytes) else str(key).encode("utf-8", "ignore")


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
