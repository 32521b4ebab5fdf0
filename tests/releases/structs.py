"""Encoded examples of all structs that are stored or sent, which pin the order of their fields.

    python -m tests.releases.structs

This command records new structs and appended fields in `recorded/structs.json`. With `--renamed`,
it also records renamed fields. It never accepts moved or removed fields.
"""

import json
import sys
from collections.abc import Iterator
from importlib import import_module
from itertools import count
from pathlib import Path
from pkgutil import walk_packages
from typing import Any, NamedTuple

import msgspec
from msgspec import inspect

from raftd.protocol.schema.operations import LinkKeys
from raftd.server.jobs.containers.idempotency_keys import KeyUse
from raftd.server.jobs.containers.schedule_table import Schedule
from raftd.server.jobs.model.policy_record import PolicyRecord
from raftd.server.jobs.policies.retained_results import FinishedJob
from raftd.server.jobs.snapshot.format import JobRow
from raftd.server.storage.snapshots import Meta
from raftd.server.storage.vote import Identity

EXAMPLES = Path(__file__).parent / "recorded/structs.json"
_PACKAGES = (
    "raftd.server.jobs",
    "raftd.protocol.schema",
    "raftd.raft",
    "raftd.protocol.wire",
    "raftd.server.storage",
)

#: Written to snapshots as tuples of their fields (`raftd/server/jobs/snapshot/read.py`).
TUPLES: tuple[type[Any], ...] = (JobRow, PolicyRecord, Schedule, FinishedJob, KeyUse, LinkKeys)
#: Stored with the names of their fields, which therefore must not change.
NAMED: tuple[type[Any], ...] = (Identity, Meta)


class Example(NamedTuple):
    """Example field values in field order, and their MessagePack encoding.

    For the types in `TUPLES`, only the order is recorded.
    """

    fields: dict[str, Any]
    encoded: str


def find_structs() -> dict[str, type[Any]]:
    """Return all structs that are encoded as arrays, and those in `TUPLES` and `NAMED`, by name."""
    for package in _PACKAGES:
        for module in walk_packages(import_module(package).__path__, f"{package}."):
            import_module(module.name)
    arrays = [kind for kind in _subclasses(msgspec.Struct) if kind.__struct_config__.array_like]
    own = [kind for kind in arrays if kind.__module__.startswith(_PACKAGES)]
    bases = {base for kind in own for base in kind.__mro__[1:]}
    concrete = [k for k in own if k not in bases or isinstance(k.__struct_config__.tag, int)]
    return {f"{kind.__module__}.{kind.__qualname__}": kind for kind in (*concrete, *TUPLES, *NAMED)}


def _subclasses(kind: type[Any]) -> Iterator[type[Any]]:
    for subclass in kind.__subclasses__():
        yield subclass
        yield from _subclasses(subclass)


def field_names(kind: type[Any]) -> tuple[str, ...]:
    """Return the names of the fields as they are encoded."""
    names: tuple[str, ...] = getattr(kind, "__struct_encode_fields__", None) or getattr(
        kind, "_fields", ()
    )
    return names


def make_example(kind: type[Any]) -> Example:
    """Return an example with a different value in each field, where the type allows it."""
    if kind in TUPLES:
        return Example(dict.fromkeys(field_names(kind)), "")
    value = _value(inspect.type_info(kind), count(1))
    encoded = msgspec.msgpack.encode(value)
    plain = msgspec.to_builtins(msgspec.msgpack.decode(encoded), str_keys=True)
    if isinstance(plain, dict):
        return Example(plain, encoded.hex())
    names = field_names(kind)
    return Example(dict(zip(names, plain[len(plain) - len(names) :], strict=True)), encoded.hex())


