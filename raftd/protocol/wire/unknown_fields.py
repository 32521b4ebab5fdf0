"""Stripping unknown fields from replies sent by newer nodes.

Structs that are stored in the log and in snapshots, such as policies, reject unknown fields, so
that an older node never applies only part of an entry. Replies contain some of these structs, and a
client can safely ignore fields that it does not know.
"""

from msgspec import inspect


def drop_unknown_fields(value: object, kind: inspect.Type) -> object:
    """Return `value` without the fields that the type `kind` does not have.

    `value` is the result of untyped decoding: nested lists and dictionaries. New struct fields are
    always appended.
    """
    match kind, value:
        case inspect.UnionType(types=kinds), _:
            for element in kinds:  # at most one struct has this tag
                value = drop_unknown_fields(value, element)
        case inspect.StructType(tag=tag, fields=fields), list() if tag in (None, *value[:1]):
            first = 0 if tag is None else 1
            types = (field.type for field in fields)
            return [*value[:first], *map(drop_unknown_fields, value[first:], types, strict=False)]
        case inspect.TupleType(item_types=kinds), list():
            return [*map(drop_unknown_fields, value, kinds, strict=False)]
        case inspect.ListType(item_type=item), list():
            return [drop_unknown_fields(element, item) for element in value]
        case inspect.DictType(value_type=item), dict():
            return {key: drop_unknown_fields(element, item) for key, element in value.items()}
    return value
