"""Mingle: the step in which a starting worker asks the other workers for the revoked tasks."""

from __future__ import annotations

import logging
from typing import Any

from celery.worker.consumer import Mingle

from raftd.client.errors import NO_ROOM_ERRORS, NotAuthorized

log = logging.getLogger("raftd.celery")

_send_hello = Mingle.send_hello


def enable_mingle() -> None:
    Mingle.compatible_transports.add("raftd")
    Mingle.send_hello = _try_hello


def _try_hello(step: Any, consumer: Any) -> Any:
    """Return the replies of the other workers, or none if the request lacks room or a right.

    Celery would exit on the error, and the backlog would remain without a worker.
    """
    try:
        return _send_hello(step, consumer)
    except (*NO_ROOM_ERRORS, NotAuthorized) as error:
        log.warning("could not ask other workers for revoked tasks: %s", error)
        return {}
