"""Block an operation until its turn: in an event loop, or in a thread.

The operations have one implementation, with coroutines. Those of an ordinary function block instead
of yielding, so `run_now` completes them without a loop.
"""

import asyncio
import sys
import threading
import time
from collections.abc import Callable, Coroutine
from contextlib import suppress
from contextvars import Context
from math import inf
from typing import Any

from raftd.tasks.workflows.branches import Branch, Branches, describe_place, tick
from raftd.tasks.workflows.errors import Cancelled, Halted
from raftd.tasks.workflows.finally_blocks import is_in_finally
from raftd.tasks.workflows.journal import AttemptJournal, Operation, State
from raftd.tasks.workflows.stays import Stay
from raftd.work import DeadLetter

#: Seconds for which a foreign `await` delays the attempt, in a background task and in a branch.
BACKGROUND_PATIENCE_S = 2.0
BRANCH_PATIENCE_S = 60.0
#: Seconds between checks whether a child has ended, while a step keeps the job from suspending.
_CHILD_POLL_S = 1.0

_TIMEOUT = (
    "an asyncio timeout {} {!r}, but later attempts cannot know when it expired; pass timeout= to "
    "wait(), use step.using(time_limit_s=), or race with raftd's sleep()"
)
_FOREIGN = (
    "the job cannot be suspended, because the branch {} has been awaiting something other than "
    "steps and waits for {:g} s; move that call into a step"
)


class Turns:
    """The turns of an ordinary function. Each of its threads acts as if it were the only one."""

    is_async = False

    def __init__(self, journal: AttemptJournal, stay: Stay, now: Callable[[], float]) -> None:
        self._journal = journal
        self._stay = stay
        self.now = now
        self._thread_id = threading.get_ident()
        self._lock = threading.Lock()
        self._names: set[str] = set()
        #: The operations that were open when the attempt was halted, or None until then.
        self.halted: list[Operation] | None = None
        #: The operations that may continue, once the function has ended.
        self._keeps: Callable[[Operation], bool] | None = None
        #: Whether a branch was awaiting a lock at the suspension. Another job may be holding it.
        self.awaits_lock = False

    @property
    def has_ended(self) -> bool:
        return self._keeps is not None

    @property
    def has_neighbors(self) -> bool:
        """Whether other branches can continue while the calling one is parked."""
        return False

    def find_handled(self) -> BaseException | None:
        """Return the exception whose `except` or `finally` block is calling."""
        return sys.exception()

    def is_in_finally(self) -> bool:
        return is_in_finally()

    def may_use(self, name: str) -> bool:
        """Record the use of a name. Return whether it follows the last use in every attempt."""
        is_new = name not in self._names
        self._names.add(name)
        return is_new or threading.get_ident() == self._thread_id

    async def take(self, operation: Operation) -> None:
        """Return when an operation has returned, or may do its work. Raises Halted."""
        while True:
            with self._lock:
                self._check_open(operation)
                if self._journal.take_lone_turn(operation, self.now, stays_open=False):
                    return
            if not self._stay.is_possible([operation]):
                self.halted = self.halted or [operation]
                raise Halted
            if (now_s := self.now()) < self._stay.renewal_s:
                time.sleep(max(0, min(operation.end_s, self._stay.renewal_s) - now_s))
            else:
                await self._stay.renew()

    def _check_open(self, operation: Operation) -> None:
        if self.halted is not None or (self._keeps is not None and not self._keeps(operation)):
            raise Halted

    def leave(self, operation: Operation, error: BaseException | None) -> None:
        """Forget an operation that has returned, or that `error` has ended."""

    def journal_changed(self) -> None:
        """Let the operations react to checkpoints that no operation has written."""

    async def finish(self, keeps: Callable[[Operation], bool]) -> list[asyncio.Task[Any]]:
        """Wait for the operations that `keeps` selects, and halt all others.

        Return the branches that have ended meanwhile.
        """
        self._keeps = keeps
        return []

    def close(self) -> None:
        """Halt all operations, without waiting."""
        self._keeps = lambda _: False


