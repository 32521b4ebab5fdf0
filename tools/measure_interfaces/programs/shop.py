"""An application with typed tasks, steps and signals."""

import asyncio
import time
from dataclasses import dataclass
from datetime import datetime
from decimal import Decimal
from itertools import batched
from typing import Any
from uuid import UUID

import msgspec
import pydantic
from serve import list_orders

from raftd.client import Client
from raftd.tasks import App, Signal, TaskJob, sleep, step

app, recorded = App("shop"), App("recorded", history=True)
queue = Client()
approval, inbox = Signal("approval", bool), Signal("inbox", str, repeats=True)
_BATCHED_JOBS = 5_000
_TURNS = 50
_jobs: list[TaskJob[Any]] = []


@dataclass
class Item:
    name: str
    count: int
    price: Decimal


@dataclass
class Order:
    id: UUID
    placed: datetime
    items: list[Item]
    note: str | None = None


class ItemModel(pydantic.BaseModel):
    name: str
    count: int
    price: Decimal


class OrderModel(pydantic.BaseModel):
    id: UUID
    placed: datetime
    items: list[ItemModel]
    note: str | None = None


# A model that leaves a field unset has traits.
_GIVEN = [{name: value for name, value in each.items() if value} for each in list_orders(1_000)]
VALUES = {
    "dataclass": msgspec.convert(_GIVEN, list[Order]),
    "model": [OrderModel(**each) for each in _GIVEN],
    "json": _GIVEN,
}


async def count_items(order: Order) -> int:
    return len(order.items)


charge, _ = app.task(name="charge")(count_items), recorded.task(name="charge")(count_items)


@app.task
def charge_sync(order: Order) -> int:
    return len(order.items)


@app.task
async def charge_model(order: OrderModel) -> int:
    return len(order.items)


@app.task
async def index(document: int) -> None: ...


@app.task(name="dataclass")
async def take_dataclasses(orders: list[Order]) -> None: ...


@app.task(name="model")
async def take_models(orders: list[OrderModel]) -> None: ...


@app.task(name="json")
async def take_json(orders: list[dict[str, Any]]) -> None: ...


@app.task
async def run_steps(count: int) -> None:
    for order in list_orders(count, VALUES["dataclass"]):
        await step("count", count_items, order)


@app.task
async def spawn_children(count: int) -> None:
    orders = enumerate(list_orders(count, VALUES["dataclass"]))
    for child in await asyncio.gather(*(charge.spawn(f"c{n}", order) for n, order in orders)):
        await child.result()


@app.task
async def await_approval(order: Order) -> None:
    await approval.wait()


@app.task
async def agent(earlier: int, sleeps: bool) -> None:
    await run_steps(earlier)
    await approval.wait()
    for order in VALUES["dataclass"][:_TURNS]:
        await step.using(keep=True)("answer", count_items, order)
        await (sleep("pause", 0.02) if sleeps else inbox.wait())


def put_batches(size: int) -> None:
    for documents in batched(range(_BATCHED_JOBS), size, strict=False):
        with app.batch():
            for document in documents:
                index.put_on_success(document)


def put_encoded(size: int) -> None:
    for documents in batched(range(_BATCHED_JOBS), size, strict=False):
        queue.put_many(index.tube, [index.encode(document) for document in documents])


def put_lists(length: int, count: int, kind: str) -> None:
    for _ in range(count):
        app.tasks[kind].put_sync(list_orders(length, VALUES[kind]))


def send(count: int) -> None:
    _jobs[:] = [charge.put_sync(order) for order in list_orders(count, VALUES["dataclass"])]


def fetch_results(count: int) -> None:
    for job in _jobs:
        job.result_sync()


async def await_results(count: int) -> None:
    jobs = await asyncio.gather(*map(charge.put, list_orders(count, VALUES["dataclass"])))
    await asyncio.gather(*(job.result() for job in jobs))


async def approve(count: int) -> None:
    jobs = await asyncio.gather(*map(await_approval.put, list_orders(count, VALUES["dataclass"])))
    await asyncio.gather(*(approval.send(job, True) for job in jobs))
    await asyncio.gather(*(job.result() for job in jobs))


def run(count: int, task: str) -> None:
    app.tasks[task].put_sync(count).result_sync()


def start_agent(earlier: int, sleeps: bool) -> None:
    _jobs[:] = [agent.put_sync(earlier, sleeps)]
    while not _jobs[0].status_sync().awaits:
        time.sleep(0.02)  # nothing reports the start of a wait


def finish_agent(sleeps: bool) -> None:
    approval.send_sync(job := _jobs[0], True)
    for turn in range(0 if sleeps else _TURNS):
        job.read_sync("answer", int, after=turn, timeout=60)
        inbox.send_sync(job, "continue")
    job.result_sync()


def search_history(count: int) -> None:
    assert len(recorded.tasks["charge"].search_sync(outcome="done", limit=count)) == count
