"""Conversion of a kombu message to the body and the options of a job."""

import re
from contextlib import suppress
from datetime import UTC, datetime
from typing import Any, cast

from kombu.utils.json import dumps

from raftd.client import Refused
from raftd.client.brokers.support import TASK_TTR_S, to_priority
from raftd.client.calls import puts as put_calls
from raftd.client.calls.put_options import AllOptions

#: A message as kombu passes it to a transport, or its headers. The values are JSON values.
Fields = dict[str, Any]

#: Options of `apply_async`, and the corresponding arguments of a put.
_JOB_OPTIONS = {"broker_group": "group", "broker_time_limit": "time_limit"}
#: The headers that the dashboard shows. They come first, because a preview can be truncated.
_SHOWN_HEADERS = ("task", "argsrepr", "kwargsrepr")
#: The headers with a string value that are part of Celery's protocol, rather than the program's.
_PROTOCOL_HEADERS = {
    *(*_SHOWN_HEADERS, *_JOB_OPTIONS, "compression", "eta", "expires", "group", "id", "lang"),
    *("origin", "parent_id", "root_id", "shadow"),
}
_UUID = re.compile(r"[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}")


def encode_message(message: Fields) -> bytes:
    """Return the body of a message's job."""
    headers = message["headers"]
    shown = {name: headers[name] for name in _SHOWN_HEADERS if name in headers}
    return dumps({"headers": None, **message} | {"headers": shown | headers}).encode()


def move_options_to_headers(message: Fields) -> None:
    """Store the options for the job as headers, which Celery keeps when it retries a task."""
    for name in _JOB_OPTIONS:
        if (value := message["properties"].pop(name, None)) is not None:
            message["headers"][name] = value


def find_job_options(message: Fields, level: int, is_reversed: bool) -> AllOptions:
    """Return the options of a put that follow from a message with the priority `level`.

    Higher levels run first. With `is_reversed`, level 0 runs first, as with Redis.
    """
    headers = message["headers"]
    named = {option: headers[name] for name, option in _JOB_OPTIONS.items() if name in headers}
    options = cast(AllOptions, named) | {
        "priority": to_priority(-level if is_reversed else level),
        "ttr": TASK_TTR_S,
        "run_at": _parse_eta(headers),
        "is_retry": "task" in headers and bool(headers.get("retries")),
    }
    if "task" in headers:
        options["headers"] = _select_headers(headers)
    # Do not set a TTL on tasks: a worker must receive an expired task to report it as revoked.
    elif expiration := message["properties"].get("expiration"):
        options["ttl"] = max(1, int(expiration)) / 1000
    return options


def is_rpc_result(message: Fields, routing_key: str) -> bool:
    """Return whether a message is a reply for the queue of Celery's `rpc://` backend."""
    is_reply = "correlation_id" in message["properties"] and "task" not in message["headers"]
    return is_reply and _UUID.fullmatch(routing_key or "") is not None


def is_event(message: Fields) -> bool:
    """Return whether a message is a monitoring event of Celery, whose exchange has any name."""
    return set(message["headers"]) - {"compression"} == {"hostname"}


def _select_headers(headers: Fields) -> dict[str, str]:
    """Return the program's own headers with a string value, as far as they fit in a job."""
    selected: dict[str, str] = {}
    for name, value in headers.items():
        if isinstance(value, str) and name not in _PROTOCOL_HEADERS:
            with suppress(Refused):
                options = AllOptions(headers=selected | {name: value})
                put_calls.put("default", [b""], options)
                selected[name] = value
    return selected


def _parse_eta(headers: Fields) -> datetime | None:
    """Return the time at which a message's task is due, or None if it is due now."""
    with suppress(TypeError, ValueError):
        eta = datetime.fromisoformat(headers.get("eta") or "")
        # Celery's worker reads a time without a zone as UTC, regardless of its settings.
        return eta if eta.tzinfo is not None else eta.replace(tzinfo=UTC)
    return None
