"""Unique keys that outlast their jobs (`Unique.is_lasting`, I84).

A job holds such a key from its put until some time after its end, whatever happens to the job and
to the policy of its tube. The keys count toward the memory limit like jobs, and are never evicted.

A cluster that forgot a key would run a repeated request again, whereas a full cluster only rejects
it.
"""

from msgspec import Struct

from raftd.server.jobs.capacity import sizes
from raftd.server.jobs.containers.id_table import IdTable
from raftd.server.jobs.containers.sorted_pages import SortedPages
from raftd.server.jobs.tracking.departures import Ending


class LastingKey(Struct, frozen=True, array_like=True, gc=False, forbid_unknown_fields=True):
    """The key of a job in `tube`, which lasts at least `retain_ms` after the job's end.

    The other fields are set at that end. Times are log time, and `size_bytes` is that of the body.
    """

    since = 13

    tube: str
    key: str
    retain_ms: int
    ending: Ending | None = None
    until_ms: int = 0
    created_ms: int = 0
    finished_ms: int = 0
    failures: int = 0
    size_bytes: int = 0
    lineage: bytes = b""


def measure(tube: str, key: str) -> int:
    """Return the memory of a key without its lineage, which needs less than the job has freed."""
    return sizes.LASTING_KEY + len(tube) + sizes.text_bytes(key)


class LastingKeys:
    """The lasting keys of all tubes, by the id of their job."""

    def __init__(self) -> None:
        self.by_id: IdTable[LastingKey] = IdTable()
        #: (tube, key, id). A key that has expired can precede the next with the same name.
        self.keys: SortedPages[tuple[str, str, int]] = SortedPages()
        #: (until_ms, id) of the jobs that have ended.
        self.expiring: SortedPages[tuple[int, int]] = SortedPages()
        self.size_bytes = 0

    def find(self, id: int, now_ms: int) -> LastingKey | None:
        """Return the key of a job, unless it has expired."""
        row = self.by_id.get(id)
        return None if row is None or 0 < row.until_ms <= now_ms else row

    def find_holder(self, tube: str, key: str, now_ms: int) -> int:
        """Return the id of the job that holds a key, or 0."""
        found = self.keys.before((tube, key + "\0"))
        if found is None or found[:2] != (tube, key) or self.find(found[2], now_ms) is None:
            return 0
        return found[2]

    def add(self, id: int, row: LastingKey) -> None:
        """Add the key of a job, or replace it."""
        self.forget(id)
        self.by_id.add(id, row)
        self.keys.add((row.tube, row.key, id))
        if row.until_ms:
            self.expiring.add((row.until_ms, id))
        self.size_bytes += measure(row.tube, row.key) + sizes.of_lineage(row.lineage)

    def forget(self, id: int) -> None:
        if (row := self.by_id.get(id)) is None:
            return
        del self.by_id[id]
        self.keys.remove((row.tube, row.key, id))
        if row.until_ms:
            self.expiring.remove((row.until_ms, id))
        self.size_bytes -= measure(row.tube, row.key) + sizes.of_lineage(row.lineage)

    def remove_expired(self, now_ms: int) -> bool:
        """Remove the key that expired first. Return whether one has expired."""
        first = self.expiring.min()
        if first is None or now_ms < first[0]:
            return False
        self.forget(first[1])
        return True
