"""YAML parsing with the YAML 1.2 core schema and merge keys (`<<`).

The type of an unquoted value depends on its field: in a string field, `1.10` and `off` are strings.
As in YAML 1.1, boolean fields also accept `yes`, `no`, `on` and `off`, and number fields accept
underscores.
"""

import re
from typing import Any

import yaml
from msgspec import inspect

from raftd.common.errors import ConfigError
from raftd.common.textfile import TextFileError, read_text

_NULL = {"", "~", "null", "Null", "NULL"}
_BOOLEANS = {
    **dict.fromkeys(("true", "True", "TRUE"), True),
    **dict.fromkeys(("false", "False", "FALSE"), False),
}
_YAML_1_1_BOOLEANS = {"yes": True, "on": True, "no": False, "off": False}
_WHOLE_NUMBER = re.compile(r"[-+]?[0-9]{1,100}", re.ASCII)
_OTHER_BASE = re.compile(r"0o[0-7]{1,100}|0x[0-9a-fA-F]{1,100}")
_NUMBER = re.compile(r"[-+]?(\.[0-9]+|[0-9]+(\.[0-9]*)?)([eE][-+]?[0-9]+)?", re.ASCII)
_SPECIAL_NUMBER = re.compile(r"[-+]?\.(inf|Inf|INF)|\.(nan|NaN|NAN)")
#: NUL and surrogates, which escape sequences can produce but paths and UTF-8 cannot contain.
_INVALID_CHARACTER = re.compile(r"[\0\ud800-\udfff]")
_ESCAPE_ADVICE = "use single quotes for text with backslashes"
#: Maximum nesting depth. PyYAML takes time in proportion to the depth for each token, and the
#: files that raftd reads need only a few levels.
_MAX_DEPTH = 20
_TAG = "tag:yaml.org,2002:"
_NO_TAG = "?"
_PLAIN_TAGS = {f"{_TAG}{name}" for name in ("null", "bool", "int", "float")}
_TEXT = (inspect.StrType, inspect.LiteralType, inspect.EnumType)
_NUMBERS = (inspect.IntType, inspect.FloatType)


class UnquotedScalar(str):
    """An unquoted value. Its type depends on the field: see `convert_scalars`."""

    __slots__ = ()


class _Loader(yaml.BaseLoader):  # type: ignore[misc]  # PyYAML has no types
    """YAML reader that distinguishes values without a tag from values with `!!str`."""

    DEFAULT_SCALAR_TAG = _NO_TAG

    def fetch_more_tokens(self) -> None:
        """Scan the next token. Raises RecursionError if it is nested too deeply."""
        if len(self.indents) + self.flow_level > _MAX_DEPTH:
            raise RecursionError
        super().fetch_more_tokens()


def read_yaml(path: str) -> object:
    """Read a YAML file. Unquoted values are `UnquotedScalar`. Raises ConfigError."""
    try:
        return parse_yaml(read_text(path))
    except OSError as error:
        raise ConfigError(f"{path}: {error.strerror}") from None
    except TextFileError as error:
        raise ConfigError(str(error)) from None
    except ValueError as error:
        raise ConfigError(f"{path}: invalid YAML: {error}") from None


def parse_yaml(text: str) -> object:
    """Parse a YAML document. Unquoted values are `UnquotedScalar`. Raises ValueError."""
    try:
        node = _compose(text)
        return _construct(node, {}) if node is not None else UnquotedScalar()
    except yaml.YAMLError as error:
        problem = " ".join(str(error).replace(' in "<unicode string>",', " at").split())
        lines = [str(number) for number, line in enumerate(text.split("\n"), 1) if "\xa0" in line]
        spaces = f"; found non-breaking spaces on line {', '.join(lines[:3])}" if lines else ""
        raise ValueError(f"{problem}{spaces}") from None
    except RecursionError:
        raise ValueError(
            f"the document is nested too deeply: the maximum is {_MAX_DEPTH} levels"
        ) from None


def _compose(text: str) -> yaml.Node | None:
    """Return the root node of a YAML document, or None if it is empty."""
    try:
        return yaml.compose(text, _Loader)
    except OverflowError, ValueError:  # PyYAML passes escape sequences to chr() unchecked
        raise ValueError(f"an escape sequence is out of range: {_ESCAPE_ADVICE}") from None


def _construct(node: yaml.Node, cache: dict[yaml.Node, object]) -> object:
    """Return the value of a YAML node. `cache` lets aliases reuse already constructed values."""
    if node not in cache:
        line = node.start_mark.line + 1
        if isinstance(node, yaml.ScalarNode):
            _check_characters(node)
            is_plain = node.style is None and node.tag == _NO_TAG
            if node.tag not in {_NO_TAG, f"{_TAG}str", *_PLAIN_TAGS}:
                raise ValueError(f"unknown tag {node.tag!r}, near line {line}")
            is_plain = is_plain or node.tag in _PLAIN_TAGS
            cache[node] = UnquotedScalar(node.value) if is_plain else node.value
        elif isinstance(node, yaml.SequenceNode):
            cache[node] = [_construct(item, cache) for item in node.value]
        else:
            cache[node] = _construct_mapping(node, cache, line)
    return cache[node]


