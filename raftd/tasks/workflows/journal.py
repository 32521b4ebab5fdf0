"""The checkpoints and the open operations of one attempt, and the choice of the next to continue.

This module has no I/O and no clock.
"""

from collections import OrderedDict, defaultdict
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from enum import IntEnum, auto
from heapq import heappop, heappush
from itertools import count, takewhile
from math import inf
from typing import Literal

import msgspec

from raftd.client import JobResult
from raftd.client.internal import checkpoint_names as names
from raftd.tasks.values import traits

Kind = Literal["step", "spawn", "wait", "result", "end"]

#: The checkpoints with which an operation can return.
_RETURNED = {
    *(names.STEP, names.FAILURE, names.CHILD, names.RESULT),
    *(names.SIGNAL, names.MAILBOX, names.TIMEOUT),
}
#: The checkpoints that others can write, so that they do not show where the function has been.
_FROM_OUTSIDE = {names.SIGNAL, names.MAILBOX, *names.UNNAMED}


class Stored(msgspec.Struct, frozen=True, gc=False):
    """A checkpoint. `rank` is its place in the order in which operations return."""

    rank: float
    time_s: float
    body: bytes


class StoredFailure(msgspec.Struct, omit_defaults=True):
    """The value of a `failure:` checkpoint. Only a child can have another `outcome`.

    It is stored only if the function goes on, and other checkpoints can come first. `after` is
    therefore the number of checkpoints at the time when it was raised.
    """

    error: str
    outcome: Literal["dead", "cancelled", "expired", "removed"] = "dead"
    kind: str = ""
    after: int | None = None


class State(IntEnum):
    #: It has work to do: call a function, write a checkpoint, or read the outcome of a child.
    NEW = auto()
    RUNNING = auto()
    #: It has no work until `end_s`.
    WAITING = auto()
    #: It cannot do its work in this attempt.
    HELD = auto()
    #: It has the result of a child, or a final failure, which is not stored.
    SEEN = auto()
    FAILED = auto()
    #: It is the end of the function, and returns after all others.
    LAST = auto()
    RETURNED = auto()


class Operation(msgspec.Struct, eq=False):
    """The call number `use` of a step, wait, child or result with the name `name`."""

    kind: Kind
    name: str
    use: int = 1
    #: The checksum of the arguments of a step or a child, if they can identify an item.
    checksum: str = ""
    #: The checkpoints that end it, and the one with which it has returned. For a step or a result,
    #: the first has its value, and the second its failure.
    keys: tuple[str, ...] = ()
    key: str = ""
    state: State = State.NEW
    #: Whether it takes the next value of a mailbox.
    is_mailbox: bool = False
    #: Whether a cancellation of the job spares it.
    is_cleanup: bool = False
    #: The exception for which a step or a child runs, if a later attempt may not raise it again.
    cause: Exception | None = None
    #: The number of branches around it. The outermost learns first of a cancellation, because a
    #: `TaskGroup` would otherwise interrupt the cleanups of its branches.
    depth: int = 0
    #: Whether it was called after the function had ended.
    is_late: bool = False
    #: What it waits for: a checkpoint, a time, and one child (its id) or all children (0).
    awaits: str = ""
    end_s: float = inf
    child: int | None = None
    #: Whether it is a step that has failed and will be tried again, and its exception.
    is_retried: bool = False
    error: Exception | None = None
    #: The value of the state SEEN or FAILED.
    value: JobResult | StoredFailure | None = None

    @property
    def has_effect(self) -> bool:
        return self.kind in ("step", "spawn")

    def name_for(self, prefix: str, attempt: int = 0) -> str:
        return names.join(prefix, self.name, self.use, attempt)

    def wait(self, awaits: str, end_s: float = inf, child: int | None = None) -> None:
        self.state, self.awaits, self.end_s, self.child = State.WAITING, awaits, end_s, child


@dataclass(slots=True)
class Effect:
    """The first put or message of an attempt outside of steps, which each wake would repeat."""

    description: str = ""


