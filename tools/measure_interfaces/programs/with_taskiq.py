"""An application of Taskiq."""

from typing import Any

from serve import list_orders

from raftd.taskiq import RaftdBroker, RaftdResultBackend

broker = RaftdBroker().with_result_backend(RaftdResultBackend())
_sent: list[Any] = []


@broker.task
async def charge(order: dict[str, Any]) -> int:
    return len(order["items"])


async def send(count: int) -> None:
    if not _sent:
        await broker.startup()
    _sent[:] = [await charge.kiq(order) for order in list_orders(count)]


async def fetch_results(count: int) -> None:
    for task in _sent:
        assert (await task.wait_result(timeout=60)).return_value
