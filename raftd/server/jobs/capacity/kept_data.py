"""The accounting of *kept data*: results, errors, idempotency keys and history.

The tables that store this data report the owner, size and age of each item here. Each kind of data
has a `Pool` with its own space budget (`budgets.py`), and each owner has a `Holding` in the pool.
An owner is a user (`Access.identity`), or "" if there was none. The owner of history is its tube.

`size_bytes` is memory, and `large_bytes` is the size of the bodies that are only on disk. The disk
space used is at most their sum. `tube_bytes` is the memory of the tubes that hold an owner's
framework results, which counts toward the budgets too.
"""

from collections import defaultdict
from typing import Any, Literal

from raftd.server.jobs.capacity import sizes
from raftd.server.jobs.containers.sorted_pages import Ordered, SortedPages

Kind = Literal["key", "result", "value", "set", "traceback", "error"]
KINDS: tuple[Kind, ...] = ("key", "result", "value", "set", "traceback", "error")


def count_in_tube[Tube](counts: dict[Tube, int], tube: Tube, change: int) -> int:
    """Add `change` (1 or -1) to the item count `counts[tube]`. Return the change in memory use.

    A tube costs a fixed amount of memory while it has items. Return that amount when the count
    rises from 0, its negative when the count falls to 0, and otherwise 0. A count of 0 is removed
    from `counts`.
    """
    before = counts.pop(tube, 0)
    if after := before + change:
        counts[tube] = after
    return 0 if before and after else change * sizes.RECORD_TUBE


class Holding:
    """One user's evictable data of one kind: idempotency keys, errors, results or result sets.

    It has their total size, and sorted lists of their ids or keys, from which eviction chooses. The
    data itself is stored elsewhere.
    """

    __slots__ = ("items", "large_bytes", "size_bytes", "tube_bytes", "tubes")

    def __init__(self) -> None:
        self.size_bytes = self.large_bytes = self.tube_bytes = 0
        #: The number of result records by tube, or of result sets by store.
        self.tubes: dict[str, int] = {}
        #: Oldest first: keys as (time, key), results as (time, job id), and records, tracebacks and
        #: errors by their job's id. Result sets are ordered by size and age (`result_sets.py`).
        self.items: defaultdict[str, SortedPages[Any]] = defaultdict(SortedPages)


class Pool:
    """The total size of one kind of evictable data, such as results, and each user's part of it."""

    __slots__ = ("holdings", "large_bytes", "size_bytes", "tube_bytes")

    def __init__(self) -> None:
        self.holdings: dict[str, Holding] = {}
        self.size_bytes = self.large_bytes = self.tube_bytes = 0


class Kept:
    """The sizes of all evictable data, with a pool for each kind.

    A result set is the results that one parent job or chord needs. The totals also include evicted
    result sets that are still being removed, which are in no pool.
    """

    def __init__(self) -> None:
        self.keys, self.result_sets, self.errors, self.results = Pool(), Pool(), Pool(), Pool()
        self.history, self.default_results = Pool(), Pool()
        #: Idempotency keys that cannot be evicted yet. They later move to `keys`.
        self.protected_keys = Pool()
        self.size_bytes = self.large_bytes = self.tube_bytes = 0
        #: Number of items that were evicted before they expired, since the cluster was created.
        #: History and default results are meant to fill their budgets, and are not counted.
        self.evicted: dict[Kind, int] = dict.fromkeys(KINDS, 0)

    @property
    def pools(self) -> tuple[Pool, ...]:
        """The evictable data in the order in which it receives free space, and protected keys."""
        first = self.keys, self.result_sets, self.errors, self.results
        return *first, self.history, self.default_results, self.protected_keys

    def add(
        self,
        pool: Pool,
        owner: str,
        index: str,
        item: Ordered,
        size_bytes: int,
        large_bytes: int = 0,
    ) -> None:
        """Record that the user `owner` has a new evictable `item`, and add its sizes to the totals.

        `pool` is its kind of data, such as results. `index` names the user's sorted list that
        receives the item, and from which eviction chooses. `size_bytes` is its memory, and
        `large_bytes` is the size of a body that is only on disk.
        """
        holding = pool.holdings.get(owner)
        if holding is None:
            holding = pool.holdings[owner] = Holding()
        holding.items[index].add(item)
        self._count(pool, holding, size_bytes, large_bytes)

    def remove(
        self,
        pool: Pool,
        owner: str,
        index: str,
        item: Ordered,
        size_bytes: int,
        large_bytes: int = 0,
    ) -> None:
        holding = pool.holdings[owner]
        holding.items[index].remove(item)
        self._count(pool, holding, -size_bytes, -large_bytes)
        if not holding.size_bytes:
            del pool.holdings[owner]

    def count_tube(self, pool: Pool, owner: str, tube: str, change: int) -> None:
        """Add `change` to the number of items that the user `owner` has in `tube`.

        While that number is above 0, the fixed memory of one tube is added to the size of the
        user's evictable data in `pool`, and to the totals. Call this with `change=1` after adding
        an item, or with -1 before removing it.
        """
        holding = pool.holdings[owner]
        size_bytes = count_in_tube(holding.tubes, tube, change)
        holding.tube_bytes += size_bytes
        pool.tube_bytes += size_bytes
        self.tube_bytes += size_bytes

    def _count(self, pool: Pool, holding: Holding, size_bytes: int, large_bytes: int) -> None:
        holding.size_bytes += size_bytes
        pool.size_bytes += size_bytes
        self.size_bytes += size_bytes
        if large_bytes:
            holding.large_bytes += large_bytes
            pool.large_bytes += large_bytes
            self.large_bytes += large_bytes
