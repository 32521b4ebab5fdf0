"""Proposals that the leader initiates itself.

They change the cluster settings, close inactive gateways, report low disk space and low memory,
raise the feature level and record data directory ids. See also `schedules.py` and `timers.py`.
"""

from raftd.common.errors import Overloaded
from raftd.common.limits import MIN_FREE_DISK_BYTES, TICK_MS
from raftd.protocol.schema.commands import (
    CloseGateway,
    Directory,
    DiskLimit,
    DiskSpace,
    Features,
    MemoryLimit,
    Settings,
    encode_payload,
)
from raftd.protocol.schema.levels import MIN_LEVEL
from raftd.raft.core import Raft
from raftd.raft.messages import Configuration, EntryKind
from raftd.server.jobs.capacity.allowances import DISK_MINIMUM_DIVISOR
from raftd.server.jobs.machine import StateMachine
from raftd.server.node.peers.admission import Admission
from raftd.server.node.peers.feature_levels import FeatureLevels
from raftd.server.node.peers.rollback_detection import Positions
from raftd.server.node.state import NodeState

#: While disk space is low, started work may add this fraction of the reserved space to the queue.
#: The data is written up to three times: to the log, to a body file and to its rewritten copy.
_DISK_ALLOWANCE_DIVISOR = 8


def can_propose(raft: Raft, machine: StateMachine) -> bool:
    """Return whether this node is a leader with a current state, at `MIN_LEVEL` or above."""
    return _is_current_leader(raft, machine) and machine.level >= MIN_LEVEL


def _is_current_leader(raft: Raft, machine: StateMachine) -> bool:
    """Return whether this node is the leader, and its state has an entry from its term."""
    return (
        raft.is_leader
        and machine.applied_index >= raft.first_index_in_term
        and not raft.diverged_index
    )


def try_propose(raft: Raft, payload: bytes) -> bool:
    """Append an entry of the leader. Return False during a transfer, or if the disk is full.

    The entry does not compete with the batches of clients, which could otherwise delay the entry
    that rejects them. The caller must therefore have at most one pending entry for each cause.
    """
    try:
        raft.propose([(EntryKind.BATCH, payload)], is_own=True)
    except Overloaded:
        return False
    return True


