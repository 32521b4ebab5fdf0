"""The producers of the shop: `python -m tests.clusters.application.storefront`.

Each *counter* places one kind of order after another, and waits for their outcomes. The file `pace`
has the seconds between the orders of a counter, or nothing while the shop is closed.
"""

import asyncio
import ctypes
import gc
import os
import random
import threading
import time
import zlib
from collections.abc import Callable, Sequence
from contextlib import suppress
from importlib import import_module
from itertools import count, cycle
from pathlib import Path
from queue import SimpleQueue
from typing import NamedTuple

from raftd.client import Client, NotFound, RaftdError
from tests.clusters.application import tasks
from tests.clusters.application.records import find_cause, record, record_error
from tests.clusters.application.tasks import create_invoice, summarize

#: Seconds that a waiter waits for one order before it turns to the next.
WAIT_S = 0.2
#: Seconds that a counter pauses after a failure.
FAILURE_PAUSE_S = 0.3
#: Seconds between full garbage collections. At this pace, Python would keep the reference cycles
#: of Celery's results for hours, which looks like a leak.
COLLECTION_S = 30
#: glibc's option for the number of arenas. With an arena for each thread, malloc keeps ever more
#: free memory, which looks like a leak too.
M_ARENA_MAX = -8
FILE_BYTES = 20_000
#: The outcome of an order whose result the cluster no longer has, and says so.
GONE = "gone"


class Order(NamedTuple):
    """An acknowledged order."""

    #: The steps that must run.
    steps: list[str]
    #: Returns the outcome and the result, or None if the order has not ended.
    wait: Callable[[], tuple[str, object] | None]
    #: The step whose outcome the waiter receives.
    awaited: str
    #: The result of that step, if it is done.
    result: object = b""
    outcomes: tuple[str, ...] = ("done",)
    #: Lists of steps in which each must be done before the next starts.
    sequences: Sequence[list[str]] = ()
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
                ended = self._queue.wait(id, WAIT_S)
            except NotFound:
                return GONE, None
            return (GONE, None) if ended.result_gone else (ended.outcome, ended.body)

        return wait

    def check_out(self, name, card="valid", **options):
        id = self._queue.put("payments", f"{name}/pay", headers={"card": card}, key=name, **options)
        steps, receipt = ["pay", "mail", "webhooks"], f"receipt for {name}".encode()
        sequences = [["pay", "mail"], ["pay", "webhooks"]]
        return Order(steps, self._waiter(id), "pay", receipt, sequences=sequences)

    def decline(self, name):
        """Put a payment that dies. A late waiter can find that its dead letter is done."""
        id = self._queue.put("payments", f"{name}/pay", headers={"card": "declined"})
        return Order(["refund"], self._waiter(id), "refund", outcomes=("dead", "done"))

    def remind(self, name):
        id = self._queue.put("chores", f"{name}/remind", delay=1)
        return Order(["remind"], self._waiter(id), "remind", f"{name}/remind".encode())

    def cancel(self, name):
        id = self._queue.put("chores", f"{name}/remind", delay=20)
        record("partly placed", name, steps=["remind"])
        self._queue.cancel(id)
        return Order([], self._waiter(id), "remind", outcomes=("cancelled",), cancelled=("remind",))

    def index(self, name):
        for version in ("draft", "final"):
            put = self._queue.put_unique("chores", f"{name}/{version}", name, replace=True, delay=1)
            record("partly placed", name, steps=[version])
        return Order(["final"], self._waiter(put.id), "final", f"{name}/final".encode())

    def book(self, name):
        steps = ["created", "paid", "shipped"]
        for step in steps:
            id = self._queue.put("ledger", f"{name}/{step}", group=name)
            record("partly placed", name, steps=[step])
        result = f"{name}/shipped".encode()
        return Order(steps, self._waiter(id), "shipped", result, sequences=[steps])

    def upload(self, name):
        sides = ("front", "back")
        with self._queue.parent("albums", f"{name}/publish", timeout=10) as parent:
            for side in sides:
                parent.put("images", **create_file(f"{name}/{side}"))
                record("partly placed", name, steps=[side, f"{side}-published"])
        steps = ["front", "back", "front-published", "back-published", "publish"]
        sequences = [[side, f"{side}-published", "publish"] for side in sides]
        results = [f"resized {name}/{side}" for side in sides]
        results += [f"{name}/{side}-published" for side in sides]
        album = ", ".join(sorted(results)).encode()
        return Order(steps, self._waiter(parent.id), "publish", album, sequences=sequences)

    def archive(self, name):
        id = self._queue.put("documents", **create_file(f"{name}/archive"))
        return Order(["archive"], self._waiter(id), "archive")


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
        def wait():
            if not result.ready():
                return None
            return {"SUCCESS": "done", "EVICTED": GONE}.get(
                result.state, result.state
            ), result.result

        return wait

    @staticmethod
    def _predict(step, earlier_result=""):
        return [create_invoice(step), summarize(earlier_result)]

    def chain(self, name):
        result = (self._step.s("", f"{name}/1") | self._step.s(f"{name}/2")).delay()
        expected = self._predict(f"{name}/2", self._predict(f"{name}/1"))
        return Order(["1", "2"], self._waiter(result), "2", expected, sequences=[["1", "2"]])

    def chord(self, name):
        from celery import chord

        steps = [f"{name}/a", f"{name}/b"]
        record("partly placed", name, steps=["a"])  # the last member is sent after all others
        result = chord(
            [self._step.s("", step) for step in steps], self._step.s(f"{name}/sum")
        ).delay()
        expected = self._predict(f"{name}/sum", [self._predict(step) for step in steps])
        sequences = [["a", "sum"], ["b", "sum"]]
        return Order(["a", "b", "sum"], self._waiter(result), "sum", expected, sequences=sequences)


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
                result = last.get_result(backend=backend, block=True, timeout=int(WAIT_S * 1000))
            except ResultTimeout:
                return None
            except ResultFailure as error:
                return repr(error), None
            return "done", result

        return Order(["1", "2"], wait, "2", create_invoice(f"{name}/2"), sequences=[["1", "2"]])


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
            return repr(result.error) if result.is_err else "done", result.return_value

        return Order(["1", "2"], wait, "1", create_invoice(f"{name}/1"))


