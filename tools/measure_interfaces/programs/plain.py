"""An application that uses the blocking and the asyncio client, and handlers of `raftd work`."""

import asyncio
from itertools import batched, islice

from serve import list_orders

from raftd.client import AsyncClient, AsyncJob, Client

queue, async_queue = Client(), AsyncClient()


async def handle(job: AsyncJob) -> int:
    return len(job.json["order"]["items"])


def put_each(count: int) -> None:
    for order in list_orders(count):
        queue.put("orders", json={"order": order})


def put_many(count: int) -> None:
    for orders in batched(list_orders(count), 1_000, strict=False):
        queue.put_many("orders", json=[{"order": order} for order in orders])


def put_lists(length: int, count: int) -> None:
    for _ in range(count):
        queue.put("lists", json={"orders": list_orders(length)})


def consume(count: int) -> None:
    for job in islice(queue.jobs("orders", prefetch=64), count):
        job.delete(wait=False)
    queue.flush()


async def put_each_async(count: int) -> None:
    for order in list_orders(count):
        await async_queue.put("orders", json={"order": order})


async def put_concurrently(count: int) -> None:
    puts = (async_queue.put("orders", json={"order": order}) for order in list_orders(count))
    await asyncio.gather(*puts)


async def consume_async(count: int) -> None:
    jobs = async_queue.jobs("orders", prefetch=64)
    for _ in range(count):
        await (await anext(jobs)).delete(wait=False)
    await async_queue.flush()
