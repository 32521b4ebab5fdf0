"""Raft messages and log entries.

Names follow the paper ("In Search of an Understandable Consensus Algorithm", extended version). The
sender is known from the connection and is not part of a message. Every message carries the sender's
term. The exceptions are a PreVote and a reply that grants it, which carry the proposed term.
"""

from collections.abc import Iterable
from enum import IntEnum

import msgspec

from raftd.raft.admin_results import AdminOutcome

#: Per-entry overhead in bytes, counted towards flow control windows and size limits.
ENTRY_OVERHEAD_BYTES = 32


class EntryKind(IntEnum):
    """The type of an entry's data. The Raft code reads only CONFIG entries."""

    NOOP = 0
    CONFIG = 1
    BATCH = 2


class Entry(msgspec.Struct, frozen=True, array_like=True, gc=False, forbid_unknown_fields=True):
    """A log entry.

    `time_ms` is the leader's log time. It never decreases from one entry to the next.
    """

    term: int
    index: int
    time_ms: int
    kind: EntryKind
    data: bytes

    @property
    def size_bytes(self) -> int:
        """The entry's size for flow control and size limits, including overhead."""
        return len(self.data) + ENTRY_OVERHEAD_BYTES


def total_bytes(entries: Iterable[Entry]) -> int:
    """Return the sum of `size_bytes` over `entries`, without a function call per entry."""
    total = 0
    for entry in entries:
        total += len(entry.data) + ENTRY_OVERHEAD_BYTES
    return total


class MemberAddress(
    msgspec.Struct, frozen=True, array_like=True, gc=False, forbid_unknown_fields=True
):
    """A node's host, peer port and client port (0 if disabled)."""

    host: str
    peer: int
    client: int = 0


class Configuration(msgspec.Struct, frozen=True, array_like=True, forbid_unknown_fields=True):
    """The members of the cluster: the data of a CONFIG entry.

    `cluster_id` is generated randomly for the cluster's first entry. `outgoing` lists the old
    voters in a joint configuration. `removed` lists the ids of former members, which are never
    reused.
    """

    cluster_id: bytes
    voters: tuple[int, ...]
    outgoing: tuple[int, ...] = ()
    learners: tuple[int, ...] = ()
    addresses: dict[int, MemberAddress] = {}
    removed: tuple[int, ...] = ()

    @property
    def voter_sets(self) -> tuple[frozenset[int], ...]:
        """The sets of voters in each of which a decision needs a majority."""
        return tuple(frozenset(voters) for voters in (self.voters, self.outgoing) if voters)

    @property
    def states(self) -> dict[int, str]:
        """The state of each member, sorted by id: `voter`, `leaving` or `learner`."""
        states = {
            **dict.fromkeys(self.learners, "learner"),
            **dict.fromkeys(self.outgoing, "leaving"),
            **dict.fromkeys(self.voters, "voter"),
        }
        return dict(sorted(states.items()))


class _Message(msgspec.Struct, frozen=True, array_like=True, tag=True, gc=False):
    term: int


class PreVote(_Message, frozen=True, tag=1):
    """Ask whether the receiver would vote for the sender. Changes no state (thesis §9.6)."""

    last_log_index: int
    last_log_term: int


class PreVoteReply(_Message, frozen=True, tag=2):
    """Reply to a PreVote.

    A grant carries the request's term; a rejection carries the voter's term (R4).
    """

    granted: bool


class RequestVote(_Message, frozen=True, tag=3):
    """Request a vote (§5.2, §5.4.1).

    `transfer` is true if the leader requested the election, so voters must not ignore it (R5).
    """

    last_log_index: int
    last_log_term: int
    transfer: bool = False


class RequestVoteReply(_Message, frozen=True, tag=4):
    """Reply to a RequestVote.

    `uncertain` is true if the voter has an uncertain log tail (see `election.py`). `clock_ms` is
    the voter's estimate of log time, or None if it has received none since it started. `wall_ms` is
    log time derived from its system clocks.
    """

    granted: bool
    uncertain: bool
    clock_ms: int | None
    wall_ms: int


