"""The converter of an annotation, and the reading of annotations that msgspec rejects.

Some models cannot read their usual JSON, so there are further ways to write them. The first that
succeeds decides the bytes, which older workers and other languages read. Add a way only at the end.
"""

from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import suppress
from typing import Any, get_args, get_origin

import msgspec

from raftd.client.calls.arguments import TaskBody
from raftd.common.json_values import describe_loss, dump_model, is_model, list_parts
from raftd.tasks.values import hints, traits
from raftd.tasks.values.changes import Change, find_comparison
from raftd.tasks.values.extra_types import USE_AN_ID, from_basic, to_basic, to_python
from raftd.tasks.values.hints import NoJsonForm, list_field_types, needs_pydantic
from raftd.tasks.values.models import create_model_functions

#: The beginning of traits that have only a checksum. Most steps need not decode them.
_WITHOUT_VALUE = b'{"checksum"'


class Converter:
    """The JSON form of the annotation `kind`. Raises NoJsonForm or NameError if it has none."""

    #: Return the value in the given JSON. Raises NoJsonForm, or the error of a validator.
    decode: Callable[[bytes], Any]
    _writers: Sequence[Callable[[Any], bytes]]

    def __init__(self, kind: Any) -> None:
        self.kind, self._compare = kind, find_comparison(kind).compare
        self._reads_iterators = needs_pydantic(kind) and get_origin(kind) in (Iterable, Iterator)
        if needs_pydantic(kind):
            self.decode, self._writers = create_model_functions(kind)
        else:
            self.decode = msgspec.json.Decoder(_adapt(kind), dec_hook=_load).decode
            self._writers = _write, _write_models_as_if_alone

    def encode(
        self, value: object, name: str = "value", compares: bool = True
    ) -> tuple[bytes, Any]:
        """Return the JSON of the value `name`, and its traits or None.

        Raises Change or NoJsonForm, or another exception if it does not match the annotation.
        """
        if self._reads_iterators and isinstance(value, Iterator):
            value = list(value)
        errors: list[Exception] = []
        for write in self._writers:
            try:
                received = self.decode(data := write(value))
                return data, self._compare(value, received) if compares else None
            except Exception as error:  # validators and serializers are application code
                errors.append(error)
        if changes := [error for error in errors[::-1] if isinstance(error, Change)]:
            raise min(changes, key=lambda change: change.is_fatal).prepend(name)
        with suppress(RecursionError, AttributeError):  # it contains itself, or is not valid
            self._explain(value, name)
        if isinstance(errors[0], msgspec.ValidationError):
            problem = f"{name} ({type(value).__name__}) does not match its annotation as JSON"
            raise ValueError(f"{problem}: {errors[0]}; convert it first, or correct the annotation")
        raise errors[0]

    def dump(self, value: object, name: str, checksum: str = "") -> bytes:
        """Return the JSON of a checkpoint. It carries the traits of the value, and `checksum`."""
        data, found = self.encode(value, name)
        return traits.attach(data, checksum, found)

    def load(self, body: bytes) -> Any:
        """Do the same as `decode`, and restore the traits that the checkpoint carries."""
        value = self.decode(body)
        if type(body) is TaskBody and not body.traits.startswith(_WITHOUT_VALUE):
            return traits.restore(value, traits.decode(body.traits).get("value"))
        return value

    def _explain(self, value: object, name: str) -> None:
        """Raise ValueError for a part that JSON cannot hold. The libraries report only effects."""
        try:
            self._compare(value, value)
        except Change as change:
            raise ValueError(change.prepend(name)) from None
        for path, part in list_parts(value, name):
            if loss := describe_loss(to_python(part)):
                raise ValueError(f"{path} {loss}")
            if (
                type(part) is bytes
                and needs_pydantic(self.kind)
                and "\ufffd" in part.decode(errors="replace")
            ):
                raise ValueError(f"{path} is not UTF-8 text; use `Base64Bytes`, or encode it first")
            try:
                _write(part)
            except TypeError:
                problem = f"has the class {type(part).__name__}, which has no JSON form"
                raise ValueError(f"{path} {problem}; {USE_AN_ID}") from None


find_converter = hints.cache_by_annotation(Converter)


def _dump(value: Any) -> object:
    """Replace a value that msgspec does not know. A model has the form of `Client.put(json=…)`."""
    return dump_model(value) if is_model(value) else _dump_as_if_alone(value)


def _dump_as_if_alone(value: Any) -> object:
    """Like `_dump`, but prefer the form that a model has as an argument of its own."""
    if not needs_pydantic(type(value)):
        return to_basic(value)
    converter = find_converter(type(value))
    with suppress(ValueError):
        return msgspec.Raw(converter.encode(value)[0])
    return msgspec.Raw(converter.encode(value, compares=False)[0])  # the caller names the change


_write = msgspec.json.Encoder(enc_hook=_dump).encode
_write_models_as_if_alone = msgspec.json.Encoder(enc_hook=_dump_as_if_alone).encode


class _StandIn(type):
    """A class that makes msgspec call `_load` for an annotation that it would reject."""

    original: Any
    #: The fields of each member of a union, or of the one class.
    members: dict[Any, dict[str, Any]]

    def __instancecheck__(cls, _: object) -> bool:
        return True


def _adapt(kind: Any) -> Any:
    """Replace the parts that msgspec lacks: most unions of classes, and classes with `Self`."""
    try:
        return msgspec.json.Decoder(kind).type
    except TypeError as error:
        members = hints.list_members(kind)
        if members != [kind] or list_field_types(kind):
            fields = {each: list_field_types(each) for each in members}
            return _StandIn("", (), {"original": kind, "members": fields})
        arguments = tuple(each if each is ... else _adapt(each) for each in get_args(kind))
        if not arguments:
            raise NoJsonForm(error) from None
        return hints.replace_arguments(kind, arguments)


def _load(kind: Any, value: Any) -> object:
    """Return decoded JSON as an instance of `kind`, which msgspec does not know."""
    if not isinstance(kind, _StandIn):
        return _convert(kind, value) if needs_pydantic(kind) else from_basic(kind, value, _convert)
    if kind.members.keys() != {kind.original}:
        return _load_union(kind.members, value)
    cls, fields = kind.original, kind.members[kind.original]
    parts = dict(zip(fields, value, strict=False) if isinstance(value, list) else value)
    return cls(**{name: _convert(fields[name], parts[name]) for name in fields if name in parts})


def _load_union(members: dict[Any, dict[str, Any]], value: Any) -> object:
    """Prefer the class with exactly the keys of the value, and then the types of JSON."""
    keys, errors = set(value if isinstance(value, dict) else ()), []

    def rank(kind: Any) -> tuple[float, bool, str]:
        distance = len(keys ^ members[kind].keys()) if members[kind] else 0.5
        return distance, kind is not type(value), repr(kind)

    for kind in sorted(members, key=rank):
        try:
            return _convert(kind, value)
        except Exception as error:  # `__post_init__` is application code
            errors.append(error)
    raise errors[0]


def _convert(kind: Any, value: object) -> Any:
    return find_converter(kind).decode(_write(value))
