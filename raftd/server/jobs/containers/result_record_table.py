"""The index of the result records that the frameworks store (`capacity/framework_results.py`)."""

from raftd.common.limits import MIN_STORED_BODY_BYTES
from raftd.server.jobs.capacity import sizes
from raftd.server.jobs.capacity.kept_data import Kept
from raftd.server.jobs.containers.result_sets import ResultSets
from raftd.server.jobs.containers.sorted_pages import SortedPages
from raftd.server.jobs.model.job import Keeping, ResultRecord
from raftd.server.jobs.model.tube import JobIndex


def record_bytes(key: bytes, body_bytes: int) -> int:
    """Return the memory that a record uses."""
    return sizes.RESULT_RECORD + len(key) + sizes.of_body(body_bytes)


class ResultRecords:
    """All records, by tube and key."""

    def __init__(self, kept: Kept, result_sets: ResultSets) -> None:
        self._kept = kept
        self._result_sets = result_sets
        self.by_tube: dict[str, dict[bytes, ResultRecord]] = {}
        #: (expires_ms, id). The tuples are shared with `Tube.delayed`.
        self.expiring: JobIndex = SortedPages()
        self.key_bytes = 0
        #: Memory of the records that are kept data. Since feature level 10, all records are.
        self.kept_bytes = 0
        #: The tubes that may have records from before feature level 9, which are ordinary jobs.
        self.unconverted: list[str] = []

    def find(self, tube: str, key: bytes) -> ResultRecord | None:
        records = self.by_tube.get(tube)
        return records.get(key) if records is not None else None

    def add(self, record: ResultRecord, expiry: tuple[int, int]) -> None:
        self.by_tube.setdefault(record.tube.name, {})[record.key] = record
        self.expiring.add(expiry)
        self.key_bytes += len(record.key)
        keeper, size = record.keeper, _measure(record)
        if keeper.owner is None:
            return
        self.kept_bytes += size[0]
        if isinstance(keeper, Keeping):
            self._kept.add(self._kept.results, keeper.owner, "value", record.id, *size)
            self._kept.count_tube(self._kept.results, keeper.owner, record.tube.name, 1)
        else:
            self._result_sets.add(keeper, record.id, *size, record.tube.name)

    def remove(self, record: ResultRecord) -> None:
        records = self.by_tube[record.tube.name]
        del records[record.key]
        if not records:
            del self.by_tube[record.tube.name]
        self.expiring.remove((record.expires_ms, record.id))
        self.key_bytes -= len(record.key)
        keeper, size = record.keeper, _measure(record)
        if keeper.owner is None:
            return
        self.kept_bytes -= size[0]
        if isinstance(keeper, Keeping):
            self._kept.count_tube(self._kept.results, keeper.owner, record.tube.name, -1)
            self._kept.remove(self._kept.results, keeper.owner, "value", record.id, *size)
        else:
            self._result_sets.remove(keeper, record.id, *size, record.tube.name)


def _measure(record: ResultRecord) -> tuple[int, int]:
    size = len(record.body)
    return record_bytes(record.key, size), size if size >= MIN_STORED_BODY_BYTES else 0
