"""The names of the tubes and result sets of the store for results."""

from raftd.common.limits import MAX_SET_NAME_LENGTH
from raftd.protocol.schema.tube_purposes import RESULT_TUBE_PREFIX, find_tube_of_key, to_digest
from raftd.protocol.wire.tube_names import is_tube_name


def to_tube(name: str) -> str:
    tube = RESULT_TUBE_PREFIX + name
    return tube if is_tube_name(tube) else RESULT_TUBE_PREFIX + to_digest(name)


def to_nested_name(name: str, part: str) -> str:
    """Return the name of a store whose tube matches the grants for `results;NAME;*`."""
    nested = f"{name};{part}"
    return nested if is_tube_name(RESULT_TUBE_PREFIX + nested) else f"{name};{to_digest(part)}"


def to_set_name(name: str) -> str:
    return name if len(name) <= MAX_SET_NAME_LENGTH else to_digest(name)


def to_key_prefix(key: str) -> str:
    """Return the part of an idempotency key that ties it to a store. Derived keys keep it."""
    tube = find_tube_of_key(key)
    return tube and f"{tube}/"
