"""Feature levels of structs and their fields (docs/operating/upgrades.md).

A struct declares the level that introduced it, and so does each field that was appended later:

    class Example(Struct, array_like=True, forbid_unknown_fields=True):
        since = 4

        tube: str
        ttl_ms: Annotated[int, Since(7)] = 0

Listeners reject a request if its `required_level` exceeds the cluster's level. Log entries,
snapshots and messages pass through `downgrade` if their reader may be an older version.

The constants are for code that knows only a level, such as that of a client. The rules by which
entries are applied at each level are in `raftd/server/jobs/levels/rules.py`.
"""

from collections.abc import Callable
from functools import cache
from typing import Any, NamedTuple, cast, get_args

from msgspec import Struct, structs

#: The newest feature level that this version supports. A feature that an older version would reject
#: or apply differently is assigned a level, and is used only when the cluster has reached it
#: (docs/operating/upgrades.md).
FEATURE_LEVEL = 13

#: The oldest feature level of a node with which this version communicates. A leader first raises
#: the cluster to it, so lower levels occur only in stored entries and snapshots.
MIN_LEVEL = 12

#: The problem of a node below `MIN_LEVEL` and the remedy, to follow the name of that node.
TOO_OLD = (
    "is older than version 0.8.0: upgrade every node to 0.8.0 first, or stop all nodes and upgrade "
    "them together (see `raftd docs versions`)"
)


#: A client at this level or above learns the reason of a refusal.
REVOCATION_LEVEL = 9


#: From this level on, the state machine enforces the limits on memory and disk space itself.
ADMISSION_LEVEL = 9


#: From this level on, setting an unchanged schedule has no effect, and a one-time schedule waits
#: for room in its tube.
SCHEDULE_UPDATE_LEVEL = 10

#: From this level on, each kind of kept data has a budget in memory and on disk, and no result is
#: rejected for lack of space.
BUDGETS_LEVEL = 10


#: A client at this level or above pings often enough for the rule for silent workers.
SILENCE_LEVEL = 11

#: From this level on, the cluster stores what a task has declared.
DECLARATIONS_LEVEL = 13

#: From this level on, a delete can have a result for each job.
RESULTS_LEVEL = 13


class Since(NamedTuple):
    """The feature level that introduced a field. The field's default must disable the feature.

    With `is_optional`, lower levels drop the field instead of rejecting the request.
    """

    level: int
    is_optional: bool = False


class ValuesSince(NamedTuple):
    """The feature level that a field requires if `is_new` is true for its value."""

    level: int
    is_new: Callable[[Any], bool]


class _Field(NamedTuple):
    name: str
    default: object
    since: Since
    values: ValuesSince | None
    #: Highest level of the field and of all structs that it can contain.
    max_level: int


def required_level(value: object) -> int:
    """Return the lowest feature level that supports all structs and fields that `value` uses."""
    if isinstance(value, list | tuple):
        return max(map(required_level, value), default=0)
    if not isinstance(value, Struct):
        return 0
    level: int = getattr(value, "since", 0)
    for field in _find_fields(type(value)):
        if field.max_level > level and (item := getattr(value, field.name)) != field.default:
            since = max(field.since.level, required_level(item))
            if field.since.is_optional and since == field.since.level:
                since = 0  # the contents are dropped with the field
            if field.values is not None and field.values.is_new(item):
                since = max(since, field.values.level)
            level = max(level, since)
    return level


def downgrade[T](value: T, level: int) -> T:
    """Return `value` without the fields that a reader at feature level `level` would reject.

    Optional fields are removed even if the reader would ignore them. Otherwise, only the newer
    nodes of a cluster would apply them.

    Use the result only for encoding: shortened structs are replaced by lists.
    """
    if isinstance(value, list | tuple):
        return cast(T, [downgrade(item, level) for item in value])
    if isinstance(value, dict):
        return cast(T, {key: downgrade(item, level) for key, item in value.items()})
    if not isinstance(value, Struct) or _find_max_level(type(value)) <= level:
        return value
    config = value.__struct_config__
    items = [] if config.tag is None else [config.tag]
    for field in _find_fields(type(value)):
        if field.since.level > level and (config.forbid_unknown_fields or field.since.is_optional):
            break
        item = getattr(value, field.name)
        items.append(downgrade(item, level) if field.max_level > level else item)
    return cast(T, items)


def find_hidden_fields(value: Struct, level: int) -> dict[str, Any]:
    """Return the fields of a struct that a reader at feature level `level` does not know."""
    fields = _find_fields(type(value))
    return {field.name: getattr(value, field.name) for field in fields if field.since.level > level}


@cache
def _find_fields(kind: type[Struct]) -> list[_Field]:
    return [
        _Field(
            field.name,
            field.default,
            next((note for note in get_args(field.type) if isinstance(note, Since)), Since(0)),
            next((note for note in get_args(field.type) if isinstance(note, ValuesSince)), None),
            _find_max_level(field.type),
        )
        for field in structs.fields(kind)
    ]


@cache
def _find_max_level(annotation: Any) -> int:
    """Return the highest feature level that occurs anywhere in a type annotation."""
    if isinstance(annotation, Since | ValuesSince):
        return annotation.level
    if isinstance(annotation, type) and issubclass(annotation, Struct):
        levels = [field.max_level for field in _find_fields(annotation)]
        return max([getattr(annotation, "since", 0), *levels])
    return max(map(_find_max_level, get_args(annotation)), default=0)