def _value(kind: inspect.Type, numbers: Iterator[int]) -> Any:
    match kind:
        case inspect.StructType(cls=cls, fields=fields):
            return cls(**{field.name: _value(field.type, numbers) for field in fields})
        case inspect.NamedTupleType(cls=cls, fields=fields):
            return cls(*(_value(field.type, numbers) for field in fields))
        case inspect.UnionType(types=types):
            return _value(next(t for t in types if not isinstance(t, inspect.NoneType)), numbers)
        case inspect.TupleType(item_types=types):
            return tuple(_value(item, numbers) for item in types)
        case inspect.ListType(item_type=item):
            return [_value(item, numbers)]
        case inspect.VarTupleType(item_type=item):
            return (_value(item, numbers),)
        case inspect.DictType(key_type=key, value_type=value):
            return {_value(key, numbers): _value(value, numbers)}
        case inspect.EnumType(cls=cls):
            return list(cls)[-1]
        case inspect.LiteralType(values=values):
            return values[-1]
        case inspect.BoolType():
            return True
        case inspect.IntType():
            return next(numbers)
        case inspect.FloatType():
            return next(numbers) + 0.5
        case inspect.StrType():
            return f"text {next(numbers)}"
        case inspect.BytesType():
            return b"%d" % next(numbers)
        case inspect.RawType():
            return msgspec.Raw(msgspec.msgpack.encode(next(numbers)))
    raise TypeError(f"no example of {kind}")


def read_examples() -> dict[str, Example]:
    found = json.loads(EXAMPLES.read_text()) if EXAMPLES.exists() else {}
    return {name: Example(**example) for name, example in found.items()}


def find_problem(kind: type[Any], example: Example, accepts_names: bool = False) -> str:
    """Describe an incompatible change since the example was recorded, or return "".

    If `accepts_names` is true, renamed fields are accepted.
    """
    now, before = field_names(kind), tuple(example.fields)
    for place, name in enumerate(before):
        if now[place : place + 1] == (name,):
            continue
        if name in now:
            return f"field {name!r} has moved from place {place + 1} to {now.index(name) + 1}"
        if place >= len(now) or now[place] in before or kind in NAMED:
            return f"field {name!r} is gone"
        if not accepts_names:
            return (
                f"field {name!r} at place {place + 1} is {now[place]!r} now: if it only has a new"
                " name, run `python -m tests.releases.structs --renamed`"
            )
    if not example.encoded:
        return ""
    data = bytes.fromhex(example.encoded)
    try:
        again = msgspec.msgpack.encode(msgspec.msgpack.decode(data, type=kind))
    except msgspec.ValidationError as error:
        return f"the example cannot be decoded: {error}"
    old, new = msgspec.msgpack.decode(data), msgspec.msgpack.decode(again)
    return "" if extends(new, old) else f"the example {old} is encoded as {new} now"


def extends(new: Any, old: Any) -> bool:
    """Whether `new` equals `old`, except for fields that were added at the end of a struct."""
    match old, new:
        case list(), list():
            return len(new) >= len(old) and all(map(extends, new, old, strict=False))
        case dict(), dict():
            return old.keys() <= new.keys() and all(extends(new[key], old[key]) for key in old)
    return bool(new == old)


def is_compatible(current: Any, released: Any) -> bool:
    """Whether two values are equal, except for new fields of structs."""
    match current, released:
        case dict(), dict():
            return all(
                name in current and is_compatible(current[name], value)
                for name, value in released.items()
            )
        case list(), list():
            return len(current) == len(released) and all(
                map(is_compatible, current, released, strict=False)
            )
    return bool(current == released)


def main() -> None:
    examples, accepts_names = read_examples(), "--renamed" in sys.argv[1:]
    for name, kind in find_structs().items():
        if name not in examples or not find_problem(kind, examples[name], accepts_names):
            example = make_example(kind)
            if name in examples:  # data without newer fields must stay readable
                example = example._replace(encoded=examples[name].encoded)
            examples[name] = example
    lines = [
        f"{json.dumps(name)}: {json.dumps(examples[name]._asdict())}" for name in sorted(examples)
    ]
    EXAMPLES.write_text("{\n" + ",\n".join(lines) + "\n}\n")


if __name__ == "__main__":
    main()
