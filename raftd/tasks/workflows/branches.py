"""The asyncio tasks of an attempt: when they have settled, and what they are awaiting.

asyncio has no interface for either question. This module therefore wraps three methods of the event
loop, which then report the tasks, callbacks and timeouts that are created in an attempt's context.
"""

import asyncio
import sys
from collections.abc import Callable, Coroutine, Iterator
from contextlib import suppress
from contextvars import Context, ContextVar
from dataclasses import dataclass
from functools import partial
from itertools import count
from types import FrameType
from typing import Any, Literal, cast

from raftd.tasks.workflows.errors import Cancelled, Halted
from raftd.tasks.workflows.finally_blocks import is_in_finally

#: What a blocked branch awaits: other branches, asyncio.wait, a lock or a semaphore, an event or a
#: queue, or anything else.
Awaited = Literal["branches", "race", "lock", "event", "foreign"]

#: The attempt whose function is running, outside of the work of its operations.
scope: ContextVar[Branches | None] = ContextVar("workflow_branches", default=None)

#: A branch that spins on `asyncio.sleep(0)` never settles, so it is ignored after this many rounds.
_MAX_ROUNDS = 1_000
#: The modules with the callbacks of timeouts. That of `asyncio.sleep` is in another one.
_TIMEOUT_MODULES = "asyncio.timeouts", "asyncio.tasks"
_PRIMITIVE_MODULES = "asyncio.locks", "asyncio.queues"
_clock = count()


@dataclass(eq=False, slots=True)
class Branch:
    """A task that the function has created, or the one in which it runs."""

    parent: Branch | None
    created: int
    #: The exception that its creator was handling.
    handled: BaseException | None = None
    task: asyncio.Task[Any] | None = None
    #: Whether it is in an operation, and whether it has ever been in one.
    is_in_operation: bool = False
    has_operations: bool = False
    #: Whether the attempt has stopped waiting for its foreign `await`.
    is_overdue: bool = False
    #: Whether it has received Cancelled, and whether a branch of it has ended after that.
    is_cancelled: bool = False
    has_cancelled_branch: bool = False
    #: Whether it was created in a `finally` block. This is known only for a cancelled job.
    is_in_finally: bool = False

    def list_lineage(self) -> Iterator[Branch]:
        branch: Branch | None = self
        while branch is not None:
            yield branch
            branch = branch.parent

    def follows(self, other: Branch, time: int) -> bool:
        """Return whether this branch's present is after `time` in `other`, in every attempt."""
        if other is self:
            return True
        mine, theirs = list(self.list_lineage()), list(other.list_lineage())
        if any(each.created < time for each in mine if each not in theirs):
            return False
        tasks = [each.task for each in theirs if each not in mine]
        return all(task and task.done() for task in tasks) or any(
            task and task.cancelling() for task in tasks
        )

    @property
    def is_background(self) -> bool:
        """Whether the function does not await it, as with the task of a connection pool."""
        return any(
            each.parent and each.task and not each.task.done() and not _is_awaited(each.task)
            for each in self.list_lineage()
        )


def tick() -> int:
    """Return the time on the clock that orders the creation of branches and the uses of names."""
    return next(_clock)


