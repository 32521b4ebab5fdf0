"""Result sets: the results of one parent's children, or the result records of one chord.

A reader needs all members of a result set, so they are *pinned*: they are never evicted singly. If
the result sets exceed their budget, a whole one is *dropped*. Its members are then gone for all
readers at once, and later entries remove them.
"""

from typing import Any

from msgspec import Struct

from raftd.server.jobs.capacity import sizes
from raftd.server.jobs.capacity.kept_data import Kept, count_in_tube
from raftd.server.jobs.containers.sorted_pages import SortedPages

#: The tube of a store and the name of a result set of its result records, or "" and the id of a
#: parent.
ResultSetKey = tuple[str, Any]

#: The indexes of `Holding.items`, whose items are (size, key).
BY_MEMORY, BY_DISK = "memory", "disk"
#: The index whose items are (id of the newest member, key).
BY_AGE = "age"
#: The index of the abandoned result sets, whose items are those of `ResultSets.abandoned`.
ABANDONED = "abandoned"


class ResultSet(Struct, gc=False, eq=False):
    """A result set, which exists while it has members. `owner` has stored the first one."""

    key: ResultSetKey
    owner: str
    ids: SortedPages[int]
    size_bytes: int = 0
    large_bytes: int = 0
    newest_id: int = 0
    is_dropped: bool = False
    #: For a parent, the time of the newest result, or None if it must be looked up.
    finished_ms: int | None = None
    #: The item in `ResultSets.active` or `ResultSets.abandoned`, or None.
    item: Any = None
    is_abandoned: bool = False


class ResultSets:
    """All result sets."""

    def __init__(self, kept: Kept) -> None:
        self._kept = kept
        self.by_key: dict[ResultSetKey, ResultSet] = {}
        #: The keys of the dropped result sets that still have members.
        self.dropped: SortedPages[ResultSetKey] = SortedPages()
        #: The number of members by result set and tube, except in the result set's store. A result
        #: set pays for these tubes, and its owner for the store.
        self.tubes: dict[tuple[ResultSetKey, str], int] = {}
        #: The result sets that `capacity/abandoned_sets.py` has yet to classify as active or
        #: abandoned.
        self.changed: set[ResultSetKey] = set()
        #: (time of the newest member, key)
        self.active: SortedPages[tuple[int, ResultSetKey]] = SortedPages()
        #: (whether the parent is dead or buried, size, key). The last result set is dropped first.
        self.abandoned: SortedPages[tuple[bool, int, ResultSetKey]] = SortedPages()
        #: The memory of the abandoned result sets with such a parent, and of the other abandoned
        #: result sets.
        self.stopped_bytes = self.idle_bytes = 0

    def get_or_create(self, key: ResultSetKey, owner: str) -> ResultSet:
        """Return a result set, or create it for `owner`. The caller must add a member."""
        found = self.by_key.get(key)
        if found is None:
            found = self.by_key[key] = ResultSet(key, owner, SortedPages())
            self._resize(found, _measure_record(key), 0)
        return found

    def add(
        self, target: ResultSet, id: int, size_bytes: int, large_bytes: int = 0, tube: str = ""
    ) -> None:
        """Add a member. `tube` is that of a result record."""
        target.ids.add(id)
        if tube != target.key[0]:
            size_bytes += count_in_tube(self.tubes, (target.key, tube), 1)
        self._resize(target, size_bytes, large_bytes)

    def remove(
        self, source: ResultSet, id: int, size_bytes: int, large_bytes: int = 0, tube: str = ""
    ) -> None:
        """Undo `add`, and remove the result set with its last member."""
        key = source.key
        source.ids.remove(id)
        if tube != key[0]:
            size_bytes -= count_in_tube(self.tubes, (key, tube), -1)
        if not source.ids:
            size_bytes += _measure_record(key)
            del self.by_key[key]
            if source.is_dropped:
                self.dropped.remove(key)
        self._resize(source, -size_bytes, -large_bytes)

    def drop(self, dropped: ResultSet) -> None:
        """Take a result set out of its budget."""
        size_bytes, large_bytes = dropped.size_bytes, dropped.large_bytes
        self._resize(dropped, -size_bytes, -large_bytes)
        dropped.is_dropped = True
        self._resize(dropped, size_bytes, large_bytes)
        self.dropped.add(dropped.key)

    def parent_changed(self, id: int) -> None:
        """Have the result set of a job classified again, if it has one."""
        if (found := self.by_key.get(("", id))) is not None and not found.is_dropped:
            self.changed.add(found.key)

    def mark_active(self, active: ResultSet, time_ms: int) -> None:
        self._unmark(active)
        active.item = time_ms, active.key
        self.active.add(active.item)

    def mark_abandoned(self, abandoned: ResultSet, is_stopped: bool) -> None:
        self._unmark(abandoned)
        item = is_stopped, abandoned.size_bytes, abandoned.key
        abandoned.item, abandoned.is_abandoned = item, True
        self.abandoned.add(item)
        self._kept.add(self._kept.result_sets, abandoned.owner, ABANDONED, item, 0)
        self._count_abandoned(is_stopped, abandoned.size_bytes)

    def _unmark(self, marked: ResultSet) -> None:
        item = marked.item
        if marked.is_abandoned:
            self.abandoned.remove(item)
            self._kept.remove(self._kept.result_sets, marked.owner, ABANDONED, item, 0)
            self._count_abandoned(item[0], -item[1])
        elif item is not None:
            self.active.remove(item)
        marked.item, marked.is_abandoned = None, False

    def _count_abandoned(self, is_stopped: bool, size_bytes: int) -> None:
        if is_stopped:
            self.stopped_bytes += size_bytes
        else:
            self.idle_bytes += size_bytes

    def _resize(self, changed: ResultSet, size_bytes: int, large_bytes: int) -> None:
        kept, owner, key = self._kept, changed.owner, changed.key
        size, large = changed.size_bytes, changed.large_bytes
        changed.size_bytes, changed.large_bytes = size + size_bytes, large + large_bytes
        if changed.is_dropped:
            kept.size_bytes += size_bytes
            kept.large_bytes += large_bytes
            return
        if size:
            self._unmark(changed)
            self.changed.discard(key)
            if key[0]:
                kept.count_tube(kept.result_sets, owner, key[0], -1)
            kept.remove(kept.result_sets, owner, BY_AGE, (changed.newest_id, key), 0)
            kept.remove(kept.result_sets, owner, BY_DISK, (size + large, key), 0)
            kept.remove(kept.result_sets, owner, BY_MEMORY, (size, key), size, large)
        size, large = changed.size_bytes, changed.large_bytes
        if size:
            self.changed.add(key)
            item = size, key  # shared where possible, to stay within `sizes.RESULT_SET`
            kept.add(kept.result_sets, owner, BY_MEMORY, item, size, large)
            kept.add(kept.result_sets, owner, BY_DISK, (size + large, key) if large else item, 0)
            changed.newest_id = changed.ids.max() or 0
            kept.add(kept.result_sets, owner, BY_AGE, (changed.newest_id, key), 0)
            if key[0]:
                kept.count_tube(kept.result_sets, owner, key[0], 1)


def _measure_record(key: ResultSetKey) -> int:
    return sizes.RESULT_SET + (len(key[0]) + sizes.text_bytes(key[1]) if key[0] else 0)
