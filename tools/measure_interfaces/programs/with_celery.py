"""An application of Celery."""

from typing import Any

from celery import Celery
from serve import list_orders

import raftd.celery

app = Celery("shop")
raftd.celery.configure(app)
_sent: list[Any] = []


@app.task(name="charge")
def charge(order: dict[str, Any]) -> int:
    return len(order["items"])


def send(count: int) -> None:
    _sent[:] = map(charge.delay, list_orders(count))


def fetch_results(count: int) -> None:
    assert all(result.get(timeout=60) for result in _sent)
