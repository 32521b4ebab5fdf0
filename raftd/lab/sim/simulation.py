"""The simulated world: nodes, disks, clocks, network, clients and checks."""

from collections import Counter
from random import Random

import msgspec

from raftd.common.errors import StorageError, TooOld
from raftd.common.limits import MIN_FREE_DISK_BYTES, TICK_MS, Limits
from raftd.lab.sim.aging import UPTIME_S, AgedState
from raftd.lab.sim.checks import Checks, Violation, recorded_calls
from raftd.lab.sim.checks.durability import check_message, write_completed
from raftd.lab.sim.checks.log_time import LogTimeCheck
from raftd.lab.sim.checks.states import compare_states
from raftd.lab.sim.checks.steps import check_step
from raftd.lab.sim.clients.line import SimClient
from raftd.lab.sim.clients.session import SimSession
from raftd.lab.sim.clients.users import Users
from raftd.lab.sim.damage import DamageRecord
from raftd.lab.sim.environment.disk import Disk, Interrupted, NoSpace
from raftd.lab.sim.environment.network import SimNetwork
from raftd.lab.sim.environment.process import Process
from raftd.lab.sim.environment.scheduler import US_PER_MS
from raftd.lab.sim.model.queue import Model
from raftd.lab.sim.plan import BUDGETS, SimOptions
from raftd.lab.sim.traced import RunTotals, TracedWorld
from raftd.protocol.schema.commands import Settings
from raftd.protocol.wire.peer import PeerMessage
from raftd.raft.ready import NO_BASE, Persist
from raftd.server.node.config import NodeConfig
from raftd.server.node.wall_clock import BootClock

_CLUSTER = "sim"
_WALL_S = 1_700_000_000.0
#: Number of scheduler steps between full state comparisons.
_COMPARE_STEPS = 2_000
_SLOW_DISK_FACTOR = 50
_ADMINISTRATOR_PIPELINE = 8


