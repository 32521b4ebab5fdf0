"""Mingle: the step in which a starting worker asks the other workers for the revoked tasks."""

from __future__ import annotations

import logging
from typing import Any

from celery.worker.consumer import Mingle

from raftd.client.errors import NO_ROOM_ERRORS

log = logging.getLogger("raftd.celery")

_send_hello = Mingle.send_hello


def enable_mingle() -> None:
    Mingle.compatible_transports.add("raftd")
    Mingle.send_hello = _send_hello_if_room


def _send_hello_if_room(step: Any, consumer: Any) -> Any:
    """Return the replies of the other workers, or none if a quota or limit rejects the request.

    Celery would exit on the error, and the backlog would remain without a worker.
    """
    try:
        return _send_hello(step, consumer)
    except NO_ROOM_ERRORS as error:
        log.warning("could not ask other workers for revoked tasks: %s", error)
        return {}
