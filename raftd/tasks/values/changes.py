"""Compare a value with the copy that its receiver would get.

The annotation of each argument or field decides once what can change. For most, such as `list[str]`
or `Any`, equality settles it, and a class compares all such fields in one operation.
"""

import marshal
from collections.abc import Callable, Iterator, Mapping, MappingView, Sequence, Set
from contextlib import suppress
from datetime import UTC, date, datetime, time, timedelta
from decimal import Decimal
from enum import Enum
from functools import cache, partial
from itertools import cycle
from operator import attrgetter, itemgetter
from pathlib import PurePath
from types import NoneType, UnionType
from typing import Any, Literal, Union, get_args, get_origin
from uuid import UUID

from raftd.common.json_values import describe_loss, is_model, list_field_names
from raftd.tasks.values import hints, traits
from raftd.tasks.values.extra_types import has_items, is_lazy_string, to_python
from raftd.tasks.values.hints import list_field_types
from raftd.tasks.values.models import is_default, list_input_paths, read_fields

_JSON = str, int, float, bool, NoneType
_SCALARS = *_JSON, bytes, Decimal, UUID, date, timedelta
#: The annotations whose equal values cannot differ in a class or in a trait.
_PLAIN = *_SCALARS, list, tuple, set, frozenset, dict, Any, object, Literal, Union, UnionType, ...
_TEXTS = str, bytes, bytearray
#: The collections that can stand for each other.
_ALIKE = {list, tuple}, {set, frozenset}
_GET_SET_FIELDS = attrgetter("__pydantic_fields_set__")
_LOST_KEY = "would lose its key {!r}; annotate it, or leave it out"
_OTHER_CONTENT = (
    "would arrive with other content; validate it again before you send it, or remove the "
    "serializer, validator, alias or `__init__` that changes it"
)
_EXCLUDED = "is excluded, but has content; make it an ordinary field, or reset it"


class Change(ValueError):
    """A part of a value that would not arrive as it was sent, and a `kind` that would keep it.

    `corrupts` is whether the part loses content, rather than only its class. If this happens to a
    model or a secret, the change `is_fatal`: a job with such a result is dead.
    """

    def __init__(self, problem: str, kind: str = "", corrupts: bool = False) -> None:
        self.path, self.is_fatal = "", False
        self._problem, self._kind, self._corrupts = problem, kind, corrupts

    def prepend(self, step: str, example: str = "", is_in_model: bool = False) -> Change:
        """Add a step to the path. `example` shows how the container at that step is annotated."""
        if self._kind and example and not self.path:
            self._kind += f", as in {example.format(self._kind)}"
        self.path = step + self.path
        self.is_fatal |= is_in_model and self._corrupts
        return self

    def __str__(self) -> str:
        remedy = self._kind and f"; convert it first, or annotate it as {self._kind}"
        return f"{self.path} {self._problem}{remedy}"


