"""Limits on the work done per log entry and per iteration of the node's loop.

Work is counted in *work units*. A unit is the cost of accessing one item of a table, about 0.1 µs
on a small virtual machine. Unlike a time limit, a work limit stops an entry at the same point on
all nodes.

- The commands in a batch cost at most `commands` units, unless the batch has only one command. The
  gateway that creates the batch enforces this.
- All other work in an entry is limited to `entry - commands` units: timers, closed sessions, kicked
  jobs, and jobs for waiting sessions. Work carried over from earlier entries can use `carryover` of
  these units. The remaining work is done by later entries, which the leader appends. In addition,
  each job that is put into a full tube can drop one job, and each job that is put or stops can
  remove or store up to `MAX_LINK_KEYS` result records.
- In each loop iteration, entries, reads and local replies have separate budgets, so that none of
  them delays the others. The remaining work is done in later iterations.

An entry therefore costs at most `entry` units plus one operation.
`tests/packages/server/jobs/test_work_budget.py` tests the worst cases, and `raftd bench entries`
measures their duration.
"""

from dataclasses import dataclass

import msgspec

from raftd.common.limits import (
    MAX_REPLAY_JOBS,
    MAX_REPLAY_SCAN,
    MAX_SESSION_TUBES,
    MAX_WATCHED_TUBES,
    Limits,
)
from raftd.protocol.schema import commands as c
from raftd.protocol.schema import operations as o

#: The operations that can scan all tubes of a session.
_ON_ALL_TUBES = frozenset({o.Flow, o.StopReserving, o.End})


class Costs(msgspec.Struct, frozen=True):
    """Costs in work units.

    `tube` is charged per watched tube, `job` per job in a bulk put, and `paused_tube` for removing
    a paused tube. `eviction` is an extra charge for each job that a policy moves or drops, and for
    each attempt that fails by a timer or a closed session.
    """

    entry: int
    commands: int
    carryover: int
    command: int
    timer: int
    session_close: int
    requeue: int
    reservation: int
    kick: int
    job: int
    tube: int
    paused_tube: int
    eviction: int

    def command_cost(self, command: c.Command, watched: int) -> int:
        """Return the cost of `command` in a session that watches up to `watched` tubes."""
        # A class pattern that fails is slow, so test for the frequent commands first.
        if type(command) is c.BulkPut:
            return len(command.bodies) * self.command
        if type(command) is c.SessionRequest:
            return self.command + self.operation_cost(command.what)
        if type(command) is c.Perform:
            units = self.operation_cost(command.what)
            if type(command.what) is o.Reserve:  # it may replace the watch list and wait
                units += (watched + 2 * len(command.what.tubes)) * self.tube
            return self.command + units
        match command:
            case c.Reserve():
                units = self.reservation + 2 * watched * self.tube
            case c.Replay():
                units = self.operation_cost(command.what)
            case c.ReserveJob():
                units = self.reservation
            case c.Touch(id=0):
                # `OrderedChannel.stop_waiting` sends this command to end a blocked reserve, which
                # must be removed from each watched tube.
                units = watched * self.tube
            case c.PutUnique():
                units = self.job
            case c.ChangeAccess(changes=changes):
                units = len(changes) * self.eviction
            case c.Attach() | c.AttachAs() | c.Detach() | c.Liveness():
                units = MAX_SESSION_TUBES * self.tube
            case _:
                units = self.operation_cost(command)
        return self.command + units

    def operation_cost(self, operation: o.Operation | c.Command) -> int:
        """Return the cost of an operation, excluding the enclosing command."""
        # A class pattern that fails is slow, so test for the frequent operations first.
        if type(operation) is o.Delete:
            return len(operation.jobs) * self.command
        if type(operation) is o.Put:
            copies = len(operation.copy_to)
            return len(operation.jobs) * (1 + copies) * self.job + copies * self.command
        if type(operation) in _ON_ALL_TUBES:
            return MAX_SESSION_TUBES * self.tube
        if type(operation) is o.Reserve:
            scan = len(operation.tubes) * self.tube
            return operation.count * (self.reservation + scan) + scan
        if isinstance(operation, o.JobsOperation):
            per_job = self.kick if type(operation) is o.KickJobs else self.command
            return len(operation.jobs) * per_job
        match operation:
            case o.DeleteAndPut(puts=puts):
                return self.command + sum(self.command + len(put.jobs) * self.job for put in puts)
            case o.Checkpoint(child=o.Put()):
                return self.command + 2 * self.job
            case o.StoreResultRecord() | o.Checkpoint() | o.Signal():
                return self.job
            case c.PutMany(jobs=items):
                return len(items) * self.job
            case o.SetPolicies(changes=changes) | c.SetPolicies(changes=changes):
                return len(changes) * self.job
            case o.Subscribe(tubes=tubes):
                return 2 * len(tubes) * self.tube
            case o.EndWorker():
                return MAX_WATCHED_TUBES * self.tube
            case o.Replay() | o.Clear() | o.Erase():
                return MAX_REPLAY_SCAN * self.tube + MAX_REPLAY_JOBS * (self.kick + self.eviction)
            case o.Kick() | c.Kick() | c.KickJob():
                return self.kick
        return 0