class LoopTurns(Turns):
    """The turns of an `async def` function, whose branches are asyncio tasks."""

    is_async = True

    def __init__(self, journal: AttemptJournal, stay: Stay, branches: Branches) -> None:
        self._loop = asyncio.get_running_loop()
        super().__init__(journal, stay, self._loop.time)
        self._branches = branches
        self._users: dict[str, tuple[Branch, int]] = {}
        #: The branch of each open operation, and the cancellations that it had at the start.
        self._owners: dict[Operation, tuple[Branch, int]] = {}
        self._parked: dict[Operation, asyncio.Future[None]] = {}
        self._timer: asyncio.TimerHandle | None = None
        self._renewal: asyncio.Task[None] | None = None
        #: Since when a foreign `await` has been delaying the attempt, and when to look again.
        self._delayed_since_s = self._patience_end_s = inf
        self._child_poll_s = 0.0
        self._has_timed_out = self._has_cancelled_main = False
        branches.on_settled, branches.on_timeout = self._settled, self._timeout_expired

    @property
    def has_neighbors(self) -> bool:
        branch, live = self._branches.find_current(), self._branches.live.values()
        others = (each for each in live if each is not branch)
        return any(each.has_operations or not each.is_background for each in others)

    def find_handled(self) -> BaseException | None:
        return sys.exception() or self._branches.find_current().handled

    def is_in_finally(self) -> bool:
        return self._branches.find_current().is_in_finally or is_in_finally()

    def may_use(self, name: str) -> bool:
        branch, last = self._branches.find_current(), self._users.get(name)
        self._users[name] = branch, tick()
        return last is None or branch.follows(*last)

    async def take(self, operation: Operation) -> None:
        self._check_open(operation)
        if operation not in self._owners:
            branch = self._branches.find_current()
            branch.is_in_operation = branch.has_operations = True
            self._owners[operation] = branch, branch.task.cancelling() if branch.task else 0
            if self._journal.is_cancelled:
                operation.depth = len(list(branch.list_lineage()))
        self._delayed_since_s = inf
        if len(self._branches.live) > 1 or self._owners[operation][0].parent is not None:
            self._journal.park(operation)
        elif self._journal.take_lone_turn(operation, self.now):
            return
        self._parked[operation] = turn = self._loop.create_future()
        self._branches.settle()
        await turn

    def leave(self, operation: Operation, error: BaseException | None) -> None:
        if (owner := self._owners.pop(operation, None)) is None:
            return
        self._branches.operation_ended(owner[0])
        self._parked.pop(operation, None)
        self._journal.remove(operation)
        if isinstance(error, Cancelled):
            owner[0].is_cancelled = self._branches.is_cancelling = True
        if self._has_timed_out and type(error) is asyncio.CancelledError:
            self._reject(_TIMEOUT.format("has cancelled", operation.name))
        if error is not None:
            self._branches.settle()

    def journal_changed(self) -> None:
        self._branches.settle()

    async def finish(self, keeps: Callable[[Operation], bool]) -> list[asyncio.Task[Any]]:
        if self._has_cancelled_main and (task := self._branches.main.task):
            task.uncancel()
        self._keeps = lambda operation: operation.kind == "end" or keeps(operation)
        tasks = [branch.task for branch in self._branches.live.values() if branch.task]
        if self.halted is None and len(tasks) > 1:
            for operation in [each for each in self._parked if not keeps(each)]:
                self._resume(operation, Halted())
            end = Operation("end", "", state=State.LAST, is_cleanup=True)
            with suppress(Halted):
                await self.take(end)
            self.leave(end, None)
        return [task for task in tasks if task.done()]

    def close(self) -> None:
        super().close()
        self._branches.on_settled = self._branches.on_timeout = None
        self._set_timer(inf)
        if self._renewal is not None:
            self._renewal.cancel()
        self._unwind()

    # -- the decisions once the function has settled ----------------------------------------------

    def _settled(self) -> None:
        journal, now_s = self._journal, self.now()
        if self._has_timed_out and (cancelled := self._list_cancelled_work()):
            self._reject(_TIMEOUT.format("has cancelled", cancelled[0].name))
        self._has_timed_out, self._patience_end_s = False, inf
        if self.halted is not None:
            return
        if turns := journal.take_turn(now_s, self._may_overtake):
            self._delayed_since_s = inf
            for operation in turns:
                self._resume(operation)
        elif journal.is_stuck and self._patience_end_s == inf and self._may_halt():
            self._check_timeouts()
            if self._stay.is_possible(journal.list_open()):
                self._wait_in_worker(now_s)
            else:
                self._halt()
            return
        elif self._branches.is_cancelling and not journal.list_open():
            self._branches.cancel_blocked()
        self._set_timer(min(journal.find_due_s(now_s), self._patience_end_s, self._poll_children()))

    def _wait_in_worker(self, now_s: float) -> None:
        due_s = self._journal.find_due_s(now_s)
        if now_s < self._stay.renewal_s:
            due_s = min(due_s, self._stay.renewal_s)
        elif self._renewal is None:
            self._renewal = self._loop.create_task(self._stay.renew())
            self._renewal.add_done_callback(self._renewal_ended)
        self._set_timer(due_s)

    def _renewal_ended(self, _: asyncio.Task[None]) -> None:
        self._renewal = None
        self._branches.settle()

    def _resume(self, operation: Operation, error: Halted | None = None) -> None:
        if (turn := self._parked.pop(operation, None)) is not None and not turn.done():
            turn.set_result(None) if error is None else turn.set_exception(error)

    def _set_timer(self, when_s: float) -> None:
        if self._timer is not None and self._timer.when() != when_s:
            self._timer.cancel()
            self._timer = None
        if self._timer is None and when_s < inf:
            self._timer = Context().run(self._loop.call_at, when_s, self._timer_expired)

    def _timer_expired(self) -> None:
        self._timer = None
        self._branches.settle()

    def _poll_children(self) -> float:
        """Let the waits for single children look again. Return the time for the next look."""
        journal = self._journal
        if self.now() < self._child_poll_s:
            return self._child_poll_s
        if not (waits := journal.list_child_waits()):
            return inf
        for wait in waits:
            wait.state = State.NEW
            journal.park(wait)
        self._child_poll_s = self.now() + _CHILD_POLL_S
        self._branches.settle()
        return self._child_poll_s

    def _list_cancelled_work(self) -> list[Operation]:
        """Return the running operations whose branches have been cancelled."""
        owners = ((each, *self._owners[each]) for each in self._journal.list_open(State.RUNNING))
        return [op for op, by, before in owners if by.task and by.task.cancelling() > before]

    def _may_overtake(self) -> bool:
        """Return whether no branch is on its way to an operation, or the patience has ended."""
        late = [self._owners[each][0] for each in self._list_cancelled_work()]
        late += self._branches.list_foreign()
        for branch in self._list_overdue([each for each in late if not each.is_overdue]):
            branch.is_overdue = True
        return self._patience_end_s == inf

    def _list_overdue(self, branches: list[Branch]) -> list[Branch]:
        """Return the branches whose patience has ended, and note when that of the others ends."""
        overdue, now_s = [], self.now()
        for branch in branches:
            self._delayed_since_s = min(self._delayed_since_s, now_s)
            patience_s = BACKGROUND_PATIENCE_S if branch.is_background else BRANCH_PATIENCE_S
            if now_s >= (end_s := self._delayed_since_s + patience_s):
                overdue.append(branch)
            else:
                self._patience_end_s = min(self._patience_end_s, end_s)
        return overdue

    def _may_halt(self) -> bool:
        if self._journal.error is not None:
            return True
        foreign = self._branches.list_foreign()
        foreign = [each for each in foreign if not (each.is_overdue and each.is_background)]
        for branch in self._list_overdue(foreign):
            if not branch.is_background:
                problem = _FOREIGN.format(describe_place(branch), BRANCH_PATIENCE_S)
                self._journal.abort("", TimeoutError(problem))
                return True
        return self._patience_end_s == inf

    def _timeout_expired(self, owner: Branch) -> None:
        self._has_timed_out = True
        if all(each.is_background for each in self._branches.list_foreign()):
            self._check_timeout(owner)
        self._branches.settle()

    def _check_timeout(self, owner: Branch) -> None:
        """Reject a timeout of a branch that is waiting for nothing but operations."""
        for operation in self._journal.list_open(State.WAITING):
            if operation.kind != "step" and owner in self._owners[operation][0].list_lineage():
                self._reject(_TIMEOUT.format("limits the wait for", operation.name))

    def _reject(self, problem: str) -> None:
        self._journal.abort("", DeadLetter(problem))

    def _check_timeouts(self) -> None:
        branches = self._branches
        for handle, owner in branches.timeouts.items():
            is_parked = owner.is_in_operation or branches.find_awaited(owner) != "foreign"
            if is_parked and not handle.cancelled():
                self._check_timeout(owner)

    def _halt(self) -> None:
        branches = self._branches
        blocked = (each for each in branches.live.values() if not each.is_in_operation)
        self.awaits_lock = any(branches.find_awaited(each) == "lock" for each in blocked)
        self.halted = self._journal.list_open()
        self._unwind()

    def _unwind(self) -> None:
        """Raise Halted in the parked operations, and cancel the other branches."""
        main, current = self._branches.main, asyncio.current_task()
        self._branches.is_cancelling = False
        parked = {self._owners[operation][0] for operation in self._parked}
        others = [
            branch
            for branch in self._branches.live.values()
            if branch not in parked and branch.task is not current
            if branch.has_operations or not (self.has_ended or branch.is_background)
        ]
        for operation in list(self._parked):
            self._resume(operation, Halted())
        for branch in others:
            if branch.task is not None and not (branch is main and self.has_ended):
                branch.task.cancel()
                self._has_cancelled_main |= branch is main


def run_now[T](coroutine: Coroutine[Any, Any, T]) -> T:
    """Return the result of a coroutine that never yields."""
    try:
        coroutine.send(None)
    except StopIteration as end:
        result: T = end.value
        return result
    raise AssertionError("the coroutine needs an event loop")
