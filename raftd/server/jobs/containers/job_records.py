"""The history of tubes: a record of each job that has left a tube whose policy asks for it.

Records are kept data like results: they expire after the policy's `retain_ms`, and are evicted when
they exceed their budget (`capacity/budgets.py`). Their owner is their tube, so that a busy tube
cannot displace the history of a quiet one. A draft is part of its job instead: it counts toward the
memory limit, and is never evicted.

A record has only the start of its job's body, because the whole body would keep its body file
alive. Each node moves large bodies to files at another time, so that start is copied at the put,
when all nodes still have it. Evicting this copy would leave a later record without a body.
"""

from collections.abc import Iterator
from typing import Annotated, Literal

from msgspec import Struct

from raftd.protocol.schema.levels import Since
from raftd.protocol.schema.operations import Headers
from raftd.protocol.schema.replies import JobOutcome
from raftd.server.jobs.capacity import sizes
from raftd.server.jobs.capacity.kept_data import Kept
from raftd.server.jobs.containers.id_table import IdTable
from raftd.server.jobs.containers.sorted_pages import SortedPages

#: The lists of a tube's `Holding`. Both contain (number, job id).
_FINISHED, _DRAFTS = "finished", "drafts"


class JobRecord(Struct, frozen=True, array_like=True, gc=False, forbid_unknown_fields=True):
    """A job that has left `tube`. Times are log time, and `number` orders all records.

    `body` is the start of a body of `size_bytes`. `failures` counts the failed attempts. `worker`
    has made the last attempt, which began at `started_ms` if it has completed the job.
    `checkpoints` has the name, time, duration and size of the last of them, without their values.
    `ancestors` is a lineage.

    A record without an `outcome` is a *draft* for a job that still exists. It has what may be
    unavailable when the job ends: a large body, which moves to a file, and a unique key, which can
    be freed. Its `number` is 0, except without `Rules.counts_drafts`: it is then kept data too.
    """

    since = 12

    number: int
    tube: str
    body: bytes
    unique: str
    outcome: JobOutcome | Literal[""] = ""
    size_bytes: int = 0
    headers: Headers = ()
    group: str = ""
    pri: int = 0
    ttr_ms: int = 0
    time_limit_ms: int = 0
    created_ms: int = 0
    started_ms: int = 0
    finished_ms: int = 0
    until_ms: int = 0
    failures: int = 0
    error: str = ""
    worker: str = ""
    checkpoints: tuple[tuple[str, int, int, int], ...] = ()
    ancestors: Annotated[bytes, Since(13)] = b""

    def measure(self) -> int:
        """Return the memory of the record and its index entries, in bytes."""
        size_bytes = sizes.JOB_RECORD + len(self.body) + sizes.of_lineage(self.ancestors)
        size_bytes += sizes.text_bytes(self.unique + self.group + self.error + self.worker)
        if self.unique:
            size_bytes += sizes.JOB_RECORD_KEY
        if self.headers:
            size_bytes += sizes.HEADER * len(self.headers) + sizes.header_bytes(self.headers)
        for name, *_ in self.checkpoints:
            size_bytes += sizes.RECORDED_CHECKPOINT + sizes.text_bytes(name)
        return size_bytes


class JobRecords:
    """The records and drafts of all tubes."""

    def __init__(self, kept: Kept) -> None:
        self._kept = kept
        self.by_id: IdTable[JobRecord] = IdTable()
        #: (until_ms, id) of the records that are not drafts.
        self.expiring: SortedPages[tuple[int, int]] = SortedPages()
        #: (tube, unique key, id)
        self.keys: SortedPages[tuple[str, str, int]] = SortedPages()
        self.last_number = 0
        #: The memory of the drafts that count with their jobs.
        self.draft_bytes = 0

    def find(self, id: int, now_ms: int) -> JobRecord | None:
        """Return the record of a job that has ended, unless it has expired."""
        record = self.by_id.get(id)
        return record if record is not None and now_ms < record.until_ms else None

    def measure_draft(self, id: int) -> int:
        """Return the memory of the draft that counts with a job, or 0 if it has none."""
        record = self.by_id.get(id)
        return record.measure() if record is not None and not record.number else 0

    def find_unique(self, tube: str, key: str) -> int:
        """Return the id of the newest job that has or had a unique key, or 0."""
        found = self.keys.before((tube, key + "\0"))
        return found[2] if found is not None and found[:2] == (tube, key) else 0

    def scan(self, tube: str, after: int, is_reversed: bool) -> Iterator[tuple[int, int]]:
        """Yield (number, id) of a tube's records, in order of completion, after the number `after`.

        With `is_reversed`, the newest comes first, and `after` is 0 to begin with it.
        """
        holding = self._kept.history.holdings.get(tube)
        if holding is None or (items := holding.items.get(_FINISHED)) is None:
            return
        if not is_reversed:
            yield from items.from_item((after + 1,))
            return
        item = items.before((after,)) if after else items.max()
        while item is not None:
            yield item
            item = items.before(item)

    def add(self, id: int, record: JobRecord) -> None:
        """Add a record for a job that has none."""
        self.by_id.add(id, record)
        if record.outcome:
            self.expiring.add((record.until_ms, id))
        if record.unique:
            self.keys.add((record.tube, record.unique, id))
        if not record.number:
            self.draft_bytes += record.measure()
            return
        index, kept = _FINISHED if record.outcome else _DRAFTS, self._kept
        kept.add(kept.history, record.tube, index, (record.number, id), record.measure())
        kept.count_tube(kept.history, record.tube, record.tube, 1)

    def forget(self, id: int) -> JobRecord | None:
        """Remove and return the record of a job, if it has one."""
        if (record := self.by_id.get(id)) is None:
            return None
        del self.by_id[id]
        if record.outcome:
            self.expiring.remove((record.until_ms, id))
        if record.unique:
            self.keys.remove((record.tube, record.unique, id))
        if not record.number:
            self.draft_bytes -= record.measure()
            return record
        index, kept = _FINISHED if record.outcome else _DRAFTS, self._kept
        kept.count_tube(kept.history, record.tube, record.tube, -1)
        kept.remove(kept.history, record.tube, index, (record.number, id), record.measure())
        return record

    def evict_oldest(self, tube: str) -> None:
        """Remove the oldest of a tube's records that are kept data. It must have one."""
        lists = self._kept.history.holdings[tube].items.values()
        self.forget(min(items.at(0) for items in lists if items)[1])

    def remove_expired(self, now_ms: int) -> bool:
        """Remove the record that expired first. Return whether one has expired."""
        first = self.expiring.min()
        if first is None or now_ms < first[0]:
            return False
        self.forget(first[1])
        return True
