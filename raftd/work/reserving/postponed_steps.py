"""The steps of a burst that have lacked room. It awaits them in rounds, until one is in vain.

The rounds must outlast a process that is replaced. All processes of a worker therefore append their
events to one *journal*, and derive their state from it.
"""

from __future__ import annotations

import os
from contextlib import suppress
from struct import Struct

from raftd.client import Client, JobInfo, Refused
from raftd.system.files import create_unnamed

#: An event is the id of a postponed job, or `_NEW_ROUND`.
_EVENT = Struct("Q")
_NEW_ROUND = 0


def create_journal() -> int:
    """Return the descriptor of an empty journal. Call this before the first fork."""
    import fcntl  # Windows lacks this module

    journal = create_unnamed("raftd-burst")
    fcntl.fcntl(journal, fcntl.F_SETFL, os.O_APPEND)
    return journal


class PostponedSteps:
    """The current and the next round. Without a `journal`, they belong to this process alone."""

    def __init__(self, client: Client, journal: int | None) -> None:
        self._client = client
        self._journal = journal
        self._read_bytes = 0
        self._awaited: list[int] = []
        self._round: set[int] = set()
        self._next_round: set[int] = set()

    def add(self, id: int) -> None:
        self._record(id)

    def find_expected(self) -> JobInfo | None:
        """Return a step that is worth waiting for."""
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
        if event != _NEW_ROUND:
            self._next_round.add(event)
        elif self._is_round_worthwhile:  # two processes can start the same round
            self._round, self._next_round = self._next_round, set()
            self._awaited = sorted(self._round)
