"""Waits for the end of jobs, without I/O.

A wait is a series of short requests. A node holds a limited number of requests per connection. The
waits beyond that limit poll, until an earlier wait ends and makes room.
"""

from collections import deque
from collections.abc import Callable, Iterator
from math import ceil, inf

import msgspec

from raftd.client.errors import RaftdError, TimedOut
from raftd.common.limits import MAX_WAITS
from raftd.protocol.wire import client as w

#: Seconds for which a node holds a request, and between the polls of a wait.
_SLICE_S = 3.0
#: Maximum number of pending polls, and of requests that the node holds.
_MAX_POLLS = 64
_MAX_HELD = MAX_WAITS - _MAX_POLLS
#: Seconds after its timeout for which a wait expects the node's last reply.
_LAST_REPLY_S = 1.0

_Done = Callable[[object], None]


class _Wait(msgspec.Struct, eq=False):
    job: w.Awaited
    #: Time at which the caller's timeout expires.
    until_s: float
    #: Time at which the wait fails if no node has replied.
    deadline_s: float
    done: _Done
    #: Time of the next poll.
    poll_s: float = -inf
    #: Whether a node has reported that the job has not ended.
    is_pending: bool = False


class PendingWaits:
    """The waits of a client. Each is identified by its callback."""

    def __init__(self) -> None:
        self.active: dict[_Done, _Wait] = {}
        # The following containers can include waits that are no longer active.
        self._due: deque[_Wait] = deque()  # to be sent as soon as possible
        self._idle: deque[_Wait] = deque()  # between two polls
        self._held: dict[int, _Wait] = {}  # by request id
        self._polls: dict[int, _Wait] = {}

    def add(self, job: w.Awaited, until_s: float, deadline_s: float, done: _Done) -> None:
        self.active[done] = wait = _Wait(job, until_s, deadline_s, done)
        self._due.append(wait)

    def remove(self) -> list[_Done]:
        """End all waits, and return their callbacks."""
        callbacks = list(self.active)
        self.active.clear()
        return callbacks

    def reconnected(self) -> None:
        """Repeat the requests that were sent on the previous connection."""
        self._due.extendleft(reversed([*self._held.values(), *self._polls.values()]))
        self._held.clear()
        self._polls.clear()

    def take_requests(self, new_id: Callable[[], int], now_s: float) -> Iterator[w.WaitRequest]:
        """Yield the requests to send now."""
        while True:
            has_room = len(self._held) < _MAX_HELD
            if has_room and (self._due or self._idle):
                wait = (self._due or self._idle).popleft()
            elif self._due and len(self._polls) < _MAX_POLLS:
                wait = self._due.popleft()
            else:
                return
            if wait.done in self.active:
                id = new_id()
                (self._held if has_room else self._polls)[id] = wait
                slice_s = max(0.0, min(_SLICE_S, wait.until_s - now_s)) if has_room else 0.0
                if isinstance(wait.job, tuple):
                    yield w.WaitRequest(id, 0, ceil(slice_s * 1000), wait.job[:2], wait.job[2])
                elif isinstance(step := wait.job, w.AwaitedStep):
                    yield w.WaitRequest(
                        id, step.job, ceil(slice_s * 1000), None, step.after, step.name
                    )
                else:
                    yield w.WaitRequest(id, step, ceil(slice_s * 1000))

    def reply_received(self, id: int, reply: object, now_s: float) -> bool:
        """Handle a reply. Return False if it does not belong to a wait."""
        was_held = id in self._held
        wait = (self._held if was_held else self._polls).pop(id, None)
        if wait is None:
            return False
        if wait.done not in self.active:
            return True
        is_pending = isinstance(reply, w.Waited) and reply.outcome == "pending"
        if not is_pending or now_s >= wait.until_s:
            del self.active[wait.done]
            wait.done(_timed_out(wait) if is_pending else reply)
            return True
        wait.is_pending = True
        wait.deadline_s = wait.until_s + _LAST_REPLY_S
        if was_held:
            self._due.appendleft(wait)
        else:
            wait.poll_s = min(now_s + _SLICE_S, wait.until_s)
            self._idle.append(wait)
        return True

    def tick(
        self, now_s: float, unreachable: Callable[[], RaftdError]
    ) -> Iterator[tuple[_Done, RaftdError]]:
        """Schedule the polls that are due. Yield the callbacks and errors of expired waits."""
        self._due.extend(wait for wait in self._idle if wait.poll_s <= now_s)
        self._idle = deque(wait for wait in self._idle if wait.poll_s > now_s)
        self._due = deque(wait for wait in self._due if wait.done in self.active)
        for wait in [wait for wait in self.active.values() if wait.deadline_s <= now_s]:
            del self.active[wait.done]
            yield wait.done, _timed_out(wait) if wait.is_pending else unreachable()


def _timed_out(wait: _Wait) -> TimedOut:
    return TimedOut(f"timed out waiting for job {wait.job} to end")
