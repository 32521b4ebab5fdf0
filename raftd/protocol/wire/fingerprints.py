"""The fingerprint of a put, which shows whether an idempotency key is reused for other jobs.

The listeners compute it, so that the same put has the same fingerprint in every protocol. The
Python clients still send it, for older nodes. Their released versions compute the same digest, so
it must not change for the options that they know.
"""

from collections.abc import Sequence
from hashlib import blake2b

import msgspec

from raftd.protocol.schema import operations

_FINGERPRINT_BYTES = 16
#: Headers that can differ between the retries of a put.
_TRACE_HEADERS = ("traceparent", "tracestate", "baggage")


def compute_fingerprint(put: operations.Put, run_at_s: Sequence[float | None]) -> bytes:
    """Return a digest that is the same for each retry of a put.

    The tube's defaults must not be applied yet, because they can change. `run_at_s` has the Unix
    time from which each job's delay was computed, if any, because such a delay shrinks.
    """
    options: object = [put.tube, put.copy_to, put.ttl_ms] if put.copy_to or put.ttl_ms else put.tube
    headers = sorted([pair for pair in put.headers if pair[0] not in _TRACE_HEADERS])
    if headers or put.time_limit_ms:
        options = [options, headers, put.time_limit_ms]
    if put.group or put.parent or put.open_ms:
        options = [options, put.group, put.parent, put.open_ms > 0]
    jobs = [
        job if time_s is None else msgspec.structs.replace(job, delay_ms=time_s)
        for job, time_s in zip(put.jobs, run_at_s, strict=True)
    ]
    return blake2b(msgspec.msgpack.encode([options, jobs]), digest_size=_FINGERPRINT_BYTES).digest()
