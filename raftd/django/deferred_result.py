"""The result of a task that is enqueued in a database transaction."""

from collections.abc import Callable
from dataclasses import fields
from typing import Any

from raftd.django.api import TaskResult


class DeferredResult(TaskResult):
    """A copy of a result whose job may not exist yet. `find_id` is called when `id` is read."""

    def __init__(self, result: TaskResult, find_id: Callable[[], str]) -> None:
        object.__setattr__(self, "_find_id", find_id)  # the class is frozen
        for field in fields(result):
            if field.name != "id":
                object.__setattr__(self, field.name, getattr(result, field.name))

    def __getattr__(self, name: str) -> Any:
        return self._find_id() if name == "id" else object.__getattribute__(self, name)

    def __eq__(self, other: object) -> bool:
        return isinstance(other, TaskResult) and all(
            getattr(self, field.name) == getattr(other, field.name) for field in fields(self)
        )

    def __repr__(self) -> str:
        # Without the id, so that a debugger or an error page does not create the job.
        return f"<TaskResult of {self.task.module_path}: {self.status}>"
