"""The owner, size and age of the data that is kept for convenience.

The tables of idempotency keys, results and values report their items here. An owner is a user
(`Access.identity`), or "" if there was none.
"""

from __future__ import annotations

from typing import Any, Literal

from raftd.jobs.containers.sorted_pages import SortedPages

Kind = Literal["key", "result", "value"]
KINDS: tuple[Kind, ...] = ("key", "result", "value")


class Holding:
    """The evictable data of one owner. `disk_bytes` is the size of its large bodies."""

    __slots__ = ("disk_bytes", "items", "size_bytes")

    def __init__(self) -> None:
        self.size_bytes = self.disk_bytes = 0
        #: Oldest first: keys as (time, key), results as (time, job id), and values by their id.
        self.items: dict[Kind, SortedPages[Any]] = {kind: SortedPages() for kind in KINDS}


class Kept:
    """The evictable data of all owners."""

    def __init__(self) -> None:
        self.holdings: dict[str, Holding] = {}
        self.size_bytes = self.disk_bytes = 0
        #: Number of items that were evicted before they expired, since the cluster was created.
        self.evicted: dict[Kind, int] = dict.fromkeys(KINDS, 0)

    def add(self, owner: str, kind: Kind, item: Any, size_bytes: int, disk_bytes: int = 0) -> None:
        holding = self.holdings.get(owner)
        if holding is None:
            holding = self.holdings[owner] = Holding()
        holding.items[kind].add(item)
        self._count(holding, size_bytes, disk_bytes)

    def remove(
        self, owner: str, kind: Kind, item: Any, size_bytes: int, disk_bytes: int = 0
    ) -> None:
        holding = self.holdings[owner]
        holding.items[kind].remove(item)
        self._count(holding, -size_bytes, -disk_bytes)
        if not holding.size_bytes:
            del self.holdings[owner]

    def _count(self, holding: Holding, size_bytes: int, disk_bytes: int) -> None:
        holding.size_bytes += size_bytes
        holding.disk_bytes += disk_bytes
        self.size_bytes += size_bytes
        self.disk_bytes += disk_bytes
