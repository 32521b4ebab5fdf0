"""Take annotations apart."""

from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import lru_cache
from types import UnionType
from typing import (
    Annotated,
    Any,
    Final,
    NotRequired,
    Required,
    Self,
    TypeVar,
    Union,
    get_args,
    get_origin,
    get_type_hints,
)

from raftd.common.json_values import list_field_names


class NoJsonForm(Exception):
    """An annotation admits no JSON. This is not a TypeError, which msgspec would replace."""


def cache_by_annotation[T](create: Callable[[Any], T]) -> Callable[[Any], T]:
    """Cache a function of an annotation. The key has its text, because `A | B == B | A`."""
    cached = lru_cache(maxsize=4096)(lambda kind, _: create(kind))

    def find(kind: Any) -> T:
        with suppress(TypeError):  # the metadata of `Annotated` need not be hashable
            return cached(kind, isinstance(kind, type) or repr(kind))
        return create(kind)

    return find


def list_members(kind: Any) -> list[Any]:
    """Return the members of a union, or the annotation itself, without aliases and metadata."""
    if get_origin(kind) in (Union, UnionType):
        return [member for each in get_args(kind) for member in list_members(each)]
    if get_origin(kind) in (Annotated, Final, Required, NotRequired):
        return list_members(get_args(kind)[0])
    inner = getattr(kind, "__value__", None) or getattr(kind, "__supertype__", None)
    return [kind] if inner is None else list_members(bind(inner, kind))


def list_names(kind: Any, aliases: tuple[object, ...] = ()) -> Iterator[Any]:
    """Yield all that an annotation names: `list`, `int` and `Any` for `list[int | dict]`."""
    yield get_origin(kind) or kind
    if hasattr(kind, "__value__") and kind not in aliases:  # a `type` statement can be recursive
        yield from list_names(kind.__value__, (*aliases, kind))
    for part in get_args(kind) or ([Any] if kind in (list, tuple, set, frozenset, dict) else []):
        yield from list_names(part, aliases)


def needs_pydantic(kind: object) -> bool:
    """Return whether an annotation names a model, or a constraint such as `Field(gt=0)`."""
    return any(
        hasattr(name, "__pydantic_validator__")
        or hasattr(name, "__get_pydantic_core_schema__")
        or getattr(name, "__module__", "").startswith(("pydantic", "annotated_types"))
        for name in list_names(kind)
    )


def bind(kind: Any, owner: Any) -> Any:
    """Replace `Self` and the type variables in an annotation that is a part of `owner`."""
    if kind is Self or isinstance(kind, TypeVar):
        variables = Self, *getattr(get_origin(owner), "__parameters__", ())
        return dict(zip(variables, (owner, *get_args(owner)), strict=False)).get(kind, kind)
    return replace_arguments(kind, tuple(bind(each, owner) for each in get_args(kind)))


def replace_arguments(kind: Any, arguments: tuple[Any, ...]) -> Any:
    if arguments == get_args(kind):
        return kind
    origin: Any = Union if get_origin(kind) is UnionType else get_origin(kind)
    return origin[arguments if len(arguments) > 1 else arguments[0]]


def list_field_types(kind: Any) -> dict[str, Any]:
    """Return the annotations of the fields of a class, a TypedDict or a named tuple."""
    cls, hints = get_origin(kind) or kind, {}
    if fields := list_model_fields(cls):
        return {name: field.annotation for name, field in fields.items()}
    names = cls.__annotations__ if hasattr(cls, "__total__") else getattr(cls, "_fields", ())
    if names := names or list_field_names(cls) or ():
        with suppress(NameError):  # Pydantic also finds the local names of a function
            hints = get_type_hints(cls, include_extras=True)
    return {name: bind(hints.get(name, Any), kind) for name in names}


def list_model_fields(cls: Any) -> dict[str, Any]:
    """Return the declared fields of a model or of Pydantic's dataclass."""
    return getattr(cls, "model_fields", None) or getattr(cls, "__pydantic_fields__", {})
