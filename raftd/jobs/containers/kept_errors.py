"""The owners of the errors and tracebacks of jobs, which are kept data since feature level 10."""

from __future__ import annotations

from typing import NamedTuple

from raftd.jobs.capacity import sizes
from raftd.jobs.capacity.kept_data import Kept
from raftd.jobs.containers.side_tables import SideTable, SideTables


class ErrorUse(NamedTuple):
    """The memory of a job's last error, and of its traceback with its failed attempts.

    `owner` is the user whose attempt has failed last.
    """

    owner: str
    error_bytes: int
    traceback_bytes: int

    def list_items(self) -> list[tuple[str, int]]:
        """Return the kind and the whole size of each part that the job has."""
        parts = ("error", self.error_bytes), ("traceback", self.traceback_bytes)
        return [(kind, sizes.ERROR_USE + size_bytes) for kind, size_bytes in parts if size_bytes]


class KeptErrors(SideTable[ErrorUse]):
    """The jobs that have an error or failed attempts."""

    def __init__(self, tables: SideTables, kept: Kept) -> None:
        super().__init__(tables, weight=0)
        self._kept = kept

    def measure(self, row: ErrorUse) -> tuple[int, int]:
        return sizes.ERROR_USE * len(row.list_items()), 0

    def __setitem__(self, id: int, row: ErrorUse) -> None:
        super().__setitem__(id, row)
        for kind, size_bytes in row.list_items():
            self._kept.add(self._kept.errors, row.owner, kind, id, size_bytes)

    def discard(self, id: int) -> ErrorUse | None:
        row = super().discard(id)
        if row is not None:
            for kind, size_bytes in row.list_items():
                self._kept.remove(self._kept.errors, row.owner, kind, id, size_bytes)
        return row