class Comparison:
    """The comparison for the values of the annotation `kind`."""

    def __init__(self, kind: Any) -> None:
        names = list(hints.list_names(kind))
        self._is_plain = all(name in _PLAIN or type(name) in _JSON for name in names)
        #: Whether equal values are surely the same. In `Any`, a class can equal its JSON.
        self.equality_suffices = self._is_plain and Any not in names and object not in names
        self._members = {get_origin(each) or each: each for each in hints.list_members(kind)}
        self._has_base_model = "<class 'pydantic.main.BaseModel'>" in map(repr, self._members)
        self._find_method: Any = cache(self._create_method)

    def compare(self, sent: Any, received: Any) -> Any:
        """Return the traits that `received` lacks, or None. Raises Change."""
        if self._is_plain and _is_equal(sent, received, not self.equality_suffices):
            return None
        if self._has_base_model and is_model(sent) and type(sent) not in self._members:
            raise Change("would lose its fields as a BaseModel", type(sent).__name__)
        return self._find_method(type(received))(sent, received)

    def _create_method(self, cls: Any) -> Callable[[Any, Any], Any]:
        """Return the comparison for the member of the annotation that arrives as `cls`."""
        kind = next((kind for base, kind in self._members.items() if _admits(base, cls)), Any)
        if _is_record(cls):
            return _Record(cls, kind if get_origin(kind) is cls else cls, self.describe)
        arguments = [find_comparison(each) for each in get_args(kind) if each is not ...]
        fields = {name: find_comparison(each) for name, each in list_field_types(kind).items()}
        anything = find_comparison(Any)
        if issubclass(cls, Mapping):
            keys, values = [*arguments, anything, anything][:2]
            return partial(self._compare_mappings, keys, lambda key: fields.get(key, values))
        if issubclass(cls, Sequence | Set | Iterator) and not issubclass(cls, _TEXTS):
            parts = [*fields.values()] or arguments or [anything]
            return partial(self._compare_collections, get_origin(kind) or kind, parts)
        return partial(self._compare_scalars, kind)

    def _compare_scalars(self, kind: Any, sent: Any, received: Any) -> str | None:
        if kind is type(sent) is type(received) is datetime:
            is_utc_or_naive = sent.tzinfo is received.tzinfo and sent.tzinfo in (UTC, None)
            if is_utc_or_naive and sent == received:
                return None
        old, new = to_python(sent), to_python(received)
        if isinstance(old, datetime) and isinstance(new, datetime):
            # In the hour that repeats, times in two zones are never equal.
            is_same = old.utcoffset() == new.utcoffset() and not old - new
        elif type(new) is str and not isinstance(old, str):
            is_text = kind is str and isinstance(old, UUID | PurePath)
            # In `UUID | str`, the receiver can expect a UUID to stay one.
            is_text &= not any(_admits(base, type(old)) for base in self._members)
            is_text |= is_lazy_string(old)
            is_same = is_text and _is_equal(str(old), new)
        else:  # NaN is not equal to itself
            is_same = _is_equal(old, new) or not (_is_equal(old, old) or _is_equal(new, new))
        # A table of SQLModel skips validation, so that an enumeration would arrive as its value.
        if not is_same or (kind is Any and type(sent) in self._members):
            raise self.describe(sent, received)
        return traits.find_zone(sent, received) if isinstance(sent, datetime | time) else None

    def _compare_collections(
        self, base: Any, parts: list[Comparison], sent: Any, received: Any
    ) -> Any:
        is_list = type(sent) is type(received) is list and len(parts) == 1
        if is_list and parts[0]._has_same_records(sent, received):
            return None
        if isinstance(sent := to_python(sent), Iterator):  # writing has consumed it
            raise Change("is an iterator, which can be read only once", "list")
        items, found = traits.list_items(received), list[Any]()
        is_alike = type(sent) is type(received) or {type(sent), type(received)} in _ALIKE
        is_admitted = _admits(base, type(sent)) and not hasattr(sent, "_fields")
        if not (has_items(sent) and (is_alike or is_admitted) and len(sent) == len(items)):
            raise self.describe(sent, received)
        if isinstance(received, Set):
            twins = {str(old): old for old in sent} | {traits.to_key(old): old for old in sent}
            sent = [twins.get(traits.to_key(item), next(iter(sent))) for item in items]
        compares, classes = [part.compare for part in parts], set(map(type, items))
        if len(parts) == len(classes) == 1 and classes <= parts[0]._members.keys():
            compares = [parts[0]._find_method(*classes)]  # this saves a call for each model
        try:
            for compare, old, new in zip(cycle(compares), sent, items):
                found.append(compare(old, new))
        except Change as change:
            raise change.prepend(f"[{len(found)}]", "list[{}]") from None
        return traits.to_runs(found)

    def _has_same_records(self, sent: list[Any], received: list[Any]) -> bool:
        """Return True if two lists of this annotation have equal records without traits."""
        classes = {*map(type, sent), *map(type, received)}
        if len(classes) != 1 or not classes <= self._members.keys():
            return False
        method = self._find_method(*classes)
        return type(method) is _Record and method.are_same(sent, received)

    def _compare_mappings(
        self, keys: Comparison, values: Callable[[Any], Comparison], sent: Any, received: Any
    ) -> Any:
        if not isinstance(sent, Mapping):
            raise self.describe(sent, received)
        if hasattr(sent, "getlist"):  # the form of a web request
            raise Change(
                "can have several values for each key; convert it with .dict() or .lists()"
            )
        if len(sent) != len(received):
            raise Change(_LOST_KEY.format(next((key for key in sent if key not in received), "")))
        order, found = list(sent), list[Any]()
        if sent.keys() == received.keys():  # Pydantic reorders a TypedDict
            order = list(map({key: key for key in sent}.get, received))
        for key, (new_key, new) in zip(order, received.items(), strict=True):
            step = f".keys()[{len(found)}]", "dict[{}, Any]"
            try:
                of_key = keys.compare(key, new_key)
                step = f"[{new_key!r}]", "a TypedDict, or in dict[str, {}] if all values are alike"
                found.append(traits.to_runs([of_key, values(key).compare(sent[key], new)]))
            except Change as change:
                raise change.prepend(*step) from None
        return traits.to_runs(found)

    def describe(self, sent: Any, received: Any) -> Change:
        """Return the change of a value that arrives with another class or other content."""
        if loss := describe_loss(sent := to_python(sent)):
            return Change(loss, corrupts=not isinstance(sent, float)).prepend("", is_in_model=True)
        if isinstance(sent, datetime | time) and (sent.utcoffset() or timedelta()).seconds % 60:
            return Change("has seconds in its offset, which JSON lacks; convert it to UTC first")
        if type(sent) is type(received) or received is None:
            return Change(_OTHER_CONTENT, corrupts=not (has_items(received) and received))
        classes, is_record = (type(sent), type(received)), _is_record(type(received))
        old, new = (cls.__name__ for cls in classes)
        if old == new:
            old, new = (f"{cls.__module__}.{cls.__qualname__}" for cls in classes)
        problem = f"would arrive as {new} instead of {old}"
        is_subclass = isinstance(sent, type(received))
        if (
            is_subclass
            and type(received) in (list, dict)
            and type(sent).__module__ != "collections"
        ):
            return Change(f"{problem}; convert it with {new}()")  # no annotation would restore it
        if isinstance(sent, MappingView):
            return Change(f"{problem}; convert it with list()")
        if type(sent) not in self._members:
            return Change(problem, f"{new} | {old}" if is_subclass and is_record else old)
        if not is_record:
            return Change(problem, f"{old} alone, in a class that validates its fields", True)
        problem += f'; give each class a field such as `kind: Literal["{old.lower()}"]`'
        return Change(problem, corrupts=not is_subclass).prepend("", is_in_model=is_model(received))