class Simulation(TracedWorld):
    """The simulated world for one seed."""

    def __init__(self, options: SimOptions, keep_trace: bool = False) -> None:
        super().__init__(options, keep_trace)
        #: Initial and added nodes, including removed ones.
        self.nodes = list(range(1, options.nodes + 1))
        #: Nodes that can be added.
        self.spares = list(range(options.nodes + 1, options.nodes + options.spares + 1))
        all_nodes = self.nodes + self.spares
        self._initial_voters = tuple(self.nodes)
        self.disks = {node: Disk(options.sector_bytes) for node in all_nodes}
        self.costs = BUDGETS[options.budget]
        iteration_limits = {
            "apply_units": self.costs.entry,
            "reads_units": self.costs.entry // 2,
            "reply_units": self.costs.entry // 2,
        }
        self._limits = msgspec.convert({**iteration_limits, **options.limits}, Limits)
        self._aged = AgedState(options, int(_WALL_S * 1000)) if options.age else None
        self.checks = Checks(
            self.disks,
            self.nodes,
            max(1, options.election_timeout_ms // TICK_MS),
            self.costs,
            self.create_model(),
            self._aged.base if self._aged is not None else NO_BASE,
        )
        if self._aged is not None:
            self.uptime_s = UPTIME_S
            self.checks.digests[self._aged.base.index] = self._aged.machine.digest()
            for node in self.nodes:
                self._aged.write_directory(self.disks[node], f"data/{node}", node, _CLUSTER)
        self.network = SimNetwork(self.scheduler, self.random, options.conditions, self)
        self.running: dict[int, Process] = {}
        #: Known job IDs, shared by all clients.
        self.jobs: list[int] = []
        self.clients = [
            SimClient(self, number, options.pipeline, options.tubes, self.jobs)
            for number in range(options.clients)
        ]
        for client in self.clients[::2]:
            client.uses_operations = options.uses_operations
        #: The client that changes users. It is in `clients` only if the run has users.
        self.administrator = SimClient(
            self, options.clients, _ADMINISTRATOR_PIPELINE, options.tubes, self.jobs
        )
        self.users: Users | None = None
        if options.users != "none":
            self.checks.has_tls = options.users == "tls"
            self.users = Users(self.checks.model, options.seed, self.checks.has_tls)
            self.clients.append(self.administrator)
        #: Clients with sessions.
        self.sessions = [
            SimSession(self, number, options.tubes, self.jobs) for number in range(options.sessions)
        ]
        #: Feature level of each node. An added node has the newest level.
        self.levels = dict.fromkeys(self.nodes, options.level)
        #: Nodes that have stopped because they are no longer members.
        self.removed: set[int] = set()
        #: Nodes that cannot start because their disk is damaged or their machine is lost.
        self.unusable: set[int] = set()
        #: Nodes that are not repaired when fault injection ends.
        self.broken: set[int] = set()
        self.healed = False
        #: When each node's disk returns to normal speed.
        self.slow_until_us: dict[int, int] = {}
        self.wall_offset_s: dict[int, float] = dict(
            zip(all_nodes, options.wall_offsets_s, strict=True)
        )
        #: Number of power failures per node.
        self._boots = Counter[int]()
        self._log_time = LogTimeCheck()
        self.damage = DamageRecord()

    # -- time ---------------------------------------------------------------------------------

    def run_for(self, ms: int) -> None:
        end_us = self.scheduler.now_us + ms * US_PER_MS
        while self.scheduler.step(end_us):
            if self.scheduler.steps % _COMPARE_STEPS == 0:
                compare_states(self.checks)

    def now_us(self) -> int:
        return self.scheduler.now_us

    # -- state --------------------------------------------------------------------------------

    @property
    def calls(self) -> list[recorded_calls.RecordedCall]:
        calls = [call for client in self.clients for call in client.calls]
        return calls + [call for session in self.sessions for call in session.calls]

    @property
    def totals(self) -> RunTotals:
        calls = self.calls
        unknown = sum(call.replied_at is None for call in calls)
        return RunTotals(len(calls), unknown, len(self.checks.new_entries))

    def create_model(self) -> Model:
        """Return a model in the state in which the cluster starts."""
        model = Model(msgspec.structs.asdict(self.costs))
        if self._aged is not None:
            self._aged.age_model(model)
        return model

    def leader(self) -> int | None:
        """Return a node that considers itself the leader, or None."""
        return next(
            (process.node_id for process in self.running.values() if process.node.raft.is_leader),
            None,
        )

    def uncertain_nodes(self) -> set[int]:
        """Return the nodes that have an uncertain log tail, or may have one after a restart."""
        uncertain = {node for node, process in self.running.items() if process.node.raft.uncertain}
        return uncertain | (
            {self.damage.node} - self.unusable if self.damage.node is not None else set()
        )

    def process_at(self, node: int) -> Process | None:
        """Return the node's process if it accepts connections, or None."""
        process = self.running.get(node)
        return (
            process
            if process is not None and not process.stopped and node not in self.broken
            else None
        )

    def choose_process(self, number: int) -> Process | None:
        """Return a process that accepts connections, selected by `number`, or None."""
        usable = [
            process
            for node in sorted(self.running)
            if (process := self.process_at(node)) is not None
        ]
        return usable[number % len(usable)] if usable else None

    def connect_client(self, node: int, pipeline: int, tubes: int = 1) -> SimClient:
        """Add and return a client that connects only to `node`."""
        client = SimClient(self, len(self.clients), pipeline, tubes, self.jobs, node)
        self.clients.append(client)
        return client

    # -- World --------------------------------------------------------------------------------

    def step_completed(self, process: Process) -> None:
        check_step(self.checks, process)

    def message_sent(self, sender: int, to: int, message: PeerMessage) -> None:
        check_message(self.checks, self.running[sender], to, message)

    def write_completed(self, process: Process, persist: Persist) -> None:
        write_completed(self.checks, process.node_id, persist)

    def disk_us(self, node: int) -> int:
        min_us, max_us = self.options.disk_us
        factor = _SLOW_DISK_FACTOR if self.slow_until_us.get(node, 0) > self.scheduler.now_us else 1
        return self.random.randrange(min_us, max_us) * factor

    def wall_s(self, node: int) -> float:
        return _WALL_S + self.wall_offset_s[node] + self.scheduler.seconds()

    def boot_clock(self, node: int) -> BootClock:
        rate = self.options.clock_rates[node - 1]
        return BootClock(f"boot {self._boots[node]}", lambda: self.scheduler.seconds() * rate)

    def elected(self, process: Process) -> None:
        self.elections += 1
        problem = self._log_time.find_problem(process, self.running)
        if problem:
            raise Violation(f"I22: {problem}")

    # -- processes ----------------------------------------------------------------------------

    def start(self, node: int) -> None:
        if (
            node in self.running
            or node in self.unusable
            or node in self.broken
            or node in self.removed
        ):
            return
        options = self.options
        config = NodeConfig(
            node,
            self._initial_voters,
            _CLUSTER,
            options.election_timeout_ms,
            options.heartbeat_ms,
            Settings(options.max_job_bytes, options.session_timeout_ms),
            options.snapshot_log_bytes,
            min_free_disk_bytes=0 if options.has_small_disks else MIN_FREE_DISK_BYTES,
            level=self.levels.setdefault(node, max(self.levels.values())),
            limits=self._limits,
            costs=self.costs,
            max_memory_bytes=options.find_memory_limit(node),
        )
        self.disks[node].has_shrunk = False
        try:
            process = Process(
                self,
                config,
                self.disks[node],
                Random(self.random.random()),
                options.clock_rates[node - 1],
            )
        except StorageError as refusal:
            self.note(f"node {node} refused to start: {refusal}")
            problem = self.damage.find_problem(node)
            if problem is not None:
                raise Violation(f"I8: node {node} {problem}: {refusal}") from None
            self.unusable.add(node)
            self.count_event("(node refused to start with a damaged disk)")
            return
        except (OSError, Interrupted) as error:
            # A new directory needs space, and so does the copy of a damaged log tail.
            is_intact = self.disks[node].exists(f"data/{node}/log") and node != self.damage.node
            if isinstance(error, NoSpace) and is_intact:
                raise Violation(f"I56: node {node} cannot start on a full disk") from error
            self.note(f"node {node} cannot start: {error!r}")
            self.disks[node].exit()
            if isinstance(error, Interrupted) and error.power:
                self.lose_power(node)
            self.start_later(node, 500)
            return
        self.note(f"node {node} started: {'; '.join(note.text for note in process.opened.notes)}")
        if process.opened.identity.uncertain:
            self.count_event("(start with an uncertain log tail)")
        self.damage.repaired(node)
        self.running[node] = process
        self.checks.started(process)
        self.network.started(process)

    def trace_hash(self) -> str:
        """Return a hash of all events and committed entries."""
        digest = self._hash.copy()
        for entry in self.checks.new_entries:
            digest.update(b"%d %d %b" % (entry.index, entry.time_ms, entry.data))
        return digest.hexdigest()

    def was_removed(self, process: Process) -> None:
        """Terminate the process of a removed node after a short delay."""
        self.count_event("(node exited after its removal)")
        self.removed.add(process.node_id)
        self.scheduler.after(100 * US_PER_MS, self._end_removed, process)

    def _end_removed(self, process: Process) -> None:
        if process.alive:
            self.end(process, power=False)

    def start_later(self, node: int, ms: int) -> None:
        self.scheduler.after(ms * US_PER_MS, self.start, node)

    def end(self, process: Process, power: bool) -> None:
        """Kill a process. If `power` is true, its disk also loses some or all unsynced data."""
        node = process.node_id
        process.die()
        self.running.pop(node, None)
        self.checks.ended(process)
        for client in self.clients:
            if client.process is process:
                client.connection_lost()
        for session in self.sessions:
            if session.process is process:
                session.connection_lost()
        self.network.ended(node)
        disk = self.disks[node]
        disk.exit()
        disk.clear_faults()
        if power:
            self.lose_power(node)

    def lose_power(self, node: int) -> None:
        """Reboot the machine of a node that is not running."""
        self._boots[node] += 1
        survival_rate = self.options.survival_rate
        self.disks[node].crash(lambda path, sector: self.random.random() < survival_rate)

    def interrupted(self, process: Process, power: bool) -> None:
        self.note(
            f"node {process.node_id} {'lost power' if power else 'was killed'} during a write"
        )
        self._restart_later(process, power)

    def process_failed(self, process: Process, error: BaseException) -> None:
        if isinstance(error, Violation):
            raise error
        if isinstance(error, TooOld) and process.node_id not in self.checks.members:
            # The other nodes have been upgraded since this node was removed.
            self.note(f"node {process.node_id} has been removed and its version is too old")
            self.removed.add(process.node_id)
            self.end(process, power=False)
            return
        if not isinstance(error, OSError):
            raise Violation(
                f"R35: node {process.node_id} stopped because of a bug: {error!r}"
            ) from error
        if isinstance(error, NoSpace) and not self.disks[process.node_id].has_shrunk:
            raise Violation(f"I56: node {process.node_id} has filled its disk") from error
        self.note(f"node {process.node_id} stopped: {error}")
        self._restart_later(process, power=False)

    def _restart_later(self, process: Process, power: bool) -> None:
        self.end(process, power)
        self.start_later(process.node_id, 10 + self.random.randrange(self.options.max_fault_ms))
