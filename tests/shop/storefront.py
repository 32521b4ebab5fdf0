"""The producers of the shop: `python -m tests.shop.storefront`.

Each *counter* places one kind of order after another, and waits for their outcomes. The file `pace`
has the seconds between the orders of a counter, or nothing while the shop is closed.
"""

from __future__ import annotations

import asyncio
import gc
import os
import random
import threading
import time
import zlib
from collections.abc import Callable
from contextlib import suppress
from importlib import import_module
from itertools import count, cycle
from pathlib import Path
from queue import SimpleQueue
from typing import NamedTuple

from raftd.client import Client, NotFound, RaftdError
from tests.shop import tasks
from tests.shop.records import record

#: Seconds that a waiter waits for one order before it turns to the next.
WAIT_S = 0.2
#: Seconds that a counter pauses after a failure.
FAILURE_PAUSE_S = 0.3
#: Seconds between full garbage collections. At this pace, Python would keep the reference cycles
#: of Celery's results for hours, which looks like a leak.
COLLECTION_S = 30
FILE_BYTES = 20_000
#: The outcome of an order whose result the cluster no longer has, and says so.
GONE = "gone"


class Order(NamedTuple):
    """An acknowledged order. `wait` returns its outcome, or None if it has not ended."""

    steps: list[str]
    wait: Callable[[], str | None]
    outcomes: tuple[str, ...] = ("done",)
    #: Whether the steps must run one at a time, in this order.
    is_ordered: bool = False
    #: The steps that must not run.
    cancelled: tuple[str, ...] = ()


class NativeCounter:
    """Orders that use raftd's own client."""

    def __init__(self, url):
        self._queue = Client(url, timeout=5)
        self.kinds = {
            "checkout": self.check_out,
            "flaky": lambda name: self.check_out(name, "flaky"),
            "slow": lambda name: self.check_out(name, "slow", time_limit=1),
            "declined": self.decline,
            "reminder": self.remind,
            "cancelled": self.cancel,
            "search": self.index,
            "ledger": self.book,
            "album": self.upload,
            "document": self.archive,
        }

    def _waiter(self, id):
        def wait():
            try:
                return self._queue.wait(id, WAIT_S).outcome
            except NotFound:
                return GONE

        return wait

    def check_out(self, name, card="valid", **options):
        id = self._queue.put("payments", f"{name}/pay", headers={"card": card}, key=name, **options)
        return Order(["pay", "mail", "webhooks"], self._waiter(id))

    def decline(self, name):
        id = self._queue.put("payments", f"{name}/pay", headers={"card": "declined"})
        return Order(
            ["refund"], self._waiter(id), ("dead", "done")
        )  # a late waiter finds that the dead letter is done

    def remind(self, name):
        return Order(["remind"], self._waiter(self._queue.put("chores", f"{name}/remind", delay=1)))

    def cancel(self, name):
        id = self._queue.put("chores", f"{name}/remind", delay=20)
        self._queue.cancel(id)
        return Order([], self._waiter(id), ("cancelled",), cancelled=("remind",))

    def index(self, name):
        for version in ("draft", "final"):
            put = self._queue.put_unique("chores", f"{name}/{version}", name, replace=True, delay=1)
        return Order(["final"], self._waiter(put.id))

    def book(self, name):
        steps = ["created", "paid", "shipped"]
        ids = [self._queue.put("ledger", f"{name}/{step}", group=name) for step in steps]
        return Order(steps, self._waiter(ids[-1]), is_ordered=True)

    def upload(self, name):
        with self._queue.parent("albums", f"{name}/publish", timeout=10) as parent:
            for step in ("front", "back"):
                parent.put("images", **create_file(f"{name}/{step}"))
        steps = ["front", "back", "front-published", "back-published", "publish"]
        return Order(steps, self._waiter(parent.id))

    def archive(self, name):
        id = self._queue.put("documents", **create_file(f"{name}/archive"))
        return Order(["archive"], self._waiter(id))


def create_file(step):
    """Return the arguments of a put with a large body."""
    body = f"{step}\n".encode() + random.randbytes(FILE_BYTES)
    return {"body": body, "headers": {"crc": str(zlib.crc32(body))}}


class CeleryCounter:
    def __init__(self, url):
        self._step = tasks.create_celery(url).tasks["step"]
        self.kinds = {"chain": self.chain, "chord": self.chord}

    @staticmethod
    def _waiter(result):
        states = {"SUCCESS": "done", "EVICTED": GONE}
        return lambda: states.get(result.state, result.state) if result.ready() else None

    def chain(self, name):
        result = (self._step.s("", f"{name}/1") | self._step.s(f"{name}/2")).delay()
        return Order(["1", "2"], self._waiter(result), is_ordered=True)

    def chord(self, name):
        from celery import chord

        members = [self._step.s("", f"{name}/{step}") for step in ("a", "b")]
        result = chord(members, self._step.s(f"{name}/sum")).delay()
        return Order(["a", "b", "sum"], self._waiter(result))


