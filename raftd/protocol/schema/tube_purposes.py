"""The names of the tubes in which the framework brokers store data instead of work."""

from hashlib import blake2b
from typing import Literal

from raftd.common.limits import MAX_UNIQUE_KEY_LENGTH

#: The prefix of the tubes whose delayed jobs are the results of tasks.
RESULT_TUBE_PREFIX = "results;"
#: The prefix of the empty tubes that bind Kombu's queues to exchanges.
BINDING_TUBE_PREFIX = "kombu;"

#: The delay with which a unique job in a result tube is put to make it a result record: a hundred
#: years.
RECORD_DELAY_S = 100 * 365 * 86_400

Purpose = Literal["jobs", "results", "bindings"]


def find_purpose(tube: str) -> Purpose:
    if tube.startswith(RESULT_TUBE_PREFIX):
        return "results"
    return "bindings" if tube.startswith(BINDING_TUBE_PREFIX) else "jobs"


def is_internal(tube: str) -> bool:
    """Return whether a framework uses the tube for its own data, remote control or events."""
    return find_purpose(tube) != "jobs" or tube.endswith(".pidbox") or tube.startswith("celeryev.")


def find_store(tube: str) -> str:
    """Return the tube `results;NAME`, for that tube and for the tubes `results;NAME;…`."""
    return ";".join(tube.split(";", 2)[:2])


def to_digest(text: str) -> str:
    """Return a replacement for a name that is too long or has invalid characters."""
    return blake2b(text.encode(), digest_size=20).hexdigest()


def to_unique(key: str, kind: str = "value") -> str:
    """Return the unique key of the `value`, the `signal` or the `link` for a client's key."""
    unique = f"{kind} {key}"
    return unique if len(unique) <= MAX_UNIQUE_KEY_LENGTH else f"{kind}#{to_digest(key)}"


def to_tombstone_key(set_name: str) -> str:
    """Return the key of the tombstone, which shows that a result set was dropped."""
    return f"dropped {set_name}"


def find_tube_of_key(key: str) -> str:
    """Return the result tube that an idempotency key of the form `TUBE/…` names, or "".

    While that tube exists, the key is the last of its owner's kept data to be evicted.
    """
    return key.rpartition("/")[0] if key.startswith(RESULT_TUBE_PREFIX) else ""


def describe_dropped_set(results: str, resource: str) -> str:
    """Return the error for `results` that were dropped for lack of "memory", "disk", or either."""
    lack = {"memory": "memory", "disk": "disk space"}.get(resource, "memory or disk space")
    return (
        f"{results} are gone: the cluster has dropped them for lack of {lack}; use fewer or "
        f"smaller results, or give the nodes more {lack} (see `raftd docs sizing limits`)"
    )
