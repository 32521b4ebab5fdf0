"""The notices of jobs (`Put.notices`), which report that a result may never be stored.

A job can stop in the middle of any transition, so its notices are stored at the end of the entry
(`capacity/framework_results.py`).
"""

from __future__ import annotations

from raftd.jobs.capacity import sizes
from raftd.jobs.containers.side_tables import OptionTable, SideTables
from raftd.jobs.containers.text_size import text_bytes
from raftd.schema.operations import Notices, Put


class NoticesTable(OptionTable[Notices]):
    """The notices of the jobs that have any."""

    def __init__(self, tables: SideTables) -> None:
        super().__init__(tables)
        #: The notices to store, by job id. Empty between entries.
        self.due: dict[int, Notices] = {}

    def to_row(self, put: Put) -> Notices | None:
        return put.notices

    def measure(self, row: Notices) -> tuple[int, int]:
        size_bytes = sizes.NOTICES + sizes.NOTICE * len(row.all_keys) + self.count_text_bytes(row)
        return size_bytes, size_bytes

    def count_text_bytes(self, row: Notices) -> int:
        return len(row.tube) + sum(map(text_bytes, row.all_keys))

    def job_stopped(self, id: int) -> None:
        """Record that a job was buried, has died, or is being removed unfinished."""
        if (row := self.get(id)) is not None:
            self.due[id] = row