class DramatiqCounter:
    def __init__(self, url):
        self._broker = tasks.create_dramatiq(url)
        self.kinds = {"pipeline": self.send}

    def send(self, name):
        from dramatiq import pipeline
        from dramatiq.results import ResultFailure, ResultTimeout

        actor = self._broker.get_actor("work")
        steps = [actor.message_with_options(args=(f"{name}/{n}",), pipe_ignore=True) for n in "12"]
        last = pipeline(steps, broker=self._broker).run().messages[-1]

        def wait():
            backend = self._broker.get_results_backend()
            try:
                last.get_result(backend=backend, block=True, timeout=int(WAIT_S * 1000))
            except ResultTimeout:
                return None
            except ResultFailure as error:
                return repr(error)
            return "done"

        return Order(["1", "2"], wait, is_ordered=True)


class TaskiqCounter:
    def __init__(self, url):
        self._task = tasks.create_taskiq(url).find_task("step")
        self._loop = asyncio.new_event_loop()
        threading.Thread(target=self._loop.run_forever, daemon=True).start()
        self.kinds = {"taskiq": self.send}

    def _run(self, coroutine):
        return asyncio.run_coroutine_threadsafe(coroutine, self._loop).result()

    def send(self, name):
        task = self._run(self._task.kiq(f"{name}/1"))

        def wait():
            if not self._run(task.is_ready()):
                return None
            result = self._run(task.get_result())
            return repr(result.error) if result.is_err else "done"

        return Order(["1", "2"], wait)


class DjangoCounter:
    def __init__(self, url):
        import django

        os.environ["DJANGO_SETTINGS_MODULE"] = "tests.shop.django_settings"
        django.setup()
        self._task = import_module("tests.shop.django_tasks").work
        self.kinds = {"django": self.send}

    def send(self, name):
        result = self._task.enqueue(f"{name}/1")

        def wait():
            result.refresh()
            if not result.is_finished:
                return None
            return "failed" if result.status == "FAILED" else "done"

        return Order(["1", "2"], wait)


#: Django is last, because Celery reacts to its settings.
COUNTERS = {
    "native": NativeCounter,
    "celery": CeleryCounter,
    "dramatiq": DramatiqCounter,
    "taskiq": TaskiqCounter,
    "django": DjangoCounter,
}


def place_orders(counter, kinds, placed):
    for number, (kind, place) in zip(count(), cycle(kinds.items())):
        while not (pace := Path("pace").read_text()):
            time.sleep(0.05)
        name = f"{kind}-{number}"
        record("placing", name, counter=counter)
        try:
            order = place(name)
        except Exception as error:  # each framework has errors of its own
            record("not placed", name, error=repr(find_cause(error)))
            time.sleep(FAILURE_PAUSE_S)
            continue
        fields = order._asdict()
        placed.put((name, fields.pop("wait")))
        record("placed", name, **fields)
        time.sleep(float(pace) / len(kinds))


def find_cause(error):
    """Return the error that a framework has wrapped in its own."""
    return error if error.__cause__ is None else find_cause(error.__cause__)


def is_gone(error):
    """Return whether an error says that a result is no longer kept."""
    names = {type(each).__name__ for each in (error, find_cause(error))}
    return not names.isdisjoint({"ResultGone", "TaskResultDoesNotExist"})


def wait_for_orders(placed):
    while True:
        name, wait = placed.get()
        started_s = time.monotonic()
        try:
            outcome = wait()
        except Exception as error:
            outcome = GONE if is_gone(error) else None
            if outcome is None and not isinstance(find_cause(error), RaftdError):
                print(f"cannot wait for {name}: {error!r}", flush=True)
        if outcome is not None:
            record("told", name, outcome=outcome)
        else:
            placed.put((name, wait))
            time.sleep(max(0, started_s + WAIT_S / 4 - time.monotonic()))


def main():
    counters = {name: create(os.environ["RAFTD_URL"]) for name, create in COUNTERS.items()}
    for name, counter in counters.items():
        placed = SimpleQueue()
        threading.Thread(target=place_orders, args=(name, counter.kinds, placed)).start()
        threading.Thread(target=wait_for_orders, args=(placed,)).start()


if __name__ == "__main__":
    main()
    with suppress(KeyboardInterrupt):
        while True:  # executors accept no work once the main thread has ended
            time.sleep(COLLECTION_S)
            gc.collect()