class AttemptJournal:
    """The state of the steps in one attempt of a job in `tube`.

    `stored` is always a prefix of the job's checkpoints, without gaps. A driver parks operations,
    and calls `take_turn` whenever the function has settled.
    """

    def __init__(self, tube: str, is_dead_letter: bool = False) -> None:
        self._tube = tube
        self._is_dead_letter = is_dead_letter
        self.stored: dict[str, Stored] = {}
        #: The failures and results that have returned, and must be stored before any new work.
        self.unsaved: dict[str, bytes] = {}
        #: The number of values that have been read from each signal.
        self.read_signals: dict[str, int] = {}
        #: Whether any step has stored the start or the end of a try.
        self.has_tries = False
        #: Whether the job is cleaning up.
        self.is_cancelled = False
        #: The ranks of the latest death and kick.
        self.death_rank = self.kick_rank = -1.0
        #: The names and numbers that only earlier attempts have used, and those of other tasks.
        self.unreached: dict[tuple[str, int], None] = {}
        self.inherited: set[tuple[str, int]] = set()
        #: The name and the number of the last checkpoint that any attempt has written.
        self.newest = "", 0
        #: The names and numbers of the cleanups in earlier attempts, and the errors behind them.
        self.cleanups: dict[tuple[str, int], bytes] = {}
        #: The numbers of the calls in earlier attempts, by name and checksum.
        self.calls: dict[tuple[str, str], int] = {}
        #: The names and numbers of the signals that have a value.
        self._signals: list[tuple[str, int]] = []
        #: The step and the exception that end the attempt as soon as no step is running.
        self.error: tuple[str, Exception] | None = None
        self._uses: dict[str, int] = {}
        self._since_death: list[tuple[str, int]] = []
        self._unreturned: OrderedDict[str, None] = OrderedDict()
        self._open: dict[Operation, State] = {}
        self._by_state: defaultdict[State, dict[Operation, None]] = defaultdict(dict)
        self._by_key: dict[str, dict[Operation, None]] = {}
        self._ready: list[tuple[float, int, int, str, Operation]] = []
        self._tickets = count()
        self._results: dict[Operation, None] = {}
        #: A lower bound for the ends of the waits.
        self._due_s = inf

    # -- checkpoints ------------------------------------------------------------------------------

    def add(self, position: int, key: str, body: bytes, time_s: float) -> None:
        """Record a checkpoint, if it is the next one."""
        if position != len(self.stored):
            return
        prefix, name, use, attempt = names.parse(key)
        self.has_tries |= attempt > 0
        rank: float = position
        if prefix == names.FAILURE and (after := decode_failure(body).after) is not None:
            rank = after - 1 + position / (position + 1)  # failures keep their own order
        self.stored[key] = Stored(rank, time_s, body)
        if self.unsaved.pop(key, None) is None and prefix in _RETURNED:
            self._unreturned[key] = None
        if prefix not in _FROM_OUTSIDE:
            self.newest = name, use
            if use > self._uses.get(name, 0) and (checksum := traits.find_checksum(body)):
                self.calls[name, checksum] = use
            if self._is_dead_letter:
                self._since_death.append((name, use))
            elif use > self._uses.get(name, 0):
                self.unreached[name, use] = None
                if prefix == names.CLEANUP:
                    self.cleanups[name, use] = body
        elif prefix == names.SIGNAL and body:
            self._signals.append((name, use))
        elif prefix == names.DEATH:
            if self._is_dead_letter and body.decode() != self._tube:
                self.inherited.update(self._since_death)
            self.death_rank, self._since_death = rank, []
        elif key == names.CANCEL:
            self.is_cancelled = not self._is_dead_letter
        elif prefix == names.KICK:
            self.kick_rank = rank
        for operation in self._by_key.get(key, ()):
            self._add_ready(rank, key, operation)

    def _add_ready(self, rank: float, key: str, operation: Operation) -> None:
        depth = operation.depth * (key == names.CANCEL)
        heappush(self._ready, (rank, depth, next(self._tickets), key, operation))

    def find(self, key: str) -> bytes | None:
        stored = self.stored.get(key)
        return self.unsaved.get(key) if stored is None else stored.body

    def find_slot(self, mailbox: str) -> str:
        """Return the checkpoint with the next value of a mailbox."""
        return names.join(names.SIGNAL, mailbox, self.read_signals.get(mailbox, 0) + 1)

    def abort(self, step: str, error: Exception) -> None:
        """End the attempt with an exception that the function cannot handle. The first one wins."""
        self.error = self.error or (step, error)

    def claim(self, name: str) -> int:
        """Count a use of a name, and return its number."""
        use = self._uses[name] = self._uses.get(name, 0) + 1
        self.unreached.pop((name, use), None)
        return use

    def count_unread(self) -> dict[str, int]:
        """Return the number of values that the function has not received, by signal."""
        counts: dict[str, int] = {}
        for name, use in self._signals:
            is_value = use == 1 or names.MAILBOX + name in self.stored  # others end a sleep
            if is_value and use > self.read_signals.get(name, 0):
                counts[name] = counts.get(name, 0) + 1
        return counts

    @property
    def resets_attempts(self) -> bool:
        """Whether a checkpoint resets the attempts. With random names, they would never end.

        The count of a dead letter separates its own errors from the cause of the death.
        """
        return not (self.unreached or self._is_dead_letter)

    def find_skipped_step(self) -> str:
        """Return the last step or child before the cancellation, if this attempt has missed it."""
        earlier = map(names.parse, takewhile(names.CANCEL.__ne__, self.stored))
        effects = [each for each in earlier if each.prefix in (names.STEP, names.CHILD)]
        return next((last.name for last in effects[-1:] if last[1:3] in self.unreached), "")

    # -- operations -------------------------------------------------------------------------------

    def list_open(self, *states: State) -> list[Operation]:
        """Return the open operations in some states, or all of them."""
        return [each for state in states or State for each in list(self._by_state[state])]

    def park(self, operation: Operation) -> None:
        """Add an operation that is new, or whose work has ended."""
        self.remove(operation)
        self._enter(operation, operation.state)
        if operation.kind == "result":
            self._results[operation] = None
        if operation.state is State.WAITING:
            self._due_s = min(self._due_s, operation.end_s)
        for key in self._list_keys(operation):
            if key in self.stored or key in self.unsaved:
                rank = self.stored[key].rank if key in self.stored else len(self.stored) - 0.5
                self._add_ready(rank, key, operation)
            self._by_key.setdefault(key, {})[operation] = None

    def remove(self, operation: Operation) -> None:
        if operation not in self._open:
            return
        del self._by_state[self._open.pop(operation)][operation]
        self._results.pop(operation, None)
        for key in self._list_keys(operation) if self._by_key else ():
            if (others := self._by_key.get(key)) is not None:
                others.pop(operation, None)
                if not others:
                    del self._by_key[key]

    def _list_keys(self, operation: Operation) -> tuple[str, ...]:
        keys = operation.keys
        if operation.is_mailbox:
            keys = (*keys, self.find_slot(operation.name))
        return (*keys, names.CANCEL) if self.is_cancelled and not operation.is_cleanup else keys

    def _enter(self, operation: Operation, state: State) -> None:
        if (previous := self._open.get(operation)) is not None:
            del self._by_state[previous][operation]
        self._open[operation] = operation.state = state
        self._by_state[state][operation] = None

    # -- turns ------------------------------------------------------------------------------------

    def take_turn(self, now_s: float, may_overtake: Callable[[], bool]) -> list[Operation]:
        """Return the operations that continue now. Each is RETURNED, or RUNNING to do its work.

        `may_overtake` tells whether no branch is on its way to an earlier checkpoint.
        """
        states = self._by_state
        if self.error is not None:
            return []
        if ready := self._find_ready():
            key, operation = ready
            if self._open[operation] is State.RUNNING:  # it parks soon, and must return first
                return []
            if key == next(iter(self._unreturned), key) or may_overtake():
                return [self._return(operation, key)]
            return []
        if self.unreached and not may_overtake():
            return []
        if states[State.SEEN]:
            if len(self._results) < len(self._open):  # a step or signal could be stored before them
                return self._start(states[State.SEEN])
            return [self._return_unsaved(next(iter(states[State.SEEN])))]
        if states[State.LAST] and len(self._open) == 1:
            return [self._return(next(iter(states[State.LAST])), "")]
        work = [*states[State.NEW], *self._list_due(now_s)]
        if not states[State.FAILED]:
            return self._start(work)
        # A failure waits for the steps that have begun, because its handler must not overtake them.
        if not (states[State.RUNNING] or any(each.is_retried for each in self._open)):
            return [self._return_unsaved(next(iter(states[State.FAILED])))]
        return self._start(each for each in work if each.is_retried or not each.has_effect)

    def take_lone_turn(
        self, operation: Operation, now: Callable[[], float], stays_open: bool = True
    ) -> bool:
        """Park the operation of a function without branches. Return whether it continues now.

        Most operations come this way, so it skips the indexes that only a choice needs. Without
        `stays_open`, the journal forgets the operation at once.
        """
        if len(self._open) == (operation in self._open) and not (self.error or self.unsaved):
            first, first_rank = "", inf
            for key in self._list_keys(operation):
                if key in self.stored and (rank := self.stored[key].rank) < first_rank:
                    first, first_rank = key, rank
            if first:
                self._return(operation, first)
                return True
            if operation.state is State.NEW:
                operation.state = State.RUNNING
                if stays_open:
                    self._enter(operation, State.RUNNING)
                return True
        self.park(operation)
        has_turn = bool(self.take_turn(now(), lambda: True))
        if not stays_open:
            self.remove(operation)
        return has_turn

    def _find_ready(self) -> tuple[str, Operation] | None:
        while self._ready:
            *_, key, operation = self._ready[0]
            if operation in self._by_key.get(key, ()):
                return key, operation
            heappop(self._ready)
        return None

    def _list_due(self, now_s: float) -> list[Operation]:
        """Return the waits whose time has come, earliest first."""
        if now_s < self._due_s:
            return []
        busy = self.list_open(State.NEW, State.RUNNING)
        if any(each.kind == "result" for each in busy):  # its child may have ended in time
            return []
        waits = self._by_state[State.WAITING]
        self._due_s = min((each.end_s for each in waits), default=inf)
        # A step is repeated in this attempt only if others keep it open. Otherwise, the cluster
        # learns of the failure, and other jobs get their turn.
        repeats = any(each.error is None for each in busy)
        due = (each for each in waits if each.end_s <= now_s and (repeats or each.error is None))
        return sorted(due, key=lambda each: each.end_s)

    def _start(self, operations: Iterable[Operation]) -> list[Operation]:
        started = list(operations)
        for operation in started:
            self._enter(operation, State.RUNNING)
        return started

    def _return(self, operation: Operation, key: str) -> Operation:
        self.remove(operation)
        self._unreturned.pop(key, None)
        operation.state, operation.key = State.RETURNED, key
        if operation.is_mailbox and key not in (*operation.keys, names.CANCEL):
            readers = [each for each in self._by_key.pop(key, ()) if each.is_mailbox]
            self.read_signals[operation.name] = self.read_signals.get(operation.name, 0) + 1
            for reader in readers:
                self.park(reader)
        return operation

    def _return_unsaved(self, operation: Operation) -> Operation:
        if isinstance(value := operation.value, JobResult):
            key, body = operation.keys[0], value.body
        else:
            assert value is not None
            key = operation.keys[1]
            body = msgspec.json.encode(msgspec.structs.replace(value, after=len(self.stored)))
            body = traits.attach(body, operation.checksum)
        self.unsaved.setdefault(key, body)
        return self._return(operation, key)

    def list_child_waits(self) -> list[Operation]:
        """Return the waits for single children, if a running step prevents the suspension."""
        if self._results and any(each.kind == "step" for each in self._by_state[State.RUNNING]):
            return [
                each for each in self._results if self._open[each] is State.WAITING and each.child
            ]
        return []

    def find_due_s(self, now_s: float) -> float:
        """Return the time at which a wait can next end."""
        waits = self._by_state[State.WAITING]
        if self._due_s > now_s:
            return self._due_s
        return min((each.end_s for each in waits if each.end_s > now_s), default=inf)

    @property
    def is_stuck(self) -> bool:
        """Whether the attempt must end, if no operation has just taken a turn."""
        states = self._by_state
        return not states[State.RUNNING] and (self.error is not None or bool(self._open))

    def is_over(self, operation: Operation) -> bool:
        """Return whether a checkpoint that ends `operation` is stored."""
        return any(key in self.stored for key in self._list_keys(operation))


def decode_failure(body: bytes) -> StoredFailure:
    return msgspec.json.decode(body, type=StoredFailure)
