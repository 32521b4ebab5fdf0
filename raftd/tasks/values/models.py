"""Write the types of Pydantic as JSON."""

import inspect
from collections import deque
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from functools import partial, reduce
from typing import Any, Literal, get_origin
from uuid import UUID

from msgspec import json

from raftd.common.json_values import is_model, list_field_names
from raftd.tasks.values.extra_types import USE_AN_ID, to_basic
from raftd.tasks.values.hints import NoJsonForm, list_model_fields


def create_model_functions(kind: Any) -> tuple[Callable[[bytes], Any], list[Callable[..., bytes]]]:
    """Return the function that reads `kind` with Pydantic, and the ways to write it, in order."""
    from pydantic import PydanticUserError, TypeAdapter  # the application has imported it

    try:
        adapter = TypeAdapter(kind)
    except PydanticUserError as error:
        raise NoJsonForm(f"{error.message.partition('. ')[0]}; {USE_AN_ID}") from None
    write = partial(adapter.dump_json, round_trip=True, warnings=False, fallback=to_basic)
    if "fallback" not in inspect.signature(adapter.dump_json).parameters:  # before Pydantic 2.11
        write = partial(_write_in_two_steps, adapter, round_trip=True, warnings=False)

    def write_without_defaults(value: object, by_alias: bool) -> bytes:
        """Let the receiver fill in the defaults, which Pydantic would reject as input."""
        return write(value, by_alias=by_alias, exclude=_find_defaults(value))

    def write_as_input(way: Callable[..., bytes], value: object) -> bytes:
        return json.encode(_rename(value, json.decode(way(value, by_alias=False))))

    ways: list[Callable[..., bytes]] = [write, write_without_defaults]
    return adapter.validate_json, [
        *(partial(way, by_alias=by_alias) for way in ways for by_alias in (True, False)),
        *(partial(write_as_input, way) for way in ways),
    ]


def _write_in_two_steps(adapter: Any, value: object, **options: Any) -> bytes:
    from pydantic_core import to_json

    with suppress(ValueError):
        return bytes(adapter.dump_json(value, **options))
    return to_json(
        adapter.dump_python(value, **options),
        by_alias=options["by_alias"],
        exclude=options.get("exclude"),
        fallback=lambda part: str(part) if isinstance(part, UUID) else to_basic(part),
    )


def _list_parts(value: Any) -> Mapping[Any, Any]:
    if getattr(type(value), "__pydantic_root_model__", False):
        return _list_parts(value.root)
    if isinstance(value, list | tuple | deque | Mapping):
        return value if isinstance(value, Mapping) else dict(enumerate(value))
    return read_fields(list_model_fields(type(value)) or list_field_names(type(value)) or (), value)


def _find_defaults(value: Any) -> dict[Any, Any]:
    """Return the fields in `value` that have their defaults, as Pydantic's argument `exclude`.

    Pydantic's own `exclude_defaults` would also omit the tags of unions, and today's date.
    """
    parts = _list_parts(value)
    found: dict[Any, Any] = {key: _find_defaults(part) for key, part in parts.items()}
    for name, field in list_model_fields(type(value)).items():
        is_tag = get_origin(field.annotation) is Literal and field.default is not None
        if name in parts and is_default(field, parts[name]) and not is_tag:
            found[name] = True
    if is_model(value):  # Pydantic 2.0 writes computed fields even for a round trip
        found |= dict.fromkeys(value.__pydantic_decorators__.computed_fields, True)
    return {key: inner for key, inner in found.items() if inner}


def _rename(value: Any, data: Any) -> Any:
    """Move each field in `data`, the JSON of `value`, to where its model reads it."""
    parts, paths = _list_parts(value), list_input_paths(type(value))
    if not isinstance(data, dict):
        return (
            list(map(_rename, parts.values(), data, strict=False))
            if parts and type(data) is list
            else data
        )
    if not paths and len(parts) == len(data):  # the keys of a dictionary can have been converted
        parts = dict(zip(data, parts.values(), strict=True))
    renamed: dict[Any, Any] = {}
    for key, part in data.items():
        *outer, name = paths.get(key, [key])
        parent = reduce(lambda each, step: each.setdefault(step, {}), outer, renamed)
        parent[name] = _rename(parts.get(key), part)
    return renamed


def list_input_paths(cls: Any) -> dict[str, list[Any]]:
    """Return the keys under which a model or a struct reads each of its fields."""
    names = getattr(cls, "__struct_fields__", ()), getattr(cls, "__struct_encode_fields__", ())
    paths = {name: [key] for name, key in zip(*names, strict=True)}
    for name, field in list_model_fields(cls).items():
        alias = getattr(field.validation_alias, "choices", [field.validation_alias or name])[0]
        paths[name] = getattr(alias, "path", [alias])
    return paths


def is_default(field: Any, value: object) -> bool:
    """Return whether a receiver gives a model's field this value if the field is omitted."""
    is_constant = field.default_factory in (list, dict, set)
    default = field.default_factory() if is_constant else field.default
    return type(value) is type(default) and value == default


def read_fields(names: Iterable[str], value: Any) -> dict[str, Any]:
    """Return those of the named fields that an object has."""
    if not is_model(value):
        return {name: getattr(value, name) for name in names if hasattr(value, name)}
    # `getattr` would load the field of a row from the database.
    stored = vars(value) | (value.__pydantic_private__ or {}) | {"model_extra": value.model_extra}
    return {name: stored[name] for name in names if name in stored}
