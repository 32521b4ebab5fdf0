"""The sending of a group's tasks as one batch.

Celery sends groups, the headers of chords, chunks and the callbacks of a task through the same
method, which is wrapped here. Other transports ignore the batch.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import Any

from celery import canvas

from raftd.client.brokers.put_batch import PutBatch, batch_puts, use_batch

_apply_members = canvas.group._apply_tasks


def _apply_as_batch(
    group: canvas.group, tasks: Iterable[object], *arguments: Any, **options: Any
) -> list[object]:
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
