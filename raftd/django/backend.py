"""The backend, which enqueues tasks and reads their results."""

import re
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from datetime import UTC
from typing import Any
from uuid import uuid4

import msgspec
from django.apps import apps
from django.core import checks
from django.core.exceptions import ImproperlyConfigured

from raftd.client import Client, Refused, ResultGone, TimedOut, internal
from raftd.client.brokers.follow_ups import mark_broker_puts
from raftd.client.brokers.support import TASK_TTR_S
from raftd.client.calls import arguments
from raftd.client.calls.puts import PRIORITY
from raftd.client.calls.rights import read_rights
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
from raftd.django.deferred_result import DeferredResult
from raftd.django.task import RaftdTask, find_job_options
from raftd.django.task_results import TaskCall, TaskRecord, decode, describe_job, encode
from raftd.protocol.connection.tls import parse_tls_files
from raftd.protocol.connection.url import parse_addresses, url_or_default
from raftd.work.integrations.transactions import call_after_commits, find_transactions

_OPTIONS = ("URL", "ENQUEUE_ON_COMMIT")
#: Amount subtracted from the job priority for each level of task priority (-100 to 100).
_PRIORITY_STEP = 100
#: The id of a result: the id of its job, and the key of its call.
_RESULT_ID = re.compile(r"([1-9][0-9]{0,17})-([0-9a-f]{32})")
_ENDINGS = {
    "cancelled": "its job was cancelled",
    "expired": "its job has expired",
    "removed": "its job was deleted, or dropped from a full tube",
    "dead": "its job has failed, and was then deleted",
}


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

    @property
    def enqueues_on_commit(self) -> bool:
        """The option `ENQUEUE_ON_COMMIT`. Raises ImproperlyConfigured."""
        if (value := self.options.get("ENQUEUE_ON_COMMIT")) is None:
            return True
        try:
            return msgspec.convert(value, bool, strict=False)  # the environment has only strings
        except msgspec.ValidationError:
            text = f"ENQUEUE_ON_COMMIT must be True or False, not {value!r}"
            raise ImproperlyConfigured(text) from None

    def validate_task(self, task: Task) -> None:
        super().validate_task(task)
        if problem := _find_queue_problem(task.queue_name):
            raise InvalidTask(problem)

    def enqueue(
        self, task: Task, args: Sequence[object], kwargs: Mapping[str, object]
    ) -> TaskResult:
        """Put a task into its queue, now or when the transaction commits. Raises RaftdError."""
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
            job_options=find_job_options(task),
        )
        priority = PRIORITY - _PRIORITY_STEP * call.priority
        options = {"run_at": run_at, "ttr": TASK_TTR_S, "priority": priority, **call.job_options}
        job = _TaskJob(self, call, options)
        if self.enqueues_on_commit and (transactions := find_transactions()):
            result = DeferredResult(TaskRecord(call).to_result(0, task), job.find_result_id)

            def committed() -> None:
                job.put()
                signals.task_enqueued.send(type(self), task_result=result)

            call_after_commits(transactions, committed)
            return result
        result = TaskRecord(call).to_result(job.put(), task)
        signals.task_enqueued.send(type(self), task_result=result)
        return result

    def get_result(self, result_id: str) -> TaskResult:
        """Return the current state of a task. Raises TaskResultDoesNotExist or RaftdError."""
        match = _RESULT_ID.fullmatch(str(result_id))
        try:
            record = self._find_record(int(match[1])) if match else None
        except ResultGone as error:
            raise TaskResultDoesNotExist(f"result {result_id!r:.80} is gone: {error}") from error
        if match is None or record is None or record.call.key != match[2]:
            reason = "a successful task is kept only for an hour, or for the `retain_s` of its tube"
            if match and record is None:
                ending = self._find_ending(int(match[1]))
                reason = (
                    ending or reason + internal.call(self.client, read_rights()).describe_limit()
                )
            raise TaskResultDoesNotExist(
                f"result {result_id!r:.80} does not exist; {reason} "
                "(see `raftd docs django results`)"
            )
        return record.to_result(int(match[1]), record.call.load_task())

    def _find_record(self, job_id: int) -> TaskRecord | None:
        # In the opposite order, the two reads would miss a task that finishes between them.
        job = self.client.peek(job_id)
        finished = self.client.result(job_id) if job is None else None
        with suppress(ValueError):  # the job is not a task
            if job is not None:
                return describe_job(job)
            if finished is not None:
                return decode(finished.body, TaskRecord)
        return None

    def _find_ending(self, job_id: int) -> str | None:
        """Return why a job has ended without success, if the cluster remembers it."""
        try:
            return _ENDINGS.get(self.client.wait(job_id, 0).outcome)
        except Refused, TimedOut:
            return None

    def check(self, **kwargs: object) -> Iterator[checks.CheckMessage]:
        """Check the settings, without the cluster and its credentials, which a build lacks."""
        setting = f"TASKS[{self.alias!r}]"
        try:
            parse_addresses(self.url)
            parse_tls_files(url_or_default(self.url))
        except ValueError as error:
            yield checks.Error(str(error), obj=setting, id="raftd.E001")
        try:
            _ = self.enqueues_on_commit
        except ImproperlyConfigured as error:
            yield checks.Error(str(error), obj=setting, id="raftd.E004")
        for name in sorted(self.options.keys() - _OPTIONS):
            text = f"unknown option {name!r}: the options are {' and '.join(_OPTIONS)}"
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


class _TaskJob:
    """The job of a task that is being enqueued. `options` are arguments of `Client.put`."""

    def __init__(self, backend: RaftdBackend, call: TaskCall, options: dict[str, Any]) -> None:
        self._backend = backend
        self._call = call
        self._body = encode(call)
        self._options = options
        self._id = 0

    def put(self) -> int:
        """Make the job available to workers, and return its id."""
        client = self._backend.client
        if self._id:
            client.close_parent(self._id)
        else:
            with mark_broker_puts():
                self._id = client.put(self._call.queue_name, self._body, **self._options)
        return self._id

    def find_result_id(self) -> str:
        """Return the id of the result, which contains the id that the cluster gives to the job.

        Before `put`, the job is therefore created as an open parent. It does not run until `put`
        closes it, and after a rollback, it expires.
        """
        if not self._id:
            client = self._backend.client
            with mark_broker_puts():
                self._id = client.open_parent(self._call.queue_name, self._body, **self._options)
        return self._call.to_result_id(self._id)


def _find_queue_problem(name: str) -> str:
    try:
        arguments.tube(name)
    except Refused as error:
        return f"queue {name!r}: {error}"
    return ""
