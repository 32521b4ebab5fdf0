"""The entries that recovery finds in the log, and the consequences of damage, without I/O.

An entry replaces all earlier entries from its index onward. Damage is therefore harmless if it is
followed by an entry that the snapshot contains or directly precedes: each entry in the damaged data
is either in the snapshot or has been replaced. The log then begins after the damage.
"""

from bisect import bisect_right
from collections import deque
from typing import NamedTuple

from raftd.common.errors import CorruptionError
from raftd.raft.messages import Entry, EntryKind
from raftd.raft.ready import Base
from raftd.server.storage.log_damage import Damage


class Tail(NamedTuple):
    """The unreadable end of the last segment. `damage` is TORN or UNCERTAIN."""

    name: str
    offset: int
    size: int
    damage: Damage
    reason: str


class RecoveredLog:
    """The log as read from the disk, before any repair.

    `base` is the last entry of the snapshot. At most `memory_bytes` of entries are kept.
    """

    def __init__(self, base: Base, memory_bytes: int) -> None:
        self.base = base
        #: The newest entries after `base`. The last entry is kept regardless of its size.
        self.newest_entries: deque[Entry] = deque()
        #: All CONFIG entries after `base`.
        self.config_entries: list[Entry] = []
        #: (first index, term) for each run of entries, including the entries up to `base`.
        self.term_starts: list[tuple[int, int]] = []
        self.last_index = 0
        self.segments = 0
        self.size_bytes = 0
        self.tail: Tail | None = None
        #: A problem for each segment that is damaged or missing, by number.
        self.damaged: dict[int, str] = {}
        #: The damage at which the entries end although later ones had been synced, or "".
        self.loss = ""
        #: A failed read where the last segment seems to end. It may succeed when it is repeated.
        self.read_error: OSError | None = None
        #: Whether intact entries follow `loss`. They cannot be applied.
        self.has_skipped_entries = False
        #: Whether the end of the log is lost, but all entries that it is known to have had are in
        #: the snapshot.
        self.is_end_unknown = False
        self._remaining_bytes = memory_bytes

    @property
    def is_uncertain(self) -> bool:
        """Whether acknowledged entries may be missing, although no loss is known."""
        return self.is_end_unknown or (
            self.tail is not None and self.tail.damage is Damage.UNCERTAIN
        )

    @property
    def first_index(self) -> int:
        """The index of the first entry, or in an empty log the index after `base`."""
        return self.term_starts[0][0] if self.term_starts else self.base.index + 1

    @property
    def contains_base(self) -> bool:
        """Whether the log contains the last entry of the snapshot or starts after it.

        Otherwise the snapshot replaces the whole log (R29).
        """
        base = self.base
        return not self.is_end_unknown and (
            self.first_index == base.index + 1 or self.term_at(base.index) == base.term
        )

    def term_at(self, index: int) -> int | None:
        """Return the term of entry `index`, or None if the log does not contain it."""
        run = bisect_right(self.term_starts, index, key=lambda start: start[0]) - 1
        return self.term_starts[run][1] if run >= 0 and index <= self.last_index else None

    def add_damage(self, number: int, problem: str, may_hold_entries: bool = True) -> None:
        """Record that the next data, in segment `number`, had been synced and is unreadable."""
        self.damaged.setdefault(number, problem)
        if may_hold_entries:
            self.loss = self.loss or problem

    def add(self, entry: Entry, name: str) -> None:
        """Add the next entry from file `name`, overwriting the log from its index onward."""
        index = entry.index
        if self.loss:
            self.has_skipped_entries = not self.base.index or index > self.base.index + 1
            if self.has_skipped_entries:
                return
            self._truncate(0)
            self.loss, self.last_index = "", 0
        if self.last_index and index > self.last_index + 1:
            raise CorruptionError(
                f"log/{name}: entries between {self.last_index} and {index} are missing"
            )
        if index <= self.last_index:
            self._truncate(index)
        self.last_index = index
        if not self.term_starts or self.term_starts[-1][1] != entry.term:
            self.term_starts.append((index, entry.term))
        if index > self.base.index:
            if entry.kind is EntryKind.CONFIG:
                self.config_entries.append(entry)
            self.newest_entries.append(entry)
            self._remaining_bytes -= entry.size_bytes
            while self._remaining_bytes < 0 and len(self.newest_entries) > 1:
                self._remaining_bytes += self.newest_entries.popleft().size_bytes

    def _truncate(self, index: int) -> None:
        """Remove entry `index` and all later ones."""
        while self.newest_entries and self.newest_entries[-1].index >= index:
            self._remaining_bytes += self.newest_entries.pop().size_bytes
        while self.config_entries and self.config_entries[-1].index >= index:
            self.config_entries.pop()
        while self.term_starts and self.term_starts[-1][0] >= index:
            self.term_starts.pop()
