"""Serve more tubes than fit in one subscription.

With several subscriptions, each would need its own credit. The process would then hold more jobs
than it can run, they would all lose an attempt in a crash, and nothing would compare their
priorities. A process therefore keeps a single subscription, to its *active* tubes.

The process lists its tubes periodically, and exchanges those with ready jobs for active tubes. A
listing is a read, so it neither affects a job nor adds to the log. All tubes with jobs thus become
active, or take turns if there are more than 100. A tube that the user may not read could have jobs
at any time, so it always takes turns.

`ActiveTubes` decides, without a clock or I/O. `Rotation` lists the tubes.
"""

import threading
from collections.abc import Callable, Sequence
from contextlib import suppress
from itertools import islice

from raftd.client import Client, Jobs, internal
from raftd.client.calls import tubes as tube_calls
from raftd.client.errors import CONNECTION_ERRORS
from raftd.common.limits import MAX_SESSION_TUBES, MAX_TUBES_PER_REQUEST
from raftd.work.control import start_daemon
from raftd.work.options import REPORT_TIMEOUT_S, WorkOptions

#: Minimum time in seconds between two listings. It is longer if a tube is unreadable, because each
#: listing then changes the subscription, which adds to the log.
_INTERVAL_S = 0.25
_UNREADABLE_INTERVAL_S = 0.5
#: Minimum of that time for each tube, which limits the load that a process puts on its node.
_INTERVAL_PER_TUBE_S = 0.001
#: Maximum number of tubes with jobs that leave the subscription at a time. The busiest tubes stay.
_MAX_EXCHANGED = MAX_TUBES_PER_REQUEST // 2

#: Whether each tube has a ready job. The tubes that the user may not read are missing.
Listing = dict[str, bool]


def split_tubes(tubes: Sequence[str]) -> list[list[str]]:
    """Divide `tubes` evenly into as few parts as possible, each of which fits in a request."""
    count = -(-len(tubes) // MAX_TUBES_PER_REQUEST)
    return [list(tubes[start::count]) for start in range(count)]


def list_tubes(client: Client, tubes: Sequence[str]) -> Listing:
    """Read the state of `tubes`. Raises RaftdError."""
    listing: Listing = {}
    left, after = sorted(tubes), ""
    while left:
        after = max(after, left[0][:-1])  # skip the tubes of other applications
        page, last = internal.call(client, tube_calls.tubes(False, after, len(tubes)))
        listing |= {stats.tube: stats.ready > 0 and not stats.pause_left for stats in page}
        if last is None:
            break
        after = last
        left = [tube for tube in left if tube > after]
    return {tube: listing[tube] for tube in tubes if tube in listing}


class ActiveTubes:
    """The tubes of the subscription.

    An activated tube is *new* until it has had its turn, and is not exchanged while it has jobs. A
    limit or a priority can withhold its jobs, so it also stops being new after a round of all
    tubes, or if the subscription delivers nothing.
    """

    def __init__(self, tubes: Sequence[str]) -> None:
        #: The active tubes, the least recently used first, with the value of `_taken` until which
        #: each is new.
        self._active = dict.fromkeys(tubes[:MAX_TUBES_PER_REQUEST], MAX_TUBES_PER_REQUEST)
        #: The other tubes, in the order in which they have left the subscription.
        self._inactive = dict.fromkeys(tubes[MAX_TUBES_PER_REQUEST:])
        self._taken = 0

    def job_taken(self, tube: str) -> None:
        self._taken += 1
        if self._active.pop(tube, None) is not None:
            self._active[tube] = 0

    def select(self, listing: Listing, is_starved: bool) -> list[str]:
        """Activate the tubes that may have jobs, and return all active tubes, sorted.

        `is_starved` is whether the subscription has no job for a free slot.
        """
        if is_starved:
            self._active = dict.fromkeys(self._active, 0)
        waiting = [tube for tube in self._inactive if listing.get(tube, True)]
        empty = [tube for tube in self._active if not listing.get(tube, True)]
        served = [
            tube
            for tube, new_until in islice(self._active.items(), _MAX_EXCHANGED)
            if listing.get(tube, True) and new_until <= self._taken
        ]
        for tube, replaced in zip(waiting, empty + served, strict=False):
            del self._inactive[tube], self._active[replaced]
            self._inactive[replaced] = None
            self._active[tube] = self._taken + MAX_TUBES_PER_REQUEST
        return sorted(self._active)


class Rotation:
    """The active tubes of a process, and the listings of all its tubes.

    Further sessions subscribe to all tubes without credit. An inactive tube therefore does not
    expire, and is missing from a listing only if it is unreadable. Any thread can call the methods.
    """

    def __init__(self, options: WorkOptions, on_listing: Callable[[Listing], None]) -> None:
        self._tubes = options.tubes
        self._on_listing = on_listing
        self._lock = threading.Lock()
        self._active = ActiveTubes(options.tubes)
        self._stopped = threading.Event()
        self._errors: list[BaseException] = []
        self._clients: list[Client] = []
        self._watches: list[Jobs] = []
        for number, tubes in enumerate(split_tubes(options.tubes)):
            if number % (MAX_SESSION_TUBES // MAX_TUBES_PER_REQUEST) == 0:
                self._clients += [Client(options.url, name=options.name, timeout=REPORT_TIMEOUT_S)]
            self._watches.append(internal.watch(self._clients[-1], tubes))

    @property
    def has_sessions(self) -> bool:
        return not all(map(internal.is_closed, self._clients))

    def poll(self) -> None:
        """Raise the error that has ended the listings, if any."""
        if self._errors:
            raise self._errors[0]

    def job_taken(self, tube: str) -> None:
        with self._lock:
            self._active.job_taken(tube)

    def select(self, listing: Listing, is_starved: bool) -> list[str]:
        with self._lock:
            return self._active.select(listing, is_starved)

    def stop(self) -> None:
        """End the further sessions in the background."""
        if not self._stopped.is_set():
            self._stopped.set()
            for client in self._clients:
                start_daemon(client.close)

    def run(self) -> None:
        """Pass each listing to `on_listing`, until `stop` is called."""
        interval_s = _INTERVAL_S
        try:
            while not self._stopped.wait(interval_s):
                with suppress(*CONNECTION_ERRORS):
                    self._on_listing(listing := list_tubes(self._clients[0], self._tubes))
                    is_complete = len(listing) == len(self._tubes)
                    interval_s = max(
                        _INTERVAL_S if is_complete else _UNREADABLE_INTERVAL_S,
                        _INTERVAL_PER_TUBE_S * len(listing),
                    )
                    for watch in self._watches:
                        watch.get_nowait()  # raises if the user lacks the right to work
        except BaseException as error:  # without listings, the inactive tubes would not be served
            self._errors += [] if self._stopped.is_set() else [error]
