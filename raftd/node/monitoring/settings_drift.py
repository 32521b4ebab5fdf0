"""Warn if a node's configuration differs from the cluster settings."""

from __future__ import annotations

from raftd.node.state import NodeState
from raftd.schema.commands import Settings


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
