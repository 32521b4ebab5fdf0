"""Garbage collection without long pauses.

Reference counting frees almost all objects of a node. Python's collector is needed only for cycles,
but it stops the process while it visits every tracked object and the items of every container. In a
large queue, that can exceed an election timeout, and any client could trigger it. Therefore:

1. Jobs, their records and messages are structs with `gc=False`. The collector does not track them,
   so they trigger no collections, and each is 16 bytes smaller. It still visits the containers
   that hold them, and all tubes and sessions.
2. Automatic full collections are disabled. `CycleCollector` collects once a minute instead.
3. Objects that are likely to stay are excluded from later collections (`gc.freeze`): the modules at
   startup, and all objects after each collection while the queue is large. A collection then visits
   only the objects that are new. `Queue.items` estimates their number.
4. If the queue has grown substantially or was replaced by a snapshot, even that would take too
   long, so the new objects are frozen without a collection.
5. Deleted jobs hide the number of new jobs from `Queue.items`. A large queue is therefore also
   collected whenever it has received many jobs.
6. The young generations are collected by time, and at a higher threshold than Python's default.
7. While the queue is small, each collection returns the heap's free pages to the system. Otherwise,
   a node would keep the memory that it needed for its largest burst or longest outage.

In return, the collector finds no cycle that includes an untracked or a frozen object. The code must
break such cycles itself:

- A tube holds its ready jobs, and each job refers to its tube. `Queue.__del__` breaks these cycles
  when a queue is discarded. A running node first clears a replaced queue in steps
  (`jobs/snapshot/disposal.py`), which also separates tubes from their waiting sessions.
- Any other struct with `gc=False` must not be reachable from the objects that it refers to.
- A connection or an HTTP request can be frozen while it is open, so it drops its references when it
  ends (`tests/packages/server/listeners/runtime/test_garbage_collector.py`).

The child process that writes a snapshot disables the collector altogether (`snapshot_fork.py`).
"""

import gc
from collections.abc import Callable

from twisted.application import internet

from raftd.common.clock import Reactor
from raftd.common.system.memory import release_free_memory
from raftd.server.jobs.state import Queue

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
        else:
            release_free_memory()
        self._record(queue)

    def _record(self, queue: Queue) -> None:
        """Remember the state of the queue, without keeping a replaced queue in memory."""
        self._queue_id, self._items, self._total_jobs = id(queue), queue.items, queue.total_jobs
