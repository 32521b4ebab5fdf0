"""The running task: its job, the jobs that it puts on success, and the failure that it handles."""

import sys
from collections.abc import Callable, Mapping
from contextvars import ContextVar
from dataclasses import dataclass, field
from datetime import UTC, datetime
from typing import Self

from raftd.client import Children, JobInfo, Successor, internal
from raftd.common.limits import MAX_JOBS_PER_PUT
from raftd.tasks.middleware import RunningJob
from raftd.tasks.puts import Block, Put, current_step, find_block
from raftd.tasks.workflows.branches import Branches
from raftd.tasks.workflows.journal import Effect
from raftd.tasks.workflows.workflow import Workflow
from raftd.work import DeadLetter, Snooze
from raftd.work.integrations.transactions import find_transactions

_current: ContextVar[RunningTask | None] = ContextVar("raftd_task", default=None)
#: The tasks that are running in this process.
_running: set[RunningTask] = set()
_is_direct: ContextVar[bool] = ContextVar("raftd_direct_call", default=False)


@dataclass(frozen=True)
class FailureInfo:
    """The reason why a job has died, for the task that handles it as a dead letter.

    `tube` is the tube of the task that has failed, and `attempts` the number of its attempts.
    `error` and `traceback` belong to the last of them, and are empty if the cluster no longer has
    them.
    """

    tube: str
    attempts: int
    error: str
    traceback: str

    @classmethod
    def from_job(cls, job: JobInfo | None) -> Self | None:
        if job is None or not job.origin:
            return None
        if not job.attempts:
            return cls(job.origin, job.death_attempts, job.error, job.traceback)
        earlier = job.failed_attempts[: -job.attempts]  # the others are those of the handler
        return cls(job.origin, job.death_attempts, earlier[-1].error if earlier else "", "")


class RunningTask(Block):
    """The block in which a task runs for `job`."""

    def __init__(
        self, job: RunningJob, failure: FailureInfo | None, may_retry: Callable[[Exception], bool]
    ) -> None:
        super().__init__()
        self._ignored = find_transactions()
        self._outer_blocks = [block for each in self._ignored for block in each.atomic_blocks]
        self._may_retry = may_retry
        #: The steps, once the job has any, and the verdict if it must wait between them.
        self.workflow: Workflow | None = None
        self.pause: Snooze | None = None
        #: The asyncio tasks of an `async def` function.
        self.branches: Branches | None = None
        self._effect = Effect()
        self._outer_error = sys.exception()
        self.job = job
        self.failure = failure
        #: Whether the task's function has been called.
        self.has_started = False
        self.successors: list[Successor] = []
        #: The successor that takes over the job's unique key, if any.
        self.heirs: list[Successor] = []

    def open_workflow(self) -> Workflow:
        if self.workflow is None:
            is_dead_letter = self.failure is not None
            self.workflow = Workflow(
                self.job,
                self.branches,
                self._may_retry,
                is_dead_letter,
                self._outer_error,
                self._effect,
            )
        return self.workflow

    def job_put(self, tube: str) -> None:
        self.note_effect(f"the put into {tube}")

    def note_effect(self, effect: str) -> None:
        if not (self._effect.description or current_step.get()):
            self._effect.description = effect

    @property
    def is_in_transaction(self) -> bool:
        """Whether the task or its middleware has opened an `atomic` block of Django."""
        blocks = [block for each in find_transactions() for block in each.atomic_blocks]
        return bool(blocks) and any(block not in self._outer_blocks for block in blocks)

    def add(self, puts: list[Put]) -> None:
        """Raises DeadLetter if there are too many successors, as there would be in each attempt."""
        if puts and self.workflow is not None:
            self.workflow.successor_added()
        for put in puts:
            if put.is_plain:
                put.policy.send(internal.find_client(self.job))
                self.successors.append(put.to_successor())
            else:
                self.puts.append(put)
        if len(self.successors) > MAX_JOBS_PER_PUT:
            raise DeadLetter(
                f"a task can put at most {MAX_JOBS_PER_PUT:,} jobs with put_on_success(); use "
                "put(), with the option key to prevent duplicates"
            )

    def duplicate_found(self, put: Put, id: int) -> None:
        """Keep a put that has met the running job's own unique key, until the job ends."""
        if id != self.job.id or "unique" not in put.options:
            return
        if current_step.get():
            self.open_workflow().reject(
                current_step.get(),
                "put_on_success() with the job's own unique key is inside a step, which later "
                "attempts skip; call it from the task",
            )
        self.heirs = self.heirs or [put.to_successor()]

    def __enter__(self) -> Self:
        self._open()
        self._previous = _current.set(self)
        _running.add(self)
        return self

    def __exit__(self, kind: type[BaseException] | None, *_: object) -> None:
        self._close()
        _running.discard(self)
        if kind is not GeneratorExit:  # the garbage collector closes a task in another context
            _current.reset(self._previous)


@dataclass(frozen=True)
class DirectCall:
    """The stand-in for the job of a task that is called directly, as in a unit test."""

    id: int = 0
    attempts: int = 0
    headers: Mapping[str, str] = field(default_factory=dict)
    group: str = ""
    parent: int = 0
    children: Children | None = None
    cancelled: bool = False
    timed_out: bool = False
    lost: bool = False
    tube: str = ""
    created_at: datetime = field(default_factory=lambda: datetime.now(UTC), compare=False)
    is_last_attempt: bool = False

    def report_progress(self, fraction: float, text: str = "") -> None:
        """Do nothing."""


def find_running_task() -> RunningTask | None:
    """Return None outside of a worker, and in a thread that lacks the task's context."""
    return _current.get()


class call_directly:
    """The block in which the function of a task is called without a job, as in a unit test."""

    def __enter__(self) -> None:
        self._previous = _is_direct.set(True)

    def __exit__(self, kind: type[BaseException] | None, *_: object) -> None:
        if kind is not GeneratorExit:
            _is_direct.reset(self._previous)


def has_lost_context() -> bool:
    """Return whether the caller, which has no running task, may be a thread of one."""
    return bool(_running) and not _is_direct.get()


def collect_put(put: Put) -> None:
    """Add the job of a `put_on_success` to the innermost block. Raises RuntimeError."""
    block = find_block()
    if block.step != current_step.get() and (task := _current.get()) is not None:
        task.open_workflow().reject(
            current_step.get(),
            "put_on_success() is inside a step, which later attempts skip; call it from the task, "
            "or open app.batch() in the step",
        )
    block.add_on_commit(put)


def current_job() -> RunningJob | DirectCall:
    """Return the job of the running task, to report progress or to check for a cancellation.

    Outside of a task, return a stand-in with the ID 0. A thread is part of a task only if it has
    the task's context variables, as with `asyncio.to_thread` or `contextvars.copy_context().run`.
    """
    task = _current.get()
    return DirectCall() if task is None else task.job


def current_failure() -> FailureInfo | None:
    """Return why the running job has died, in a task that is the `dead_letter` of another task.

    Return None if the job was put directly, or if no task of the application names this task."""
    task = _current.get()
    return None if task is None else task.failure
