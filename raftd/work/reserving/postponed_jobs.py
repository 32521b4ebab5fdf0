"""The postponed jobs of a burst, and the decision whether to try them again.

A job is postponed if the successors that it puts when it is deleted lack room.
A burst retries its postponed jobs in *rounds*, and gives up after a round in which the same jobs
were postponed again. A round ends when no job is ready. Jobs with a short delay could prevent that
forever, so a job counts as *stuck* if it is postponed repeatedly while no other job ends.

This state must outlast a process that is replaced. All processes of a worker therefore append their
events to one *journal*, and derive their state from it.
"""

import os
from collections import Counter
from collections.abc import Iterable
from contextlib import suppress
from struct import Struct

from raftd.client import Client, JobInfo, Refused
from raftd.common.system.files import create_unnamed

#: An event is the id of a postponed job, `_NEW_ROUND` or `_PROGRESS`.
_EVENT = Struct("Q")
_NEW_ROUND = 0
_PROGRESS = 2**64 - 1
#: Number of postponements without progress after which a job is stuck.
_STUCK_COUNT = 2


def create_journal() -> int:
    """Return the descriptor of an empty journal. Call this before the first fork."""
    import fcntl  # Windows lacks this module

    journal = create_unnamed("raftd-burst")
    fcntl.fcntl(journal, fcntl.F_SETFL, os.O_APPEND)
    return journal


class PostponedJobs:
    """The current and the next round. Without a `journal`, they belong to this process alone."""

    def __init__(self, client: Client, journal: int | None) -> None:
        self._client = client
        self._journal = journal
        self._read_bytes = 0
        self._awaited: list[int] = []
        self._round: set[int] = set()
        self._next_round: set[int] = set()
        #: How often each job was postponed since the last progress.
        self._counts: Counter[int] = Counter()

    def add(self, id: int) -> None:
        self._record(id)

    def record_progress(self) -> None:
        """Record an event that can make room, so that no job is stuck."""
        self._read_journal()
        if self._counts:
            self._record(_PROGRESS)

    def is_stuck(self, id: int, running: Iterable[int]) -> bool:
        """Return whether a job is a stuck job, and all `running` jobs are postponed jobs too."""
        self._read_journal()
        return self._counts[id] >= _STUCK_COUNT and all(other in self._counts for other in running)

    def find_expected(self) -> JobInfo | None:
        """Return a job that is worth waiting for."""
        self._read_journal()
        while self._awaited or self._start_round():
            id = self._awaited[-1]
            with suppress(Refused):  # the user may not read the tube
                job = None if id in self._next_round else self._client.peek(id)
                if job is not None and job.state == "delayed":
                    return job
            self._awaited.pop()
        return None

    @property
    def _is_round_worthwhile(self) -> bool:
        return bool(self._next_round) and self._next_round != self._round

    def _start_round(self) -> bool:
        if self._is_round_worthwhile:
            self._record(_NEW_ROUND)
        return bool(self._awaited)

    def _record(self, event: int) -> None:
        if self._journal is None:
            self._apply(event)
        else:
            os.write(self._journal, _EVENT.pack(event))
            self._read_journal()

    def _read_journal(self) -> None:
        if self._journal is not None:
            size_bytes = os.fstat(self._journal).st_size - self._read_bytes
            data = os.pread(self._journal, size_bytes, self._read_bytes)
            self._read_bytes += len(data)
            for (event,) in _EVENT.iter_unpack(data):
                self._apply(event)

    def _apply(self, event: int) -> None:
        if event == _PROGRESS:
            self._counts.clear()
        elif event != _NEW_ROUND:
            self._next_round.add(event)
            self._counts[event] += 1
        elif self._is_round_worthwhile:  # two processes can start the same round
            self._round, self._next_round = self._next_round, set()
            self._awaited = sorted(self._round)