class Branches:
    """The branches of an attempt. `package` is the top-level package of its function."""

    def __init__(self, package: str) -> None:
        self._loop = loop = asyncio.get_running_loop()
        if not vars(loop).get("raftd_reports_tasks"):
            _report_tasks_and_timeouts(loop)
        self._package = package
        self.main = Branch(None, -1, task=asyncio.current_task())
        self.live: dict[object, Branch] = {self.main.task: self.main}
        #: The timeouts that have neither expired nor, as far as is known, been cancelled.
        self.timeouts: dict[asyncio.TimerHandle, Branch] = {}
        self.on_settled: Callable[[], None] | None = None
        self.on_timeout: Callable[[Branch], None] | None = None
        #: Whether the job is cancelled, and whether a branch has received Cancelled.
        self.is_job_cancelled = self.is_cancelling = False
        #: The branches whose first step is running, with an eager task factory.
        self._starting: list[Branch] = []
        #: The branches that have run since they were last found to await other branches.
        self._unknown = {self.main}
        self._rounds = 0
        self._has_new_callbacks = False

    def find_current(self) -> Branch:
        task = asyncio.current_task()
        if (branch := self.live.get(task)) is None:
            branch = self._starting[-1] if self._starting else Branch(self.main, tick())
            if task is not None and not self._starting:
                self._add(branch, task)
        return branch

    def create_task(self, create: Callable[[], asyncio.Task[Any]]) -> asyncio.Task[Any]:
        parent = self.find_current()
        self._starting.append(branch := Branch(parent, tick(), sys.exception() or parent.handled))
        if self.is_job_cancelled:
            branch.is_cancelled = parent.is_cancelled
            branch.is_in_finally = parent.is_in_finally or is_in_finally()
        try:
            task = create()
        finally:
            self._starting.pop()
        self._add(branch, task)
        return task

    def _add(self, branch: Branch, task: asyncio.Task[Any]) -> None:
        branch.task, self.live[task] = task, branch
        self._unknown.add(branch)
        task.add_done_callback(self._task_ended)

    def _task_ended(self, task: asyncio.Task[Any]) -> None:
        self._unknown.discard(branch := self.live.pop(task))
        if branch.is_cancelled and branch.parent is not None:
            branch.parent.has_cancelled_branch = True
        if isinstance(error := task._exception, Halted | BaseExceptionGroup) and _is_halt(error):
            task.exception()  # asyncio would log it as never retrieved

    def timeout_created(self, handle: asyncio.TimerHandle) -> None:
        if len(self.timeouts) > 2 * len(self.live):
            self.timeouts = {
                key: each for key, each in self.timeouts.items() if not key.cancelled()
            }
        self.timeouts[handle] = self.find_current()

    def timeout_expired(self, handle: asyncio.TimerHandle) -> None:
        if (owner := self.timeouts.pop(handle, None)) and self.on_timeout:
            self.on_timeout(owner)

    # -- settling ---------------------------------------------------------------------------------

    def settle(self) -> None:
        """Call `on_settled` as soon as no callback of this attempt is scheduled.

        The loop runs callbacks in order. So if none was added after a probe, none is left.
        """
        self._has_new_callbacks = self._rounds > 0
        if not self._rounds:
            if not vars(self._loop).get("raftd_reports_callbacks"):
                _report_callbacks(self._loop)
            self._send_probe()

    def _send_probe(self) -> None:
        self._rounds += 1
        self._loop.call_soon(self._probe_arrived, context=Context())

    def _probe_arrived(self) -> None:
        if self._has_new_callbacks and self._rounds < _MAX_ROUNDS:
            self._has_new_callbacks = False
            self._send_probe()
            return
        self._rounds = 0
        if self.on_settled is not None:
            self.on_settled()

    def callback_scheduled(self, callback: object) -> None:
        if self.on_settled is not None:
            owner = getattr(callback, "__self__", None)
            if isinstance(owner, asyncio.Task) and (branch := self.live.get(owner)):
                self._unknown.add(branch)
            self.settle()

    # -- the cancellation of the job --------------------------------------------------------------

    def pass_cancellation(self, callback: Callable[..., object], *args: Any) -> None:
        """Run a callback. If it wakes a branch that the cancellation has reached, raise it there.

        For `asyncio.wait` and a `TaskGroup`, a cancelled branch has merely ended.
        """
        task = getattr(callback, "__self__", None)
        branch = self.live.get(task) if isinstance(task, asyncio.Task) else None
        if branch and not branch.is_cancelled and args and asyncio.isfuture(awaited := args[0]):
            is_joined = not branch.is_in_operation and self.find_awaited(branch) != "foreign"
            is_stopped = awaited.cancelled() and (is_joined or branch.is_in_operation)
            if is_stopped or (is_joined and branch.has_cancelled_branch):
                branch.is_cancelled = True
                if awaited.cancelled() or awaited.exception() is None:
                    args = (self._loop.create_future(),)
                    args[0].set_exception(Cancelled())
        callback(*args)

    def cancel_blocked(self) -> None:
        """Raise Cancelled in the branches whose lock or event no operation can release any more."""
        for branch in self.live.values():
            if not branch.is_cancelled and self.find_awaited(branch) in ("lock", "event"):
                cast(Any, branch.task)._fut_waiter.cancel()

    # -- what the branches await ------------------------------------------------------------------

    def operation_ended(self, branch: Branch) -> None:
        branch.is_in_operation = False
        self._unknown.add(branch)

    def list_foreign(self) -> list[Branch]:
        """Return the branches that await something other than operations and each other."""
        self._unknown = {
            branch
            for branch in self._unknown
            if not branch.is_in_operation and self.find_awaited(branch) == "foreign"
        }
        return sorted(self._unknown, key=lambda branch: branch.created)

    def find_awaited(self, branch: Branch) -> Awaited:
        if branch.task is None or branch.task.done():
            return "branches"
        frames = _list_frames(branch.task)
        modules = [frame.f_globals.get("__name__", "") for frame in frames]
        own = [frame for frame, name in zip(frames, modules, strict=True) if not _is_asyncio(name)]
        if not frames or not _is_asyncio(modules[-1]):
            return "branches" if self._is_join(cast(Any, branch.task)._fut_waiter) else "foreign"
        function, variables = frames[-1].f_code.co_name, frames[-1].f_locals
        if modules[-1] in _PRIMITIVE_MODULES:
            # A library can wait for the network with an event, and for a connection with a lock.
            if own and self._is_library(own[-1]):
                return "foreign"
            return "lock" if function == "acquire" else "event"
        if function == "_wait":
            return "race" if all(map(self._is_join, variables["fs"])) else "foreign"
        if function == "wait_for":
            return "branches" if self._is_join(variables["fut"]) else "foreign"
        return "branches" if modules[-1] == "asyncio.taskgroups" else "foreign"

    def _is_join(self, future: Any) -> bool:
        """Return whether only branches decide when a future is done."""
        if future is None:
            return False
        if future in self.live or future.done():
            return True
        if hasattr(future, "_children"):  # asyncio.gather
            return all(map(self._is_join, future._children))
        is_shield = (getattr(each, "__qualname__", "") for each, _ in future._callbacks or ())
        return any(name.startswith("shield.") for name in is_shield)

    def _is_library(self, frame: FrameType) -> bool:
        is_own = frame.f_globals.get("__name__", "").partition(".")[0] == self._package
        return not is_own and "-packages" in frame.f_code.co_filename


