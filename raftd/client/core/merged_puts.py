"""Merging of the puts that wait to be sent.

A node applies one put of many jobs ten times as fast as a put for each. The puts stay independent:
those of a rejected merged put are repeated one by one. To keep their order, nothing else is sent
until the merged put has its reply (`pending_requests.py`).
"""

from collections.abc import Iterable

from msgspec.structs import replace

from raftd.common.limits import MAX_JOBS_PER_PUT
from raftd.protocol.schema.operations import Operation, Put

#: Maximum size in bytes of the bodies and traits of a merged put.
_MAX_BYTES = 256 << 10


def take_run(operations: Iterable[Operation], max_job_bytes: int) -> list[Put]:
    """Return the first operations, as far as they are plain puts that differ only in their job."""
    run: list[Put] = []
    size_bytes, options = 0, None
    for put in operations:
        if type(put) is not Put or not _is_plain(put) or len(put.jobs[0].body) > max_job_bytes:
            break
        own_options = replace(put, jobs=[], traits=())
        options = options or own_options
        size_bytes += len(put.jobs[0].body) + sum(map(len, put.traits))
        if own_options != options or size_bytes > _MAX_BYTES or len(run) == MAX_JOBS_PER_PUT:
            break
        run.append(put)
    return run


def _is_plain(put: Put) -> bool:
    """Return whether a put creates exactly one ordinary job."""
    has_key = put.key or put.unique or put.link_keys
    return len(put.jobs) == 1 and not (has_key or put.copy_to or put.open_ms)


def merge(run: list[Put]) -> Put:
    traits = tuple(put.traits[0] if put.traits else b"" for put in run)
    return replace(run[0], jobs=[put.jobs[0] for put in run], traits=traits if any(traits) else ())
