"""An application of Django's tasks."""

import os
from typing import Any

import django
from django.tasks import task
from serve import list_orders

os.environ["DJANGO_SETTINGS_MODULE"] = "django_settings"
django.setup()
_sent: list[Any] = []


@task
def charge(order: dict[str, Any]) -> int:
    return len(order["items"])


def send(count: int) -> None:
    _sent[:] = map(charge.enqueue, list_orders(count))


def fetch_results(count: int) -> None:
    assert all(charge.get_result(result.id).return_value for result in _sent)