def _check_characters(node: yaml.ScalarNode) -> None:
    """Raise ValueError if a scalar node contains an invalid character."""
    if match := _INVALID_CHARACTER.search(node.value):
        line = node.start_mark.line + 1
        raise ValueError(f"invalid character {match[0]!r}, near line {line}: {_ESCAPE_ADVICE}")


def _construct_mapping(
    node: yaml.MappingNode, cache: dict[yaml.Node, object], line: int
) -> dict[str, object]:
    """Return the value of a mapping node. Keys are always strings."""
    mapping: dict[str, object] = {}
    merged: dict[str, object] | None = None
    for key, value in node.value:
        if not isinstance(key, yaml.ScalarNode):
            raise ValueError(f"keys must be strings, near line {line}")
        _check_characters(key)
        key_line = key.start_mark.line + 1
        is_merge = key.value == "<<" and key.style is None
        is_duplicate = merged is not None if is_merge else key.value in mapping
        if is_duplicate:
            raise ValueError(f"duplicate key {key.value!r}, near line {key_line}")
        if is_merge:
            merged = _merge(_construct(value, cache), key_line)
        else:
            mapping[key.value] = _construct(value, cache)
    return (merged or {}) | mapping


def _merge(value: object, line: int) -> dict[str, object]:
    """Return the entries that a merge key adds. In a list, the first mapping takes precedence."""
    merged: dict[str, object] = {}
    for source in reversed(value) if isinstance(value, list) else [value]:
        if not isinstance(source, dict):
            raise ValueError(f"<< requires a mapping or a list of mappings, near line {line}")
        merged |= source
    return merged


def convert_scalars(value: object, kind: Any) -> object:
    """Convert each `UnquotedScalar` in `value` to its field's type in `kind`, a msgspec type."""
    return _convert_to_type(value, inspect.type_info(kind))


def _convert_to_type(value: object, kind: inspect.Type) -> object:
    if isinstance(kind, inspect.Metadata):
        kind = kind.type
    kinds = kind.types if isinstance(kind, inspect.UnionType) else (kind,)
    kinds = tuple(item.type if isinstance(item, inspect.Metadata) else item for item in kinds)
    if isinstance(value, UnquotedScalar):
        return _convert_scalar(value, kinds)
    for item in kinds:
        if isinstance(value, dict) and isinstance(item, inspect.StructType):
            types = {field.encode_name: field.type for field in item.fields}
            return {
                name: _convert_to_type(part, types.get(name, inspect.AnyType()))
                for name, part in value.items()
            }
        if isinstance(value, dict) and isinstance(item, inspect.DictType):
            has_numbers = isinstance(item.key_type, inspect.IntType)
            keys = [resolve(key) if has_numbers and isinstance(key, str) else key for key in value]
            parts = [_convert_to_type(part, item.value_type) for part in value.values()]
            return dict(zip(keys, parts, strict=True))
        if isinstance(value, list) and isinstance(item, (inspect.ListType, inspect.VarTupleType)):
            return [_convert_to_type(part, item.item_type) for part in value]
    return value


def _convert_scalar(text: UnquotedScalar, kinds: tuple[inspect.Type, ...]) -> object:
    value = resolve(text)
    if any(isinstance(kind, inspect.AnyType) for kind in kinds):
        return text
    if value is None:
        return None
    if any(isinstance(kind, _TEXT) for kind in kinds):
        return str(text)
    if any(isinstance(kind, inspect.BoolType) for kind in kinds):
        return _YAML_1_1_BOOLEANS.get(text.lower(), value)
    if any(isinstance(kind, _NUMBERS) for kind in kinds) and text[:1].isdigit():
        number = resolve(text.replace("_", ""))
        return value if isinstance(number, str) else number
    return value


def resolve(text: str) -> object:
    """Return the value of unquoted text according to the core schema."""
    if text in _NULL:
        return None
    if text in _BOOLEANS:
        return _BOOLEANS[text]
    if _WHOLE_NUMBER.fullmatch(text):
        return int(text)
    if _OTHER_BASE.fullmatch(text):
        return int(text, 0)
    if _NUMBER.fullmatch(text) or _SPECIAL_NUMBER.fullmatch(text):
        return float(text.lower().replace(".inf", "inf").replace(".nan", "nan"))
    return str(text)


class _Dumper(yaml.SafeDumper):  # type: ignore[misc]  # PyYAML has no types
    """YAML writer that quotes strings that YAML 1.1 or 1.2 would read as another type."""


_Dumper.add_implicit_resolver(
    f"{_TAG}float", re.compile(rf"({_OTHER_BASE.pattern}|{_NUMBER.pattern})$"), [*"-+.0123456789"]
)


def to_yaml(value: object) -> str:
    """Return the value as a single line of YAML."""
    text: str = yaml.dump(value, Dumper=_Dumper, default_flow_style=True, width=10_000)
    return text.removesuffix("\n").removesuffix("\n...")
