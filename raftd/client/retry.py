"""Durations, and the delays between connection attempts."""

from datetime import timedelta
from random import Random

import msgspec

#: A number of seconds, or a timedelta.
Duration = float | timedelta


def to_seconds(duration: Duration) -> float:
    return duration.total_seconds() if isinstance(duration, timedelta) else duration


class Retry(msgspec.Struct, frozen=True):
    """Exponential backoff: delays grow by `factor` from `initial_s` to `longest_s` seconds.

    Each delay is reduced by a random fraction of up to `jitter` (0 to 1), so that clients of a
    failed node do not all reconnect at the same time. To retry a job, raise `raftd.work.Retry`.

    >>> retry = Retry(initial_s=0.1, jitter=0)
    >>> [retry.wait_s(failures, Random()) for failures in range(1, 8)]
    [0.1, 0.2, 0.4, 0.8, 1.6, 2.0, 2.0]
    """

    initial_s: Duration = 0.05
    factor: float = 2.0
    longest_s: Duration = 2.0
    jitter: float = 0.5

    def wait_s(self, failures: int, random: Random) -> float:
        """Return the delay after `failures` consecutive failures (at least 1)."""
        growth = self.factor ** (min(failures, 64) - 1)
        wait_s = min(to_seconds(self.longest_s), to_seconds(self.initial_s) * growth)
        return wait_s * (1 - self.jitter * random.random())
