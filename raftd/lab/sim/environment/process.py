"""A node process: production code with a simulated clock, network and disk.

All input passes through `call_soon` or `later`. A suspended process (SIGSTOP) receives its input
when it resumes. The handling of one input is a *step*. Invariants are checked after each step.

Each process step takes simulated time, based on the work done (counted in *work units*) and the
number of messages sent. The process receives no input during that time, so expensive work delays
ticks and heartbeats as it would in production.
"""

from abc import ABC, abstractmethod
from collections import deque
from collections.abc import Callable, Iterator
from functools import partial
from random import Random
from typing import Any

from raftd.common.errors import CorruptionError
from raftd.common.limits import TICK_MS
from raftd.common.note import Note
from raftd.lab.sim.environment.disk import Disk, Interrupted
from raftd.lab.sim.environment.network import SimNetwork
from raftd.lab.sim.environment.scheduler import NodeClock, ScheduledCall, Scheduler
from raftd.protocol.wire.peer import PeerMessage
from raftd.raft.messages import Configuration
from raftd.raft.ready import Persist, Role, RoleChange
from raftd.server.jobs.work_budget import Costs
from raftd.server.node.config import NodeConfig
from raftd.server.node.environment import Environment
from raftd.server.node.node import Node
from raftd.server.node.wall_clock import BootClock
from raftd.server.storage.snapshots import Done
from raftd.server.storage.store import Done as Durable
from raftd.server.storage.store import Store
from raftd.server.storage.vote import Identity

#: Time in microseconds to apply an entry that uses its entire budget, and to send a message.
_ENTRY_US = 5_000
_MESSAGE_US = 20


class World(ABC):
    """The environment in which processes run. Event hooks do nothing by default."""

    scheduler: Scheduler
    network: SimNetwork
    #: Entry costs, which determine the duration of a step.
    costs: Costs
    #: The minimum value of the monotonic clocks.
    uptime_s = 0

    @abstractmethod
    def disk_us(self, node: int) -> int:
        """Return the duration of the next disk write in microseconds."""

    @abstractmethod
    def wall_s(self, node: int) -> float: ...

    def boot_clock(self, node: int) -> BootClock:
        """Return the machine's boot clock. By default, machines never reboot."""
        return BootClock("boot", self.scheduler.seconds)

    @abstractmethod
    def interrupted(self, process: Process, power: bool) -> None:
        """Handle a crash during disk I/O. `power` indicates a power failure."""

    @abstractmethod
    def process_failed(self, process: Process, error: BaseException) -> None:
        """Handle a process that exited because of a storage error or a bug."""

    # -- events -------------------------------------------------------------------------------

    def log(self, line: str) -> None:
        """Handle a log line."""

    def step_completed(self, process: Process) -> None:
        """Handle the end of a process step."""

    def elected(self, process: Process) -> None:
        """Handle the election of a leader."""

    def write_completed(self, process: Process, persist: Persist) -> None:
        """Handle a write that storage has reported as durable."""

    def message_sent(self, sender: int, to: int, message: PeerMessage) -> None:
        """Handle an outgoing message."""

    def record_event(self, event: str, *numbers: int, detail: str = "") -> None:
        """Record a network or client event."""

    def was_removed(self, process: Process) -> None:
        """Handle the removal of a node, before its process stops."""

    def count_event(self, name: str) -> None:
        """Count an event for the summary."""


class SimWorker:
    """The disk thread. Its jobs end in order, and each takes as long as a disk write.

    While the disk is `stalled`, jobs wait. If the disk has a speed, a job also takes as long as its
    fsyncs. They are known only once it has run, so the time passes before it reports its end.
    """

    def __init__(self, process: Process) -> None:
        self.stalled = False
        self._process = process
        self._waiting: list[Callable[[], None]] = []
        self._last_due_us = 0
        self._last_end_us = 0

    def run(
        self,
        job: Callable[[], None],
        done: Callable[[BaseException | None], None],
        is_small: bool = False,
    ) -> None:
        process = self._process
        # Use the scheduler directly, because disk I/O continues while the process is suspended.
        scheduler = process.world.scheduler

        def execute() -> None:
            if not process.alive:
                return
            if self.stalled:
                self._waiting.append(execute)
                return
            error: BaseException | None = None
            busy_us = process.disk.busy_us
            try:
                job()
            except Interrupted as interrupted:
                process.world.interrupted(process, interrupted.power)
                return
            except (OSError, CorruptionError) as raised:
                error = raised
            start_us = max(scheduler.now_us, self._last_end_us)
            self._last_end_us = start_us + process.disk.busy_us - busy_us
            if process.disk.speed is None:
                process.call_soon(done, error)
            else:
                delay_us = self._last_end_us - scheduler.now_us
                scheduler.after(delay_us, process.call_soon, done, error)

        due_us = scheduler.now_us + process.world.disk_us(process.node_id)
        self._last_due_us = max(due_us, self._last_due_us)
        scheduler.after(self._last_due_us - scheduler.now_us, execute)

    def stall(self) -> None:
        self.stalled = True

    def resume(self) -> None:
        self.stalled = False
        waiting, self._waiting = self._waiting, []
        for execute in waiting:
            execute()


