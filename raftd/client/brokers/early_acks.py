"""A warning for workers that acknowledge a task before it runs.

The cluster then considers the job done, so its tube's order and concurrency limits have no effect.
"""

import logging
from math import inf
from time import monotonic

from raftd.client.brokers.policy_reader import request_policy
from raftd.client.drivers.base import Driver
from raftd.protocol.wire.policy_document import PolicyDocument

log = logging.getLogger("raftd.client")

#: Minimum time in seconds between two reads of a tube's policy.
_CHECK_INTERVAL_S = 60
_LIMITS = ("ordered", "concurrency", "group_concurrency")


class EarlyAckWarning:
    """A warning that is logged once for each tube. `remedy` names the framework's setting."""

    def __init__(self, remedy: str) -> None:
        self._remedy = remedy
        self._next_check_s: dict[str, float] = {}

    def check(self, client: Driver, tube: str) -> None:
        """Read the policy of a tube in the background, and warn if it has a limit."""
        if monotonic() < self._next_check_s.get(tube, -inf):
            return
        self._next_check_s[tube] = monotonic() + _CHECK_INTERVAL_S

        def policy_received(policy: PolicyDocument | None) -> None:
            if limits := [name for name in _LIMITS if policy and getattr(policy, name)]:
                self._next_check_s[tube] = inf
                log.warning(
                    "the policy of tube %s (%s) does not apply to tasks that are acknowledged "
                    "before they run; %s",
                    *(tube, ", ".join(limits), self._remedy),
                )

        request_policy(client, tube, policy_received)
