"""Garbage collection without long pauses.

A full collection visits every object. With a million jobs it stops the process for half a second,
which is longer than an election timeout, and any client could trigger it. Automatic full
collections are therefore disabled. Instead, `CycleCollector` collects once a minute, unless the
queue has grown substantially. If the queue is large, it then excludes all existing objects from
later collections (`gc.freeze`), so that the next collection is short. For the same reason, it
collects earlier if many jobs of a large queue are new.

Frozen objects are still freed by reference counting, but cycles among them are never collected.
Client connections and the state of the queue must therefore not be part of a reference cycle once
they are discarded (`tests/server/runtime/test_garbage_collector.py`).
"""

from __future__ import annotations

import gc
from collections.abc import Callable

from twisted.application import internet

from raftd.common.clock import Reactor
from raftd.jobs.state import Queue

#: Seconds between collections.
_INTERVAL_S = 60.0
#: The number of queue items that a collection visits in less than 20 ms.
_SMALL_QUEUE_ITEMS = 50_000
#: The number of new objects that triggers a collection of the youngest generation. With Python's
#: default, a few dozen pending HTTP requests would trigger a collection. A collection of the next
#: generation visits ten times as many objects, so a higher value lengthens pauses.
_YOUNG_THRESHOLD = 2_000
#: Seconds between collections of the young generations. The threshold alone does not bound them:
#: freed objects count against it, and a page of 512 jobs counts as one object.
_YOUNG_INTERVAL_S = 0.2
#: The threshold that disables automatic full collections.
_DISABLED_THRESHOLD = 1 << 30


class CycleCollector(internet.TimerService):
    """A service that collects garbage once a minute. `get_queue` returns the node's queue."""

    def __init__(self, reactor: Reactor, get_queue: Callable[[], Queue]) -> None:
        super().__init__(_INTERVAL_S, self.collect)
        self.clock = self._reactor = reactor
        self._get_queue = get_queue
        self._collect_young_at_s = 0.0
        self._record(get_queue())

    def startService(self) -> None:
        _, second, _ = gc.get_threshold()
        gc.set_threshold(_YOUNG_THRESHOLD, second, _DISABLED_THRESHOLD)
        gc.collect()
        gc.freeze()
        super().startService()

    def collect_young(self) -> None:
        """Collect the young generations if that is due. Call this at each of the node's ticks."""
        if (now_s := self._reactor.seconds()) >= self._collect_young_at_s:
            self._collect_young_at_s = now_s + _YOUNG_INTERVAL_S
            gc.collect(1)
            queue = self._get_queue()
            if min(queue.total_jobs - self._total_jobs, queue.items) >= _SMALL_QUEUE_ITEMS:
                self.collect()

    def collect(self) -> None:
        queue = self._get_queue()
        # After a snapshot has replaced the queue, all of its objects are new.
        old_items = self._items if id(queue) == self._queue_id else 0
        if queue.items - old_items < _SMALL_QUEUE_ITEMS:
            gc.collect()
        if queue.items >= _SMALL_QUEUE_ITEMS:
            gc.freeze()
        self._record(queue)

    def _record(self, queue: Queue) -> None:
        """Remember the state of the queue, without keeping a replaced queue in memory."""
        self._queue_id, self._items, self._total_jobs = id(queue), queue.items, queue.total_jobs
