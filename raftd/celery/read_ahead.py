"""Reading the states of a group's members in batches.

While `get()` waits for a chord, Celery repeatedly checks whether a member has failed. It asks the
backend for one member at a time, which would take three round trips for each unfinished task.
"""

from __future__ import annotations

from contextvars import ContextVar
from functools import wraps
from typing import Any

from celery.result import ResultSet

#: The states that were read for the current check, by task id.
_states: ContextVar[dict[str, dict[str, Any]] | None] = ContextVar("raftd_states", default=None)


def take_state(task_id: str) -> dict[str, Any] | None:
    """Return the state of a task if it was read ahead."""
    return (_states.get() or {}).pop(task_id, None)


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
