"""Convert between the ordinary types that msgspec lacks and the basic types that it supports."""

from collections import ChainMap, Counter, OrderedDict, defaultdict, deque
from collections.abc import Callable, Iterable, Mapping, Sequence, Set, ValuesView
from contextlib import suppress
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from fractions import Fraction
from ipaddress import IPv4Address, IPv4Network, IPv6Address, IPv6Network
from numbers import Integral, Real
from pathlib import PurePath
from types import GenericAlias, MappingProxyType
from typing import Any, get_args, get_origin
from uuid import UUID
from zoneinfo import ZoneInfo

from raftd.tasks.values.hints import NoJsonForm

USE_AN_ID = "use an ID, a list, a dataclass or a Pydantic model"

#: The types that are written with `str`, and read with their constructor.
_TEXTS = PurePath, IPv4Address, IPv6Address, IPv4Network, IPv6Network, Fraction, complex, ZoneInfo

#: For each basic type, the function that copies a value from a subclass or into a subclass.
_COPIERS: dict[type, Callable[[Any, Any], object]] = {
    str: lambda kind, value: kind(str.__str__(value)),  # `str` can return the subclass
    bytes: lambda kind, value: kind(value),
    int: lambda kind, value: kind(value),
    float: lambda kind, value: kind(value),
    Decimal: lambda kind, value: kind(value),
    UUID: lambda kind, value: kind(value.hex),
    datetime: lambda kind, value: kind.combine(value.date(), value.timetz(), value.tzinfo),
    date: lambda kind, value: kind(value.year, value.month, value.day),
    time: lambda kind, value: kind(
        value.hour, value.minute, value.second, value.microsecond, value.tzinfo
    ),
    timedelta: lambda kind, value: kind(
        microseconds=timedelta.__floordiv__(value, timedelta.resolution)
    ),
}

#: The defaults that a `defaultdict` can derive from the annotation of its values.
_FACTORIES = list, set, dict, int, float, str


def to_basic(value: Any) -> object:
    """Return the content of a value as a basic type. Raises TypeError."""
    if value is None or isinstance(value, bool | list | tuple | frozenset):  # only keys get here
        raise TypeError(f"{value!r} cannot be a key in JSON; use a list of pairs")
    if base := _find_base(type(value)):
        return _COPIERS[base](base, value)
    if isinstance(value, _TEXTS) or is_lazy_string(value):
        return str(value)
    if (plain := to_python(value)) is not value:
        return plain
    if isinstance(value, Mapping) or has_items(value):
        return dict(value) if isinstance(value, Mapping) else list(value)
    raise TypeError(f"an object of type {type(value).__name__} cannot be converted to JSON")


def from_basic(kind: Any, value: Any, convert: Callable[[Any, object], Any]) -> object:
    """Return decoded JSON as an instance of `kind`. `convert` does the same for a basic type."""
    cls, arguments = get_origin(kind) or kind, get_args(kind) or (Any,)
    if base := _find_base(cls):
        return _COPIERS[base](cls, convert(base, value))
    if issubclass(cls, _TEXTS):
        return cls(convert(str, value))
    if cls.__module__ == "numpy" and issubclass(cls, Real):
        return kind(convert(int if issubclass(cls, Integral) else float, value))
    if cls is deque:
        return deque(convert(GenericAlias(list, arguments), value))
    if cls is Iterable and isinstance(value, list):
        with suppress(Exception):  # stored bodies can have any items
            return convert(GenericAlias(list, arguments), value)
    if cls in (OrderedDict, ChainMap, MappingProxyType, Counter, defaultdict):
        item = int if cls is Counter else arguments[-1]
        items = convert(GenericAlias(dict, (arguments[0], item)), value)
        if cls is not defaultdict:
            return cls(items)
        factory: Any = get_origin(item) or item
        return defaultdict(factory if factory in _FACTORIES else None, items)
    if not any(isinstance(each, cls) for each in (value, "", 0, list[Any]())):
        raise NoJsonForm(f"{cls.__name__} has no JSON form; {USE_AN_ID}")
    return value


def to_python(value: Any) -> Any:
    """Convert a number or a Boolean of NumPy, or an array of them. Return others as they are."""
    is_numpy = type(value).__module__ == "numpy" and hasattr(value, "dtype")
    return value.tolist() if is_numpy and value.dtype.kind in "biuf" else value


def is_lazy_string(value: object) -> bool:
    """Return whether a value has the methods of `str`, as Django's lazy translations do."""
    return hasattr(value, "casefold")


def has_items(value: object) -> bool:
    is_text = isinstance(value, str | bytes | bytearray | memoryview)
    return isinstance(value, Sequence | Set | ValuesView) and not is_text


def _find_base(cls: type) -> type | None:
    return next((base for base in cls.__mro__ if base in _COPIERS), None)
