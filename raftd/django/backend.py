"""The backend, which enqueues tasks and reads their results."""

from __future__ import annotations

import re
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from datetime import UTC
from typing import Any
from uuid import uuid4

from django.apps import apps
from django.core import checks

from raftd.client import Client, Refused
from raftd.client.brokers.attempts import mark_broker_puts
from raftd.client.brokers.support import TASK_TTR_S
from raftd.client.calls import arguments
from raftd.client.calls.jobs import PRIORITY
from raftd.client.tls import parse_tls_files
from raftd.client.url import parse_addresses, url_or_default
from raftd.django.api import (
    IS_BUILT_IN,
    BaseTaskBackend,
    InvalidTask,
    Task,
    TaskResult,
    TaskResultDoesNotExist,
    normalize_json,
    signals,
)
from raftd.django.records import TaskCall, TaskRecord, decode, describe_job, encode
from raftd.django.task import RaftdTask, find_job_options

#: Amount subtracted from the job priority for each level of task priority (-100 to 100).
_PRIORITY_STEP = 100
#: The id of a result: the id of its job, and the key of its call.
_RESULT_ID = re.compile(r"([1-9][0-9]{0,17})-([0-9a-f]{32})")


class RaftdBackend(BaseTaskBackend):
    """A backend for the cluster in the option `URL`, or in `$RAFTD_URL`."""

    task_class = RaftdTask
    supports_async_task = True
    supports_defer = True
    supports_get_result = True
    supports_priority = True

    @property
    def url(self) -> str | None:
        return self.options.get("URL")

    @property
    def client(self) -> Client:
        """The client that all threads of this process share."""
        return Client.shared(self.url)

    def validate_task(self, task: Task) -> None:
        super().validate_task(task)
        if problem := _find_queue_problem(task.queue_name):
            raise InvalidTask(problem)

    def enqueue(self, task: Task, args: Sequence[Any], kwargs: Mapping[str, Any]) -> TaskResult:
        """Put a task into its queue, and wait for the commit. Raises RaftdError."""
        self.validate_task(task)
        run_at = task.run_after and task.run_after.astimezone(UTC)  # naive without USE_TZ
        call = TaskCall(
            task_path=task.module_path,
            args=normalize_json(args),
            kwargs=normalize_json(kwargs),
            key=uuid4().hex,
            backend=self.alias,
            queue_name=task.queue_name,
            priority=int(task.priority),
            run_after=run_at and run_at.timestamp(),
            enqueued_at=time.time(),
        )
        with mark_broker_puts():
            job_id = self.client.put(
                task.queue_name,
                encode(call),
                run_at=run_at,
                ttr=TASK_TTR_S,
                priority=PRIORITY - _PRIORITY_STEP * call.priority,
                **find_job_options(task),
            )
        result = TaskRecord(call).to_result(job_id, task)
        signals.task_enqueued.send(type(self), task_result=result)
        return result

    def get_result(self, result_id: str) -> TaskResult:
        """Return the current state of a task. Raises TaskResultDoesNotExist or RaftdError."""
        match = _RESULT_ID.fullmatch(str(result_id))
        record = self._find_record(int(match[1])) if match else None
        if match is None or record is None or record.call.key != match[2]:
            raise TaskResultDoesNotExist(
                f"result {result_id!r:.80} does not exist; a successful task is kept only for the "
                "`retain_s` of its tube (see `raftd docs django results`)"
            )
        return record.to_result(int(match[1]), record.call.load_task())

    def _find_record(self, job_id: int) -> TaskRecord | None:
        # In the opposite order, the two reads would miss a task that finishes between them.
        job = self.client.peek(job_id)
        finished = self.client.result(job_id) if job is None else None
        with suppress(ValueError):  # the job is not a task, or its result was too large
            if job is not None:
                return describe_job(job)
            if finished is not None:
                return decode(finished.body, TaskRecord)
        return None

    def check(self, **kwargs: Any) -> Iterator[checks.CheckMessage]:
        """Check the settings, without the cluster and its credentials, which a build lacks."""
        setting = f"TASKS[{self.alias!r}]"
        try:
            parse_addresses(self.url)
            parse_tls_files(url_or_default(self.url))
        except ValueError as error:
            yield checks.Error(str(error), obj=setting, id="raftd.E001")
        for name in sorted(self.options.keys() - {"URL"}):
            text = f"unknown option {name!r}: the only option is 'URL'"
            yield checks.Error(text, obj=setting, id="raftd.E002")
        for problem in filter(None, map(_find_queue_problem, self.queues)):
            yield checks.Error(problem, obj=setting, id="raftd.E003")
        if not apps.is_installed("raftd.django"):
            text = "the command raftd_worker is not available: add 'raftd.django' to INSTALLED_APPS"
            yield checks.Warning(text, obj=setting, id="raftd.W001")
        if IS_BUILT_IN and apps.is_installed("django_tasks"):
            text = (
                "with Django 6, the backend uses django.tasks: remove 'django_tasks' from "
                "INSTALLED_APPS, and import from django.tasks instead"
            )
            yield checks.Warning(text, obj=setting, id="raftd.W002")


def _find_queue_problem(name: str) -> str:
    try:
        arguments.tube(name)
    except Refused as error:
        return f"queue {name!r}: {error}"
    return ""
