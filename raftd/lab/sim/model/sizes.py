"""The sizes of the items of the reference model, in bytes."""

from typing import Any

from raftd.lab.sim.model import tracking

_LARGE_BODY = 512
JOURNAL_BYTES = 450

Model = Any  # avoids a circular import
Job = dict[str, Any]


def text_bytes(text: str) -> int:
    return len(text) * (1 if text.isascii() else 4)


def body_bytes(body: bytes) -> int:
    return len(body) if len(body) < _LARGE_BODY else 120


def large_bytes(body: bytes) -> int:
    return len(body) if len(body) >= _LARGE_BODY else 0


def link_key_text_bytes(link_keys: Any) -> int:
    return len(link_keys[0]) + text_bytes("".join(link_keys[1] + link_keys[2])) if link_keys else 0


def link_keys_bytes(link_keys: Any) -> int:
    return (
        220 + 60 * len(link_keys[1] + link_keys[2]) + link_key_text_bytes(link_keys)
        if link_keys
        else 0
    )


def traits_bytes(traits: bytes) -> int:
    return 120 + len(traits) if traits else 0


def lineage_bytes(lineage: list[Any]) -> int:
    return 50 * bool(lineage) + sum(10 + len(tube) + 8 * len(each) for _, tube, each in lineage)


def ancestors_bytes(ancestors: list[Any]) -> int:
    return 110 * bool(ancestors) + lineage_bytes(ancestors)


def details_bytes(headers: Any, time_limit_ms: int) -> int:
    size = 200 + 220 * len(headers) + tracking.count_header_bytes(headers)
    return size if headers or time_limit_ms else 0


def record_bytes(key: str, body: bytes) -> int:
    return 530 + len(key.encode()) + body_bytes(body)


def checkpoint_bytes(name: str, body: bytes) -> int:
    return 290 + text_bytes(name) + len(body)


def checkpoints_bytes(checkpoints: dict[str, Any]) -> int:
    return sum(checkpoint_bytes(name, row[2] + row[3]) for name, row in checkpoints.items())


def journal_bytes(job: Job) -> int:
    """Return the memory of the job's checkpoints and its last wait, or 0 if it has neither."""
    if not job["checkpoints"] and not job["awaits"]:
        return 0
    return JOURNAL_BYTES + text_bytes(job["awaits"]) + checkpoints_bytes(job["checkpoints"])


def count_error_bytes(errors: dict[int, str]) -> int:
    return sum(160 + text_bytes(text) for text in errors.values())


def count_failure_bytes(job: Job) -> int:
    """Return the memory of the job's failed attempts and its traceback."""
    if not job["failures"]:
        return 0
    size = 200 * (not job["headers"] and not job["time_limit"]) + text_bytes(job["traceback"])
    return size + sum(220 + text_bytes(by) + text_bytes(why) for _, by, why in job["failures"])


def find_records(model: Model) -> list[Job]:
    return [job for job in model.jobs.values() if "value" in job]


def lasting_key_bytes(tube: str, key: str) -> int:
    return 620 + len(tube) + text_bytes(key)


def extras_bytes(model: Model, id: int) -> int:
    """Return the memory of a result's kept steps and lineage."""
    if id not in model.result_extras:
        return 0
    steps, is_lasting, lineage = model.result_extras[id]
    size = (380 if steps or is_lasting else 150) + lineage_bytes(lineage)
    return size + sum(170 + text_bytes(name) + len(row[1] + row[2]) for name, row in steps.items())


def is_lasting_result(model: Model, id: int) -> bool:
    return id in model.result_extras and bool(model.result_extras[id][1])
