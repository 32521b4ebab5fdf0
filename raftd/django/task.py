"""Django's task and context, extended with the features of a job."""

from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from typing import Any, Self

from raftd.client import Job
from raftd.client.calls import arguments
from raftd.client.retry import Duration
from raftd.django.api import Task, TaskContext

#: The options of a task that are arguments of `Client.put`.
_JOB_OPTIONS = ("group", "headers", "time_limit")


@dataclass(frozen=True, kw_only=True)
class RaftdTask(Task):
    """A task whose job can have a group, headers and a time limit in seconds."""

    group: str | None = None
    headers: Mapping[str, str] | None = field(default=None, hash=False)
    time_limit: Duration | None = None

    def using(self, **options: Any) -> Self:
        """Return a copy of the task with other options. An option that is None is not changed."""
        own = _without_none({name: options.pop(name, None) for name in _JOB_OPTIONS})
        return replace(super().using(**options), **own)


@dataclass(frozen=True, kw_only=True)
class RaftdTaskContext(TaskContext):
    """The context of a running task, with its reserved job."""

    job: Job


def find_job_options(task: Task) -> dict[str, Any]:
    """Return the arguments for `Client.put` as JSON values. Raises Refused if they are invalid.

    A task that another backend has created has none.
    """
    group, headers, time_limit = (getattr(task, name, None) for name in _JOB_OPTIONS)
    return _without_none(
        {
            "group": None if group is None else arguments.key("group", group),
            "headers": None if headers is None else dict(arguments.headers(headers)),
            "time_limit": arguments.positive_milliseconds("time_limit", time_limit) / 1000 or None,
        }
    )


def _without_none(options: dict[str, Any]) -> dict[str, Any]:
    return {name: value for name, value in options.items() if value is not None}
