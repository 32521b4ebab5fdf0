"""Lineages: what an erasure needs to know of a job that has ended, or of a job's ancestors.

A lineage is a series of *sources*, each with the id, the tube and the digests of the headers of one
job. Children carry that of their ancestors. Results, keys and error samples also carry their own
job's, because they outlast it. One `bytes` object is smaller than any structure, and can be
searched for a digest without being decoded.
"""

import struct
from collections.abc import Iterator
from functools import lru_cache
from hashlib import blake2b
from itertools import islice
from typing import NamedTuple

from raftd.protocol.schema.operations import Headers, Put
from raftd.server.jobs.model.job import Job
from raftd.server.jobs.state import Queue

#: A job with more ancestors knows only its parent and the oldest of them.
MAX_ANCESTORS = 16
_DIGEST_BYTES = 8
#: The id, the length of the tube's name, and the number of headers.
_HEAD = struct.Struct(">QBB")


class Source(NamedTuple):
    """A job in a lineage. `end` is the offset of the next source."""

    id: int
    tube: str
    digests: bytes
    end: int


@lru_cache(1_024)
def digest(header: tuple[str, str]) -> bytes:
    """Return the digest of a header's exact value, and of its name in any case.

    Only ASCII letters are converted, because the case of others depends on the version of Python.
    """
    name, value = map(str.encode, header)
    return blake2b(name.lower() + b"\0" + value, digest_size=_DIGEST_BYTES).digest()


def encode(id: int, tube: str, headers: Headers) -> bytes:
    return b"".join((_HEAD.pack(id, len(tube), len(headers)), tube.encode(), *map(digest, headers)))


def decode(lineage: bytes) -> Iterator[Source]:
    end = 0
    while end < len(lineage):
        id, length, count = _HEAD.unpack_from(lineage, end)
        start = end + _HEAD.size + length
        end = start + count * _DIGEST_BYTES
        yield Source(id, lineage[start - length : start].decode(), lineage[start:end], end)


def find_tube(queue: Queue, job: Job) -> str:
    """Return the tube to which a job belongs. That of a dead letter is the one where it died."""
    return queue.policy_record(job).origin or job.tube.name


def of_job(queue: Queue, job: Job) -> bytes:
    """Return the lineage for something that a job leaves behind."""
    ancestors = queue.tracking.ancestors.get(job.id) or b""
    details = queue.tracking.details.get(job.id)
    if details is None or not details.headers or not queue.rules.keeps_lineages:
        return ancestors
    return ancestors + encode(job.id, find_tube(queue, job), details.headers)


def of_put(queue: Queue, put: Put, id: int) -> bytes:
    """Return the lineage for the idempotency key of a put, whose first job has this id."""
    own = encode(id, put.tube, put.headers) if put.headers else b""
    return find_ancestors(queue, put) + own


def find_ancestors(queue: Queue, put: Put) -> bytes:
    """Return the ancestors of the jobs of a put."""
    if not put.parent or not queue.rules.keeps_lineages:
        return b""
    if (parent := queue.jobs.get(put.parent)) is None:  # the sender is a sibling
        return queue.tracking.ancestors.get(put.running_job) or b""
    older, details = queue.tracking.ancestors.get(parent.id), queue.tracking.find_details(parent.id)
    return _extend(older or b"", parent.id, find_tube(queue, parent), details.headers)


@lru_cache(16)  # siblings share the result
def _extend(older: bytes, id: int, tube: str, headers: Headers) -> bytes:
    end = max((source.end for source in islice(decode(older), MAX_ANCESTORS - 1)), default=0)
    return older[:end] + encode(id, tube, headers)