find_comparison = hints.cache_by_annotation(Comparison)


class _Record:
    """The comparison for a model, a dataclass or a similar class `cls`, annotated as `kind`."""

    def __init__(self, cls: Any, kind: Any, describe: Callable[[Any, Any], Change]) -> None:
        self._cls, self._generic, self._describe = cls, _find_generic(cls), describe
        self._declared, self._is_model = hints.list_model_fields(cls), hasattr(cls, "model_dump")
        self._inputs = {path[0]: name for name, path in list_input_paths(cls).items()}
        hidden = list(getattr(cls, "__private_attributes__", ()))
        hidden += ["model_extra"] * (getattr(cls, "model_config", {}).get("extra") == "allow")
        types = list_field_types(kind) | dict.fromkeys(hidden, Any)
        self._all = {name: find_comparison(each) for name, each in types.items()}
        self._others = [name for name, each in self._all.items() if not each.equality_suffices]
        plain = types.keys() - self._others
        self._get_plain = itemgetter(*plain) if plain else bool
        self._read: Any = vars if self._is_model and not hidden else partial(read_fields, types)
        # A model's attribute can load a row from the database, so read only its dictionary.
        self._get_all: Any = attrgetter(*types) if types and not self._is_model else None

    def are_same(self, sent: list[Any], received: list[Any]) -> bool:
        """Compare lists of this class without a call for each item. False proves nothing."""
        if self._others:
            return False
        with suppress(Exception):  # a field is missing, or cannot be compared
            return bool(self._list_values(sent) == self._list_values(received))
        return False

    def _list_values(self, records: list[Any]) -> list[Any]:
        if self._get_all is not None:
            return list(map(self._get_all, records))
        return [*map(self._get_plain, map(self._read, records)), *map(_GET_SET_FIELDS, records)]

    def __call__(self, sent: Any, received: Any) -> Any:
        if type(sent) is not self._cls and _find_generic(type(sent)) is not self._generic:
            if isinstance(sent, Mapping):
                return self._compare_input(sent, received)
            raise self._describe(sent, received)
        old, new = self._read(sent), self._read(received)
        try:
            names = self._others if self._get_plain(old) == self._get_plain(new) else self._all
        except Exception:  # a field is missing, or cannot be compared
            names = self._all
        found = self._compare_fields(names, old, new) if names else None
        if self._is_model and sent.__pydantic_fields_set__ != received.__pydantic_fields_set__:
            shared = traits.name_set_fields(frozenset(sent.__pydantic_fields_set__))
            return found | shared if found else shared
        return found or None

    def _compare_input(self, sent: Mapping[Any, Any], received: Any) -> Any:
        """Compare a dictionary with its object. The class is free to convert plain JSON."""
        old, new = {self._inputs.get(k, k): v for k, v in sent.items()}, self._read(received)
        old["model_extra"] = {k: old.pop(k) for k in new.get("model_extra", ()) if k in old}
        for name in old.keys() - self._all.keys() - {"model_extra"}:
            if not (self._declared and _is_json(old[name])):  # a model ignores it on purpose
                raise Change(_LOST_KEY.format(name))
        return self._compare_fields([n for n in old if not _is_json(old[n])], old, new) or None

    def _compare_fields(self, names: Any, sent: Any, received: Any) -> dict[str, Any]:
        found = {}
        for name in names:
            old, new, field = sent.get(name), received.get(name), self._declared.get(name)
            try:
                if field and name not in sent:  # SQLAlchemy unloads a row after a commit
                    raise Change("is not set; load it before you send it", corrupts=True)
                if inner := self._all[name].compare(old, new):
                    found[name] = inner
            except Change as change:
                if name in sent and _is_created_by_class(name, field, old, new):
                    continue
                is_excluded = name.startswith("_") or (field and field.exclude)
                excluded = Change(_EXCLUDED, corrupts=not isinstance(old, list | dict | set))
                cause = excluded if is_excluded else change
                raise cause.prepend(f".{name}", is_in_model=bool(field)) from None
        return found


