"""Side tables: the data that only some jobs have, by job id.

A field of `Job` costs memory for every job, so headers, errors, groups and the like are rows in
side tables. Creating a `SideTable` is enough for its rows to be counted in the memory estimate and
in `Queue.items`, removed with their jobs, and freed with the state. A new table takes two edits:

1. Create it in the state of its feature, for example in `tracking/job_details.py`.
2. Add a piece for its rows to `SideTablePiece` in `snapshot/format.py`.
"""

from collections.abc import Callable, Iterator, MutableMapping, Sequence
from dataclasses import dataclass
from typing import Any

from raftd.protocol.schema.operations import Put
from raftd.server.jobs.containers.id_table import IdTable

#: Maximum number of rows of a dict that one step frees.
_FREED_PER_STEP = 64


class SideTable[T](MutableMapping[int, T]):
    """A mapping of job ids to rows, which counts their memory."""

    #: The `get` method of the rows themselves, which saves a call. Unlike `Mapping.get`, its type
    #: has no default value.
    get: Callable[[int], T | None]  # type: ignore[assignment]

    def __init__(
        self,
        tables: SideTables,
        row_bytes: int = 0,
        *,
        is_from_put: bool = False,
        is_paged: bool = False,
        has_own_removal: bool = False,
        weight: int = 1,
    ) -> None:
        """Add an empty table to `tables`.

        `row_bytes` is the memory of a row, unless a subclass overrides `measure`. `is_from_put`
        indicates whether puts add this memory, rather than jobs that run or fail.

        A paged table is slower, but grows without a pause (`id_table.py`). With `has_own_removal`,
        the feature removes each row itself, for example in order to stop a timer. `weight` is the
        number of jobs as which a row counts in `Queue.items`.
        """
        self._rows: dict[int, T] | IdTable[T] = IdTable() if is_paged else {}
        self._sizes = row_bytes, row_bytes if is_from_put else 0
        self._totals = tables.totals
        self.get = self._rows.get
        self.weight = weight
        self.count = 0  # the length, which is faster to read than calling `len`
        self.size_bytes = 0
        tables.all.append(self)
        if not has_own_removal:
            tables.removed_with_job.append(self)

    def measure(self, row: T) -> tuple[int, int]:
        """Return the memory of `row` in bytes, and the part of it that the job's put has added.

        The result must be positive, and must not change while the row is in the table. Admission
        depends on it, so another formula requires a feature level.
        """
        return self._sizes

    def __getitem__(self, id: int) -> T:
        return self._rows[id]

    def __contains__(self, id: object) -> bool:
        return id in self._rows

    def __setitem__(self, id: int, row: T) -> None:
        if self.get(id) is not None:
            self.discard(id)
        self._rows[id] = row
        size_bytes, put_bytes = self.measure(row)
        self.count += 1
        self.size_bytes += size_bytes
        self._totals.size_bytes += size_bytes
        self._totals.put_bytes += put_bytes

    def discard(self, id: int) -> T | None:
        """Remove and return the row of a job, if it has one."""
        row = self.get(id)
        if row is not None:
            del self._rows[id]
            size_bytes, put_bytes = self.measure(row)
            self.count -= 1
            self.size_bytes -= size_bytes
            self._totals.size_bytes -= size_bytes
            self._totals.put_bytes -= put_bytes
        return row

    def __delitem__(self, id: int) -> None:
        if self.discard(id) is None:
            raise KeyError(id)

    def __len__(self) -> int:
        return self.count

    def __iter__(self) -> Iterator[int]:
        return iter(self._rows)

    def sorted_items(self) -> Iterator[tuple[int, T]]:
        """Return the ids and rows in id order."""
        rows = self._rows
        return ((id, rows[id]) for id in sorted(rows))

    def clear_in_steps(self) -> Iterator[None]:
        """Free the rows incrementally, when the whole state is discarded."""
        rows, self.count = self._rows, 0
        if isinstance(rows, IdTable):
            yield from rows.clear_in_steps()
        while rows:
            for _ in range(min(_FREED_PER_STEP, len(rows))):
                rows.popitem()
            yield


class OptionTable[T](SideTable[T]):
    """A side table that stores options of a put. The put is charged for the rows of its jobs."""

    def __init__(self, tables: SideTables) -> None:
        super().__init__(tables)
        tables.options.append(self)

    def to_row(self, put: Put) -> T | None:
        """Return the row for the jobs of `put`, or None. They share it, so it must be immutable."""
        raise NotImplementedError

    def count_text_bytes(self, row: T) -> int:
        """Return the size of the texts in a new row, which a quota counts."""
        raise NotImplementedError


#: The rows that a put gives to each of its jobs, with their tables.
OptionRows = Sequence[tuple[OptionTable[Any], Any]]


@dataclass(slots=True)
class SideTableTotals:
    """The memory of all rows, and the part of it that puts have added. Both are 0 without rows."""

    size_bytes: int = 0
    put_bytes: int = 0


class SideTables:
    """All side tables of a queue."""

    def __init__(self) -> None:
        self.all: list[SideTable[Any]] = []
        self.options: list[OptionTable[Any]] = []
        self.removed_with_job: list[SideTable[Any]] = []
        #: A separate object, so that the tables form no reference cycle with this one.
        self.totals = SideTableTotals()

    @property
    def items(self) -> int:
        """The number of rows in job equivalents."""
        return sum(table.weight * table.count for table in self.all)

    def to_rows(self, put: Put) -> OptionRows:
        rows = []
        for table in self.options:
            if (row := table.to_row(put)) is not None:
                rows.append((table, row))
        return rows

    def jobs_removed(self, ids: Sequence[int]) -> None:
        for table in self.removed_with_job:
            if table.count:
                for id in ids:
                    table.discard(id)
