"""The changes that a node reports to its operator: of members, of settings, and evictions.

Neither Raft nor the state machine can log, so the node polls their states for these changes.
"""

import msgspec

from raftd.common.limits import TICK_MS
from raftd.protocol.schema.commands import Settings
from raftd.protocol.schema.tube_purposes import describe_dropped_set
from raftd.server.node.monitoring.job_observer import MAX_DROPPED_SETS
from raftd.server.node.peers.admission import Admission
from raftd.server.node.state import NodeState

#: Number of ticks in which one total of evictions is logged, and at most `MAX_DROPPED_SETS` sets.
_PERIOD_TICKS = 60_000 // TICK_MS


class MemberEvents:
    """Detects new configurations and the removal of this node."""

    def __init__(self, node: NodeState, admission: Admission) -> None:
        self._node = node
        self._raft = node.raft
        self._admission = admission
        self._configuration = node.raft.membership.latest
        self._is_removal_reported = False

    def poll(self) -> None:
        """Report changes since the last call."""
        membership = self._raft.membership
        latest = membership.latest
        if latest is not self._configuration:
            self._admission.members_changed(self._node.wake)
            # A node that is being removed stays connected until its removal is committed (R27).
            if latest.outgoing or membership.index <= self._raft.log.commit_index:
                before, self._configuration = self._configuration, latest
                # The first entry of a cluster adds only the cluster id.
                if msgspec.structs.replace(latest, cluster_id=before.cluster_id) != before:
                    self._node.observer.members_changed(latest)
        if self._raft.node in latest.removed and self._raft.is_removed:
            self.report_removal()

    def report_removal(self) -> None:
        """Report, once, that this node has been removed."""
        if not self._is_removal_reported:
            self._is_removal_reported = True
            self._node.observer.was_removed()


class SettingsCheck:
    """Compares the node's configuration with the replicated cluster settings.

    The leader's configuration takes precedence, because the leader proposes the settings.
    """

    def __init__(self, node: NodeState) -> None:
        self._node = node
        #: The most recently compared settings, and whether this node was the leader.
        self._checked: tuple[Settings, bool] | None = None

    def poll(self) -> None:
        """Log each mismatched setting once, after this node has caught up with the log."""
        machine, raft = self._node.machine, self._node.raft
        checked = (machine.settings, raft.is_leader)
        current = raft.first_index_in_term if raft.is_leader else raft.log.commit_index
        if (
            checked == self._checked
            or not (machine.settings_index and raft.leader)
            or machine.applied_index < current
        ):
            return
        self._checked = checked
        own = self._node.config.choose_settings(machine)
        for name in Settings.__struct_fields__:
            used, configured = getattr(machine.settings, name), getattr(own, name)
            if used == configured:
                continue
            text = (
                f"changing the cluster's {name} from {used} to {configured}, the value in "
                "this node's configuration, because this node is the leader"
                if raft.is_leader
                else f"{name} is {configured} in this node's configuration, but the cluster "
                f"uses {used}, the leader's value. If this node becomes leader, {configured} "
                "takes effect"
            )
            self._node.note(f"{text}. Configure the same value on all nodes", is_warning=True)


class EvictionLog:
    """Logs each dropped result set, and the number of all evictions."""

    def __init__(self, node: NodeState) -> None:
        self._node = node
        self._logged_total = sum(node.machine.kept.evicted.values())
        self._logged_sets = 0
        self._period_end_tick = 0

    def poll(self) -> None:
        node = self._node
        total, tick = sum(node.machine.kept.evicted.values()), node.raft.tick_count
        if total > self._logged_total and tick >= self._period_end_tick:
            text = (
                f"evicted {total - self._logged_total:,} results, errors and idempotency keys "
                "early: add memory or disk space, or keep fewer results "
                "(see `raftd docs sizing limits`)"
            )
            node.note(text, is_warning=True)
            self._logged_total, self._logged_sets = total, 0
            self._period_end_tick = tick + _PERIOD_TICKS
        dropped = node.job_events.observer.dropped_sets
        while dropped and self._logged_sets < MAX_DROPPED_SETS:
            node.note(describe_dropped_set(*dropped.popleft()), is_warning=True)
            self._logged_sets += 1