def _admits(base: Any, cls: type) -> bool:
    with suppress(TypeError):  # it is not a class
        return base is not object and issubclass(cls, dict if hasattr(base, "__total__") else base)
    return False


def _is_record(cls: type) -> bool:
    return hasattr(cls, "model_dump") or list_field_names(cls) is not None


def _find_generic(cls: type) -> type:
    """Return `Page` for the model `Page[int]`, and any other class as it is."""
    return getattr(cls, "__pydantic_generic_metadata__", {}).get("origin") or cls


def _is_created_by_class(name: str, field: Any, old: object, new: object) -> bool:
    """Return whether a field has an unvalidated default, or a private lock or client."""
    if type(old) is type(new):
        return name.startswith("_") and type(old).__eq__ is object.__eq__
    is_input = isinstance(old, (*_JSON, Enum, list, dict)) and not describe_loss(new)
    return is_input and bool(field) and field.annotation is not Any and is_default(field, old)


def _is_json(value: object) -> bool:
    if isinstance(value, dict | list):
        return all(map(_is_json, value.values() if isinstance(value, dict) else value))
    return isinstance(value, _JSON) and not describe_loss(value)


def _is_equal(sent: Any, received: object, must_be_basic: bool = False) -> bool:
    """`marshal` is the fastest way to check that a value has only built-in types."""
    try:
        return bool(sent == received and (not must_be_basic or marshal.dumps(sent)))
    except Exception:  # arrays have no truth value, and `__eq__` is application code
        return False