class DjangoCounter:
    def __init__(self, url):
        import django

        os.environ["DJANGO_SETTINGS_MODULE"] = "tests.clusters.application.django_settings"
        django.setup()
        self._task = import_module("tests.clusters.application.django_tasks").work
        self.kinds = {"django": self.send}

    def send(self, name):
        result = self._task.enqueue(f"{name}/1")

        def wait():
            result.refresh()
            if not result.is_finished:
                return None
            return ("failed", None) if result.status == "FAILED" else ("done", result.return_value)

        return Order(["1", "2"], wait, "1", create_invoice(f"{name}/1"))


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
            record_error("not placed", name, error)
            time.sleep(FAILURE_PAUSE_S)
            continue
        fields = order._asdict() | {"result": summarize(order.result)}
        placed.put((name, fields.pop("wait")))
        record("placed", name, **fields)
        time.sleep(float(pace) / len(kinds))


def is_gone(error):
    """Return whether an error says that a result is no longer kept."""
    names = {type(each).__name__ for each in (error, find_cause(error))}
    return not names.isdisjoint({"ResultGone", "TaskResultDoesNotExist"})


def wait_for_orders(placed):
    while True:
        name, wait = placed.get()
        started_s = time.monotonic()
        try:
            ending = wait()
        except Exception as error:
            ending = (GONE, None) if is_gone(error) else None
            if ending is None and not isinstance(find_cause(error), RaftdError):
                print(f"cannot wait for {name}: {error!r}", flush=True)
        if ending is not None:
            outcome, result = ending
            record("told", name, outcome=outcome, result=summarize(result))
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
    libc = ctypes.CDLL(None)
    libc.mallopt(M_ARENA_MAX, 1)
    main()
    with suppress(KeyboardInterrupt):
        while True:  # executors accept no work once the main thread has ended
            time.sleep(COLLECTION_S)
            gc.collect()
            libc.malloc_trim(0)
