"""The in-memory log: recent entries, the term of every entry, and progress indexes.

Entries are appended (`last_index`), passed to storage (`submitted_index`), and become durable
(`durable_index`). Independently, they are committed (`commit_index`) and applied (`applied_index`).
An entry can be committed before it is durable on this node, if the other nodes that have stored it
form a majority.

    1 ……… offset ……… evicted_index ……… applied_index ……… commit_index ……… last_index
    in a snapshot │ only on disk         │ in memory

Committed, durable entries are evicted from memory when they exceed a size limit, and a restart
loads only the newest entries. `evicted_index` can therefore be above `applied_index`, and after a
restart also above `commit_index`. Evicted entries are fetched from disk to be applied or sent to a
follower. Terms never decrease in the log, so one pair of numbers per term is enough to store the
terms of all entries.
"""

from bisect import bisect_right
from collections import deque
from collections.abc import Sequence
from itertools import pairwise
from typing import NamedTuple

from raftd.common.limits import LIMITS
from raftd.raft.messages import Entry, total_bytes
from raftd.raft.ready import NO_BASE, Base, EntriesFetch

#: Maximum number of entries that `bounded_slice` returns. This limits the cost of copying the list.
_MAX_SLICE_ENTRIES = 4096


class _TermRange(NamedTuple):
    """Consecutive entries of one term, up to the start of the next range."""

    first: int
    term: int


def _limit_size(entries: list[Entry], size_bytes: int) -> list[Entry]:
    """Return the first entry, and as many of the following entries as fit in `size_bytes`."""
    for count, entry in enumerate(entries):
        size_bytes -= entry.size_bytes
        if count and size_bytes < 0:
            return entries[:count]
    return entries


