"""The JSON schemas of the OpenAPI specification, in a form that suits code generators.

msgspec describes what a type accepts. Generators also need to know what a reply always contains,
and they misread some valid schemas:

- A property with a `default` becomes required, so defaults are stated in the description.
- An alternative that has only `required` matches any value, so it also lists its properties.
- An object without `additionalProperties` or `properties` becomes an empty object.
"""

from collections.abc import Iterable, Iterator
from typing import Any, get_args

import msgspec
from msgspec import UNSET, Struct

_Object = dict[str, Any]
_REF = "#/components/schemas/"
_BODIES = ("body", "base64", "json")
_RESULTS = ("result", "result_base64")
#: Fields that exclude each other, by the name of their type. None: all of them can be absent.
_ALTERNATIVES: dict[str, tuple[str | None, ...]] = {
    "NewJob": _BODIES,
    "Successor": _BODIES,
    "ScheduleDocument": (*_BODIES, None),
    "NewCheckpoint": ("json", "base64", "child", None),
    "Completion": (*_RESULTS, None),
    "Finish": (*_RESULTS, None),
    "FinishedJob": (*_RESULTS, None),
    "Reservation": ("body", "base64"),
    "Result": ("body", "base64"),
}


class Schemas:
    """The schemas of a document. msgspec generates them together, so that they share components.

    If a type has more required fields in replies than in requests, its component for replies has
    the suffix `Reply`.
    """

    def __init__(self) -> None:
        self._requests: list[tuple[object, _Object]] = []
        self._replies: list[tuple[object, _Object]] = []

    def add_request(self, kind: object) -> _Object:
        """Register a type and return a placeholder for its schema, which `generate` fills in."""
        self._requests.append((kind, {}))
        return self._requests[-1][1]

    def add_reply(self, kind: object) -> _Object:
        """Register the type of a reply, like `add_request`."""
        self._replies.append((kind, {}))
        return self._replies[-1][1]

    def generate(self) -> _Object:
        """Fill in all schemas. Return the components that they refer to."""
        requests, replies = _generate(self._requests), _generate(self._replies)
        for struct in _find_structs(kind for kind, _ in self._replies):
            if not struct.__struct_config__.omit_defaults:
                fields = msgspec.structs.fields(struct)
                present = [field.encode_name for field in fields if field.default is not UNSET]
                replies[struct.__name__]["required"] = present
        # Renaming a component changes the components that refer to it.
        while name := next((n for n in replies if requests.get(n, replies[n]) != replies[n]), ""):
            replies[f"{name}Reply"] = replies.pop(name) | {"title": f"{name}Reply"}
            for schema in _walk([*replies.values(), *(schema for _, schema in self._replies)]):
                if schema.get("$ref") == _REF + name:
                    schema["$ref"] += "Reply"
        return requests | replies


def _generate(placeholders: list[tuple[object, _Object]]) -> _Object:
    """Fill in the placeholders. Return the components that they refer to."""
    kinds = [kind for kind, _ in placeholders]
    generated, components = msgspec.json.schema_components(kinds, ref_template=_REF + "{name}")
    for schema in _walk([*generated, *components.values()]):
        if "default" in schema:
            default = msgspec.json.encode(schema.pop("default")).decode()
            schema["description"] = f"{schema.get('description', '')} Default: `{default}`.".strip()
        if schema.get("type") == "object" and "properties" not in schema:
            schema.setdefault("additionalProperties", True)
    for name in _ALTERNATIVES.keys() & components.keys():
        _add_alternatives(components[name], _ALTERNATIVES[name])
    for (_, placeholder), schema in zip(placeholders, generated, strict=True):
        placeholder.update(schema)
    return components


def _add_alternatives(schema: _Object, fields: tuple[str | None, ...]) -> None:
    """Allow only one of `fields` in an object."""
    absent = {field: False for field in fields if field}
    schema["oneOf"] = [
        {
            "type": "object",
            "properties": absent | ({field: schema["properties"][field]} if field else {}),
            "required": [field] if field else [],
        }
        for field in fields
    ]


def _walk(schemas: Iterable[object]) -> Iterator[_Object]:
    """Yield the schemas and all schemas in them."""
    for schema in schemas:
        if isinstance(schema, dict):
            yield schema
            yield from _walk(schema.get("properties", {}).values())
            yield from _walk([schema.get("items"), schema.get("additionalProperties")])
            yield from _walk([*schema.get("anyOf", ()), *schema.get("prefixItems", ())])


def _find_structs(kinds: Iterable[object]) -> set[type[Struct]]:
    """Return the structs that values of these types can contain."""
    found: set[type[Struct]] = set()
    pending = list(kinds)
    while pending:
        kind = pending.pop()
        pending += get_args(kind)
        if isinstance(kind, type) and issubclass(kind, Struct) and kind not in found:
            found.add(kind)
            pending += [field.type for field in msgspec.structs.fields(kind)]
    return found
