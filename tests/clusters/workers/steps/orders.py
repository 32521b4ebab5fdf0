"""A shop whose steps record each of their runs. `SHOP_VERSION=2` adds a step."""

import asyncio
import os
import time
from pathlib import Path
from uuid import uuid4

from raftd.tasks import (
    App,
    Cancelled,
    DeadLetter,
    Signal,
    StepFailed,
    TaskFailed,
    current_job,
    sleep,
    step,
)

#: Seconds for which every other order waits for its approval, and between the tries of a step.
TIMEOUT_S, BACKOFF_S = 0.5, 0.2
#: The number of entries after which the ledger continues in a successor, and its last entry.
PAGE, LAST_ENTRY = 20, -1
WAIT_S = 120

app = App("shop", timeout=WAIT_S)
approval = Signal("approval", int)
entries = Signal("entries", int, repeats=True)
kept = step.using(keep=True)
at_most_once = step.using(max_attempts=1)
patient = step.using(max_attempts=50, backoff=[BACKOFF_S])
impatient = step.using(max_attempts=2, backoff=[BACKOFF_S], time_limit_s=0.1)


def is_raced(order: int) -> bool:
    return order % 4 == 3


def is_booked(order: int) -> bool:
    return order % 3 == 0


def is_insured(order: int) -> bool:
    return order % 20 == 1


def is_scored(order: int) -> bool:
    return order % 20 == 2


def record(order: int, name: str, value: object) -> None:
    with open("runs", "a") as runs:
        runs.write(f"{order} {name} {value}\n")


async def act(order: int, name: str) -> str:
    """Return a value that identifies this run of the step."""
    record(order, name, run := uuid4().hex)
    is_slow = name == "charge" and order % 25 == 24  # so that a crash interrupts it
    await asyncio.sleep(1.0 if is_slow else 0.02)
    if name == "ship" and order % 7 == 0:
        raise DeadLetter("no carrier")
    return run


def insure(order: int) -> str:
    """Fail twice, and then return the time of this run."""
    record(order, "insure", now := str(time.time()))
    with (path := Path(f"tries-{order}")).open("a") as tries:
        tries.write("x")
    if path.stat().st_size < 3:
        raise ConnectionError("the insurer is down")
    return now


async def score(order: int) -> None:
    record(order, "score", time.time())
    await asyncio.Event().wait()


async def book(order: int) -> bool:
    """Send the order to the ledger twice. The mailbox must accept it once."""
    job = await ledger.find("ledger")
    assert job is not None
    return all([await entries.send(job, order, key=f"order-{order}") for _ in range(2)])


def echo(text: str) -> str:
    return text


@app.task(max_attempts=50, backoff=[0.1], retain_s=3_600)
async def ledger(pages: list[list[int]]) -> list[list[int]]:
    page: list[int] = []
    while len(page) < PAGE:
        if (entry := await entries.wait()) == LAST_ENTRY:
            return [*pages, page]
        page.append(entry)
    ledger.using(unique="ledger").put_on_success([*pages, page])
    return []


@app.task(max_attempts=50, backoff=[0.1])
def pack(order: int, item: str) -> str:
    record(order, f"child-{item}", current_job().id)
    if item == "b" and order % 5 == 0:
        raise DeadLetter("sold out")
    return f"{order}{item}"


class Order:
    """One attempt of an order. `seen` has the outcomes of its steps."""

    def __init__(self, number: int) -> None:
        self.number = number
        self.seen: dict[str, str] = {}

    async def run(self, name: str) -> None:
        self.seen[name] = await step(name, act, self.number, name)

    async def charge(self) -> None:
        try:
            self.seen["charge"] = await at_most_once("charge", act, self.number, "charge")
        except StepFailed as failure:
            self.seen["charge"] = failure.kind

    async def prepare(self) -> None:
        await asyncio.gather(self.charge(), self.run("reserve"))
        await kept("status", echo, "charged")
        if is_insured(self.number):
            self.seen["insure"] = await patient("insure", insure, self.number)
        if is_scored(self.number):
            try:
                await impatient("score", score, self.number)
            except StepFailed as failure:
                self.seen["score"] = failure.kind
        if is_booked(self.number) and not await step("book", book, self.number):
            raise DeadLetter("the ledger has rejected the order")
        await sleep("pause", 0.3)

    async def ask(self) -> int | None:
        await self.run("ask")
        if not is_raced(self.number):
            return await (approval.wait(timeout=TIMEOUT_S) if self.number % 2 else approval.wait())
        signal = asyncio.create_task(approval.wait())
        timer = asyncio.create_task(sleep("timer", TIMEOUT_S))
        _, losers = await asyncio.wait([signal, timer], return_when=asyncio.FIRST_COMPLETED)
        for loser in losers:
            loser.cancel()
        return None if signal in losers else signal.result()

    async def deliver(self, value: int | None) -> str:
        if value is None:
            await self.run("refund")
            return "timed out"
        try:
            first, second = [await pack.spawn(item, self.number, item) for item in "ab"]
            labels = [await first.wait(), await second.result()]
            await self.run("ship")
        except (StepFailed, TaskFailed) as failure:
            await self.run("refund")
            return f"{value} {failure.error}"
        return f"{value} {' '.join(labels)}"


@app.task(max_attempts=50, backoff=[0.1], retain_s=3_600, history=True)
async def fulfil(number: int) -> dict[str, str]:
    order = Order(number)
    try:
        await order.prepare()
        value = await order.ask()
        if os.environ["SHOP_VERSION"] == "2":  # an older job can have passed this place
            await order.run("audit")
        end = await order.deliver(value)
    except Cancelled:
        await order.run("refund")
        await sleep("settle", 0.3)
        await order.run("notify")
        raise
    return order.seen | {"end": await kept("status", echo, end)}
