"""The translation between result records and the puts with which older clients store them.

Older clients lack `StoreResultRecord`. They store a framework's result as a unique job with a delay
of a hundred years, in a tube `results;…`. Beside it, they keep two more jobs: a *signal*, whose
removal wakes the readers, and a *link* with the id of the task's job. This is the only module of
the state machine that depends on the conventions of a framework.
"""

import re

from raftd.protocol.schema.operations import NewJob, Put, StoreResultRecord, Unique
from raftd.protocol.schema.tube_purposes import RECORD_DELAY_S, RESULT_TUBE_PREFIX, to_unique

#: The start of the name under which Celery stores the state of a chord.
_CHORD = "chord-unlock-"
#: That name, in the key `value NAME size` or in the tube `results;celery;NAME;added`.
_CHORD_NAME = re.compile(f"{_CHORD}[^ ;]*")


def is_result_record(put: Put) -> bool:
    """Return whether a put with a unique key stores a framework's result instead of a real job.

    Such a put goes to a result tube, and has a delay of at least a hundred years.
    """
    return (
        put.tube.startswith(RESULT_TUBE_PREFIX) and put.jobs[0].delay_ms >= RECORD_DELAY_S * 1_000
    )


def is_cleared_routinely(tube: str) -> bool:
    """Return whether `tube` belongs to a Celery chord, which clears it when it ends.

    Such clears are too frequent for the audit log.
    """
    return tube.startswith(RESULT_TUBE_PREFIX) and _CHORD in tube


def is_needed_by_chord(tube: str, key: str, body_bytes: int) -> bool:
    """Return whether the tube or key of a stored result shows that a running Celery chord needs it.

    This is for older clients, which cannot mark a result as needed. Return True if `tube` contains
    "chord-unlock-", or if `key` does and the body is not empty. An empty record under such a key
    only means that the chord has ended.
    """
    return _CHORD in tube or (_CHORD in key and body_bytes > 0)


def is_pinned(put: Put, key: str) -> bool:
    """Return whether the framework's result that `put` stores must not be evicted individually.

    Return `put.is_pinned` if the client has set it. Otherwise, return whether the tube or `key`,
    the put's unique key, shows that a running Celery chord needs the result.
    """
    if put.is_pinned is not None:
        return put.is_pinned
    return is_needed_by_chord(put.tube, key, len(put.jobs[0].body))


def find_set_name(tube: str, key: str) -> str:
    """Return the name of the Celery chord in a result record's tube or key, or "" if there is none.

    The records with the same name form a result set, and are evicted together.
    """
    found = _CHORD_NAME.search(tube) or _CHORD_NAME.search(key)
    return found[0] if found else ""


def to_store_operation(put: Put, unique: Unique) -> StoreResultRecord:
    """Convert the put with which an older client stores a result to a `StoreResultRecord`.

    `unique` is the put's unique key. It becomes the key of the result, which overwrites an existing
    one only if `unique.replaces`. The result is marked as final, unless the client has pinned the
    put or a running Celery chord needs it (`is_pinned`). In that case, it belongs to the chord that
    its tube or key names, if any, and is evicted only with that chord's other results.
    """
    tube, key, is_final = put.tube, unique.key, not is_pinned(put, unique.key)
    set_name = "" if is_final else find_set_name(tube, key)
    if_absent = not unique.replaces
    return StoreResultRecord(tube, key, put.jobs[0].body, put.ttl_ms, if_absent, is_final, set_name)


def to_put(record: StoreResultRecord) -> Put:
    """Convert a request that stores a framework's result to the put that an older client sends.

    That put has one unique job with a delay of a hundred years.
    """
    job = NewJob(0, RECORD_DELAY_S * 1_000, 0, record.body)
    unique = Unique(record.key, replaces=not record.if_absent)
    return Put(record.tube, [job], unique=unique, ttl_ms=record.ttl_ms)


def find_outdated_keys(record: StoreResultRecord) -> list[str]:
    """Return the keys of the helper records to delete when a task's result `record` is stored.

    Older clients keep two such records for a task. The key of the `signal` record is always
    returned: its deletion wakes the clients that wait for the result. The key of the `link` record,
    which has the id of the task's job, is returned only if the result is final. The records need
    not exist. The list is empty unless the key of `record` starts with "value " or "value#".
    """
    kinds = ("signal", "link") if record.is_final else ("signal",)
    prefix, name = record.key[: len("value ")], record.key[len("value ") :]
    if prefix == "value#":
        return [f"{kind}#{name}" for kind in kinds]
    return [to_unique(name, kind) for kind in kinds] if prefix == "value " else []