#: Costs since feature level 2. A cost of 40 units corresponds to about 4 µs.
COSTS = Costs(
    entry=50_000,
    commands=20_000,
    carryover=15_000,
    command=40,
    timer=40,
    session_close=40,
    requeue=40,
    reservation=40,
    kick=40,
    job=20,
    tube=1,
    paused_tube=30,
    eviction=40,
)

#: Costs before feature level 2: up to 4,096 timers or requeued jobs per entry, and no limit for
#: commands.
COSTS_BEFORE_LEVEL_2 = Costs(
    entry=4_096,
    commands=0,
    carryover=4_096,
    command=0,
    timer=1,
    session_close=1,
    requeue=1,
    reservation=0,
    kick=0,
    job=0,
    tube=0,
    paused_tube=0,
    eviction=0,
)


#: The most frequent commands, which incur only the base cost.
BASE_COST_COMMANDS = frozenset({c.Put, c.Delete, c.Release, c.Bury, c.Use, c.Watch, c.Ignore})

#: Costs of locally generated replies: a single line, and a long reply such as `stats`.
LINE_UNITS = 100
LONG_REPLY_UNITS = 600

#: Evaluating a cron expression takes up to 10 ms if it never matches, so allow one per iteration.
CRON_UNITS = 25_000

#: A page of a search for jobs uses the whole budget for reads, so allow one per iteration.
SEARCH_UNITS = 25_000

#: Bytes of a job's result that a reply can send for the cost of one unit.
RESULT_BYTES_PER_UNIT = 64

#: Cost of closing a client connection after the cluster has closed this node's gateway.
ABANDON_SESSION_UNITS = 300

#: Read costs: the base cost, the cost per item returned, and the cost per item that is scanned but
#: not returned.
READ_UNITS = 200
READ_ITEM_UNITS = 12
SCANNED_UNITS = 2


@dataclass(slots=True)
class WorkBudget:
    """Remaining budget for one type of work in a loop iteration."""

    remaining: int = 0
    #: Total since the node started.
    used: int = 0

    def spend(self, units: int) -> None:
        self.remaining -= units
        self.used += units


class LoopBudgets:
    """Budgets for one iteration of the node's loop."""

    __slots__ = ("_limits", "entries", "reads", "replies")

    def __init__(self, limits: Limits) -> None:
        self.entries = WorkBudget()
        self.reads = WorkBudget()
        self.replies = WorkBudget()
        self._limits = limits
        self.begin()

    def begin(self) -> None:
        self.entries.remaining = self._limits.apply_units
        self.reads.remaining = self._limits.reads_units
        self.replies.remaining = self._limits.reply_units

    @property
    def used(self) -> int:
        """Total units used since the node started."""
        return self.entries.used + self.reads.used + self.replies.used
