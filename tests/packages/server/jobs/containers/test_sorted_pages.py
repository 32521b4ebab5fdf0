"""`SortedPages` compared with a sorted list, and limits on its operations."""

from bisect import insort
from random import Random

import pytest

from raftd.server.jobs.containers.sorted_pages import PAGE_ITEMS, SortedPages


def pages_of(items) -> SortedPages[tuple[int, int]]:
    pages: SortedPages[tuple[int, int]] = SortedPages()
    for item in items:
        pages.add(item)
    return pages


@pytest.mark.parametrize("seed", range(5))
def test_same_items_as_a_sorted_list(seed):
    random = Random(seed)
    pages, plain = pages_of([]), []
    for step in range(20_000):
        growing = (step // 4_000) % 2 == 0
        if not plain or random.random() < (0.8 if growing else 0.2):
            item = (
                (random.randrange(50), random.randrange(1_000_000))
                if random.random() < 0.5
                else (60, step)
            )
            if item not in pages:
                pages.add(item)
                insort(plain, item)
        elif random.random() < 0.3:
            assert pages.min() == plain[0]
            pages.remove(plain.pop(0))
        else:
            item = plain.pop(random.randrange(len(plain)))
            pages.remove(item)
            assert item not in pages
        assert len(pages) == len(plain)
        assert pages.min() == (plain[0] if plain else None)
        assert pages.max() == (plain[-1] if plain else None)
        if step % 1_000 == 0:
            assert list(pages) == plain
            assert all(item in pages for item in plain[::50])


@pytest.mark.parametrize("seed", range(5))
def test_items_from_and_before_an_item(seed):
    random = Random(seed)
    plain = sorted({(random.randrange(50), random.randrange(1_000)) for _ in range(3_000)})
    pages = pages_of(plain)
    for item in [*random.sample(plain, 200), (-1, 0), (25, -1), (60, 0)]:
        assert list(pages.from_item(item)) == [other for other in plain if other >= item]
        assert pages.before(item) == max((other for other in plain if other < item), default=None)
    assert list(pages_of([]).from_item((1, 1))) == []
    assert pages_of([]).before((1, 1)) is None


@pytest.mark.extended
@pytest.mark.parametrize("seed", range(20))
def test_add_all_equals_repeated_add(seed):
    random = Random(seed)
    pages, plain = pages_of([]), pages_of([])
    for number in range(30):
        behind = random.random() < 0.7
        some = [
            (60 if behind else random.randrange(60), number * 2_000 + place)
            for place in range(random.choice((0, 1, 3, 100, 1_500)))
        ]
        random.shuffle(some)
        pages.add_all(sorted(some))
        for item in some:
            plain.add(item)
        assert list(pages) == list(plain)
        assert len(pages) == len(plain)
        assert pages.max() == plain.max()
    assert max(map(len, pages._pages), default=0) <= PAGE_ITEMS
    for item in list(plain):
        pages.remove(item)
    assert len(pages) == 0


@pytest.mark.parametrize("seed", range(3))
def test_ranges_of_items_are_added_and_removed_anywhere(seed):
    random = Random(seed)
    pages, plain = pages_of([]), set()
    for _ in range(150):
        start, count = random.choice((0, random.randrange(4_000))), random.choice((1, 2, 9, 700))
        some = range(start, start + count, random.choice((1, 1, 3)))
        if random.random() < 0.6:
            pages.add_all([item for item in some if item not in plain])
            plain.update(some)
        else:
            pages.remove_all([item for item in some if item in plain])
            plain.difference_update(some)
        assert (list(pages), len(pages)) == (sorted(plain), len(plain))
        assert pages._lasts == [page[-1] for page in pages._pages]
        assert max(map(len, pages._pages), default=0) <= PAGE_ITEMS
    with pytest.raises(KeyError):
        pages.remove_all([*list(pages)[:9], 9_999])


def test_removing_a_missing_item_fails():
    pages = pages_of([(1, 1), (3, 3)])
    for item in ((0, 0), (2, 2), (4, 4)):
        assert item not in pages
        with pytest.raises(KeyError):
            pages.remove(item)
    assert list(pages) == [(1, 1), (3, 3)]
    with pytest.raises(KeyError):
        pages_of([]).remove((1, 1))


@pytest.mark.parametrize("order", ["first", "last", "every other", "random"])
def test_size_and_number_of_pages_are_limited(order):
    count = 40 * PAGE_ITEMS
    items = [(number, 0) for number in range(count)]
    pages = pages_of(items)
    gone = {
        "first": items,
        "last": items[::-1],
        "every other": items[::2] + items[1::2],
        "random": items[:],
    }[order]
    if order == "random":
        Random(3).shuffle(gone)
    for number, item in enumerate(gone, 1):
        pages.remove(item)
        if number % 500 == 0:
            sizes = [len(page) for page in pages._pages]
            assert max(sizes, default=0) <= PAGE_ITEMS
            assert len(sizes) <= 2 + 16 * (count - number) // PAGE_ITEMS
    assert pages._pages == pages._lasts == []
