"""The results that depend on a task's job, and their states if the job ends without a result.

The sender of a task links these results to the job (`raftd/client/brokers/result_links.py`). The
results that follow a chord are linked to its header, and the header is linked to its members.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from contextvars import ContextVar
from dataclasses import dataclass, field
from typing import Any, NamedTuple

from celery import exceptions, states
from celery.result import ResultSet
from celery.signals import after_task_publish

from raftd.client.brokers.result_links import Ending


class SentTask(NamedTuple):
    """A task that is being sent."""

    id: str
    #: Receives the ids of the results that depend on the task, its own first, and the id of the
    #: group to which the task or its chain belongs.
    on_sent: Callable[[list[str], str | None], None]


@dataclass
class LazyHeader:
    """The header of a chord whose members come from a generator, as far as they have been sent."""

    keys: list[str] = field(default_factory=list)
    #: Known only when the last member is about to be sent.
    size: int | None = None


sent_task: ContextVar[SentTask | None] = ContextVar("raftd_sent_task", default=None)


def _task_sent(body: Any, headers: dict[str, Any], **options: Any) -> None:
    task = sent_task.get()
    is_protocol_1 = isinstance(body, dict)
    fields = body if is_protocol_1 else headers
    if task is None or task.id != fields.get("id"):
        return
    sent_task.set(None)
    if chain := not is_protocol_1 and body[2].get("chain"):  # in reverse order
        task.on_sent([task.id, *find_last_ids(chain[0])], _find_options(chain[0]).get("group_id"))
    else:
        task.on_sent([task.id], fields.get("group"))


after_task_publish.connect(_task_sent)


def _find_options(signature: dict[str, Any]) -> dict[str, Any]:
    return signature.get("options") or {}


def find_last_ids(signature: dict[str, Any]) -> Iterator[str]:
    """Yield the ids of the tasks with which a frozen workflow ends."""
    options, kind = _find_options(signature), signature.get("subtask_type")
    if options.get("chain"):
        steps = options["chain"][:1]
    elif kind == "chord":
        steps = [signature["kwargs"].get("body") or {}]
    elif kind in ("chain", "group"):
        steps = list(signature["kwargs"]["tasks"])[-1 if kind == "chain" else 0 :]
    else:
        steps = []
        if options.get("task_id"):
            yield options["task_id"]
    for step in steps:
        yield from find_last_ids(step)


def flatten(results: Iterable[Any]) -> Iterator[Any]:
    """Yield the results of the tasks in nested groups."""
    for result in results:
        yield from flatten(result.results) if isinstance(result, ResultSet) else [result]


def to_meta(task_id: str, ending: Ending) -> dict[str, Any]:
    """Return the state of a task whose job has ended without a result."""
    errors = {"dead": exceptions.TaskError, "member": exceptions.ChordError}
    error = errors.get(ending.cause, exceptions.TaskRevokedError)(ending.text)
    state = states.FAILURE if ending.cause in errors else states.REVOKED
    return {"task_id": task_id, "status": state, "result": error, "traceback": None, "children": []}
