"""The tasks of a shop. To run them, and the web application in web.py:

pip install -r requirements.txt
createdb shop && psql shop --file schema.sql    # or set $DATABASE_URL
raftd serve
watchfiles --filter python "raftd work shop:app --concurrency 10"
uvicorn web:api --reload                        # see http://127.0.0.1:8000/docs
pytest
"""

import os
from collections.abc import AsyncGenerator
from contextlib import asynccontextmanager
from dataclasses import dataclass
from datetime import timedelta
from decimal import Decimal
from uuid import UUID, uuid4

import asyncpg
from outbox import Outbox
from pydantic import BaseModel, Field

from raftd.client import AsyncClient
from raftd.tasks import App, DeadLetter, Signal, current_job, step

PRICE = Decimal("4.50")


class Order(BaseModel):
    id: UUID = Field(default_factory=uuid4)
    email: str
    quantity: int = Field(gt=0, le=1_000_000)


class Report(BaseModel):
    daily_totals: list[Decimal]


@dataclass
class Resources:
    pool: asyncpg.Pool[asyncpg.Record]
    outbox: Outbox


@asynccontextmanager
async def open_resources() -> AsyncGenerator[Resources]:
    """Each process enters this once. A wrong password stops a worker before it takes a job."""
    database = os.environ.get("DATABASE_URL", "postgresql:///shop")
    async with asyncpg.create_pool(database, min_size=1) as pool, AsyncClient(app.url) as queue:
        yield Resources(pool, Outbox(pool, queue))


app: App[Resources] = App("shop", lifespan=open_resources)


@app.task(max_attempts=8, backoff=[1, 10, 60], time_limit_s=30)
async def charge(order: Order) -> None:
    # A job can run twice, so its second run must change nothing.
    await app.state.pool.execute(
        "INSERT INTO payments VALUES ($1, $2) ON CONFLICT DO NOTHING",
        order.id,
        order.quantity * PRICE,
    )
    send_receipt.put_on_success(order)


@app.task
def send_receipt(order: Order) -> str:
    if "@" not in order.email:
        raise DeadLetter("invalid address")  # a retry cannot help
    print("sending the receipt of order", order.id)
    return f"You have paid {order.quantity * PRICE}."


approval = Signal("approval", bool)


@app.task
async def refund(order_id: UUID) -> Decimal:
    """Return the refunded amount. The job waits for a week without occupying a worker."""
    if not await approval.wait(timeout=timedelta(days=7)):
        return Decimal(0)
    return await step("pay back", pay_back, order_id)


async def pay_back(order_id: UUID) -> Decimal:
    amount: Decimal | None = await app.state.pool.fetchval(
        "UPDATE payments SET is_refunded = true WHERE order_id = $1 RETURNING amount", order_id
    )
    if amount is None:
        raise LookupError(f"order {order_id} is not paid yet")  # the step is retried
    return amount


@app.task(concurrency=2)
async def build_report(days: int) -> Report:
    totals: list[Decimal] = []
    for day in range(days):
        current_job().report_progress(day / days, f"day {day + 1} of {days}")
        total = await app.state.pool.fetchval(
            "SELECT coalesce(sum(amount), 0) FROM payments"
            " WHERE NOT is_refunded AND created::date = current_date - $1::integer",
            day,
        )
        totals.append(total)
    return Report(daily_totals=totals)


@app.task(cron="0 3 * * *", zone="Europe/Berlin")
async def delete_old_orders() -> None:
    await app.state.pool.execute("DELETE FROM orders WHERE created < now() - interval '1 year'")


@app.task(cron="* * * * *")
async def sweep_outbox() -> None:
    """Send the rows that a web process has left behind after a crash or an outage."""
    await app.state.outbox.send_all()
