"""The tubes and unique keys of the store for results."""

from __future__ import annotations

from hashlib import blake2b

from raftd.limits import MAX_UNIQUE_KEY_LENGTH
from raftd.schema.tube_purposes import RESULT_TUBE_PREFIX, find_tube_of_key
from raftd.wire.tube_names import is_tube_name

#: The delay of the store's jobs: a hundred years.
NEVER_S = 100 * 365 * 86_400


def _digest(text: str) -> str:
    return blake2b(text.encode(), digest_size=20).hexdigest()


def to_tube(name: str) -> str:
    tube = RESULT_TUBE_PREFIX + name
    return tube if is_tube_name(tube) else RESULT_TUBE_PREFIX + _digest(name)


def to_nested_name(name: str, part: str) -> str:
    """Return the name of a store whose tube matches the grants for `results;NAME;*`."""
    nested = f"{name};{part}"
    return nested if is_tube_name(RESULT_TUBE_PREFIX + nested) else f"{name};{_digest(part)}"


def to_key_prefix(key: str) -> str:
    """Return the part of an idempotency key that ties it to a store. Derived keys keep it."""
    tube = find_tube_of_key(key)
    return tube and f"{tube}/"


def to_unique(key: str, kind: str = "value") -> str:
    """Return the unique key of the `value`, the `signal` or the `link` for a key."""
    unique = f"{kind} {key}"
    return unique if len(unique) <= MAX_UNIQUE_KEY_LENGTH else f"{kind}#{_digest(key)}"