class Log:
    """The entries from offset + 1 to last_index, in order and without gaps."""

    def __init__(
        self,
        entries: Sequence[Entry] = (),
        base: Base = NO_BASE,
        term_starts: Sequence[tuple[int, int]] = (),
        memory_bytes: int = LIMITS.log_memory_bytes,
    ) -> None:
        """`base` is the last entry of the snapshot. `entries` are the newest entries after it.

        The entries are already durable, and may be empty only if the log ends with `base`.
        `term_starts` describes the entries on disk, with one (first index, term) pair per term; it
        need not cover `entries`. `memory_bytes` is described in `Limits`.
        """
        self._memory_bytes = memory_bytes
        self.offset, self.offset_term = base.index, base.term
        if term_starts and term_starts[0][0] <= base.index:
            # Treat the first retained entry as purged, because its predecessor's term is unknown.
            self.offset, self.offset_term = term_starts[0]
        #: All entries up to this index have been evicted from memory.
        self.evicted_index = entries[0].index - 1 if entries else base.index
        starts = [
            _TermRange(max(first, self.offset + 1), term)
            for first, term in term_starts
            if first <= self.evicted_index
        ]
        starts.append(_TermRange(self.evicted_index + 1, 0))
        self._ranges = [
            term_range
            for term_range, following in pairwise(starts)
            if term_range.first < following.first
        ]
        self._base_time_ms = base.time_ms
        self._entries: list[Entry] = []
        self.last_index = self.evicted_index
        self.append(entries)
        self.submitted_index = self.durable_index = self.last_index
        self.commit_index = base.index
        self.applied_index = base.index
        # Size of the committed entries in memory.
        self._committed_bytes = 0
        #: The pending read of evicted entries that must be applied.
        self.fetching: EntriesFetch | None = None
        # Evicted entries that have been read from disk. They directly follow `applied_index`.
        self._fetched: list[Entry] = []
        # [write number, last index that the write makes durable]
        self._writes: deque[list[int]] = deque()

    @property
    def last_term(self) -> int:
        return self._ranges[-1].term if self._ranges else self.offset_term

    @property
    def last_time_ms(self) -> int:
        """The timestamp of the last entry, or 0 if no entry was ever appended."""
        return self._entries[-1].time_ms if self._entries else self._base_time_ms

    def term_at(self, index: int) -> int | None:
        """Return the term of entry `index`, or None if it is purged or does not exist yet (R16)."""
        if index == self.offset:
            return self.offset_term
        if self.offset < index <= self.last_index:
            term_range = self._ranges[-1]
            if index < term_range.first:
                term_range = self._ranges[
                    bisect_right(self._ranges, index, key=lambda term_range: term_range.first) - 1
                ]
            return term_range.term
        return None

    def entry(self, index: int) -> Entry:
        if not self.evicted_index < index <= self.last_index:
            raise IndexError(
                f"entry {index} is not in memory ({self.evicted_index + 1}..{self.last_index})"
            )
        return self._entries[index - self.evicted_index - 1]

    def slice(self, first: int, last: int) -> list[Entry]:
        """Return the entries from `first` to `last`, which must be in memory."""
        if first <= self.evicted_index:
            raise IndexError(
                f"entry {first} is not in memory; the first one is {self.evicted_index + 1}"
            )
        return self._entries[first - self.evicted_index - 1 : last - self.evicted_index]

    def bounded_slice(self, first: int, last: int, size_bytes: int) -> list[Entry]:
        """Return as many entries from `first` to `last` as fit in `size_bytes`.

        The result has at least one entry, unless `first` is greater than `last`. `first` must be in
        memory.
        """
        if first == last:
            return self.slice(first, last)
        return _limit_size(self.slice(first, min(last, first + _MAX_SLICE_ENTRIES - 1)), size_bytes)

    def select_current(self, first: int, entries: Sequence[Entry]) -> list[Entry]:
        """Return the consecutive entries, starting at `first`, from entries that were fetched.

        Entries that have since been overwritten are identified by their terms and skipped.
        """
        found: list[Entry] = []
        for entry in entries:
            if entry.index == first + len(found) and entry.term == self.term_at(entry.index):
                found.append(entry)
        return found

    def is_up_to_date(self, last_log_index: int, last_log_term: int) -> bool:
        """Return whether a candidate's log is at least as up to date as this log (§5.4.1)."""
        return (last_log_term, last_log_index) >= (self.last_term, self.last_index)

    def find_conflict_by_term(self, term: int, index: int) -> int:
        """Return the highest index, up to `index`, whose term is not above `term` (R13).

        The result is at least `offset`. One binary search skips all entries of a conflicting term.
        """
        next_range = bisect_right(self._ranges, term, key=lambda term_range: term_range.term)
        last = (
            self._ranges[next_range].first - 1
            if next_range < len(self._ranges)
            else self.last_index
        )
        return max(self.offset, min(index, last))

    def append(self, entries: Sequence[Entry]) -> None:
        """Append entries whose indexes have already been assigned."""
        for entry in entries:
            if entry.index != self.last_index + 1:
                raise ValueError(f"entry {entry.index} does not follow entry {self.last_index}")
            if not self._ranges or entry.term != self._ranges[-1].term:
                self._ranges.append(_TermRange(entry.index, entry.term))
            self._entries.append(entry)
            self.last_index = entry.index

    def merge(self, entries: Sequence[Entry]) -> Sequence[Entry]:
        """Append the entries that are missing, and return them.

        Existing entries are skipped. The log is truncated only on a term conflict (R10). Otherwise
        a delayed message could remove later entries that this node has already acknowledged, and
        that the leader has committed for that reason.
        """
        if entries and entries[0].index == self.last_index + 1:  # the common case
            self.append(entries)
            return entries
        for position, entry in enumerate(entries):
            if entry.index <= self.offset:
                continue
            existing_term = self.term_at(entry.index)
            if existing_term == entry.term:
                continue
            if existing_term is not None:
                self._truncate(entry.index)
            self.append(entries[position:])
            return entries[position:]
        return ()

    def _truncate(self, index: int) -> None:
        """Remove entry `index` and all later ones, and exclude them from pending writes (R14).

        Otherwise the completion of an earlier write would mark their replacements as durable, and
        this node would acknowledge entries that a crash can still lose.
        """
        if index <= self.commit_index:
            raise AssertionError(
                f"cannot truncate committed entry {index} (commit index {self.commit_index})"
            )
        self.evicted_index = min(self.evicted_index, index - 1)
        del self._entries[index - self.evicted_index - 1 :]
        while self._ranges and self._ranges[-1].first >= index:
            self._ranges.pop()
        self.last_index = index - 1
        self.submitted_index = min(self.submitted_index, index - 1)
        self.durable_index = min(self.durable_index, index - 1)
        for write in self._writes:
            write[1] = min(write[1], index - 1)

    def take_unsubmitted(self, number: int) -> list[Entry]:
        """Return the unsubmitted entries, and record them under the given write number.

        If the first index was already submitted, the entries overwrite the log from that index
        onward.
        """
        assert self.durable_index <= self.submitted_index, "only written entries are durable (R14)"
        entries = self.slice(self.submitted_index + 1, self.last_index)
        self.submitted_index = self.last_index
        self._writes.append([number, self.last_index])
        return entries

    def persisted(self, number: int) -> None:
        """Record that all writes up to `number` are durable.

        Completions may arrive late, repeatedly or out of order. `durable_index` never decreases
        (R15), and never includes entries that were truncated in the meantime (R14). Otherwise
        this node could wait for a write that has completed, or acknowledge entries that are not on
        disk.
        """
        while self._writes and self._writes[0][0] <= number:
            if (index := self._writes.popleft()[1]) > self.durable_index:
                self.durable_index = index

    def commit_to(self, index: int) -> bool:
        """Advance the commit index. Return whether it changed."""
        if index <= self.commit_index:
            return False
        if index > self.last_index:
            raise AssertionError(f"commit index {index} is after the last entry {self.last_index}")
        if index > self.evicted_index:
            first = max(self.commit_index, self.evicted_index) + 1
            self._committed_bytes += total_bytes(self.slice(first, index))
        self.commit_index = index
        return True

    def next_to_apply(self, count: int, size_bytes: int) -> list[Entry]:
        """Return the next committed entries to apply, limited by count and total size.

        The result is empty if the next entry must first be fetched from disk.
        """
        if self.applied_index < self.evicted_index:
            return _limit_size(self._fetched[:count], size_bytes)
        last = self.applied_index + count
        if last > self.commit_index:  # faster than `min`
            last = self.commit_index
        return self.bounded_slice(self.applied_index + 1, last, size_bytes)

    def entries_fetched(self, fetch: EntriesFetch, entries: Sequence[Entry]) -> None:
        """Keep the entries that `fetch` has read until they are applied.

        Uncommitted entries are not kept, because they can still be replaced.
        """
        if fetch is self.fetching:
            self.fetching = None
            count = min(self.commit_index, self.evicted_index) - self.applied_index
            self._fetched = self.select_current(fetch.first, entries)[:count]

    def applied(self, index: int) -> None:
        """Record that all entries up to `index`, which must be committed, have been applied."""
        if not self.applied_index <= index <= self.commit_index:
            raise AssertionError(
                f"cannot apply entry {index}: "
                f"applied index {self.applied_index}, commit index {self.commit_index}"
            )
        del self._fetched[: index - self.applied_index]
        self.applied_index = index
        if self._committed_bytes > 2 * self._memory_bytes:
            self._evict()

    def _evict(self) -> None:
        """Remove the oldest committed entries from memory, if they are on disk.

        The newest entries stay in memory, because followers need them.
        """
        max_count = min(self.commit_index, self.durable_index) - self.evicted_index
        count = 0
        while count < max_count and self._committed_bytes > self._memory_bytes:
            self._committed_bytes -= self._entries[count].size_bytes
            count += 1
        self._drop(count)

    def _drop(self, count: int) -> None:
        """Remove the oldest `count` entries from memory."""
        if count:
            self._base_time_ms = self._entries[count - 1].time_ms
        del self._entries[:count]
        self.evicted_index += count

    def purge(self, index: int) -> None:
        """Record that the entries up to `index` are no longer on disk.

        They must have been applied, and a durable snapshot must contain them.
        """
        if not self.offset < index <= min(self.applied_index, self.durable_index):
            raise AssertionError(
                f"entries up to {index} cannot be purged: "
                f"offset {self.offset}, applied index {self.applied_index}"
            )
        count = max(0, index - self.evicted_index)
        self._committed_bytes -= total_bytes(self._entries[:count])
        self._drop(count)
        self.offset_term = self.term_at(index) or 0
        next_range = bisect_right(self._ranges, index, key=lambda term_range: term_range.first)
        rest = self._ranges[next_range:]
        is_within_range = index < self.last_index and (not rest or rest[0].first > index + 1)
        self._ranges = [_TermRange(index + 1, self.offset_term), *rest] if is_within_range else rest
        self.offset = index
