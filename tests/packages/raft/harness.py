"""Raft instances without a node. Each message and write waits until the test continues."""

from collections import deque
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from random import Random

import pytest

from raftd.common.limits import LIMITS, Limits
from raftd.raft.admin_results import AdminOutcome, AdminRefused
from raftd.raft.core import Raft
from raftd.raft.log import Log
from raftd.raft.messages import (
    AppendEntries,
    Configuration,
    Entry,
    EntryKind,
    InstallSnapshot,
    Message,
    PreVoteReply,
    RequestVoteReply,
    Snapshot,
)
from raftd.raft.ready import (
    NO_BASE,
    Base,
    ChunkFetch,
    EntriesFetch,
    HardState,
    Persist,
    ReadState,
    Role,
)
from raftd.raft.state import RaftConfig

T = 25  # election ticks
HEARTBEAT = 5
WALL_MS = 1_700_000_000_000


@contextmanager
def expect_refusal(outcome: AdminOutcome) -> Iterator[None]:
    """Expect that the body raises Refused with this outcome."""
    with pytest.raises(AdminRefused) as raised:
        yield
    assert raised.value.result.outcome is outcome


def entries(*terms: int, first: int = 1) -> list[Entry]:
    """Return a log with these terms, as in the figures of the paper."""
    return [
        Entry(term, first + place, WALL_MS, EntryKind.BATCH, b"")
        for place, term in enumerate(terms)
    ]


def terms(raft: Raft) -> list[int]:
    return [entry.term for entry in raft.log.slice(raft.log.offset + 1, raft.log.last_index)]


class Disk:
    """The durable data of a node, which survives a restart."""

    def __init__(
        self, log: Iterable[Entry] = (), hard_state: HardState = HardState(), base: Base = NO_BASE
    ) -> None:
        self.hard_state = hard_state
        self.entries = list(log)
        self.base = base  # last entry of the snapshot

    def write(self, persist: Persist) -> None:
        if persist.hard_state is not None:
            self.hard_state = persist.hard_state
        if persist.entries:
            first = persist.entries[0].index
            self.entries = [
                entry for entry in self.entries if entry.index < first
            ] + persist.entries


SNAPSHOT_BYTES = 3 * LIMITS.snapshot_chunk_bytes + 5


def snapshot_of(base: Base) -> Snapshot:
    return Snapshot(base.index, base.term, SNAPSHOT_BYTES, 1)


class Peer:
    """A Raft instance with its disk. `stalled` delays its writes."""

    def __init__(
        self,
        node: int,
        voters: Iterable[int],
        disk: Disk,
        incarnation: int,
        limits: Limits = LIMITS,
    ) -> None:
        self.disk = disk
        self.node = node
        self.stalled = False
        # Configuration in snapshots of the leader.
        self.configuration = Configuration(b"", tuple(voters))
        self.loads_slowly = False
        self.incarnation = incarnation
        self.writes: deque[Persist] = deque()
        self.waiting_messages: deque[tuple[int, list[tuple[int, Message]]]] = deque()
        self.applied: list[Entry] = []
        self.reads: list[ReadState] = []
        self.reasons: list[str] = []
        self.raft = Raft(
            RaftConfig(node, T, HEARTBEAT, limits),
            Configuration(b"", tuple(voters)),
            Log(disk.entries, disk.base, memory_bytes=limits.log_memory_bytes),
            disk.hard_state,
            incarnation,
            Random(node),
        )
        self.raft.snapshot = snapshot_of(disk.base) if disk.base.index else None
        self.stored_bytes = 0  # received bytes of the leader's snapshot
        self.raft.set_time(0, WALL_MS)

    def pump(self) -> list[tuple[int, Message]]:
        """Carry out the effects of `ready()`, and return the messages that may be sent."""
        leaving: list[tuple[int, Message]] = []
        progressed = True
        while progressed:
            ready = self.raft.ready()
            progressed = bool(ready.apply or ready.fetches or ready.chunks)
            self.applied += ready.apply
            if ready.apply:
                self.raft.applied(ready.apply[-1].index)
            for fetch in ready.fetches:
                if type(fetch) is EntriesFetch:
                    self.raft.entries_fetched(
                        fetch, [entry for entry in self.disk.entries if entry.index >= fetch.first]
                    )
                elif type(fetch) is ChunkFetch:
                    size = min(
                        LIMITS.snapshot_chunk_bytes, fetch.snapshot.size_bytes - fetch.offset
                    )
                    self.raft.replication.chunk_fetched(fetch, bytes(size))
            for sender, chunk in ready.chunks:
                self.store_chunk(sender, chunk)
            leaving += ready.send_now
            if ready.persist is not None:
                self.writes.append(ready.persist)
                progressed = True
            if ready.send_after_persist:
                self.waiting_messages.append((ready.after, ready.send_after_persist))
            self.reads += ready.reads
            self.reasons += [change.reason for change in ready.changes]
            while self.writes and not self.stalled:
                persist = self.writes.popleft()
                self.disk.write(persist)
                self.raft.persisted(persist.number)
                progressed = True
            pending = self.writes[0].number if self.writes else None
            while self.waiting_messages and (
                pending is None or self.waiting_messages[0][0] < pending
            ):
                leaving += self.waiting_messages.popleft()[1]
        return leaving

    def compact(self, index: int) -> None:
        """Take a snapshot of the state at `index` and delete the log up to there."""
        self.disk.base = Base(
            index, self.raft.log.term_at(index) or 0, self.raft.log.entry(index).time_ms
        )
        self.disk.entries = [entry for entry in self.disk.entries if entry.index > index]
        self.raft.compacted(snapshot_of(self.disk.base), index)

    def store_chunk(self, sender: int, chunk: InstallSnapshot) -> None:
        if chunk.offset == self.stored_bytes:
            self.stored_bytes += len(chunk.data)
        self.raft.chunk_stored(sender, chunk.snapshot, self.stored_bytes)
        if self.stored_bytes == chunk.snapshot.size_bytes and self.raft.begin_installation(
            chunk.snapshot
        ):
            self.stored_bytes = 0
            if not self.loads_slowly:
                self.install(chunk.snapshot)

    def install(self, snapshot: Snapshot) -> None:
        self.disk.base = Base(snapshot.index, snapshot.term, WALL_MS)
        self.disk.entries = []
        self.raft.installed(snapshot, self.disk.base, self.configuration)


