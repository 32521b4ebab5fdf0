"""Batches for the tasks of a group, which Celery sends and checks one at a time.

Celery sends groups, the headers of chords, chunks and the callbacks of a task through the same
method. It is wrapped here, so that no put waits for the commit of the previous one. Other
transports ignore the batch.

Before and during `get()`, Celery looks for failures in the earlier tasks of a workflow. For a
chord, that would take three round trips for each unfinished member, so their states are read ahead.
"""

from collections.abc import Iterable, Iterator
from contextvars import ContextVar
from functools import wraps
from typing import Any

from celery import canvas
from celery.result import AsyncResult, GroupResult, ResultSet

from raftd.celery.endings import Meta
from raftd.client.brokers.put_batch import PutBatch, batch_puts, use_batch

#: The states that were read for the current check, by task id.
_states: ContextVar[dict[str, Meta] | None] = ContextVar("raftd_states", default=None)
_apply_members = canvas.group._apply_tasks


def _apply_as_batch(
    group: canvas.group, tasks: Iterable[object], *arguments: Any, **options: Any
) -> list[AsyncResult]:
    with batch_puts() as batch:
        return list(_apply_members(group, _generate(batch, iter(tasks)), *arguments, **options))


def _generate(batch: PutBatch, tasks: Iterator[object]) -> Iterator[object]:
    """Yield the members. The tasks that the program's generator sends itself are not batched."""
    while True:
        with use_batch(batch, is_paused=True):
            task = next(tasks, None)
        if task is None:
            break
        yield task
    # Celery reads ahead, so it has yet to send the last member. If that publish waits for the whole
    # batch, the task's retry policy applies to all members.
    batch.flushes_each_put = True


canvas.group._apply_tasks = _apply_as_batch


def enable_read_ahead(group_class: type[GroupResult]) -> None:
    """Make the check of an application's `GroupResult` start with the backend's `read_states`."""
    check = group_class.maybe_throw
    if getattr(check, "reads_ahead", False):
        return

    @wraps(check)
    def maybe_throw(group: GroupResult, *arguments: Any, **options: Any) -> object:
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


def take_state(task_id: str) -> Meta | None:
    """Return the state of a task if it was read ahead."""
    return (_states.get() or {}).pop(task_id, None)
