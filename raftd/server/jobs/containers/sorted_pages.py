"""A sorted collection with bounded work per operation.

A heap with lazy removal is fast on average, but a single call can skip or rebuild half a million
removed items, stalling all nodes at the same log entry. This collection deletes items immediately
instead. The items are kept in sorted pages of up to `PAGE_ITEMS` items. Adding and removing use
binary search for the page and for the position in it, and move at most one page in memory. A
thousand pages hold up to half a million items.

The sortedcontainers library is similar, but lacks type annotations and fast paths for both ends.
"""

from bisect import bisect_left, bisect_right, insort
from collections.abc import Callable, Iterator, Sequence
from heapq import merge
from itertools import chain, islice
from typing import Any, Protocol

#: Moving half a page takes about 0.1 µs. Larger pages take longer; smaller ones lengthen the page
#: list.
PAGE_ITEMS = 512
#: A page with fewer items than this is merged with a neighbor if together they fit in half a page.
_SMALL_PAGE = PAGE_ITEMS // 4
#: Fewer items are removed faster one at a time.
_MIN_BULK_ITEMS = 6

_NONE: list[Any] = []


class Ordered(Protocol):
    """An item that can be sorted among items of its own type."""

    def __lt__(self, other: Any, /) -> bool: ...

    def __le__(self, other: Any, /) -> bool: ...