class SimSnapshotWriter:
    """The forked child process that writes snapshots.

    It captures the state at fork time and takes as long as one disk write.
    """

    def __init__(self, process: Process, disk: Disk) -> None:
        self._process = process
        self._disk = disk

    def write(self, path: str, parts: Callable[[], Iterator[bytes]], done: Done) -> None:
        disk = self._disk
        try:
            copied_parts = list(parts())
        except OSError as error:  # the child process would have failed in the same way
            self._process.later(0, done, error)
            return

        def job() -> None:
            if disk.exists(path):
                disk.remove(path)
            file = disk.open(path)
            offset = 0
            for part in copied_parts:
                file.write(offset, part)
                offset += len(part)
            file.sync()

        SimWorker(self._process).run(job, done)


class _Store(Store):
    """A store that reports completed writes to the `World`."""

    process: Process

    def persist(self, persist: Persist, done: Durable) -> None:
        self.process.write_start_ticks.append(self.process.node.raft.tick_count)

        def written() -> None:
            self.process.write_start_ticks.popleft()
            self.process.world.write_completed(self.process, persist)
            done()

        super().persist(persist, written)


class Process:
    """A process that runs node `config.node` with the data on `disk`.

    Raises the same exceptions as `Store.open`.
    """

    def __init__(
        self, world: World, config: NodeConfig, disk: Disk, random: Random, rate: float
    ) -> None:
        self.world = world
        self.node_id = config.node
        self.disk = disk
        self.alive = True
        self.stopped = False
        self.worker = SimWorker(self)
        #: Start times of unfinished writes, in ticks.
        self.write_start_ticks: deque[int] = deque()
        self._backlog: deque[tuple[Callable[..., object], tuple[Any, ...]]] = deque()
        self._busy_until_us = 0
        self._counted_units = 0  # work units already charged as simulated time
        self._new_messages = 0  # sent messages not yet charged as simulated time
        self._is_resuming = self._is_failing = False
        offset_s = world.uptime_s + random.randrange(1, 1_000_000)
        clock: Any = NodeClock(world.scheduler, self.later, rate, offset_s)
        self._tick_us = int(TICK_MS * 1000 / rate)
        owner = Identity(config.node, config.cluster, config.voters)
        self.reader = SimWorker(self)
        directory = f"data/{config.node}"
        self.store = _Store(
            disk,
            directory,
            owner,
            random,
            self.worker,
            self.reader,
            SimSnapshotWriter(self, disk),
            clock,
            self._fail,
            config.limits,
            SimWorker(self),
            SimWorker(self),
        )
        self.store.process = self
        self.opened = self.store.open()
        self.node = Node(
            config,
            Environment(
                clock,
                partial(world.wall_s, config.node),
                random,
                partial(clock.callLater, 0),
                self._schedule_earlier,
                self._fail,
                self._compute,
                world.boot_clock(config.node),
            ),
            self,
            self,
            self.store,
            self.opened,
        )
        #: The configuration that determines which peers this process dials.
        self.configuration = self.node.raft.membership.latest
        self._next_tick = world.scheduler.after(random.randrange(self._tick_us), self._tick)

    # -- input --------------------------------------------------------------------------------

    def call_soon(self, call: Callable[..., object], *args: object) -> None:
        """Call a function in this process as soon as the process is neither suspended nor busy."""
        if not self.alive:
            return
        if self.stopped or self._backlog or self.world.scheduler.now_us < self._busy_until_us:
            self._backlog.append((call, args))
            self._resume_later()
        else:
            self._run(call, args)

    def _run(self, call: Callable[..., object], args: tuple[Any, ...]) -> None:
        call(*args)
        if self.alive:
            self.world.step_completed(self)
            units, self._counted_units = (
                self.node.budgets.used - self._counted_units,
                self.node.budgets.used,
            )
            messages, self._new_messages = self._new_messages, 0
            work_us = units * _ENTRY_US // self.world.costs.entry + messages * _MESSAGE_US
            self._busy_until_us = self.world.scheduler.now_us + work_us

    def _resume_later(self) -> None:
        if not self.stopped and not self._is_resuming and self._backlog:
            self._is_resuming = True
            self.world.scheduler.after(
                max(0, self._busy_until_us - self.world.scheduler.now_us), self._resume
            )

    def _resume(self) -> None:
        """Deliver queued input until the process is busy again."""
        self._is_resuming = False
        while (
            self._backlog
            and self.alive
            and not self.stopped
            and self.world.scheduler.now_us >= self._busy_until_us
        ):
            self._run(*self._backlog.popleft())
        if self.alive:
            self._resume_later()

    def later(self, delay_us: int, call: Callable[..., object], *args: object) -> ScheduledCall:
        """Start a timer. As in Twisted, it can be cancelled until it runs, even when overdue."""
        timer = ScheduledCall(self.world.scheduler.now_us + delay_us, call, args)
        self.world.scheduler.after(delay_us, self._timer_due, timer)
        return timer

    def _timer_due(self, timer: ScheduledCall) -> None:
        if timer.active():
            self.call_soon(timer.run)

    def _tick(self) -> None:
        """Tick the node. Like LoopingCall, skip ticks while the process is suspended."""
        if self.stopped:
            self._tick_in(1)
        else:
            self.call_soon(self._tick_node)

    def _tick_node(self) -> None:
        self._tick_in(self.node.tick())

    def _tick_in(self, ticks: int) -> None:
        if self.alive:
            self._next_tick = self.world.scheduler.after(ticks * self._tick_us, self._tick)

    def _schedule_earlier(self, delay_s: float) -> None:
        # If no call is pending, a tick is in progress and will schedule the next one.
        if self._next_tick.active() and self.alive:
            self._next_tick.cancel()
            self._next_tick = self.world.scheduler.after(
                int(delay_s * 1000 * self._tick_us / TICK_MS), self._tick
            )

    def stop(self) -> None:
        """Suspend the process (SIGSTOP)."""
        self.stopped = True

    def resume(self) -> None:
        """Resume the process (SIGCONT), and deliver its queued input."""
        self.stopped = False
        self._resume()

    def die(self) -> None:
        """Kill the process (SIGKILL)."""
        self.alive = False

    def _compute(
        self, work: Callable[[], Iterator[bytes]], done: Callable[[bytes | None], None]
    ) -> None:
        """Simulate a child process that takes as long as a disk write."""
        self.later(self.world.disk_us(self.node_id), done, [*work()][-1])

    def _fail(self, error: BaseException) -> None:
        """Report the first fatal error.

        The world raises an exception to end the run. If the node's guards are nested, the outer
        guard catches that exception and reports it here, so it must be raised again.
        """
        if self.alive:
            self.alive = False
            self._is_failing = True
            self.world.process_failed(self, error)
            self._is_failing = False
        elif self._is_failing:
            raise error

    # -- Transport ----------------------------------------------------------------------------

    def send(self, node: int, message: PeerMessage) -> None:
        if self.alive:
            self._new_messages += 1
            self.world.network.send(self, node, message)

    def flush(self) -> None:
        """Do nothing, because `send` does not buffer frames."""

    def is_connected(self, node: int) -> bool:
        return self.world.network.has_accepted(self.node_id, node)

    # -- Observer -----------------------------------------------------------------------------

    def log(self, line: str) -> None:
        self.world.log(f"node {self.node_id}: {line}")

    def role_changed(self, change: RoleChange) -> None:
        if change.role is Role.LEADER:
            self.world.elected(self)
        self.log(f"{change.role.value} in term {change.term}, {change.reason}")

    def message_logged(self, note: Note) -> None:
        self.log(note.text)

    def members_changed(self, configuration: Configuration) -> None:
        self.configuration = configuration
        self.log(
            f"members: {configuration.voters} {configuration.outgoing} {configuration.learners}"
        )

    def was_removed(self) -> None:
        self.log("removed from the cluster")
        self.world.was_removed(self)

    def gateway_closed(self, incarnation: int) -> None:
        self.log(f"gateway closed by the cluster; continuing as incarnation {incarnation}")

    def gateway_timed_out(self, node: int, incarnation: int) -> None:
        self.log(f"closed the sessions of inactive node {node}")