class Cluster:
    """Peers and the messages between them, which are delivered in order unless a link is cut."""

    def __init__(
        self,
        voters: Iterable[int] | int,
        logs: dict[int, list[Entry]] | None = None,
        terms: dict[int, int] | None = None,
        limits: Limits = LIMITS,
    ) -> None:
        self.voters = list(range(1, voters + 1)) if isinstance(voters, int) else list(voters)
        self.peers = {
            node: Peer(
                node,
                self.voters,
                Disk((logs or {}).get(node, ()), HardState((terms or {}).get(node, 0))),
                1,
                limits,
            )
            for node in self.voters
        }
        self.cut: set[tuple[int, int]] = set()
        self.dead: set[int] = set()
        self.wire: deque[tuple[int, int, Message]] = deque()
        self.delivered: list[tuple[int, int, Message]] = []
        self.now_ms = 0
        self.filter: Callable[[int, int, Message], bool] = lambda sender, to, message: True

    def __getitem__(self, node: int) -> Raft:
        return self.peers[node].raft

    def collect(self) -> None:
        for node, peer in self.peers.items():
            if node not in self.dead:
                self.wire.extend((node, to, message) for to, message in peer.pump())

    def settle(self) -> None:
        """Deliver all messages, including replies."""
        for _ in range(10_000):
            self.collect()
            if not self.wire:
                return
            for _ in range(len(self.wire)):
                self.deliver()
        raise AssertionError("the cluster does not come to rest")

    def deliver(self) -> None:
        sender, to, message = self.wire.popleft()
        self.delivered.append((sender, to, message))
        if (
            (sender, to) not in self.cut
            and to in self.peers
            and to not in self.dead
            and self.filter(sender, to, message)
        ):
            self[to].step(sender, message)

    def tick(self, count: int = 1, nodes: Iterable[int] | None = None) -> None:
        for _ in range(count):
            self.now_ms += 10
            for node in nodes or self.voters:
                if node not in self.dead:
                    self[node].set_time(self.now_ms, WALL_MS + self.now_ms)
                    self[node].tick()
            self.settle()

    def elect(self, node: int) -> Raft:
        """Make `node` the leader, as if election timeouts had passed."""
        for raft in (peer.raft for peer in self.peers.values()):
            raft.elapsed_ticks = raft.election_ticks
        self[node].election.campaign("requested by the test")
        self.settle()
        if self[node].role is Role.CANDIDATE:  # no voter knows log time, and one has not replied
            self.tick(HEARTBEAT, [node])
        assert self[node].is_leader, f"node {node} is {self[node].role}"
        return self[node]

    def isolate(self, *nodes: int) -> None:
        for node in nodes:
            self.cut |= {(node, other) for other in self.voters} | {
                (other, node) for other in self.voters
            }

    def heal(self) -> None:
        self.cut.clear()
        for peer in self.peers.values():
            for other in self.voters:
                peer.raft.link_changed(other)

    def restart(self, node: int) -> Peer:
        """Restart a node. It keeps only its disk."""
        old = self.peers[node]
        self.peers[node] = Peer(
            node,
            self.voters,
            Disk(old.disk.entries, old.disk.hard_state, old.disk.base),
            old.incarnation + 1,
        )
        self[node].set_time(self.now_ms, WALL_MS + self.now_ms)
        self.dead.discard(node)
        return self.peers[node]

    def put(self, node: int, *data: bytes) -> int:
        index = self[node].propose([(EntryKind.BATCH, item) for item in data])
        self.settle()
        return index

    def leaders(self) -> list[int]:
        return [
            node for node in self.voters if node not in self.dead and self[node].role is Role.LEADER
        ]


def cluster_with_leader(voters: int = 3) -> Cluster:
    """Return a cluster in which node 1 is the leader and all nodes know it."""
    cluster = Cluster(voters)
    cluster.elect(1)
    cluster.put(1, b"first")
    cluster.tick(T // 2)
    return cluster


def create_peer(
    node: int = 1,
    voters: int = 3,
    log: Iterable[Entry] = (),
    term: int = 0,
    incarnation: int = 1,
    uncertain: bool = False,
    base: Base = NO_BASE,
) -> Peer:
    """Return a single Raft instance. The test sends the messages of its peers."""
    return Peer(
        node,
        range(1, voters + 1),
        Disk(list(log), HardState(term, 0, uncertain), base),
        incarnation,
    )


def win_election(peer) -> None:
    """Make `peer` the leader with the vote of node 3."""
    peer.raft.election.campaign("requested by the test")
    peer.pump()
    peer.raft.step(3, PreVoteReply(peer.raft.term + 1, True))
    peer.pump()
    peer.raft.step(3, RequestVoteReply(peer.raft.term, True, False, 0, 0))
    peer.pump()


def append(
    term: int, prev: int = 0, prev_term: int = 0, *, batch=(), commit: int = 0, clock: int = WALL_MS
) -> AppendEntries:
    return AppendEntries(term, prev, prev_term, tuple(batch), commit, clock, 0, 1, 0)


def sent(peer, kind):
    return [message for _, message in peer.pump() if isinstance(message, kind)]
