"""The record of a job that has ended, and the name of the task in a job's body."""

from __future__ import annotations

import re
from typing import Literal

from msgspec import Struct

#: The number of done jobs, and of other ended jobs, that are listed for each tube.
MAX_ENDED_JOBS = 50
#: The number of bytes at the start of a body in which the frameworks name the task.
HEAD_BYTES = 256
_TASK = re.compile(rb'"(?:task|actor_name|task_name|task_path)": ?"([^"\\]+)"')

#: `failed` and `retried`: a framework has deleted the job of a task that raised an exception.
Outcome = Literal["done", "failed", "retried", "dead", "buried", "cancelled", "expired", "removed"]


#: The id, log time, duration and attempts of a done job, and its task's name or the start of its
#: body. It is cheaper to create than an `EndedJob`, and most are discarded before they are read.
DoneJob = tuple[int, int, int | None, int, str | bytes]


class EndedJob(Struct, array_like=True, gc=False):
    """A job that ended at log time `at_ms`. `run_ms` is the duration of its last attempt."""

    id: int
    outcome: Outcome
    at_ms: int
    run_ms: int | None
    attempts: int
    task: str = ""
    error: str = ""


def to_ended(jobs: list[DoneJob]) -> list[EndedJob]:
    return [
        EndedJob(
            id, "done", at_ms, run_ms, attempts, task if isinstance(task, str) else find_task(task)
        )
        for id, at_ms, run_ms, attempts, task in jobs
    ]


def find_task(head: bytes) -> str:
    """Return the name of the task of Celery, Dramatiq, Taskiq or Django in a body, or ""."""
    match = _TASK.search(head) if head.startswith(b'{"') else None
    return match[1].decode(errors="replace") if match else ""
