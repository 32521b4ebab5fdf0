"""Recognize the types of Pydantic, and check that their values survive JSON."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from itertools import count
from typing import Any, NoReturn, get_args

#: The packages of Pydantic's constraints, such as `Field(gt=0)`.
_PYDANTIC_PACKAGES = ("pydantic", "annotated_types")


def needs_pydantic(kind: object, aliases: tuple[object, ...] = ()) -> bool:
    """Return whether an annotation names a model or another type of Pydantic."""
    if hasattr(kind, "__value__"):  # an alias from a `type` statement, which can be recursive
        return kind not in aliases and needs_pydantic(kind.__value__, (*aliases, kind))
    return (
        hasattr(kind, "__pydantic_validator__")
        or hasattr(kind, "__get_pydantic_core_schema__")
        or type(kind).__module__.startswith(_PYDANTIC_PACKAGES)
        or any(needs_pydantic(argument, aliases) for argument in get_args(kind))
    )


def check_round_trip(
    sent: Any, received: Any, path: str = "value", is_validated: bool = False
) -> None:
    """Raise ValueError if a part of `sent` has changed. Only plain values may be converted."""
    is_validated = is_validated or needs_pydantic(type(sent))
    parts: Iterable[tuple[object, object, object]] = ()
    if all(hasattr(value, "__pydantic_generic_metadata__") for value in (sent, received)):
        parts = _pair_fields(sent, received, path)
    elif isinstance(sent, dict) and isinstance(received, dict):
        parts = ((key, sent[key], received[key]) for key in received if key in sent)
    elif isinstance(sent, list | tuple) and isinstance(received, list | tuple):
        parts = zip(count(), sent, received)
    # In a field of type Any, a UUID becomes a string, as in any JSON.
    elif is_validated and (received is None or type(sent) is type(received)) and sent != received:
        raise ValueError(
            f"{path} changes in JSON: it is secret, excluded, renamed or converted by a validator"
        )
    for key, old, new in parts:
        check_round_trip(old, new, f"{path}.{key}", is_validated)


def _pair_fields(sent: Any, received: Any, path: str) -> Iterator[tuple[str, object, object]]:
    """Yield each field of two models with both values. Raises ValueError if a class is lost."""
    model = type(received)
    if not isinstance(sent, model.__pydantic_generic_metadata__["origin"] or model):
        _reject_class(sent, received, path)
    for name, field in model.model_fields.items():
        if name not in vars(sent):  # SQLAlchemy unloads the fields of a row after a commit
            raise ValueError(f"{path}.{name} is not set")
        old, new = vars(sent)[name], vars(received).get(name)
        yield name, old, new
        # A table of SQLModel skips validation, so its UUIDs and times would arrive as strings.
        for kind in get_args(field.annotation) or [field.annotation]:
            if kind in type(old).__mro__ and kind not in type(new).__mro__:
                _reject_class(old, new, f"{path}.{name}")


def _reject_class(sent: object, received: object, path: str) -> NoReturn:
    raise ValueError(
        f"{path} changes in JSON: {type(sent).__name__} would arrive as {type(received).__name__}"
    )