class AppendEntries(_Message, frozen=True, tag=5):
    """Replicate entries (§5.3). An empty message is a heartbeat or a commit index update.

    `clock_ms` is the leader's log time. `read_round` is the latest ReadIndex round, which the reply
    confirms. `known_incarnation` is the latest incarnation of the receiver that has replied to the
    leader (0 before the first reply). `first_contact_index` is the leader's last log index at the
    time when that incarnation first replied.
    """

    prev_log_index: int
    prev_log_term: int
    entries: tuple[Entry, ...]
    leader_commit: int
    clock_ms: int
    read_round: int
    known_incarnation: int
    first_contact_index: int


class AppendEntriesReply(_Message, frozen=True, tag=6):
    """Reply to an AppendEntries.

    On success, the follower's log is durable and matches the leader's up to `index`. Otherwise
    `index` is the refused `prev_log_index`, and (`hint_index`, `hint_term`) is the last position at
    which the logs may match (R13). `uncertain` indicates whether the follower has an uncertain log
    tail, and `is_low_on_disk` whether its disk space is low.
    A refusal whose hint is the refused entry itself means that the follower's disk is full (R37).
    """

    success: bool
    index: int
    hint_index: int
    hint_term: int
    read_round: int
    incarnation: int
    uncertain: bool
    is_low_on_disk: bool = False


class Snapshot(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """Snapshot metadata: the last included entry, the size of its files and the trailing CRC."""

    index: int
    term: int
    size_bytes: int
    crc: int


class InstallSnapshot(_Message, frozen=True, tag=9):
    """Send a chunk of a snapshot, starting at `offset` (§7).

    An empty chunk asks how much of the snapshot the receiver already has.
    """

    snapshot: Snapshot
    offset: int
    data: bytes


class InstallSnapshotReply(_Message, frozen=True, tag=10):
    """Report that the follower has the first `stored_bytes` bytes of the snapshot at entry `index`.

    This does not confirm that the snapshot is installed or durable; an AppendEntriesReply does.
    With `index` 0, it reports only that a long message of any type is arriving.
    """

    index: int
    stored_bytes: int
    incarnation: int


class TimeoutNow(_Message, frozen=True, tag=11):
    """Ask a follower that has the whole log to start an election immediately (thesis §3.10)."""


class ReadIndex(_Message, frozen=True, tag=7):
    """Request a read index from the leader (thesis §6.4)."""

    context: int


class ReadIndexReply(_Message, frozen=True, tag=8):
    """Reply to a ReadIndex.

    All commands that were acknowledged before the request are at or below `index`. `clock_ms` is
    log time.
    """

    context: int
    index: int
    clock_ms: int


class _Request(msgspec.Struct, frozen=True, array_like=True, gc=False, forbid_unknown_fields=True):
    node: int


class TransferLeadership(_Request, frozen=True, tag=1):
    """Transfer leadership to `node`."""


class AddMember(_Request, frozen=True, tag=2):
    """Add `node` as a learner. It is promoted to a voter automatically when it has caught up."""

    address: MemberAddress


class PromoteMember(_Request, frozen=True, tag=3):
    """Promote a learner to a voter."""


class RemoveMember(_Request, frozen=True, tag=4):
    """Remove `node` permanently. Its id is never reused."""


AdminRequest = TransferLeadership | AddMember | PromoteMember | RemoveMember


class Admin(msgspec.Struct, frozen=True, array_like=True, tag=24, gc=False):
    """Forward an administrative request to the leader. The sender chooses `number`."""

    number: int
    request: AdminRequest


class AdminReply(msgspec.Struct, frozen=True, array_like=True, tag=25, gc=False):
    """Reply to an `Admin` message with the same `number`."""

    number: int
    outcome: AdminOutcome
    text: str


class Position(msgspec.Struct, frozen=True, array_like=True, tag=35, gc=False, omit_defaults=True):
    """Report what the sender's data directory contains, so that a rollback can be detected (R36).

    `started_us` is the wall clock time at which the sender's process started, and identifies that
    process. All entries up to `index` are committed, and durable on the sender.
    `max_memory_bytes` and `disk_limit_bytes` are the sender's limits, or 0 if they are unknown.
    """

    since = 8

    started_us: int
    incarnation: int
    index: int
    max_memory_bytes: int = 0
    disk_limit_bytes: int = 0
    is_low_on_disk: bool = False


Message = (
    PreVote
    | PreVoteReply
    | RequestVote
    | RequestVoteReply
    | AppendEntries
    | AppendEntriesReply
    | ReadIndex
    | ReadIndexReply
    | InstallSnapshot
    | InstallSnapshotReply
    | TimeoutNow
)
