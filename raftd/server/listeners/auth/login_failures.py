"""Delays after failed logins, which limit the rate at which clients can guess credentials."""

from collections import OrderedDict

from raftd.common.clock import Clock
from raftd.common.limits import MAX_LOGIN_RECORDS

#: Login throttling: the number of failures allowed per address, or per user and address, before
#: replies are delayed; the maximum delay in seconds (less than `HELLO_TIMEOUT_S`); and the time in
#: seconds without a failure after which the count is reset.
MAX_LOGIN_FAILURES = 3
LOGIN_MAX_DELAY_S = 4.0
LOGIN_FAILURE_RESET_S = 60.0

#: Delay in seconds after the first failure above MAX_LOGIN_FAILURES. It doubles with each further
#: failure.
_FIRST_WAIT_S = 0.1


class Failures:
    """Recent failed logins by source address, and by user and source address. Each failure
    increases the delay before the next attempt."""

    def __init__(self, clock: Clock) -> None:
        self._clock = clock
        #: The number of failures and the time of the last failure, ordered by that time.
        self._counts: OrderedDict[str, tuple[int, float]] = OrderedDict()

    def _find(self, key: str) -> tuple[int, float]:
        count, last_s = self._counts.get(key, (0, 0.0))
        is_recent = self._clock.seconds() - last_s < LOGIN_FAILURE_RESET_S
        return (count, last_s) if is_recent else (0, 0.0)

    def count(self, *keys: str) -> int:
        """Return the highest recent failure count among `keys`."""
        return max(self._find(key)[0] for key in keys)

    def wait_s(self, *keys: str) -> float:
        """Return the time in seconds until the next attempt is allowed."""
        found = [self._find(key) for key in keys]
        until_s = max(last_s + _delay_s(count) for count, last_s in found)
        return max(0.0, until_s - float(self._clock.seconds()))

    def failed(self, *keys: str) -> float:
        """Count a failure. Return the resulting delay in seconds."""
        for key in keys:
            count, _ = self._find(key)
            self._counts.pop(key, None)
            self._counts[key] = count + 1, self._clock.seconds()
        while len(self._counts) > MAX_LOGIN_RECORDS:
            self._counts.popitem(last=False)
        return _delay_s(self.count(*keys))

    def succeeded(self, source: str, user: str) -> None:
        """Reset a user's failure count at an address. Other users' failures still count."""
        user_count, _ = self._find(user)
        self._counts.pop(user, None)
        count, last_s = self._find(source)
        if count > user_count:
            self._counts[source] = count - user_count, last_s
        else:
            self._counts.pop(source, None)


def _delay_s(failures: int) -> float:
    excess = failures - MAX_LOGIN_FAILURES
    return min(LOGIN_MAX_DELAY_S, _FIRST_WAIT_S * 2.0 ** min(excess - 1, 16)) if excess > 0 else 0.0


def failure_keys(source: str, user: str) -> tuple[str, str]:
    """Return the failure counter keys for an address and for a user at that address."""
    return source, f"{user} at {source}"
