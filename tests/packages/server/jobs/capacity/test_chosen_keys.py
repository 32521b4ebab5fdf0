"""The idempotency keys that applications have chosen last five minutes (I78)."""

from itertools import count

from raftd.protocol.schema import operations as o
from raftd.protocol.schema import replies as r
from tests.packages.server.jobs.capacity.harness import ANN, BOB, LIMIT, PRODUCER, Tenants

NO_ROOM = r.OutOfMemory("keys")
FIVE_MINUTES_MS = 300_000
_numbers = count()


def put(queue, session=ANN, key=None, is_chosen=True):
    key = key or f"{next(_numbers):040}"
    return queue.perform(o.Put("mail", [], key, bytes(16), is_key_chosen=is_chosen), session)


def flood(queue, session=ANN):
    """Put with new keys until one is rejected, and return their number."""
    return sum(1 for _ in iter(lambda: put(queue, session), NO_ROOM))


def test_a_chosen_key_outlasts_a_flood_of_other_keys_in_a_full_queue_for_five_minutes():
    queue = Tenants()
    first = queue.put(key="order", is_key_chosen=True).first
    queue.fill()
    queue.later(FIVE_MINUTES_MS - 1_000)
    queue.restart()
    for _ in range(100):
        assert type(put(queue, is_chosen=False)) is r.InsertedMany
    assert queue.machine.kept.evicted["key"]
    assert queue.put(key="order", is_key_chosen=True) == r.InsertedMany(first, 1, True)
    queue.later(2_000)
    put(queue, is_chosen=False)
    assert queue.put(key="order", is_key_chosen=True) == r.OutOfMemory("memory")


def test_without_room_only_the_new_chosen_keys_of_the_largest_holder_are_rejected():
    queue = Tenants()
    put(queue, key="first")
    flood(queue)
    assert LIMIT * 0.19 < queue.machine.kept.protected_keys.size_bytes <= LIMIT / 5
    assert put(queue, key="first").is_repeat
    others = queue.put(), put(queue, is_chosen=False), put(queue, BOB), put(queue, PRODUCER)
    assert {type(reply) for reply in others} == {r.InsertedMany}
    flood(queue, BOB)
    assert type(put(queue, PRODUCER)) is r.InsertedMany
    assert queue.machine.kept.protected_keys.size_bytes <= LIMIT / 4


def test_the_documented_rate_is_sustained():
    queue = Tenants()
    for _ in range(2):
        assert flood(queue) / 300 / LIMIT * 2**30 > 1_000
        due_ms = queue.machine.next_due_ms()
        assert FIVE_MINUTES_MS <= due_ms - queue.now <= FIVE_MINUTES_MS + 1_000
        queue.later(due_ms - queue.now)
