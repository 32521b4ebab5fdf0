"""The table of jobs has the same results as a dict."""

import inspect
import tracemalloc
from random import Random

import pytest

from raftd.server.jobs.containers.id_table import IdTable


def test_same_items_as_a_dict():
    random = Random(1)
    table, plain = IdTable(), {}
    for _ in range(20_000):
        id = random.choice((random.randrange(1, 60), random.randrange(1, 1 << 20)))
        if random.random() < 0.6:
            table[id] = plain[id] = [id]
        elif id in plain:
            del table[id], plain[id]
        else:
            with pytest.raises(KeyError):
                del table[id]
            with pytest.raises(KeyError):
                table[id]
        assert table.get(id) is plain.get(id)
        assert (id in table) == (id in plain)
        assert len(table) == len(plain)
    assert sorted(table) == sorted(plain)
    for after in (0, 30, *random.sample(sorted(plain), 20), 1 << 20):
        for max_ids in (1, 7, 100_000):
            assert (
                table.ids_after(after, max_ids)
                == [id for id in sorted(plain) if id > after][:max_ids]
            )
    assert dict(table.items()) == plain
    assert list(table.sorted_values()) == sorted(plain.values())
    for id in list(table):
        del table[id]
    assert len(table) == 0
    assert table._pages == {}


def test_add_all_across_pages():
    table, plain = IdTable(), IdTable()
    first = 1
    for count in (1, 3, 1 << 14, 0, (3 << 14) + 5, 2):
        jobs = [[id] for id in range(first, first + count)]
        table.add_all([id for (id,) in jobs], jobs)
        for job in jobs:
            plain.add(job[0], job)
        first += count
        assert len(table) == len(plain)
    assert list(table.items()) == list(plain.items())
    assert list(table._pages) == list(plain._pages)


def test_new_jobs_are_in_order_of_their_ids():
    table = IdTable()
    for id in range(1, 100_000):
        table[id] = [id]
    assert list(table) == list(range(1, 100_000))


@pytest.mark.extended
@pytest.mark.parametrize("is_shuffled", [False, True])
@pytest.mark.parametrize("remaining_one_in", [3, 10, 100, 10_000])
def test_jobs_that_outlast_a_backlog_do_not_keep_its_memory(remaining_one_in, is_shuffled):
    ids = list(range(1, 50_001))
    deleted = [id for id in ids if id % remaining_one_in]
    if is_shuffled:
        Random(1).shuffle(deleted)
    table = IdTable()
    tracemalloc.start()
    try:
        table.add_all(ids, ids)
        for id in deleted:
            del table[id]
        snapshot = tracemalloc.take_snapshot()
    finally:
        tracemalloc.stop()
    # Threads of other tests also allocate memory.
    traces = snapshot.filter_traces([tracemalloc.Filter(True, inspect.getfile(IdTable))]).traces
    size_bytes = sum(trace.size for trace in traces)
    assert 0 < size_bytes < 160 * len(table) + 5_000
    remaining = ids[remaining_one_in - 1 :: remaining_one_in]
    assert list(table.items()) == [(id, id) for id in remaining]
