"""Sets of results: the results of one parent's children, or the values of one chord.

A reader needs all members of a set, so they are *pinned*: they are never evicted singly. If the
sets exceed their budget, a whole set is *dropped*. Its members are then gone for all readers at
once, and later entries remove them.
"""

from __future__ import annotations

from typing import Any

from msgspec import Struct

from raftd.jobs.capacity import sizes
from raftd.jobs.capacity.kept_data import Kept, count_in_tube
from raftd.jobs.containers.sorted_pages import SortedPages
from raftd.jobs.containers.text_size import text_bytes

#: The tube of a store and the name of a set of its values, or "" and the id of a parent.
SetKey = tuple[str, Any]

#: The indexes of `Holding.items`, whose items are (size, key).
BY_MEMORY, BY_DISK = "memory", "disk"
#: The index whose items are (id of the newest member, key).
BY_AGE = "age"


class ResultSet(Struct, gc=False, eq=False):
    """A set, which exists while it has members. `owner` is the user who stored the first one."""

    key: SetKey
    owner: str
    ids: SortedPages[int]
    size_bytes: int = 0
    large_bytes: int = 0
    newest_id: int = 0
    is_dropped: bool = False


class ResultSets:
    """All sets."""

    def __init__(self, kept: Kept) -> None:
        self._kept = kept
        self.by_key: dict[SetKey, ResultSet] = {}
        #: The keys of the dropped sets that still have members.
        self.dropped: SortedPages[SetKey] = SortedPages()
        #: The number of members by set and tube, except in the set's store. A set pays for these
        #: tubes, and its owner for the store.
        self.tubes: dict[tuple[SetKey, str], int] = {}

    def get_or_create(self, key: SetKey, owner: str) -> ResultSet:
        """Return a set, which is created for `owner` if necessary. The caller must add a member."""
        found = self.by_key.get(key)
        if found is None:
            found = self.by_key[key] = ResultSet(key, owner, SortedPages())
            self._resize(found, _measure_record(key), 0)
        return found

    def add(
        self, target: ResultSet, id: int, size_bytes: int, large_bytes: int = 0, tube: str = ""
    ) -> None:
        """Add a member. `tube` is that of a value."""
        target.ids.add(id)
        if tube != target.key[0]:
            size_bytes += count_in_tube(self.tubes, (target.key, tube), 1)
        self._resize(target, size_bytes, large_bytes)

    def remove(
        self, source: ResultSet, id: int, size_bytes: int, large_bytes: int = 0, tube: str = ""
    ) -> None:
        """Undo `add`, and remove the set with its last member."""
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
        """Take a set out of its budget."""
        size_bytes, large_bytes = dropped.size_bytes, dropped.large_bytes
        self._resize(dropped, -size_bytes, -large_bytes)
        dropped.is_dropped = True
        self._resize(dropped, size_bytes, large_bytes)
        self.dropped.add(dropped.key)

    def _resize(self, changed: ResultSet, size_bytes: int, large_bytes: int) -> None:
        kept, owner, key = self._kept, changed.owner, changed.key
        size, large = changed.size_bytes, changed.large_bytes
        changed.size_bytes, changed.large_bytes = size + size_bytes, large + large_bytes
        if changed.is_dropped:
            kept.size_bytes += size_bytes
            kept.large_bytes += large_bytes
            return
        if size:
            if key[0]:
                kept.count_tube(kept.sets, owner, key[0], -1)
            kept.remove(kept.sets, owner, BY_AGE, (changed.newest_id, key), 0)
            kept.remove(kept.sets, owner, BY_DISK, (size + large, key), 0)
            kept.remove(kept.sets, owner, BY_MEMORY, (size, key), size, large)
        size, large = changed.size_bytes, changed.large_bytes
        if size:
            kept.add(kept.sets, owner, BY_MEMORY, (size, key), size, large)
            kept.add(kept.sets, owner, BY_DISK, (size + large, key), 0)
            changed.newest_id = changed.ids.max() or 0
            kept.add(kept.sets, owner, BY_AGE, (changed.newest_id, key), 0)
            if key[0]:
                kept.count_tube(kept.sets, owner, key[0], 1)


def _measure_record(key: SetKey) -> int:
    return sizes.RESULT_SET + (len(key[0]) + text_bytes(key[1]) if key[0] else 0)
