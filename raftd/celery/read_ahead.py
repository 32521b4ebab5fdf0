"""Celery's check for failures in the earlier tasks of a workflow, before and during `get()`.

For a chord, Celery asks the backend for one member at a time, which would take three round trips
for each unfinished task. The states are therefore read ahead in batches.
"""

from __future__ import annotations

from contextlib import suppress
from contextvars import ContextVar
from functools import wraps
from typing import Any

from celery.result import AsyncResult, ResultSet

from raftd.client.errors import CONNECTION_ERRORS

#: The states that were read for the current check, by task id.
_states: ContextVar[dict[str, dict[str, Any]] | None] = ContextVar("raftd_states", default=None)
_check_parents = AsyncResult._maybe_reraise_parent_error


def take_state(task_id: str) -> dict[str, Any] | None:
    """Return the state of a task if it was read ahead."""
    return (_states.get() or {}).pop(task_id, None)


def extend_results(result_class: Any) -> None:
    """Make an application's `AsyncResult` skip the check during an outage, and start its wait."""

    def check(result: Any) -> None:
        with suppress(*CONNECTION_ERRORS):
            _check_parents(result)

    result_class._maybe_reraise_parent_error = check


def extend_groups(group_class: Any) -> None:
    """Make the check of an application's `GroupResult` start with the backend's `read_states`."""
    check = group_class.maybe_throw
    if getattr(check, "reads_ahead", False):
        return

    @wraps(check)
    def maybe_throw(group: Any, *arguments: Any, **options: Any) -> Any:
        members = [member for member in group.results if not isinstance(member, ResultSet)]
        ids = [member.id for member in members if member._cache is None]
        read = getattr(group.backend, "read_states", None) if ids else None
        previous = _states.set(read and read(ids))
        try:
            return check(group, *arguments, **options)
        finally:
            _states.reset(previous)

    vars(maybe_throw)["reads_ahead"] = True
    group_class.maybe_throw = maybe_throw
