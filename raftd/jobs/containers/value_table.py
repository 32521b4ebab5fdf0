"""The index of the values that the frameworks store (`capacity/framework_results.py`)."""

from __future__ import annotations

from raftd.jobs.capacity import sizes
from raftd.jobs.capacity.kept_data import Kept
from raftd.jobs.containers.result_sets import ResultSets
from raftd.jobs.containers.sorted_pages import SortedPages
from raftd.jobs.model.job import Keeping, Value
from raftd.jobs.model.tube import JobIndex
from raftd.limits import MIN_STORED_BODY_BYTES


def value_bytes(key: bytes, body_bytes: int) -> int:
    """Return the memory that a value uses."""
    return sizes.VALUE + len(key) + sizes.of_body(body_bytes)


class Values:
    """All values, by tube and key."""

    def __init__(self, kept: Kept, sets: ResultSets) -> None:
        self._kept = kept
        self._sets = sets
        self.by_tube: dict[str, dict[bytes, Value]] = {}
        #: (expires_ms, id). The tuples are shared with `Tube.delayed`.
        self.expiring: JobIndex = SortedPages()
        self.key_bytes = 0
        #: Memory of the values that are kept data. Since feature level 10, all values are.
        self.kept_bytes = 0
        #: The tubes that may have values from before feature level 9, which are ordinary jobs.
        self.unconverted: list[str] = []

    def find(self, tube: str, key: bytes) -> Value | None:
        values = self.by_tube.get(tube)
        return values.get(key) if values is not None else None

    def add(self, value: Value, expiry: tuple[int, int]) -> None:
        self.by_tube.setdefault(value.tube.name, {})[value.key] = value
        self.expiring.add(expiry)
        self.key_bytes += len(value.key)
        keeper, size = value.keeper, _measure(value)
        if keeper.owner is None:
            return
        self.kept_bytes += size[0]
        if isinstance(keeper, Keeping):
            self._kept.add(self._kept.results, keeper.owner, "value", value.id, *size)
            self._kept.count_tube(self._kept.results, keeper.owner, value.tube.name, 1)
        else:
            self._sets.add(keeper, value.id, *size, value.tube.name)

    def remove(self, value: Value) -> None:
        values = self.by_tube[value.tube.name]
        del values[value.key]
        if not values:
            del self.by_tube[value.tube.name]
        self.expiring.remove((value.expires_ms, value.id))
        self.key_bytes -= len(value.key)
        keeper, size = value.keeper, _measure(value)
        if keeper.owner is None:
            return
        self.kept_bytes -= size[0]
        if isinstance(keeper, Keeping):
            self._kept.count_tube(self._kept.results, keeper.owner, value.tube.name, -1)
            self._kept.remove(self._kept.results, keeper.owner, "value", value.id, *size)
        else:
            self._sets.remove(keeper, value.id, *size, value.tube.name)


def _measure(value: Value) -> tuple[int, int]:
    size = len(value.body)
    return value_bytes(value.key, size), size if size >= MIN_STORED_BODY_BYTES else 0
