"""Monitoring events, which are dropped during an outage.

A Celery worker sends events from its main loop. While that loop waits for the cluster, it neither
enforces time limits nor reads the results of its pool, and it then buries tasks that ended in time.
"""

from collections.abc import Callable

from raftd.client import Client, internal
from raftd.client.brokers.follow_ups import is_in_waiting_task
from raftd.client.brokers.support import celery_worker_started
from raftd.client.calls import tubes as tube_calls
from raftd.client.errors import CONNECTION_ERRORS

#: Seconds for which a worker's main loop waits for each reply. Elections are shorter.
_TIMEOUT_S = 3.0


class EventSender:
    """The sender of one channel's events."""

    def __init__(self) -> None:
        self._awaits_cluster = False

    def send(
        self, client: Client, publish: Callable[[float | None], None], timeout_s: float | None
    ) -> None:
        """Call `publish` with a timeout, unless the cluster is known to be unavailable."""
        if client.last_error or self._awaits_cluster:
            return
        if not celery_worker_started.is_set() or is_in_waiting_task():
            publish(timeout_s)
            return
        try:
            publish(_TIMEOUT_S)
        except CONNECTION_ERRORS:
            # The client stays connected to a node without a quorum, so only a read shows the end.
            self._awaits_cluster = True
            internal.submit(client, tube_calls.tubes(True, "", 1), self._read_ended)

    def _read_ended(self, reply: object) -> None:
        self._awaits_cluster = False