def describe_place(branch: Branch) -> str:
    """Return the outermost function of a branch, with the line at which it waits."""
    assert branch.task is not None
    frames = _list_frames(branch.task)
    own = (each for each in frames if not each.f_globals.get("__name__", "").startswith("raftd."))
    if (frame := next(own, None)) is None:
        return branch.task.get_name()
    return f"{frame.f_code.co_qualname}() in {frame.f_code.co_filename}:{frame.f_lineno}"


def _list_frames(task: asyncio.Task[Any]) -> list[FrameType]:
    frames: list[FrameType] = []
    awaited: object = task.get_coro()
    while frame := getattr(awaited, "cr_frame", None) or getattr(awaited, "gi_frame", None):
        frames.append(frame)
        awaited = getattr(awaited, "cr_await", None) or getattr(awaited, "gi_yieldfrom", None)
    return frames


def _is_asyncio(module: object) -> bool:
    return isinstance(module, str) and module.startswith("asyncio.")


def _is_awaited(task: asyncio.Task[Any]) -> bool:
    return any(
        _is_asyncio(getattr(getattr(callback, "func", callback), "__module__", None))
        or isinstance(getattr(callback, "__self__", None), asyncio.Task)
        for callback, _ in task._callbacks or ()
    )


def _is_halt(error: BaseException) -> bool:
    return not isinstance(error, BaseExceptionGroup) or error.split(Halted)[1] is None


# -- the wrappers of the event loop -------------------------------------------------------------


def _report_tasks_and_timeouts(loop: asyncio.AbstractEventLoop) -> None:
    """Wrap methods rather than set a task factory, which belongs to the application."""
    create_task, call_at = loop.create_task, loop.call_at

    def report_task(coro: Coroutine[Any, Any, Any], **options: Any) -> asyncio.Task[Any]:
        if (branches := scope.get()) is None:
            return create_task(coro, **options)
        return branches.create_task(lambda: create_task(coro, **options))

    def report_timeout(
        when: float, callback: Callable[..., object], *args: object, context: Context | None = None
    ) -> asyncio.TimerHandle:
        branches = scope.get()
        if branches is None or getattr(callback, "__module__", None) not in _TIMEOUT_MODULES:
            return call_at(when, callback, *args, context=context)

        def expire() -> None:
            branches.timeout_expired(handle)
            callback(*args)

        handle = call_at(when, expire, context=context)
        with suppress(RuntimeError):  # another callback has created it, outside of any task
            branches.timeout_created(handle)
        return handle

    vars(loop).update(create_task=report_task, call_at=report_timeout, raftd_reports_tasks=True)


def _report_callbacks(loop: asyncio.AbstractEventLoop) -> None:
    call_soon = loop.call_soon

    def report_callback(
        callback: Callable[..., object], *args: object, context: Context | None = None
    ) -> asyncio.Handle:
        if (branches := scope.get() if context is None else context.get(scope)) is None:
            return call_soon(callback, *args, context=context)
        run = partial(branches.pass_cancellation, callback) if branches.is_cancelling else callback
        handle = call_soon(run, *args, context=context)
        branches.callback_scheduled(callback)
        return handle

    vars(loop).update(call_soon=report_callback, raftd_reports_callbacks=True)
