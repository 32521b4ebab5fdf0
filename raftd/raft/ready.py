"""The interface between `Raft` and its caller: batches of effects."""

from enum import Enum

import msgspec

from raftd.raft.messages import Entry, InstallSnapshot, Message, Snapshot


class Role(Enum):
    FOLLOWER = "follower"
    PRE_CANDIDATE = "pre-candidate"
    CANDIDATE = "candidate"
    LEADER = "leader"


class HardState(msgspec.Struct, frozen=True):
    """The state that must survive a crash, in addition to the log.

    It is written as one record (R1). Otherwise a crash between two writes could pair a term with
    the vote of another term, and the node could vote twice.

    `voted_for` is 0 if the node has not voted. `uncertain` marks an uncertain log tail (see
    `election.py`).
    """

    term: int = 0
    voted_for: int = 0
    uncertain: bool = False


class Persist(msgspec.Struct, frozen=True):
    """A write that follows all writes with lower numbers. `hard_state` is None if it is unchanged.

    If the first entry's index was already written, the log is overwritten from that index onward.
    """

    number: int
    hard_state: HardState | None
    entries: list[Entry]


class ReadState(msgspec.Struct, frozen=True):
    """A confirmed read, which may be served when `index` is applied. `clock_ms` is log time."""

    context: int
    index: int
    clock_ms: int


class Base(msgspec.Struct, frozen=True):
    """The last entry in a snapshot and its log time. All zero if there is no snapshot."""

    index: int = 0
    term: int = 0
    time_ms: int = 0


NO_BASE = Base()


class EntriesFetch(msgspec.Struct, frozen=True):
    """A request to read entries from disk, starting at `first`.

    `peer` is the follower that needs them, or this node if it must apply them. The caller passes
    the result to `raft.entries_fetched`.
    """

    peer: int
    first: int


class ChunkFetch(msgspec.Struct, frozen=True):
    """A request to read a snapshot chunk from disk for a follower.

    The caller passes the result to `raft.replication.chunk_fetched`.
    """

    peer: int
    snapshot: Snapshot
    offset: int


class RoleChange(msgspec.Struct, frozen=True):
    """A role or leader change and its reason. `leader` is 0 if unknown."""

    role: Role
    term: int
    leader: int
    reason: str


class Ready(msgspec.Struct):
    """The effects that the caller must carry out.

    1. Send the messages in `send_now`.
    2. Write `persist`. When it is durable, call `raft.persisted(number)`.
    3. When write number `after` is durable, send `send_after_persist`. 0 means immediately.
    4. Apply the entries in `apply` in order, and serve `reads`. Neither has to wait for step 2.
    5. Before the next `ready()`, call `raft.applied` with the last applied index. The caller may
       apply just a prefix of `apply`. If `apply` was not empty, the next `ready()` may return more.
    6. Read `fetches` from disk at any time. No other step depends on them.
    7. Store the snapshot `chunks`, given as (sender, message) pairs, and call `raft.chunk_stored`
       with the stored size. When the snapshot is complete and verified, call
       `raft.begin_installation`. When its state is loaded and the file is durable, call
       `raft.installed`.
    """

    send_now: list[tuple[int, Message]] = []
    persist: Persist | None = None
    send_after_persist: list[tuple[int, Message]] = []
    after: int = 0
    apply: list[Entry] = []
    reads: list[ReadState] = []
    changes: list[RoleChange] = []
    fetches: list[EntriesFetch | ChunkFetch] = []
    chunks: list[tuple[int, InstallSnapshot]] = []
