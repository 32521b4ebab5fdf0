"""The state that the checker records independently of the nodes.

The *prefix hash* of an entry is a checksum of the log up to and including that entry. Two logs with
the same prefix hash at an index are identical up to that index.

Each recorded log begins with a placeholder: entry 0, or the last entry before the run if the
cluster is aged.
"""

from collections.abc import Collection
from typing import NamedTuple
from zlib import crc32

from raftd.lab.sim.checks.by_index import ByIndex
from raftd.lab.sim.environment.disk import Disk
from raftd.lab.sim.environment.process import Process
from raftd.lab.sim.model.auth.users import User
from raftd.lab.sim.model.queue import Model
from raftd.raft.messages import (
    Configuration,
    Entry,
    EntryKind,
)
from raftd.raft.ready import NO_BASE, Base
from raftd.server.jobs.model.job import StoredBody
from raftd.server.jobs.work_budget import Costs

#: Maximum factor by which an election timeout can grow.
_MAX_TIMEOUT_FACTOR = 8


class Violation(AssertionError):
    """An invariant violation. The message starts with the invariant's number."""


def require(is_valid: bool, invariant: str, text: str) -> None:
    if not is_valid:
        raise Violation(f"{invariant}: {text}")


def extend_hash(before: int, entry: Entry) -> int:
    head = b"%d %d %d %d" % (entry.term, entry.index, entry.time_ms, entry.kind)
    return crc32(entry.data, crc32(head, before))


def _create_placeholder(base: Base) -> Entry:
    return Entry(base.term, base.index, base.time_ms, EntryKind.NOOP, b"")


class LoggedConfiguration(NamedTuple):
    """A configuration and the index of its entry."""

    entry_index: int
    configuration: Configuration

    @property
    def voter_sets(self) -> list[tuple[int, ...]]:
        configuration = self.configuration
        return [voters for voters in (configuration.voters, configuration.outgoing) if voters]


class NodeRecord:
    """Recorded state of a node, preserved across restarts."""

    def __init__(self) -> None:
        #: Term and prefix hash of each entry reported as durable.
        self.durable = ByIndex(0, [(0, 0)])
        self.durable_term = 0
        #: The candidate that this node voted for, by term.
        self.voted: dict[int, int] = {}
        self.durable_vote = (0, 0)
        #: Index up to which the log was durable and has not been replaced since.
        self.acknowledged_index = 0
        #: Index and prefix hash of an acknowledged entry that the node may have lost.
        self.uncertain_entry: tuple[int, int] | None = None
        #: The node's highest incarnation that is known to be durable.
        self.incarnation = 0
        #: Index of the latest configuration in the log when the node last exited.
        self.configuration_index = 0


class ProcessRecord:
    """Recorded state of a process."""

    def __init__(self) -> None:
        self.entries = ByIndex(0, [_create_placeholder(NO_BASE)])
        self.prefix_hashes = ByIndex(0, [0])
        #: Term in which this process is leader, and the tick at which it was elected.
        self.leader_since: tuple[int, int] | None = None
        self.commit_index = 0
        self.applied_index = 0
        #: Whether the state has been changed by force, so that it does not follow the model.
        self.is_altered = False
        #: Total work done, in work units.
        self.total_units = 0
        #: Extra work units allowed for expensive entries in the current loop iteration.
        self.allowed_extra_units = 0
        #: Term and voter of each vote received while this process was not the leader.
        self.votes: set[tuple[int, int]] = set()
        #: Term, incarnation and match index of each peer, while this process is leader.
        self.matches: dict[int, tuple[int, int, int]] = {}
        self.configurations: list[LoggedConfiguration] = []
        #: Index of the newest configuration, and the tick at which this leader appended it.
        self.configured_at = (-1, 0)
        #: The term, index and tick of the last entry that a voter stored promptly and first.
        self.outpaced: tuple[int, int, int] = (0, 0, 0)
        #: The tick since which this leader should have reported each unreachable node.
        self.unreported: dict[int, int] = {}
        #: Term, tick and latest configuration index at the last quorum check.
        self.last_majority_check = (0, 0, 0)

    def entry_id(self, index: int) -> tuple[int, int]:
        """Return the term and the prefix hash of an entry."""
        return self.entries[index].term, self.prefix_hashes[index]

    def list_entry_ids(self) -> ByIndex[tuple[int, int]]:
        """Return the term and the prefix hash of each entry."""
        terms = (entry.term for entry in self.entries)
        return ByIndex(self.entries.first_index, zip(terms, self.prefix_hashes, strict=True))


