"""A run as its caller sees it: its lasting ID, its mailbox and the values of its steps."""

import asyncio
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass

import pytest

from raftd.client import KeyReused, NotFound, Refused, Successor, internal
from raftd.client.calls import checkpoints
from raftd.protocol.schema.checkpoint_names import STEP, join
from raftd.testing import run_tasks

pytestmark = pytest.mark.slow


@dataclass
class Status:
    text: str


def store(queue, held, use, body, is_kept=False):
    write = checkpoints.write(held.key, join(STEP, "status", use), body, False, is_kept=is_kept)
    internal.call(queue, write)


def test_repeated_request_finds_the_run_that_has_ended(app):
    charges = []

    @app.task(retain_s=600)
    def order(cents: int) -> int:
        charges.append(cents)
        return cents

    once = order.using(unique="order-7", until="forgotten")
    first = once.put_sync(5)
    run_tasks(app.url, app)
    again = once.put_sync(6)
    assert (run_tasks(app.url, app), charges) == ([], [5])
    assert (first.is_new, again.is_new, again.id) == (True, False, first.id)
    found = order.find_sync("order-7")
    assert (found.result_sync(), found.status_sync().result) == (5, 5)
    assert (found.info_sync().state, found.info_sync().unique) == ("finished", "order-7")
    with pytest.raises(KeyReused, match="cannot be replaced"):
        order.using(unique="order-7", replace=True).put_sync(7)


def test_lasting_key_without_a_retention_names_the_remedy(app):
    @app.task
    def order() -> None: ...

    @app.task(retain_s=0)
    def ping() -> None: ...

    with pytest.raises(TypeError, match="must set retain_s"):  # the default is only an hour
        order.using(unique="order-7", until="forgotten")
    with pytest.raises(Refused, match="no retain_s above 0; set it in the task's options"):
        ping.using(unique="order-7", until="forgotten").put_sync()


def test_value_for_a_mailbox_follows_the_unique_key(app, queue):
    @app.task
    def cart() -> None: ...

    job = cart.using(unique="cart").put_sync()
    found = cart.find_sync("cart")
    assert job._signal_blocking("m", b"1", True, "a")
    for _ in range(2):
        held = queue.reserve(cart.tube)
        internal.find_reservation(held).read_signals = {}
        (heir,) = held.delete(put=[Successor(cart.tube, b"{}", unique="cart")])
    assert not cart.job(job.id)._signal_blocking("m", b"0", True)
    assert job._signal_blocking("m", b"1", True, "a")
    assert asyncio.run(found._signal("m", b"2", True))
    assert [each.body for each in queue.checkpoints(heir)][1:] == [b"1", b"2"]
    queue.delete(heir)
    assert not job._signal_blocking("m", b"3", True)


def test_steps_are_read_as_a_state_and_as_a_stream(app, queue):
    @app.task
    def order() -> None: ...

    @app.task
    def other() -> None: ...

    job = order.job(order.put_sync().id)
    held = queue.reserve(order.tube)
    assert job.read_sync("status", Status, timeout=0.05) == []
    with ThreadPoolExecutor() as pool:
        first = pool.submit(job.read_sync, "status", Status, after=-1, timeout=60)
        store(queue, held, 1, b'{"text": "paid"}', is_kept=True)
        assert first.result(10) == [Status("paid")]
        store(queue, held, 2, b'{"text": "sent"}')
        values = asyncio.run(job.read("status", Status, after=first.result().after))
        assert (values, values.after, values.has_ended) == ([Status("sent")], 2, False)
        end = pool.submit(job.read_sync, "status", Status, after=2, timeout=None)
        held.delete()
        assert (end.result(10), end.result().has_ended) == ([], True)
    assert job.read_sync("status", Status) == [Status("sent")]
    with pytest.raises(ValueError, match="a value of step 'status' is invalid"):
        job.read_sync("status", int)
    for missing in other.job(job.id), order.job(job.id + 10**6):
        with pytest.raises(NotFound):
            missing.read_sync("status", Status)
    with pytest.raises(Refused, match="after must be"):
        job.read_sync("status", Status, after=-2)


def test_read_returns_all_pages(app, queue):
    @app.task
    def order() -> None: ...

    job, held = order.put_sync(), queue.reserve(order.tube)
    texts = [letter * 400_000 for letter in "abcde"]
    for use, text in enumerate(texts, 1):
        store(queue, held, use, f'"{text}"'.encode())
    assert job.read_sync("status", str) == texts
    held.delete()