class SortedPages[T: Ordered]:
    """Distinct items in ascending order.

    `add`, `remove`, `in` and `min` are O(log n) and take about a microsecond with a million items.
    """

    __slots__ = ("_lasts", "_pages", "count")

    def __init__(self) -> None:
        # The lists are created lazily: each tube has three collections, most of which stay empty.
        self._pages: list[list[T]] = _NONE  # no page is ever empty
        self._lasts: list[T] = _NONE  # last item of each page
        self.count = 0  # the length, which is faster to read than calling `len`

    def __len__(self) -> int:
        return self.count

    def __iter__(self) -> Iterator[T]:
        return chain.from_iterable(self._pages)

    def __contains__(self, item: T) -> bool:
        lasts = self._lasts
        if lasts and self._pages[0][0] == item:  # the common case: first in, first out
            return True
        page_index = bisect_left(lasts, item)
        if page_index == len(lasts):
            return False
        page = self._pages[page_index]
        return page[bisect_left(page, item)] == item

    def min(self) -> T | None:
        """Return the smallest item, or None if the collection is empty."""
        return self._pages[0][0] if self._pages else None

    def max(self) -> T | None:
        """Return the greatest item, or None if the collection is empty."""
        return self._lasts[-1] if self._lasts else None

    def at(self, index: int) -> T:
        """Return the item at a position. This scans the pages before it. Raises IndexError."""
        for page in self._pages:
            if index < len(page):
                return page[index]
            index -= len(page)
        raise IndexError(index)

    def from_item(self, item: Ordered, key: Callable[[T], Ordered] | None = None) -> Iterator[T]:
        """Yield the items that are not less than `item`, in order. `key` is as in `bisect`.

        The collection must not change during the iteration.
        """
        page_index = bisect_left(self._lasts, item, key=key)
        if page_index < len(self._pages):
            page = self._pages[page_index]
            yield from islice(page, bisect_left(page, item, key=key), None)
            yield from chain.from_iterable(islice(self._pages, page_index + 1, None))

    def before(self, item: Ordered, key: Callable[[T], Ordered] | None = None) -> T | None:
        """Return the greatest item that is less than `item`, or None. `key` is as in `bisect`."""
        page_index = bisect_left(self._lasts, item, key=key)
        if page_index < len(self._pages):
            page = self._pages[page_index]
            index = bisect_left(page, item, key=key)
            if index:
                return page[index - 1]
        return self._lasts[page_index - 1] if page_index else None

    def add(self, item: T) -> None:
        """Add an item, which must not exist yet."""
        pages, lasts = self._pages, self._lasts
        self.count += 1
        if pages is _NONE:
            self._pages, self._lasts = [[item]], [item]
            return
        if not lasts or lasts[-1] < item:  # the common case: later deadlines, newer ids
            if pages and len(pages[-1]) < PAGE_ITEMS:
                pages[-1].append(item)
                lasts[-1] = item
            else:
                pages.append([item])
                lasts.append(item)
            return
        page_index = bisect_left(lasts, item)
        page = pages[page_index]
        insort(page, item)
        if len(page) > PAGE_ITEMS:
            upper = page[PAGE_ITEMS // 2 :]
            del page[PAGE_ITEMS // 2 :]
            pages.insert(page_index + 1, upper)
            lasts.insert(page_index, page[-1])

    def add_all(self, items: Sequence[T]) -> None:
        """Add ascending items, which must not exist yet. Adjacent items are added together."""
        pages, lasts = self._pages, self._lasts
        if lasts and items and lasts[-1] < items[0] and len(pages[-1]) + len(items) <= PAGE_ITEMS:
            pages[-1] += items
            lasts[-1] = items[-1]
            self.count += len(items)
        elif len(items) == 1:
            self.add(items[0])
        else:
            start = 0
            while start < len(items):
                self.add(items[start])
                start = self._add_adjacent(items, start + 1)

    def _add_adjacent(self, items: Sequence[T], start: int) -> int:
        """Add the `items` from `start` that directly follow their predecessor and fit in its page.

        Return the index of the first item that remains.
        """
        pages, previous = self._pages, items[start - 1]
        page_index = bisect_left(self._lasts, previous)
        page = pages[page_index]
        index, end = bisect_right(page, previous), min(len(items), start + PAGE_ITEMS - len(page))
        if index < len(page):
            end = bisect_left(items, page[index], start, end)
        elif page_index + 1 < len(pages):  # its page has just been split
            return start
        page[index:index] = items[start:end]
        self._lasts[page_index] = page[-1]
        self.count += end - start
        return end

    def remove(self, item: T) -> None:
        """Remove an item. Raises KeyError if it does not exist."""
        lasts = self._lasts
        if lasts and (page := self._pages[0])[0] == item:  # the common case: first in, first out
            if page[-1] is not page[0]:
                del page[0]
                self.count -= 1
                return
            page_index = index = 0
        else:
            page_index = bisect_left(lasts, item)
            if page_index == len(lasts):
                raise KeyError(item)
            page = self._pages[page_index]
            index = bisect_left(page, item)
            if page[index] != item:
                raise KeyError(item)
        del page[index]
        self.count -= 1
        if not page:
            del self._pages[page_index], lasts[page_index]
            return
        lasts[page_index] = page[-1]
        if len(page) < _SMALL_PAGE and len(lasts) > 1:
            self._merge_small_page(page_index)

    def remove_all(self, items: list[T]) -> None:
        """Remove items. This is fast if they are ascending and adjacent. Raises KeyError."""
        count, pages = len(items), self._pages
        if pages and len(page := pages[0]) > count and page[:count] == items:  # first in, first out
            del page[:count]
            self.count -= count
            return
        for item in items if count < _MIN_BULK_ITEMS else self._remove_adjacent(items):
            self.remove(item)

    def _remove_adjacent(self, items: list[T]) -> Iterator[T]:
        """Remove `items` as long as they are adjacent, and yield those that the caller must remove.

        These include the last one in each page, so that only `remove` has to maintain the pages.
        """
        start = 0
        while start < len(items) and items[start] in self:
            page = self._pages[bisect_left(self._lasts, items[start])]
            index = bisect_left(page, items[start])
            adjacent = page[index : index + len(items) - start]
            if adjacent != items[start : start + len(adjacent)]:
                break
            del page[index : index + len(adjacent) - 1]
            self.count -= len(adjacent) - 1
            start += len(adjacent)
            yield adjacent[-1]
        yield from items[start:]

    def clear_in_steps(self) -> Iterator[None]:
        """Remove all items, several pages per iteration."""
        while self._pages:
            del self._pages[-32:]
            yield
        self._lasts = self._pages = _NONE
        self.count = 0

    def _merge_small_page(self, page_index: int) -> None:
        """Merge a small page with a neighbor to limit the page count."""
        pages, lasts = self._pages, self._lasts
        for left in (page_index, page_index - 1):
            if (
                0 <= left < len(pages) - 1
                and len(pages[left]) + len(pages[left + 1]) <= PAGE_ITEMS // 2
            ):
                pages[left] += pages.pop(left + 1)
                del lasts[left]
                return


class KeysOfPages[K: Ordered]:
    """A read-only view of the keys of a collection's items. Keys must sort like their items."""

    __slots__ = ("_items", "_key")

    def __init__[T: Ordered](self, items: SortedPages[T], key: Callable[[T], K]) -> None:
        self._items: SortedPages[Any] = items
        self._key: Callable[[Any], K] = key

    def __len__(self) -> int:
        return len(self._items)

    def __iter__(self) -> Iterator[K]:
        return map(self._key, self._items)

    def min(self) -> K | None:
        return self._to_key(self._items.min())

    def max(self) -> K | None:
        return self._to_key(self._items.max())

    def from_item(self, item: K) -> Iterator[K]:
        return map(self._key, self._items.from_item(item, self._key))

    def before(self, item: K) -> K | None:
        return self._to_key(self._items.before(item, self._key))

    def _to_key(self, item: object) -> K | None:
        return self._key(item) if item is not None else None


class MergedPages[T: Ordered]:
    """A read-only view of the items of two collections, which have no item in common."""

    __slots__ = ("_parts",)

    def __init__(
        self, first: SortedPages[T] | KeysOfPages[T] | MergedPages[T], second: SortedPages[T]
    ) -> None:
        self._parts = (first, second)

    def __len__(self) -> int:
        return len(self._parts[0]) + len(self._parts[1])

    def __iter__(self) -> Iterator[T]:
        return iter(merge(*self._parts))

    def min(self) -> T | None:
        return min(filter(None, (part.min() for part in self._parts)), default=None)

    def max(self) -> T | None:
        return max(filter(None, (part.max() for part in self._parts)), default=None)

    def from_item(self, item: T) -> Iterator[T]:
        return iter(merge(*(part.from_item(item) for part in self._parts)))

    def before(self, item: T) -> T | None:
        return max(filter(None, (part.before(item) for part in self._parts)), default=None)
