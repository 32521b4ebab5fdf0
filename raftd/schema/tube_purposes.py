"""The names of the tubes in which the framework brokers store data instead of work."""

from __future__ import annotations

from typing import Literal

#: The prefix of the tubes whose delayed jobs are the results of tasks.
RESULT_TUBE_PREFIX = "results;"
#: The prefix of the empty tubes that bind Kombu's queues to exchanges.
BINDING_TUBE_PREFIX = "kombu;"

#: The delay with which a unique job in a result tube is put to make it a value: a hundred years.
VALUE_DELAY_S = 100 * 365 * 86_400
#: Part of the keys and tubes in which Celery stores the state of a chord.
_CHORD = "chord-unlock-"

Purpose = Literal["jobs", "results", "bindings"]


def find_purpose(tube: str) -> Purpose:
    if tube.startswith(RESULT_TUBE_PREFIX):
        return "results"
    return "bindings" if tube.startswith(BINDING_TUBE_PREFIX) else "jobs"


def is_chord_tube(tube: str) -> bool:
    """Return whether `tube` holds the state of a single chord."""
    return tube.startswith(RESULT_TUBE_PREFIX) and _CHORD in tube


def find_tube_of_key(key: str) -> str:
    """Return the result tube that an idempotency key of the form `TUBE/…` names, or "".

    While that tube exists, the key is the last of its owner's kept data to be evicted.
    """
    return key.rpartition("/")[0] if key.startswith(RESULT_TUBE_PREFIX) else ""


def is_needed_by_chord(tube: str, key: str, body_bytes: int) -> bool:
    """Return whether to pin a value from a client that does not set `Put.is_pinned`.

    An empty value outside a chord's own tubes marks a chord that has ended.
    """
    return _CHORD in tube or (_CHORD in key and body_bytes > 0)