class RunRecord:
    """Recorded state of the whole cluster during one run, whose first entry follows `base`."""

    def __init__(
        self,
        disks: dict[int, Disk],
        voters: Collection[int],
        election_ticks: int,
        costs: Costs,
        model: Model,
        base: Base,
    ) -> None:
        self.committed = ByIndex(base.index, [_create_placeholder(base)])
        self.costs = costs
        self.model = model
        #: The highest index acknowledged to a client.
        self.acknowledged = 0
        #: Upper bound on the election timeout, including any extension for slow votes.
        self.max_election_ticks = _MAX_TIMEOUT_FACTOR * election_ticks
        self.disks = disks
        #: Committed configurations.
        self.configurations = [LoggedConfiguration(0, Configuration(b"", tuple(voters)))]
        self.nodes = {node: NodeRecord() for node in disks}
        self.acknowledgements = 0
        #: Votes by term and candidate: for each voter, whether its log tail is uncertain.
        self.votes: dict[tuple[int, int], dict[int, bool]] = {}
        self.processes: dict[Process, ProcessRecord] = {}
        #: Leader of each term.
        self.leaders: dict[int, int] = {}
        #: Prefix hash of each committed entry.
        self.committed_hashes = ByIndex(base.index, [0])
        #: Log time estimate sent with each vote, keyed by term, candidate and voter.
        self.log_time_estimates: dict[tuple[int, int, int], int | None] = {}
        #: The most advanced starting log time of any leader, and the simulated time in µs at which
        #: it was observed.
        self.highest_log_time = (0.0, 0)
        #: Term of the leader that committed each entry.
        self.commit_terms = ByIndex(base.index, [base.term])
        #: Prefix hash by index and term.
        self.hashes_by_position: dict[tuple[int, int], int] = {}
        #: The model's replies for each entry.
        self.expected_replies = ByIndex[list[bytes]](base.index + 1)
        #: The model's count of work units for each entry.
        self.expected_units = ByIndex[int](base.index + 1)
        #: The model's users after each entry.
        self.expected_users = ByIndex[dict[str, User]](base.index + 1)
        #: Whether operators can log in with passwords and certificates.
        self.has_tls = False
        #: Number of reads completed since the last process step.
        self.new_reads = 0
        #: Digest of the state in each snapshot, by index.
        self.digests: dict[int, str] = {}
        #: The node whose state has been changed by force, or 0, and the digests of its snapshots.
        self.altered_node = 0
        self.altered_digests: set[str] = set()
        #: Whether any node has found that it lacks disk space, or has reported it for its memory.
        self.has_lacked_space = False
        #: The content of each body in a file, by file number and offset.
        self.stored_bodies: dict[tuple[int, int], bytes] = {}
        #: The body files that a fault has damaged on any node. A transfer passes the damage on.
        self.damaged_files: set[int] = set()
        #: The nodes whose log or snapshot has been damaged while their process was running.
        self.damaged_nodes: set[int] = set()
        #: Whether a follower has requested a check of the leader's files, and whether a body has
        #: been damaged since then.
        self.has_checked_files = self.is_check_outdated = False
        #: The reservations that a node has withheld from a client (`recorded_calls.Withheld`).
        self.withheld: dict[tuple[int, int], bool] = {}

    def body_file_damaged(self, number: int) -> None:
        """Record that a fault has damaged a body file."""
        self.damaged_files.add(number)
        self.is_check_outdated = self.has_checked_files

    def find_body(self, body: bytes | StoredBody) -> bytes:
        """Return the content of a body, wherever it is."""
        return self.stored_bodies[body.file, body.offset] if isinstance(body, StoredBody) else body

    @property
    def new_entries(self) -> list[Entry]:
        """The entries that were committed during the run."""
        return list(self.committed)[1:]

    @property
    def configuration(self) -> Configuration:
        """The newest committed configuration."""
        return self.configurations[-1].configuration

    @property
    def voter_sets(self) -> list[tuple[int, ...]]:
        """The sets of voters. A quorum needs a majority of each."""
        return self.configurations[-1].voter_sets

    @property
    def members(self) -> set[int]:
        """All members, including learners and, in a joint configuration, the old voters."""
        return {
            *self.configuration.voters,
            *self.configuration.outgoing,
            *self.configuration.learners,
        }

    @property
    def is_changing(self) -> bool:
        """Whether a membership change is in progress.

        This is the case if the committed configuration is joint, or if any log contains an
        uncommitted configuration, even on a node that is down.
        """
        newest = (
            max(record.configurations[-1].entry_index for record in self.processes.values())
            if self.processes
            else 0
        )
        newest = max(newest, *(node.configuration_index for node in self.nodes.values()))
        return newest > self.committed.last_index or bool(self.configuration.outgoing)
