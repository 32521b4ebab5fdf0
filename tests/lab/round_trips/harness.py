"""Real clients and listeners on a simulated cluster with a slow network and slow disks.

Only messages and fsyncs take time. Their durations differ in the last digits, so the duration of an
operation shows how many of each it has waited for. A timer would add a duration that fits none.
"""

import asyncio
import queue
import selectors
import threading
from collections import deque
from contextlib import contextmanager
from functools import partial
from math import ceil
from typing import NamedTuple

from raftd.client import AsyncClient, Client
from raftd.client.drivers.mailbox import Mailbox
from raftd.lab.sim.cluster import SimCluster
from raftd.lab.sim.environment.scheduler import US
from tests.packages.server.listeners.harness import Listeners
from tests.packages.server.node.harness import follower
from tests.support.paths import ROOT

_PEER_US, _CLIENT_US, _FSYNC_US = 1_000, 1_016, 2_001
_TICK_US = 50_000
_LIMIT_S = 5


class Counts(NamedTuple):
    """The log entries of an operation, and its sequential round trips and fsyncs."""

    entries: int
    client_trips: float
    peer_trips: float
    fsyncs: int


def read_counts(operation, role):
    """Return the counts that the manual states for an operation at the leader or a follower."""
    rows = (ROOT / "docs/start/performance.md").read_text().splitlines()
    (row,) = [row for row in rows if row.startswith(f"| {operation} |")]
    entries, fsyncs, client, at_leader, at_follower = map(float, row.split("|")[2:-1])
    return Counts(entries, client, at_leader if role == "leader" else at_follower, fsyncs)


class _SlowCluster(SimCluster):
    def disk_us(self, node):
        return _FSYNC_US


class SlowWorld:
    """Three nodes. Clients connect to `node`, which has the given role."""

    def __init__(self, role):
        self.role = role
        self.cluster = cluster = _SlowCluster(3)
        cluster.network.conditions.delay_us = (_PEER_US, _PEER_US)
        cluster.start()
        self.scheduler = cluster.scheduler
        self.listeners = Listeners(cluster=cluster)
        cluster.run(500)
        self.node = cluster.leader if role == "leader" else follower(cluster)
        #: Nothing connects to this address. It differs by node, because kombu caches connections.
        self.url = f"raftd://127.0.9.{self.node}:1"

    def connect(self, listener, on_data):
        """Delay the data of a listener in both directions. Return a function that sends to it."""
        after = partial(self.scheduler.after, _CLIENT_US)
        listener.transport.write = partial(after, on_data)
        listener.transport.writeSequence = lambda parts: after(on_data, b"".join(parts))
        return partial(after, listener.protocol.dataReceived)

    def run_until(self, is_done, timeout_s=_LIMIT_S):
        """Stop at the exact time at which `is_done` becomes true. Return False after a timeout."""
        end_us = self.scheduler.now_us + ceil(min(timeout_s, _LIMIT_S) * US)
        while not is_done():
            if not self.scheduler.step(end_us):
                assert timeout_s < _LIMIT_S, "the operation has not ended"
                return False
        return True

    @contextmanager
    def expect(self, operation):
        """Check that the block has the counts of a row in the manual."""
        self.cluster.run(150)  # longer than the timers for credit and for the seal
        log = self.cluster[self.cluster.leader].raft.log
        first_index, began_us = log.last_index, self.scheduler.now_us
        yield
        elapsed_us = self.scheduler.now_us - began_us
        client_hops, fsyncs = divmod(elapsed_us % _PEER_US, _CLIENT_US % _PEER_US)
        peer_hops = (elapsed_us - client_hops * _CLIENT_US - fsyncs * _FSYNC_US) // _PEER_US
        counts = Counts(log.last_index - first_index, client_hops / 2, peer_hops / 2, fsyncs)
        assert counts == read_counts(operation, self.role), f"{operation}: {elapsed_us} µs"


class _Queue:
    """A queue that runs the simulation while it is empty."""

    def __init__(self, world):
        self._world, self._items = world, deque()
        self.put = self._items.append

    def empty(self):
        return not self._items

    def get(self, timeout=_LIMIT_S):
        if not self._world.run_until(lambda: self._items, timeout):
            raise queue.Empty
        return self._items.popleft()


class SimClient(Client):
    """The blocking client without its thread."""

    def __init__(self, world, node=None):
        super().__init__(world.url)
        self._world, self._new_queue = world, partial(_Queue, world)
        self._lock, self._consumers, self._thread = threading.RLock(), set(), None
        self._mailbox = Mailbox(self._lock, lambda: None)
        self._send = world.connect(world.listeners.client(node or world.node), self._received)
        self.core.connected(self._now_s)
        self._tick()
        world.run_until(lambda: self.core.is_attached)

    def _start(self):
        pass

    @property
    def _now_s(self):
        return self._world.scheduler.seconds()

    def _flush(self):
        if data := self.core.output():
            self._send(data)

    def _received(self, data):
        assert self.core.received(data, self._now_s)
        self._flush()

    def _tick(self):
        assert self._invoke(self.core.tick)
        self._world.scheduler.after(_TICK_US, self._tick)

    def settle(self):
        """Wait for the replies to the calls in the background."""
        self._world.run_until(lambda: not self.core.expects_reply)


class SimAsyncClient(AsyncClient):
    """The asyncio client, for a `SimLoop`."""

    def __init__(self, world, *arguments, **options):
        super().__init__(*arguments, **options)
        self._world = world

    def _update_dials(self):
        if self._stream is None and not self.core.is_closed:
            listener = self._world.listeners.client(self._world.node)
            self.write = self._world.connect(listener, partial(self._data_received, self))
            self.abort, self.fileno = listener.hang_up, lambda: -1
            self._connection_made(None, self)


class SimLoop(asyncio.SelectorEventLoop):
    """An event loop that runs the simulation instead of sleeping."""

    def __init__(self, world):
        class Selector(selectors.DefaultSelector):
            def select(self, timeout=None):
                if timeout != 0:
                    world.scheduler.step(world.scheduler.now_us + ceil((timeout or 1) * US))
                return []

        super().__init__(Selector())
        self.time = world.scheduler.seconds
