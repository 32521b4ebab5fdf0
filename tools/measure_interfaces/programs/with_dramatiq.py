"""An application of Dramatiq."""

from typing import Any

import dramatiq
from dramatiq.results import Results
from serve import list_orders

from raftd.dramatiq import RaftdBroker, RaftdResultBackend

broker = RaftdBroker()
broker.add_middleware(Results(backend=RaftdResultBackend()))
dramatiq.set_broker(broker)
_sent: list[Any] = []


@dramatiq.actor(store_results=True)
def charge(order: dict[str, Any]) -> int:
    return len(order["items"])


def send(count: int) -> None:
    _sent[:] = map(charge.send, list_orders(count))


def fetch_results(count: int) -> None:
    assert all(message.get_result(block=True) for message in _sent)
