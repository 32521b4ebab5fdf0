"""The part of a node that its components, listeners and operators share."""

from abc import abstractmethod
from collections.abc import Callable, Mapping
from typing import Literal

from raftd.common.errors import CorruptionError
from raftd.common.limits import DEFAULT_JOB_BYTES, MAX_JOB_BYTES, SMALL_RESULT_BYTES
from raftd.common.note import Note
from raftd.common.slots import Slotted
from raftd.protocol.schema.levels import MIN_LEVEL
from raftd.raft.core import Raft
from raftd.raft.log import Log
from raftd.raft.ready import HardState, Role
from raftd.server.jobs.capacity.memory_estimate import estimate_bytes
from raftd.server.jobs.machine import StateMachine
from raftd.server.jobs.snapshot.read import check_level, load
from raftd.server.jobs.work_budget import LoopBudgets
from raftd.server.node.config import NodeConfig
from raftd.server.node.environment import Environment, Observer, Transport
from raftd.server.node.gateway.batches import Gateway
from raftd.server.node.gateway.ordered_channel import OrderedChannel
from raftd.server.node.gateway.session_channel import OnReply, SessionChannel
from raftd.server.node.monitoring.job_events import JobEventBuffer
from raftd.server.node.monitoring.observations import Observations
from raftd.server.storage.store import Opened, Store


class NodeState(metaclass=Slotted):
    """A node's replicated state, log and client sessions, and its interfaces to the outside."""

    def __init__(
        self,
        config: NodeConfig,
        environment: Environment,
        transport: Transport,
        observer: Observer,
        store: Store,
        opened: Opened,
    ) -> None:
        self.config = config
        self.environment = environment
        self.transport = transport
        self.observer = observer
        self.store = store
        snapshots, identity = store.snapshots, opened.identity
        #: The replicated state, as applied on this node.
        self.machine = StateMachine(config.costs)
        if opened.base.index:
            self.machine = load(snapshots.pieces(), config.level, self.machine)
        self.machine.local_node = config.node
        if self.machine.applied_index != opened.base.index:
            raise CorruptionError(
                f"{snapshots.directory}: the snapshot contains the state at entry "
                f"{self.machine.applied_index}, not {opened.base.index}"
            )
        check_level(self.machine.level, config.level)
        #: Recent job events.
        self.job_events = JobEventBuffer(self.machine)
        self.raft = Raft(
            config.raft,
            config.first_configuration if snapshots.meta is None else snapshots.meta.configuration,
            Log(opened.entries, opened.base, opened.term_starts, config.limits.log_memory_bytes),
            HardState(identity.term, identity.voted_for, identity.uncertain),
            identity.incarnation,
            environment.random,
            opened.config_entries,
        )
        if identity.has_diverged(opened.base.index):
            self.raft.diverged_index = identity.diverged_index
        #: Whether this node has diverged, and must keep a copy of its directory before a snapshot
        #: replaces it.
        self.is_keeping_copy = self.is_diverged
        #: Whether a child process is computing the digest of the state. Like a snapshot's process,
        #: it can double the memory in use, so the two never run at the same time.
        self.is_hashing = False
        #: The disk space from which this node can give kept data its budgets, or 0 if unknown.
        self.disk_limit_bytes = 0
        #: Work budgets for the current loop iteration, in work units.
        self.budgets = LoopBudgets(config.limits)
        self.gateway = Gateway(
            config.node,
            identity.incarnation,
            2 * config.election_timeout_ms,
            self.budgets.replies,
            config.costs,
            config.limits,
            lambda: self.machine.level,
        )
        #: Time series of the queue and its tubes. They grow only if the owner takes samples.
        self.observations = Observations(
            lambda: self.machine,
            self.job_events,
            self.gateway.commit_s,
            store.write_s,
            self.raft.clock_ms,
        )

    @abstractmethod
    def wake(self) -> None:
        """Schedule a loop iteration after the reactor has delivered all available input."""

    @abstractmethod
    def run_guarded(self, function: Callable[..., None], *args: object) -> None:
        """Run the callback of a disk operation or a timer, then wake. An exception is fatal."""

    def note(self, text: str, is_warning: bool = False) -> None:
        """Log a message for operators."""
        self.observer.message_logged(Note(text, is_warning))

    @property
    def is_gateway_open(self) -> bool:
        """Whether the applied state has an open gateway for this incarnation."""
        gateway = self.machine.gateways.get(self.config.node)
        return (
            gateway is not None
            and gateway.is_open
            and gateway.incarnation == self.gateway.incarnation
        )

    @property
    def max_job_size(self) -> int:
        """The maximum size of a job in bytes.

        The setting is replicated, so it is the same on every node of a running cluster.
        """
        settings = self.machine.settings if self.machine.settings_index else self.config.settings
        return settings.max_job_size

    @property
    def max_line_job_size(self) -> int:
        """The maximum size in bytes of a job that is put over the line protocol."""
        size = self.max_job_size
        is_default = self.config.has_default_job_size and size == DEFAULT_JOB_BYTES
        return MAX_JOB_BYTES if is_default else size

    @property
    def max_result_size(self) -> int:
        """The maximum size of a job's result in bytes."""
        return max(SMALL_RESULT_BYTES, self.max_job_size)

    @property
    def expected_job_size(self) -> int:
        """The size in bytes to allow for a job in a reply that is still pending.

        Larger jobs can be put before the reply is made. The lower bound limits the number of
        replies that are pending on a connection in that case.
        """
        return max(self.machine.bodies.largest_bytes, min(self.max_job_size, MAX_JOB_BYTES))

    def open_session(self, on_lost: Callable[[], None]) -> OrderedChannel:
        """Open a session for a client connection.

        `on_lost` is called if the outcome of a command is unknown. It must close the connection.
        """
        return self.gateway.open_session(on_lost)

    def open_client_session(self, on_lost: Callable[[], None], on_reply: OnReply) -> SessionChannel:
        """Create the local handle through which a connection uses a replicated client session.

        `on_lost` is as in `open_session`. `on_reply` is called with each reply.
        """
        return self.gateway.open_client_session(on_lost, on_reply)

    @property
    def is_at_min_level(self) -> bool:
        """Whether the applied state has reached `MIN_LEVEL`. Commands and reads wait until then."""
        return self.machine.level >= MIN_LEVEL

    @property
    def level(self) -> int:
        """The feature level that a new command can use."""
        return max(MIN_LEVEL, self.machine.level)

    @property
    def has_users(self) -> bool:
        """Whether authentication is required.

        This is known at startup, before any entry is applied.
        """
        return self.machine.access.is_enabled or self.store.identity.has_users

    @property
    def role(self) -> Literal["leader", "follower", "candidate"]:
        """The role that operators see. A node in a pre-vote counts as a candidate."""
        if self.raft.role is Role.LEADER:
            return "leader"
        return "follower" if self.raft.role is Role.FOLLOWER else "candidate"

    def status(self) -> Mapping[str, str | int]:
        """Return the raftd-specific fields of `stats`, based on this node's local state."""
        raft = self.raft
        return {
            "node": self.config.node,
            "role": self.role,
            "term": raft.term,
            "leader": raft.leader,
            "commit-index": raft.log.commit_index,
            "applied-index": self.machine.applied_index,
            "nodes": len(self.raft.membership.latest.voters),
        }

    @property
    def memory_bytes(self) -> int:
        """The estimated memory that the replicated state uses on this node."""
        return estimate_bytes(self.machine)

    @property
    def is_diverged(self) -> bool:
        """Whether this node applies no entries until it is rebuilt, and so serves no clients."""
        return self.raft.diverged_index > 0
