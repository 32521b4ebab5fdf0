"""1,000 workflows with every feature of steps, through failures, a deploy and a restore."""

from collections import Counter
from itertools import chain, pairwise

import pytest

from tests.clusters.frameworks.harness import kill
from tests.clusters.workers.steps import orders
from tests.clusters.workers.steps.orders import WAIT_S
from tests.clusters.workers.steps.shop import Shop, is_cancelled

pytestmark = pytest.mark.load

ORDERS = 1_000
SIGNAL, TIMER, UNREAD = "signal:approval", "signal:timer", "unread:approval"


def place_orders_through_faults(shop):
    for _ in range(2):
        shop.start_worker("1")
    orders.ledger.using(unique="ledger", until="forgotten").put_sync([])
    for _ in range(3):
        for _ in range(2):
            shop.place(50)
            kill(shop.workers.pop(0))
            shop.start_worker("1")
        shop.kill_leader()
    for _ in range(2):
        shop.place(100)
        shop.start_worker("2")
        shop.stop_worker()
    shop.place(150)
    shop.restore()
    for _ in range(2):
        shop.start_worker("2")
    shop.place(ORDERS - len(shop.jobs))
    shop.serve_until(lambda: len(shop.replies) == ORDERS)


def list_checkpoints(shop, order):
    return [each.name for each in shop.queue.checkpoints(shop.jobs[order].id)]


def is_approved(shop, order):
    """Return whether the signal came first. One that loses a race is stored too."""
    if not orders.is_raced(order):
        return shop.replies[order]
    race = [name for name in list_checkpoints(shop, order) if name in (SIGNAL, TIMER, UNREAD)]
    if not shop.replies[order]:  # the job had ended
        assert race == [TIMER]
        return False
    assert race in ([SIGNAL], [SIGNAL, TIMER], [TIMER, UNREAD])
    return race[0] == SIGNAL


def find_expected_end(order, is_approved):
    if not is_approved:
        return "timed out"
    if order % 5 == 0:
        return f"{order} sold out"
    return f"{order} no carrier" if order % 7 == 0 else f"{order} {order}a {order}b"


def check_tries(runs, order, result):
    """Check the steps with options, and remove their failures from `result`."""
    assert len(runs[order, "charge"]) <= 1
    if result.get("charge") == "StepInterrupted":
        del result["charge"]
    if orders.is_insured(order):
        assert len(runs[order, "insure"]) >= 3
    if orders.is_scored(order):
        assert result.pop("score") in ("TimeoutError", "StepInterrupted")
        assert len(runs[order, "score"]) <= 2
    for name in "insure", "score":
        times = map(float, runs[order, name])
        assert all(b - a >= orders.BACKOFF_S / 2 for a, b in pairwise(times))


def check_order(runs, order, end, status, is_approved):
    if is_cancelled(order):
        assert (end.outcome, status) == ("cancelled", [])  # kept steps are part of a result
        result = {"refund": runs[order, "refund"][-1]}
    else:
        assert end.outcome == "done", end.error
        result = end.json
        assert [result.pop("end")] == status == [find_expected_end(order, is_approved)]
    check_tries(runs, order, result)
    # The first write wins, so a run after it would have another value.
    assert result == {name: runs[order, name][-1] for name in result}
    assert bool(runs[order, "refund"]) == ("refund" in result) != ("ship" in result)
    assert is_approved or not runs[order, "ship"]
    for item in "ab":
        assert len(set(runs[order, f"child-{item}"])) == is_approved


def check_cleanup(names):
    after = [name for name in names[names.index("cancel:") :] if not name.startswith("start")]
    assert after[1:] == ["step:refund", "deadline:settle", "signal:settle", "step:notify"]


def check_ledger():
    ledger = orders.ledger.find_sync("ledger")
    assert orders.entries.send_sync(ledger, orders.LAST_ENTRY)
    while not (pages := ledger.result_sync(WAIT_S)):
        ledger = orders.ledger.find_sync("ledger")
    assert sorted(chain(*pages)) == list(filter(orders.is_booked, range(ORDERS)))
    assert {len(page) for page in pages[:-1]} == {orders.PAGE}


def test_orders_are_correct_through_failures_a_deploy_and_a_restore(tmp_path, monkeypatch):
    with Shop(tmp_path, monkeypatch) as shop:
        shop.open()
        place_orders_through_faults(shop)
        ends = [shop.queue.wait(job.id, WAIT_S) for job in shop.jobs]
        shop.repeat_requests(range(ORDERS))
        statuses = list(shop.map(lambda job: job.read_sync("status", str), shop.jobs))
        approvals = list(shop.map(lambda order: is_approved(shop, order), range(ORDERS)))
        check_ledger()
        for order in filter(is_cancelled, range(ORDERS)):
            check_cleanup(list_checkpoints(shop, order))
        shop.serve_until(lambda: True)

    for order in range(ORDERS):
        check_order(shop.runs, order, ends[order], statuses[order], approvals[order])
    races = Counter((orders.is_raced(n), approvals[n]) for n in range(1, ORDERS, 2))
    failures = Counter(
        value
        for end in ends
        if end.outcome == "done"
        for value in end.json.values()
        if value in ("StepInterrupted", "TimeoutError")
    )
    print(f"(is raced, signal has won): {dict(races)}; failed steps: {dict(failures)}")
    assert len(races) == 4
    assert failures["TimeoutError"]