class LeaderProposals:
    """The proposals a node initiates while it is the leader.

    `admission` provides the data directories of peers, and `positions` their memory limits.
    """

    def __init__(
        self, node: NodeState, admission: Admission, levels: FeatureLevels, positions: Positions
    ) -> None:
        self._config = node.config
        self._raft = node.raft
        self._observer = node.observer
        self._admission = admission
        self._levels = levels
        self._positions = positions
        #: Index of the last entry about a limit that was proposed in this term.
        self._limit_index = 0
        #: The newest configuration whose members all have a known data directory.
        self._configuration_with_directories: Configuration | None = None
        #: Tick at which each gateway (node, incarnation) was last active.
        self._last_active_tick: dict[tuple[int, int], int] = {}
        #: Tick at which this leader first applied an entry from its own term.
        self._leader_since_tick: int | None = None
        #: Proposals that are made only once per term.
        self._proposed: set[object] = set()

    def tick(self) -> None:
        """Record when each node was last active."""
        for peer, progress in self._raft.progress.items():
            if progress.last_active_tick is not None:
                self._last_active_tick[peer, progress.incarnation] = progress.last_active_tick

    def leader_changed(self, machine: StateMachine) -> None:
        """Discard state from the previous term."""
        self._proposed.clear()
        self._limit_index = 0
        self._leader_since_tick = None
        if self._raft.is_leader and not machine.settings_index:
            # In a new cluster, propose the settings before the first put, which would otherwise use
            # the defaults.
            self._propose_once(self._config.settings)

    def poll(self, machine: StateMachine) -> None:
        """Propose all entries that are due. Call this several times per second.

        `machine` is the applied state.
        """
        raft = self._raft
        if _is_current_leader(raft, machine):
            self._propose_level(machine)
        if not can_propose(raft, machine):
            return
        settings = self._config.choose_settings(machine)
        if machine.settings != settings or not machine.settings_index:
            self._propose_once(settings)
        self._propose_gateway_closes(machine)
        self._check_limits(machine)
        self.check_disk_space(machine)
        if raft.membership.latest is not self._configuration_with_directories:
            self._propose_directories(machine)

    def _propose_directories(self, machine: StateMachine) -> None:
        """Replicate the data directory ids of all members (R28).

        Each member can then refuse a node whose disk was wiped, even if the two have never been
        connected.
        """
        if machine.directories.keys() >= self._raft.membership.members:
            self._configuration_with_directories = self._raft.membership.latest
        for node, directory_id in self._admission.directories.items():
            if node in self._raft.membership.members and node not in machine.directories:
                self._propose_once(Directory(node, directory_id))

    def _propose_gateway_closes(self, machine: StateMachine) -> None:
        """Close the gateways of nodes that were inactive for the session timeout.

        Inactivity is measured in ticks, so time during which this process is suspended does not
        count.
        """
        tick = self._raft.tick_count
        if self._leader_since_tick is None:
            self._leader_since_tick = tick
        for gateway in machine.gateways.values():
            if gateway.node == self._config.node or not gateway.is_open:
                continue
            key = (gateway.node, gateway.incarnation)
            # A gateway counts as active when this leader first sees it: either its node has just
            # opened it, or the leader is new.
            silent_ticks = tick - max(
                self._leader_since_tick, self._last_active_tick.setdefault(key, tick)
            )
            if silent_ticks * TICK_MS >= machine.settings.session_timeout_ms and self._propose_once(
                CloseGateway(*key)
            ):
                self._observer.gateway_timed_out(*key)

    def _check_limits(self, machine: StateMachine) -> None:
        """Propose the next change that the limits require, once the last one is applied."""
        if machine.applied_index < self._limit_index:
            return
        change = self._find_memory_change(machine) or self._find_disk_change(machine)
        if change is not None and try_propose(self._raft, encode_payload(change)):
            self._limit_index = self._raft.log.last_index

    def _find_memory_change(self, machine: StateMachine) -> MemoryLimit | None:
        limit, space = self._positions.find_memory_limit(), machine.space
        return None if limit == MemoryLimit(space.limit_bytes, space.limit_node) else limit

    def _find_disk_change(self, machine: StateMachine) -> DiskLimit | None:
        size_bytes = self._positions.find_disk_limit()
        if size_bytes in (0, machine.space.disk_limit_bytes):
            return None
        return DiskLimit(size_bytes, self._disk_allowance_bytes // DISK_MINIMUM_DIVISOR)

    def check_disk_space(self, machine: StateMachine) -> None:
        """Propose rejecting puts when disk space is low, or accepting them again.

        The change must go through the log, because it affects the replies to commands.
        """
        is_low, allowance_bytes = machine.is_disk_space_low, machine.space.disk_allowance_bytes
        current = DiskSpace(is_low, allowance_bytes)
        # The last change has been applied, so another can be proposed.
        self._proposed.discard(current)
        has_space = not self._raft.is_low_on_memory and self._raft.leadership.has_space
        is_low = is_low if has_space is None else not has_space
        if not is_low:
            allowance_bytes = 0
        elif not allowance_bytes:
            allowance_bytes = self._disk_allowance_bytes
        if (change := DiskSpace(is_low, allowance_bytes)) != current:
            self._propose_once(change)

    @property
    def _disk_allowance_bytes(self) -> int:
        config = self._config
        reserved_bytes = max(config.min_free_disk_bytes, 2 * config.limits.segment_bytes)
        return min(reserved_bytes, MIN_FREE_DISK_BYTES) // _DISK_ALLOWANCE_DIVISOR

    def _propose_level(self, machine: StateMachine) -> None:
        """Raise the cluster's feature level if all members allow it. It never decreases."""
        if (level := self._levels.find_common()) > machine.level:
            self._propose_once(Features(level))

    def _propose_once(
        self, payload: Settings | CloseGateway | DiskSpace | Features | Directory
    ) -> bool:
        if payload in self._proposed:
            return False
        if not try_propose(self._raft, encode_payload(payload)):
            return False
        self._proposed.add(payload)
        return True
