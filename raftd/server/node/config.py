"""Node configuration, excluding listener settings."""

import msgspec

from raftd.common.limits import LIMITS, MIN_FREE_DISK_BYTES, TICK_MS, Limits
from raftd.protocol.schema.commands import Settings
from raftd.protocol.schema.levels import FEATURE_LEVEL
from raftd.raft.messages import Configuration, MemberAddress
from raftd.raft.state import RaftConfig
from raftd.server.jobs.machine import StateMachine
from raftd.server.jobs.work_budget import COSTS, Costs


class NodeConfig(msgspec.Struct, frozen=True):
    """A node's configuration and its cluster's initial voters.

    `snapshot_log_bytes` is the maximum size of the log between two snapshots. With less than
    `min_free_disk_bytes` of free space, the node reports that disk space is low. `level` is the
    highest supported feature level. `costs` must be the same on all nodes. `has_slots` means that
    the cluster assigns node ids (`auto_membership`). `has_default_job_size` means that
    `max_job_size` is not set in the configuration file. `max_memory_bytes` limits the estimated
    size of the state; 0 means no limit. `inherits_settings` means that the node has joined without
    a configuration file, so its `settings` are only defaults.
    """

    node: int
    voters: tuple[int, ...]
    cluster: str
    election_timeout_ms: int
    heartbeat_ms: int
    settings: Settings
    snapshot_log_bytes: int
    addresses: dict[int, MemberAddress] = {}
    min_free_disk_bytes: int = MIN_FREE_DISK_BYTES
    level: int = FEATURE_LEVEL
    limits: Limits = LIMITS
    costs: Costs = COSTS
    has_slots: bool = False
    has_default_job_size: bool = False
    max_memory_bytes: int = 0
    inherits_settings: bool = False

    def choose_settings(self, machine: StateMachine) -> Settings:
        """Return the settings that this node proposes as the leader of a cluster in this state."""
        is_inherited = self.inherits_settings and machine.settings_index
        return machine.settings if is_inherited else self.settings

    @property
    def raft(self) -> RaftConfig:
        return RaftConfig(
            self.node,
            max(1, self.election_timeout_ms // TICK_MS),
            max(1, self.heartbeat_ms // TICK_MS),
            self.limits,
        )

    @property
    def first_configuration(self) -> Configuration:
        """The configuration used to bootstrap a cluster. The log supersedes it."""
        return Configuration(b"", self.voters, addresses=self.addresses)
