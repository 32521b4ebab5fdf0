"""The errors of jobs, and the users for whom they count.

A failure cannot be rejected, so its error and traceback are *kept data*: the cluster evicts them
when it needs their space (`capacity/eviction.py`).
"""

from typing import NamedTuple

from raftd.server.jobs.capacity import sizes
from raftd.server.jobs.capacity.kept_data import Kept
from raftd.server.jobs.containers.side_tables import SideTable, SideTables
from raftd.server.jobs.tracking.job_details import DetailsTable


class ErrorTable(SideTable[str]):
    """The error from the last failed attempt of each job."""

    def measure(self, row: str) -> tuple[int, int]:
        return sizes.ERROR + sizes.text_bytes(row), 0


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

    def __init__(
        self, tables: SideTables, kept: Kept, errors: ErrorTable, details: DetailsTable
    ) -> None:
        super().__init__(tables, weight=0)
        self._kept, self._errors, self._details = kept, errors, details

    def recount(self, id: int, owner: str) -> None:
        """Count the job's error and failed attempts for `owner`, after they have changed."""
        error, row = self._errors.get(id), self._details.get(id)
        size_bytes, put_bytes = self._details.measure(row) if row is not None else (0, 0)
        self.discard(id)
        if error is not None or size_bytes != put_bytes:
            error_bytes = self._errors.measure(error)[0] if error is not None else 0
            self[id] = ErrorUse(owner, error_bytes, size_bytes - put_bytes)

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
