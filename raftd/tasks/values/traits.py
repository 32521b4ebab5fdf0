"""The traits of a value: the set fields of its models, and the zones of its times.

JSON omits them, so they travel beside the body, as a tree with only the parts that have any:

- for a time, the name of its zone;
- for an object, the traits of its fields by name, and under "" the fields that are set;
- for a collection, runs of items with equal traits, each as `[count, traits]`. The items of a
  mapping are its pairs.

The tree of a call is a JSON object with the traits of its arguments, compressed if it is large.
That of a checkpoint has the traits of its `value`, and the `checksum` of a step's or child's call.
Workers of later versions read this format. They skip traits that no longer fit the annotation.
"""

import re
import zlib
from collections.abc import Iterator, Mapping, MutableMapping, Set
from datetime import datetime, time
from functools import lru_cache
from itertools import groupby
from typing import Any
from zoneinfo import ZoneInfo

import msgspec

from raftd.client.calls.arguments import TaskBody
from raftd.common.json_values import is_model, list_field_names
from raftd.common.limits import FREE_TRAITS_BYTES
from raftd.tasks.values.extra_types import has_items

_SET_FIELDS = ""
#: A zone of dateutil has its name only in its representation, as a key or as a path.
_TZFILE = re.compile(r"tzfile\('(?:.*/zoneinfo/)?([A-Z][\w/+-]*)'\)")


def find_zone(sent: datetime | time, received: Any) -> str | None:
    """Return the name of the zone that a time has lost, from zoneinfo, pytz or dateutil."""
    name = getattr(sent.tzinfo, "key", None) or getattr(sent.tzinfo, "zone", None)
    if type(sent.tzinfo).__name__ == "tzfile" and (match := _TZFILE.fullmatch(repr(sent.tzinfo))):
        name = match[1]
    return None if name == getattr(received.tzinfo, "key", None) else name


@lru_cache(maxsize=1024)
def name_set_fields(names: frozenset[str]) -> dict[str, Any]:
    """Return a shared object, so that the models in a list are quick to compare."""
    return {_SET_FIELDS: sorted(names)}


def to_key(item: object) -> object:
    """Return a member of a set in a form that does not depend on its zone."""
    return item.isoformat() if isinstance(item, datetime) else item


def list_items(value: Any) -> list[Any]:
    """Return the items of a collection, in the same order in each process."""
    items = list(value.items() if isinstance(value, Mapping) else value)
    return sorted(items, key=repr) if isinstance(value, Set) else items


def to_runs(traits: list[Any]) -> list[tuple[int, Any]] | None:
    return [(len(list(run)), each) for each, run in groupby(traits)] if any(traits) else None


def encode(traits: dict[str, Any]) -> bytes:
    data = msgspec.json.encode(traits) if traits else b""
    return data if len(data) <= FREE_TRAITS_BYTES else zlib.compress(data)


def attach(body: bytes, checksum: str, value: Any = None) -> bytes:
    """Return the body of a checkpoint with `checksum` and with the traits of its `value`."""
    if value:
        return TaskBody(body, encode({"value": value, "checksum": checksum}))
    return TaskBody(body, msgspec.json.encode({"checksum": checksum})) if checksum else body


def find_checksum(body: bytes) -> str:
    return decode(body.traits).get("checksum", "") if type(body) is TaskBody else ""


def decode(data: bytes) -> Any:
    return msgspec.json.decode(data if data.startswith(b"{") else zlib.decompress(data))


def restore_arguments(values: dict[str, Any], data: bytes) -> dict[str, Any]:
    traits = decode(data)
    return {name: restore(value, traits.get(name)) for name, value in values.items()}


def restore(value: Any, traits: Any) -> Any:
    """Return a decoded value with its traits. Objects and mappings are changed in place."""
    if isinstance(traits, str) and isinstance(value, datetime | time):
        return _restore_zone(value, ZoneInfo(traits))
    if isinstance(traits, dict) and (is_model(value) or list_field_names(type(value))):
        assign = msgspec.structs.force_setattr if isinstance(value, msgspec.Struct) else _assign
        for name, inner in traits.items():
            if name == _SET_FIELDS and is_model(value):
                _assign(value, "__pydantic_fields_set__", set(inner))
            elif hasattr(value, name):
                assign(value, name, restore(getattr(value, name), inner))
    if isinstance(traits, list) and (has_items(value) or isinstance(value, Mapping | Iterator)):
        each = (inner for count, inner in traits for _ in range(count))
        items = [restore(item, next(each, None)) for item in list_items(value)]
        if isinstance(value, MutableMapping):
            value.clear()
            value.update(dict(items))
            return value
        if hasattr(value, "_fields"):
            return type(value)(*items)
        create: Any = iter if isinstance(value, Iterator) else type(value)
        return create(dict(items) if isinstance(value, Mapping) else items)
    return value


_assign: Any = object.__setattr__  # this also changes a frozen object


def _restore_zone(value: datetime | time, zone: ZoneInfo) -> datetime | time:
    """Keep the wall clock, also in a skipped hour, unless that would change the instant."""
    for fold in 0, 1:
        if (local := value.replace(tzinfo=zone, fold=fold)).utcoffset() == value.utcoffset():
            return local
    return value.astimezone(zone) if isinstance(value, datetime) else value
