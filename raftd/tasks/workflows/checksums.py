"""Checksums that tell the calls of a loop apart, because a repeated name has only its number.

Arguments can be any objects, so a checksum covers only their *keys*: simple values, IDs, and the
first keys in a sequence or a record. It has 16 bits, and so reveals little about a secret.
"""

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from datetime import date
from decimal import Decimal
from enum import Enum
from functools import partial
from itertools import islice
from pathlib import PurePath
from types import MethodType
from typing import Any
from uuid import UUID
from zlib import crc32

from raftd.client.calls.arguments import TaskBody
from raftd.common.json_values import is_model, list_field_names
from raftd.tasks.values import traits

_SIMPLE = int, str, float, bytes, UUID, date, Decimal, Enum, PurePath
#: The limits for one argument. A growing list must not make each replay slower.
_MAX_KEYS = 8
_MAX_DEPTH = 2
#: The limit for one call, which keeps its traits small.
_MAX_CHECKSUMS = 256


def compute_checksums(
    function: Callable[..., object] | None, args: Iterable[object], kwargs: Mapping[str, object]
) -> list[int]:
    """Return the checksums of the arguments, with those of a partial and the object of a method."""
    checksums = []
    for value in (*args, *kwargs.values()) if kwargs else args:
        if isinstance(value, _SIMPLE):
            checksums.append(_to_checksum(value))
        else:
            checksums += map(_to_checksum, islice(_list_keys(value, _MAX_DEPTH), _MAX_KEYS))
    if isinstance(function, partial):
        checksums += compute_checksums(function.func, function.args, function.keywords)
    elif isinstance(function, MethodType):  # it can change the fields of its object
        checksums += map(_to_checksum, _list_keys(function.__self__, 0))
    return checksums[:_MAX_CHECKSUMS]


def has_other_checksums(body: bytes, checksums: Sequence[int]) -> bool:
    """Return whether a checkpoint has a checksum that is not in `checksums`."""
    stored = traits.decode(body.traits).get("checksums", ()) if type(body) is TaskBody else ()
    return not set(stored).issubset(checksums)


def _to_checksum(key: object) -> int:
    if isinstance(key, int):  # `str` rejects very large numbers
        key = b"%x" % key
    return crc32(key if isinstance(key, bytes) else str(key).encode("utf-8", "ignore")) & 0xFFFF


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
