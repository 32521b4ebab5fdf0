"""The results that depend on a task's job, and their states if the job ends without a result.

No worker stores a result if a job is buried, dies, is cancelled or expires. The put of a task
therefore names the results that depend on it: its own, the last of its chain, and the headers of
its chords. If the job ends in such a way, the cluster links them to it, and a reader follows the
link (`raftd/client/brokers/result_links.py`). The results after a chord are linked to its header.
"""

from collections.abc import Callable, Iterable, Iterator
from contextvars import ContextVar
from typing import Any, NamedTuple

from celery import exceptions, states
from celery.canvas import Signature
from celery.result import AsyncResult, ResultSet
from celery.signals import before_task_publish

from raftd.client.brokers.result_links import Ending

#: The stored state of a task, with its result.
Meta = dict[str, Any]


class SentTask(NamedTuple):
    """A task that is about to be sent."""

    id: str
    #: Receives the ids of the results that depend on the task, its own first, and the group ids of
    #: the chords that wait for it.
    on_send: Callable[[list[str], list[str]], None]


sent_task: ContextVar[SentTask | None] = ContextVar("raftd_sent_task", default=None)


def _sending_began(body: Any, headers: dict[str, object], **_: object) -> None:
    task = sent_task.get()
    fields, workflow = (body, body) if isinstance(body, dict) else (headers, body[2])  # protocol 1
    if task is None or task.id != fields.get("id"):
        return
    sent_task.set(None)
    own = {"group_id": fields.get("group"), "chord": workflow.get("chord")}
    signature = {"options": {**own, "chain": workflow.get("chain")}}
    group_ids = dict.fromkeys(_find_chord_ids(signature))
    task.on_send([task.id, *find_last_ids(signature)], list(group_ids))


before_task_publish.connect(_sending_began)


def _find_options(signature: Signature) -> dict[str, Any]:
    return signature.get("options") or {}


def _find_last_steps(signature: Signature) -> list[Signature] | None:
    """Return the signatures with which a workflow ends, or None if it is a single task."""
    kind = signature.get("subtask_type")
    if chain := _find_options(signature).get("chain"):  # in reverse order
        return list(chain[:1])
    if kind == "chord":
        return [signature["kwargs"].get("body") or {}]
    if kind in ("chain", "group"):
        return list(signature["kwargs"]["tasks"])[-1 if kind == "chain" else 0 :]
    return None


def find_last_ids(signature: Signature) -> Iterator[str]:
    """Yield the ids of the tasks with which a frozen workflow ends."""
    steps = _find_last_steps(signature)
    if steps is None and (id := _find_options(signature).get("task_id")):
        yield id
    for step in steps or ():
        yield from find_last_ids(step)


def _find_chord_ids(signature: Signature) -> Iterator[str]:
    """Yield the group ids of the chords that wait for the end of a workflow, innermost first."""
    options = _find_options(signature)
    if options.get("chord") and options.get("group_id"):
        yield options["group_id"]
        yield from _find_chord_ids(options["chord"])
    for step in (_find_last_steps(signature) or ())[:1]:  # the tasks of a group share their chord
        yield from _find_chord_ids(step)


def flatten(results: Iterable[AsyncResult | ResultSet]) -> Iterator[AsyncResult]:
    """Yield the results of the tasks in nested groups."""
    for result in results:
        yield from flatten(result.results) if isinstance(result, ResultSet) else [result]


def to_meta(task_id: str, ending: Ending) -> Meta:
    """Return the state of a task whose job has ended without a result."""
    errors = {"dead": exceptions.TaskError, "member": exceptions.ChordError}
    error = errors.get(ending.cause, exceptions.TaskRevokedError)(ending.text)
    state = states.FAILURE if ending.cause in errors else states.REVOKED
    return {"task_id": task_id, "status": state, "result": error, "traceback": None, "children": []}
