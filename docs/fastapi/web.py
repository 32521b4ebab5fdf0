"""The web application of the shop. It has no authentication."""

from decimal import Decimal
from typing import Annotated
from uuid import UUID

from asyncpg import CheckViolationError, UniqueViolationError
from fastapi import BackgroundTasks, FastAPI, HTTPException, Query, Request
from fastapi.responses import JSONResponse
from shop import Order, Report, app, approval, build_report, charge, refund

from raftd.client import NotFound, RaftdError
from raftd.tasks import TaskStatus

api = FastAPI(lifespan=app.lifespan)


@api.exception_handler(RaftdError)
async def report_queue_error(request: Request, error: RaftdError) -> JSONResponse:
    if isinstance(error, NotFound):
        return JSONResponse({"detail": "no such job"}, 404)
    return JSONResponse({"detail": f"the queue is unavailable: {type(error).__name__}"}, 503)


def require_result[R](status: TaskStatus[R]) -> TaskStatus[R]:
    if status.result_gone:
        raise HTTPException(410, status.error)
    return status


@api.post("/orders", status_code=201)
async def place_order(order: Order, background: BackgroundTasks) -> UUID:
    """Store the order and its job in one transaction, even while the queue is unavailable."""
    try:
        async with app.state.pool.acquire() as connection, connection.transaction():
            await connection.execute("INSERT INTO orders VALUES ($1, $2)", order.id, order.email)
            key = await app.state.outbox.add(connection, charge, order)
            await connection.execute("UPDATE stock SET quantity = quantity - $1", order.quantity)
    except CheckViolationError:
        raise HTTPException(409, "out of stock") from None
    except UniqueViolationError:
        raise HTTPException(409, "the order exists") from None
    background.add_task(app.state.outbox.send, key)
    return order.id


@api.post("/reports", status_code=202)
async def request_report(days: Annotated[int, Query(ge=1, le=10_000)]) -> int:
    return (await build_report.put(days)).id


@api.get("/reports/{id}")
async def show_report(id: int) -> TaskStatus[Report]:
    """Return the progress, and finally the result."""
    return require_result(await build_report.job(id).status())


@api.post("/refunds", status_code=202)
async def request_refund(order_id: UUID) -> int:
    return (await refund.put(order_id)).id


@api.post("/refunds/{id}/approval", status_code=204)
async def decide_refund(id: int, is_approved: bool = True) -> None:
    if not await approval.send(refund.job(id), is_approved):
        raise HTTPException(409, "the refund has already been decided")


@api.get("/refunds/{id}")
async def show_refund(id: int) -> TaskStatus[Decimal]:
    return require_result(await refund.job(id).status())
