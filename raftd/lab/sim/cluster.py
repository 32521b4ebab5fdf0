"""A simulated cluster without random faults, for tests and cluster scripts.

Messages and disk writes take 0.5 ms, clocks are exact, and a cut link loses messages.
"""

from collections.abc import Callable
from random import Random

import msgspec

from raftd.common.limits import (
    ELECTION_TIMEOUT_MS,
    HEARTBEAT_MS,
    LIMITS,
    MAX_JOB_BYTES,
    SESSION_TIMEOUT_MS,
    SNAPSHOT_LOG_BYTES,
    Limits,
)
from raftd.lab.sim.environment.disk import Disk, Keep, keep_nothing
from raftd.lab.sim.environment.network import NetworkConditions, SimNetwork
from raftd.lab.sim.environment.process import Process, World
from raftd.lab.sim.environment.scheduler import Scheduler
from raftd.protocol.schema.commands import Settings
from raftd.server.jobs.work_budget import COSTS
from raftd.server.node.config import NodeConfig
from raftd.server.node.node import Node

WALL_S = 1_700_000_000.0
_LATENCY_US = 500
_DISK_US = 500
_STEP_US = 500


class SimCluster(World):
    """A cluster of `count` nodes. `log` is called with each log line."""

    def __init__(
        self,
        count: int,
        seed: int = 1,
        log: Callable[[str], None] = lambda line: None,
        limits: Limits = LIMITS,
    ) -> None:
        self.scheduler = Scheduler()
        self.costs = COSTS
        self._log = log
        self.config = NodeConfig(
            0,
            tuple(range(1, count + 1)),
            "sim",
            ELECTION_TIMEOUT_MS,
            HEARTBEAT_MS,
            Settings(MAX_JOB_BYTES, SESSION_TIMEOUT_MS),
            SNAPSHOT_LOG_BYTES,
            limits=limits,
        )
        self.disks = {node: Disk() for node in self.config.voters}
        #: Running processes by node.
        self.processes: dict[int, Process] = {}
        #: A (node, error) pair for each node that stopped because of an error.
        self.failures: list[tuple[int, BaseException]] = []
        self._random = Random(seed)
        self.network = SimNetwork(
            self.scheduler,
            self._random,
            NetworkConditions((_LATENCY_US, _LATENCY_US), holds=False),
            self,
        )

    def __getitem__(self, node: int) -> Node:
        return self.processes[node].node

    @property
    def leader(self) -> int:
        """The leader in the highest term, or 0."""
        leaders = [
            (process.node.raft.term, node)
            for node, process in self.processes.items()
            if process.node.raft.is_leader
        ]
        return max(leaders, default=(0, 0))[1]

    # -- processes ----------------------------------------------------------------------------

    def start(self, *nodes: int) -> None:
        """Start the given nodes, or all nodes."""
        for node in nodes or self.config.voters:
            config = msgspec.structs.replace(self.config, node=node)
            process = self.processes[node] = Process(
                self, config, self.disks[node], Random(self._random.random()), 1.0
            )
            self.network.started(process)

    def crash(self, node: int, keep: Keep = keep_nothing) -> None:
        """Simulate a power failure on a node. `keep` selects the unsynced data that survives."""
        self.processes.pop(node).die()
        self.disks[node].crash(keep)
        self.network.ended(node)

    def partition(self, *groups: set[int]) -> None:
        """Allow messages only within each group of nodes."""
        self.network.partition(list(self.config.voters), *groups)

    def heal(self) -> None:
        self.network.heal()

    # -- time ---------------------------------------------------------------------------------

    def run(self, ms: float, until: Callable[[], bool] | None = None) -> bool:
        """Run until `until()` is true or `ms` milliseconds pass. Return False on timeout."""
        end_us = self.scheduler.now_us + round(ms * 1_000)
        while self.scheduler.now_us < end_us:
            if until is not None and until():
                return True
            self.scheduler.run(min(end_us, self.scheduler.now_us + _STEP_US))
        return until is not None and until()

    def pause(self, ms: float) -> None:
        """Suspend all processes for `ms` milliseconds, as when a machine sleeps."""
        for process in self.processes.values():
            process.stop()
        self.run(ms)
        for process in list(self.processes.values()):
            process.resume()

    # -- World --------------------------------------------------------------------------------

    def log(self, line: str) -> None:
        self._log(line)

    def disk_us(self, node: int) -> int:
        return _DISK_US

    def wall_s(self, node: int) -> float:
        return WALL_S + self.scheduler.seconds()

    def process_failed(self, process: Process, error: BaseException) -> None:
        self.log(f"node {process.node_id} stopped: {error}")
        self.failures.append((process.node_id, error))
        self.crash(process.node_id)

    def interrupted(self, process: Process, power: bool) -> None:
        self.crash(process.node_id)
