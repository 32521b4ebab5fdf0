"""A table by job id, in pages.

A dict grows by copying all items to a larger one: with 700,000 jobs this stalls a node for 200 ms.
Growing a page takes microseconds.

A dict does not shrink when items are deleted, and a page of old ids receives no new ones. A single
buried or delayed job could thus keep 300 KB, which the memory limit does not count. A page is
therefore replaced with a copy when most of it is unused, and removed when it becomes empty.
"""

from bisect import bisect_left, bisect_right
from collections.abc import Iterator, MutableMapping
from itertools import chain
from typing import Any

#: The capacity of a dict with 2¹⁴ slots, so that a full page wastes no memory.
_PAGE_IDS = 10_922
#: A page is copied when it takes more bytes per item than this. A full page takes 27, and a dict
#: that has just grown takes up to 110.
_MAX_ITEM_BYTES = 160
#: The additional bytes that any page may take, so that the smallest dicts are not copied.
_SLACK_BYTES = 512

_NO_PAGE: dict[int, Any] = {}


class IdTable[T](MutableMapping[int, T]):
    """A mapping of job ids to values, iterated page by page.

    Each page is in insertion order, which is id order for new jobs.
    """

    __slots__ = ("_pages", "count")

    def __init__(self) -> None:
        self._pages: dict[int, dict[int, T]] = {}
        self.count = 0  # the length, which is faster to read than calling `len`

    # Omitting the `default` argument saves a branch.
    def get(self, id: int) -> T | None:  # type: ignore[override]
        return self._pages.get(id // _PAGE_IDS, _NO_PAGE).get(id)

    def __getitem__(self, id: int) -> T:
        return self._pages[id // _PAGE_IDS][id]

    def __contains__(self, id: object) -> bool:
        return isinstance(id, int) and id in self._pages.get(id // _PAGE_IDS, ())

    def __setitem__(self, id: int, value: T) -> None:
        page = self._pages.get(id // _PAGE_IDS)
        if page is None:
            page = self._pages[id // _PAGE_IDS] = {}
        self.count += id not in page
        page[id] = value

    def add(self, id: int, value: T) -> None:
        """Add a value whose id does not exist yet."""
        page = self._pages.get(id // _PAGE_IDS)
        if page is None:
            page = self._pages[id // _PAGE_IDS] = {}
        self.count += 1
        page[id] = value

    def add_all(self, ids: list[int], values: list[T]) -> None:
        """Add several values with consecutive `ids`, which do not exist yet."""
        start = 0
        while start < len(ids):
            number, offset = divmod(ids[start], _PAGE_IDS)
            end = start + _PAGE_IDS - offset
            items = zip(ids[start:end], values[start:end], strict=True)
            self._pages.setdefault(number, {}).update(items)
            start = end
        self.count += len(ids)

    def __delitem__(self, id: int) -> None:
        page = self._pages[id // _PAGE_IDS]
        del page[id]
        self.count -= 1
        if not page or page.__sizeof__() > _MAX_ITEM_BYTES * len(page) + _SLACK_BYTES:
            self._shrink(id // _PAGE_IDS)

    def remove_all(self, ids: list[int]) -> None:
        """Remove the values of several ids. Raises KeyError."""
        for id in ids:
            page = self._pages[id // _PAGE_IDS]
            del page[id]
            if not page or page.__sizeof__() > _MAX_ITEM_BYTES * len(page) + _SLACK_BYTES:
                self._shrink(id // _PAGE_IDS)
        self.count -= len(ids)

    def _shrink(self, number: int) -> None:
        if page := self._pages[number]:
            self._pages[number] = dict(page)
        else:
            del self._pages[number]

    def __len__(self) -> int:
        return self.count

    def __iter__(self) -> Iterator[int]:
        for number in sorted(self._pages):
            yield from self._pages[number]

    def sorted_values(self) -> Iterator[T]:
        """Return the values in id order."""
        pages = map(self._pages.__getitem__, sorted(self._pages))
        return chain.from_iterable(map(page.__getitem__, sorted(page)) for page in pages)

    def sorted_ids(self) -> Iterator[int]:
        return chain.from_iterable(sorted(self._pages[number]) for number in sorted(self._pages))

    def ids_before(self, id: int, max_ids: int) -> list[int]:
        """Return up to `max_ids` ids less than `id`, the greatest first. This scans whole pages."""
        found: list[int] = []
        for number in sorted((n for n in self._pages if n <= id // _PAGE_IDS), reverse=True):
            ids = sorted(self._pages[number])
            found += reversed(ids[: bisect_left(ids, id)])
            if len(found) >= max_ids:
                break
        return found[:max_ids]

    def ids_after(self, id: int, max_ids: int) -> list[int]:
        """Return up to `max_ids` ids greater than `id`, in order. This scans whole pages."""
        found: list[int] = []
        for number in sorted(number for number in self._pages if number >= (id + 1) // _PAGE_IDS):
            ids = sorted(self._pages[number])
            found += ids[bisect_right(ids, id) :]
            if len(found) >= max_ids:
                break
        return found[:max_ids]

    def clear_in_steps(self) -> Iterator[None]:
        """Remove all values, one page per iteration."""
        while self._pages:
            self._pages.popitem()
            yield
        self.count = 0
