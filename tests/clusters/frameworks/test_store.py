"""Test the store for the results of tasks."""

import asyncio
import threading
from concurrent.futures import ThreadPoolExecutor
from unittest.mock import patch
from uuid import uuid4

import pytest

from raftd.client import AsyncClient, Refused, TooLarge
from raftd.client.brokers import result_store as store_module
from raftd.client.brokers.result_store import AsyncResultStore, ResultStore
from raftd.client.calls import result_records as record_calls
from raftd.client.core.core import Core
from raftd.protocol.schema.tube_purposes import RECORD_DELAY_S, to_unique
from raftd.testing.local_cluster import wait_for

pytestmark = pytest.mark.slow

WAIT_S = 20  # less than the time after which a reader reads again


def count_values(store):
    return store.call_all(store.read_count())[0]


@pytest.fixture
def name():
    return str(uuid4())


@pytest.fixture
def store(raftd, name):
    return ResultStore(raftd, name)


def is_done(value):
    return value == b"done"


@pytest.mark.parametrize("key", ["a", "ä" * 1_000], ids=["short", "long"])
def test_values_are_replaced_and_deleted(store, raftd, name, key):
    assert store.add(key, b"1", None)
    assert not store.add(key, b"2", None)
    assert store.get(key) == b"1"
    store.set(key, b"3", None)
    assert (store.get(key), count_values(store)) == (b"3", 1)
    assert raftd.reserve(f"results;{name}", timeout=0) is None
    store.delete(key)
    store.delete(key)
    assert store.get(key) is None
    assert raftd.stats(f"results;{name}") is None


def test_value_expires_after_its_last_update(store):
    store.set("a", b"1", 600)
    store.set("a", b"2", 0.001)
    wait_for(lambda: store.get("a") is None, WAIT_S)


def test_oversized_value_is_rejected(store):
    with pytest.raises(TooLarge):
        store.set("a", bytes(1_100_000), None)


def test_replaced_values_are_listed(store):
    for key in "abca":
        store.set(key, key.encode(), None, set_name="chord")
    assert store.values(3) == [b"a", b"b", b"c"]


def test_readers_are_woken_by_each_change(store):
    store.set("a", b"started", None)
    store.set("b", b"started", None)
    changes = store.watch("ab", WAIT_S, is_done)
    assert [next(changes), next(changes)] == [("a", b"started"), ("b", b"started")]
    for change in [("b", b"half"), ("b", b"done"), ("a", b"done")]:
        store.set(*change, None)
        assert next(changes) == change
    assert list(changes) == []
    assert count_values(store) == 2


def test_wait_ends_after_its_timeout(store, raftd):
    store.set("a", b"started", None)
    assert store.wait("a", 0.01, is_done) is None
    assert not raftd.core._job_waits.active


def test_reader_waits_for_a_change_without_reading_or_writing(store, raftd):
    store.set("a", b"started", None, is_final=False)
    with (
        patch.object(Core, "submit", autospec=True) as submit,
        patch.object(store_module, "_FIRST_SEARCH_S", WAIT_S),
        patch.object(Core, "read", autospec=True, side_effect=Core.read) as read,
    ):
        assert store.wait("a", 0.5, is_done) is None
    assert (read.call_count, submit.call_count) == (1, 0)


@pytest.mark.parametrize("timeout_s", [None, 4])
def test_value_that_arrives_soon_needs_no_read(raftd, name, timeout_s):
    store = ResultStore(raftd, name, timeout_s)
    with (
        patch.object(store_module, "_FIRST_SEARCH_S", 5),
        patch.object(Core, "read", autospec=True, side_effect=Core.read) as read,
        ThreadPoolExecutor() as pool,
    ):
        waited = pool.submit(store.wait, "a", WAIT_S)
        wait_for(lambda: raftd.core._job_waits.active, WAIT_S)
        store.add("a", b"done", None)
        assert (waited.result(), read.call_count) == (b"done", 0)


@pytest.mark.parametrize("key", ["a", "a" * 249, "a" * 300], ids=["short", "boundary", "long"])
def test_write_removes_the_signal_and_the_link_of_released_clients(store, raftd, name, key):
    for kind in ("signal", "link"):
        raftd.put_unique(f"results;{name}", b"", to_unique(key, kind), delay=RECORD_DELAY_S)
    store.set(key, b"started", None, is_final=False)
    assert raftd.peek(tube=f"results;{name}", unique=to_unique(key, "signal")) is None
    assert count_values(store) == 2
    store.set(key, b"done", None)
    assert count_values(store) == 1


@pytest.mark.parametrize("value", [b"", b"done", bytes(100_000)], ids=["empty", "small", "large"])
def test_reader_waits_for_a_first_value(store, raftd, value):
    with ThreadPoolExecutor() as pool:
        waited = pool.submit(store.wait, "a", WAIT_S)
        wait_for(lambda: raftd.core._job_waits.active, WAIT_S)
        store.add("b", b"other", None)
        assert count_values(store) == 1
        store.add("a", value, None)
        assert waited.result() == value
    assert count_values(store) == 2


def test_wait_for_an_oversized_key_is_rejected(raftd):
    with pytest.raises(Refused, match="longer than 255"):
        raftd._call(record_calls.wait_for_record("results;a", "a" * 256))


def test_asyncio_store_has_the_same_values(node_url, store, name):
    async def run():
        async with AsyncClient(node_url) as client:
            other = AsyncResultStore(client, name)
            await other.set("a", b"done", None)
            assert await other.get("a") == store.get("a") == b"done"

    asyncio.run(run())


def test_main_thread_does_not_run_the_core(raftd, name):
    """Celery's soft time limit raises its exception in the main thread, at any instruction."""
    store, threads, queue_call = ResultStore(raftd, name), set(), raftd._queue_call

    def record_thread(call, done):
        threads.add(threading.current_thread())
        queue_call(call, done)

    with patch.object(raftd, "_queue_call", record_thread):
        store.links.set("a", ["b"])
        store.set("b", b"1", None)
        assert store.wait("a", 0.1) is None
    assert threads == {raftd._thread}
