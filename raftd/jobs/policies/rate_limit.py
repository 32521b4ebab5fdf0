"""The rate limit of a tube (docs/reference/job-behavior.md)."""

from __future__ import annotations

from raftd.jobs.containers.timers import Kind
from raftd.jobs.model.tube import Tube
from raftd.jobs.state import Queue

_US_PER_MS = 1_000
#: `Policy.rate` is in thousandths of a job per second.
_RATE_UNIT_US = 1_000_000_000


def consume_rate_token(queue: Queue, tube: Tube) -> None:
    """Consume one of the tube's rate limit tokens for a new reservation.

    The limit is a token bucket that holds `burst` tokens and refills at `rate`. While the bucket is
    empty, reservations are blocked. `tube.bucket_full_us` is the time at which the bucket is full
    again.
    """
    policy = tube.policy
    assert policy is not None
    token_us = _RATE_UNIT_US // policy.rate
    tube.bucket_full_us = max(tube.bucket_full_us, queue.now_ms * _US_PER_MS) + token_us
    until_ms = (tube.bucket_full_us - (policy.burst - 1) * token_us) // _US_PER_MS
    if until_ms > queue.now_ms:
        clear_rate_limit(queue, tube)  # a timer may be pending, as reserve-job ignores the limit
        tube.limited_until_ms = until_ms
        queue.timers.add((until_ms, Kind.RATE, tube.name))


def clear_rate_limit(queue: Queue, tube: Tube) -> None:
    if tube.limited_until_ms:
        queue.timers.remove((tube.limited_until_ms, Kind.RATE, tube.name))
        tube.limited_until_ms = 0
