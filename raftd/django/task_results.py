"""The data that a job stores about a task, and its conversion to a `TaskResult`.

Times are Unix timestamps.
"""

import json
import re
import time
from datetime import UTC, datetime
from typing import Any

import msgspec
from django.conf import settings
from django.utils.module_loading import import_string

from raftd.client import JobInfo
from raftd.client.errors import is_built_in_error
from raftd.django.api import Task, TaskError, TaskResult, TaskResultStatus
from raftd.django.task import RaftdTask

#: The errors of tasks that are dead for another reason than a failed attempt.
_DEATHS = {"expired": "the task has expired", "overflow": "the task was dropped from a full tube"}


class TaskCall(msgspec.Struct, frozen=True):
    """The body of a job.

    `key` is a random part of the result's id. With the job's id alone, results could be guessed,
    and the id of an old result could match a job in a new cluster. `job_options` has the
    task's `group`, `headers` and `time_limit`, if they are set.
    """

    task_path: str
    args: list[Any]
    kwargs: dict[str, Any]
    key: str
    backend: str
    queue_name: str
    priority: int
    run_after: float | None
    enqueued_at: float
    job_options: dict[str, Any] = {}

    def to_result_id(self, job_id: int) -> str:
        return f"{job_id}-{self.key}"

    def load_task(self) -> Task:
        """Import the task. Raises ImportError, or TypeError if the name is not that of a task."""
        task = import_string(self.task_path)
        if not isinstance(task, Task):
            raise TypeError(f"{self.task_path!r} is not a task")
        return task.using(
            backend=self.backend,
            queue_name=self.queue_name,
            priority=self.priority,
            run_after=_to_datetime(self.run_after),
            **(self.job_options if isinstance(task, RaftdTask) else {}),
        )


class TaskRecord(msgspec.Struct):
    """The state of a task. The result of a job is the record of its successful task.

    `errors` has the class and the traceback of each error.
    """

    call: TaskCall
    status: str = "READY"
    started_at: float | None = None
    last_attempted_at: float | None = None
    finished_at: float | None = None
    worker_ids: list[str] = []
    errors: list[tuple[str, str]] = []
    return_value: Any = None

    def attempt_started(self, worker: str, started_at: float) -> None:
        self.status = "RUNNING"
        self.started_at = self.started_at or started_at
        self.last_attempted_at = started_at
        self.worker_ids.append(worker)

    def add_failures(self, job: JobInfo | None, count: int) -> None:
        """Add the last `count` failed attempts of a job, of which the cluster keeps at most five.

        The cluster records when an attempt has failed, but not when it has started.
        """
        failures = job.failed_attempts[-count:] if job and count else ()
        self.worker_ids += [""] * (count - len(failures))
        if job is None:
            return
        for failure in failures:
            self.attempt_started(failure.worker, time.time() - failure.age)
            is_last = failure is failures[-1]
            path = _find_class_path(failure.error, job.traceback, is_last)
            text = (is_last and job.traceback) or failure.error
            if path == "builtins.Exception" and failure.error not in text:  # as for a time limit
                text = f"{text.rstrip()}\n\n{failure.error}"
            self.errors.append((path, text))

    def to_result(self, job_id: int, task: Task) -> TaskResult:
        call = self.call
        result = TaskResult(
            task=task,
            id=call.to_result_id(job_id),
            status=TaskResultStatus(self.status),
            enqueued_at=_to_datetime(call.enqueued_at),
            started_at=_to_datetime(self.started_at),
            last_attempted_at=_to_datetime(self.last_attempted_at),
            finished_at=_to_datetime(self.finished_at),
            args=call.args,
            kwargs=call.kwargs,
            backend=call.backend,
            errors=[
                TaskError(exception_class_path=path, traceback=traceback)
                for path, traceback in self.errors
            ],
            worker_ids=list(self.worker_ids),
        )
        object.__setattr__(result, "_return_value", self.return_value)  # as Django's backends do
        return result


def describe_job(job: JobInfo) -> TaskRecord:
    """Return the state of the task in a job. Raises ValueError if the job is not a task."""
    record = TaskRecord(decode(job.body, TaskCall))
    is_buried = job.state == "buried"
    # The cluster does not count an attempt in which the worker has buried the job.
    record.add_failures(job, job.death_attempts if job.death else job.attempts + is_buried)
    if job.running_for is not None:
        record.attempt_started(job.worker, time.time() - job.running_for)
    elif job.death or is_buried:
        record.status = "FAILED"
        if job.death in _DEATHS:
            record.errors.append(("builtins.Exception", _DEATHS[job.death]))
        record.finished_at = time.time() - (job.dead_for if job.death else job.buried_for or 0)
    else:
        record.status = "READY"
    return record


def encode(value: TaskCall | TaskRecord) -> bytes:
    # Unlike msgspec, the standard library preserves NaN, infinity and unpaired surrogates.
    return json.dumps(value, default=msgspec.structs.asdict, separators=(",", ":")).encode()


def decode[T](data: bytes, kind: type[T]) -> T:
    """Decode a `TaskCall` or a `TaskRecord`. Raises ValueError."""
    try:
        return msgspec.convert(json.loads(data), kind)
    except (ValueError, RecursionError, msgspec.ValidationError) as error:
        raise ValueError(f"not a Django task: {error}") from None


def _find_class_path(error: str, traceback: str, is_last: bool) -> str:
    """Return the dotted path of the class in a job's error, or that of Exception if it is unknown.

    An error begins with the name of the class, which includes the module only if a built-in class
    has the same name. `traceback` always includes the module, but belongs to the last error.
    """
    path = error.partition(":")[0]
    if is_last or not is_built_in_error(path):
        pattern = rf"^[ |]*((?:[\w.<>]+\.)?{re.escape(path)})(?::|$)"
        found = re.findall(pattern, traceback, re.MULTILINE)
        if found and "." in found[-1]:
            return str(found[-1])
    module, _, name = path.rpartition(".")
    is_known = is_built_in_error(name) and " " not in module
    return f"{module or 'builtins'}.{name}" if is_known else "builtins.Exception"


def _to_datetime(timestamp: float | None) -> datetime | None:
    zone = UTC if settings.USE_TZ else None
    return None if timestamp is None else datetime.fromtimestamp(timestamp, zone)
