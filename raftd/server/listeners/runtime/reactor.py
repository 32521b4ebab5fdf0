"""Twisted's reactor with extensions for a node's loop.

`call_soon` calls a function once pending input has been read, without the cost of a timer. Events
are passed to connections without a logging context, because raftd's log messages identify their
source. The reactor also measures how long it delays timers.

Thousands of clients can send, or disconnect, at the same moment. Their sockets (`ports.py`) are
served for a limited time in each iteration. The next poll reports the remaining events again, and
they are then served first. Those of TLS handshakes are served last, except for the oldest.
"""

import sys
from collections import deque
from collections.abc import Callable
from functools import partial

from twisted.internet.main import installReactor
from twisted.logger import Logger

from raftd.common.clock import Clock
from raftd.common.limits import CLIENT_BUDGET_MS
from raftd.common.system.reactor import SystemReactor
from raftd.server.listeners.runtime.ports import ClientSocket

#: The maximum number of polls, and their maximum total duration in seconds, before pending calls
#: run. Otherwise a flood of connects or disconnects could delay Raft ticks.
MAX_POLLS = 16
MAX_POLLS_S = 0.002
#: The minimum interval in seconds between readings of the CPU clock, each of which is a system
#: call.
_CPU_CLOCK_INTERVAL_S = 0.002

_Call = tuple[Callable[..., object], tuple[object, ...]]


class Pauses:
    """The longest timer delay (`longest_s`), and the most CPU time used during one delay
    (`longest_work_s`). Neither includes forks, unlike `longest_with_fork_s`.

    The clocks return seconds: elapsed time, CPU time without forks, and the duration of all forks.
    """

    def __init__(
        self,
        clock: Callable[[], float],
        cpu_clock: Callable[[], float],
        fork_clock: Callable[[], float],
    ) -> None:
        self.longest_s = 0.0
        self.longest_with_fork_s = 0.0
        self._fork_clock = fork_clock
        self._forked_s = fork_clock()
        self.longest_work_s = 0.0
        self._clock = clock
        self._cpu_clock = cpu_clock
        self._began_s = self._read_at_s = clock()
        self._cpu_s = cpu_clock()

    def begin(self) -> None:
        """Start measuring when a poll returns."""
        self._began_s = self._clock()

    def end(self) -> None:
        """Stop measuring after all due timers have run."""
        now_s = self._clock()
        if now_s - self._read_at_s < _CPU_CLOCK_INTERVAL_S:
            return
        pause_s, cpu_s, forked_s = now_s - self._began_s, self._cpu_clock(), self._fork_clock()
        if fork_s := forked_s - self._forked_s:
            self.longest_with_fork_s = max(self.longest_with_fork_s, pause_s, fork_s)
            pause_s -= fork_s
        if pause_s > self.longest_work_s:
            self.longest_s = max(self.longest_s, pause_s)
            self.longest_work_s = max(self.longest_work_s, min(pause_s, cpu_s - self._cpu_s))
        self._read_at_s, self._cpu_s, self._forked_s = now_s, cpu_s, forked_s


class IterationReactor(SystemReactor):
    _log = Logger("raftd")

    def __init__(self) -> None:
        super().__init__()
        self._call_soon: deque[_Call] = deque()
        self._call_last: deque[_Call] = deque()
        #: The descriptors of the clients that have missed their turn, and their places in line.
        self._postponed: dict[int, int] = {}
        #: The measured pauses, or None if they are not measured.
        self.pauses: Pauses | None = None

    def call_soon(self, call: Callable[..., object], *arguments: object) -> None:
        """Call a function once no socket is readable, or at the latest after MAX_POLLS polls or
        MAX_POLLS_S seconds.

        After a reply, clients send their next commands in quick succession. Handling these commands
        as one batch costs little more than handling the first alone. Functions scheduled from a
        callback run after the next poll.
        """
        self._call_soon.append((call, arguments))

    def call_last(self, call: Callable[..., object], *arguments: object) -> None:
        """Call a function after the pending `call_soon` callbacks, before polling again."""
        self._call_last.append((call, arguments))

    def timeout(self) -> float | None:
        return 0 if self._call_soon or self._call_last else super().timeout()

    def doIteration(self, delay: float | None) -> None:
        if self.pauses is not None:
            self.pauses.end()
        selectables, poll = self._selectables, self.wait_for_events
        events = poll(-1 if delay is None else delay, len(selectables))
        if self.pauses is not None:
            self.pauses.begin()
        polls, until_s = 1, 0.0
        clients_until_s = self.seconds() + CLIENT_BUDGET_MS / 1000
        while events:
            self._handle_events(events, clients_until_s)
            if not self._call_soon or polls == MAX_POLLS or self._postponed:
                break
            now_s = self.seconds()
            until_s = until_s or now_s + MAX_POLLS_S
            if now_s >= until_s:
                break
            events, polls = poll(0, len(selectables)), polls + 1
        if self._call_soon:
            self._run_calls(self._call_soon)
        if self._call_last:
            self._run_calls(self._call_last)

    def _handle_events(self, events: list[tuple[int, int]], clients_until_s: float) -> None:
        if places := self._postponed:
            events.sort(key=lambda event: places.get(event[0], len(places)))
            self._postponed = {}
        selectables, seconds, has_handshake = self._selectables, self.seconds, False
        for descriptor, event in events:
            if (selectable := selectables.get(descriptor)) is None:
                continue  # an earlier event has closed it
            if seconds() < clients_until_s or not isinstance(selectable, ClientSocket):
                self._doReadOrWrite(selectable, descriptor, event)
                continue
            is_last = selectable.is_shaking_hands and has_handshake
            has_handshake |= selectable.is_shaking_hands
            self._postponed[descriptor] = len(self._postponed) + is_last * len(events)

    def _run_calls(self, calls: deque[_Call]) -> None:
        for _ in range(len(calls)):
            call, arguments = calls.popleft()
            try:
                call(*arguments)
            except Exception:  # as with Twisted's timers, the other calls must still run
                self._log.failure("internal error; the process is still running")


def install() -> None:
    """Install this reactor, unless another one was chosen, for example with `twistd --reactor`."""
    if "twisted.internet.reactor" not in sys.modules:
        installReactor(IterationReactor())


def find_call_soon(reactor: Clock) -> Callable[..., object]:
    """Return `reactor.call_soon`, or an equivalent function for other reactors."""
    if isinstance(reactor, IterationReactor):
        return reactor.call_soon
    return partial(reactor.callLater, 0)
