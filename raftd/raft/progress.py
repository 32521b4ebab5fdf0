"""Replication progress of one follower, and flow control.

    PROBE ──────── entries acknowledged ───────▶ REPLICATE
      ▲ │                                          │  ▲
      │ └─ required entries are only in a snapshot ┤  │
      │                                            ▼  │
      │                                       SNAPSHOT
      │                                            │  └─ follower can resume from the log
      └── refusal, lost connection, restart ───────┘

In PROBE, the leader sends one message at a time to find the last common entry, and repeats the
probe with each heartbeat. In REPLICATE, it pipelines messages, limited by count and total size. In
SNAPSHOT, it sends chunks of the newest snapshot, a few at a time. If the transfer makes no progress
for an election timeout, the leader asks the follower where to resume, and resends chunks only if
the next reply shows no progress either.

A follower whose disk is full stays in PROBE, and is offered each snapshot that is ahead of its log.
A follower whose state has diverged stays in SNAPSHOT until it reports that it has been rebuilt.
"""

from collections import deque
from enum import Enum

from raftd.common.limits import SNAPSHOT_CHUNKS_IN_FLIGHT, Limits
from raftd.raft.messages import Entry, Snapshot
from raftd.raft.ready import ChunkFetch, EntriesFetch


class ReplicationState(Enum):
    PROBE = "probe"
    REPLICATE = "replicate"
    SNAPSHOT = "snapshot"


_PROBE, _REPLICATE, _SNAPSHOT = ReplicationState  # avoids slow enum lookups


class SnapshotTransfer:
    """The transfer of a snapshot to one follower."""

    def __init__(self, snapshot: Snapshot, chunk_bytes: int) -> None:
        self.snapshot = snapshot
        self._window_bytes = SNAPSHOT_CHUNKS_IN_FLIGHT * chunk_bytes
        #: Number of bytes that the follower has; None before its first reply.
        self.stored_bytes: int | None = None
        self.is_offset_requested = False
        #: Whether the follower has not reported its position for an election timeout.
        self.is_stalled = False
        self._has_progressed = True
        self._reported_bytes = 0  # the last value of `stored_bytes` other than None
        self._next_offset = 0
        self._reading: ChunkFetch | None = None

    def reset(self) -> None:
        """Resume at the follower's position, because the chunks in flight are lost."""
        self._next_offset = 0
        self._request_offset()

    def _request_offset(self) -> None:
        self.stored_bytes = None
        self.is_offset_requested = False
        self._reading = None

    def detect_loss(self) -> None:
        """Ask the follower for its position if it has made no progress since the last call."""
        if not self._has_progressed:
            self.is_stalled = self.stored_bytes is None
            self._request_offset()
        self._has_progressed = False

    def acknowledged(self, stored_bytes: int) -> None:
        """Record how many bytes the follower has stored. A restart can reduce this number."""
        self._has_progressed = self._has_progressed or stored_bytes != self.stored_bytes
        if self._are_chunks_lost(stored_bytes):
            self._next_offset = stored_bytes
        self.stored_bytes = self._reported_bytes = stored_bytes
        self.is_stalled = False
        self._next_offset = max(self._next_offset, stored_bytes)

    def _are_chunks_lost(self, stored_bytes: int) -> bool:
        """Return whether a reply shows a loss. Slow chunks are acknowledged before the request."""
        if self.stored_bytes is None:
            return stored_bytes <= self._reported_bytes
        return stored_bytes < self.stored_bytes

    def next_fetch(self, peer: int) -> ChunkFetch | None:
        """Return the next chunk to read, or None if none may be read now."""
        if (
            self.stored_bytes is None
            or self._reading is not None
            or self._next_offset >= self.snapshot.size_bytes
        ):
            return None
        if self._next_offset - self.stored_bytes >= self._window_bytes:
            return None
        self._reading = ChunkFetch(peer, self.snapshot, self._next_offset)
        return self._reading

    def fetched(self, fetch: ChunkFetch, size_bytes: int) -> bool:
        """Record that a chunk was read. Return whether it should be sent."""
        if fetch is not self._reading:
            return False
        self._reading = None
        is_next = fetch.offset == self._next_offset
        if is_next:
            self._next_offset += size_bytes
        return is_next


class Progress:
    """The replication progress of a follower.

    `match_index` is always less than `next_index`, and never decreases unless the term or the
    follower's incarnation changes (R12). Otherwise a delayed reply would make the leader resend
    entries that the follower has, or send it a snapshot that it does not need.
    """

    def __init__(self, next_index: int, limits: Limits) -> None:
        self._limits = limits
        self.state = _PROBE
        self.match_index = 0
        self.next_index = next_index
        #: The latest incarnation of the follower that has replied (0 if none has), and the leader's
        #: last log index when that incarnation first replied.
        self.incarnation = 0
        self.first_contact_index = 0
        #: A new peer counts as recently active. Otherwise a new leader would step down immediately
        #: (R7).
        self.recently_active = True
        self.last_active_tick: int | None = None
        self.is_low_on_disk = False
        #: Whether the follower refuses entries for lack of disk space (R37).
        self.is_full = False
        #: Whether the follower needs a snapshot because its state has diverged (R38).
        self.has_diverged = False
        #: The latest read round that the follower has confirmed.
        self.read_round = 0
        #: Whether to send an AppendEntries even without entries: a heartbeat, a new commit index or
        #: a read round.
        self.is_message_due = True
        #: The commit index in the last AppendEntries.
        self.sent_commit_index = 0
        #: The pending disk read for this follower, and the entries already read.
        self.fetching: EntriesFetch | None = None
        self.fetched: tuple[Entry, ...] = ()
        self.transfer: SnapshotTransfer | None = None
        self._probe_sent = False
        self._in_flight: deque[tuple[int, int]] = deque()  # (last index, bytes)
        self._bytes_in_flight = 0

    @property
    def messages_in_flight(self) -> int:
        """The number of unacknowledged AppendEntries."""
        return len(self._in_flight)

    @property
    def is_snapshot_refused(self) -> bool:
        """Whether the follower has no room for the snapshot that it is offered."""
        return self.is_full and self.transfer is not None and self.transfer.is_stalled

    @property
    def can_send(self) -> bool:
        """Whether entries may be sent now."""
        if self.state is not _REPLICATE:
            return self.state is _PROBE and not self._probe_sent
        return (
            len(self._in_flight) < self._limits.window_messages
            and self._bytes_in_flight < self._limits.window_bytes
        )

    def sent(self, last_index: int, size_bytes: int) -> None:
        """Record that entries up to `last_index` were sent."""
        if self.state is _PROBE:
            self._probe_sent = True
            return
        self.next_index = last_index + 1
        self._in_flight.append((last_index, size_bytes))
        self._bytes_in_flight += size_bytes

    def probe(self, next_index: int) -> None:
        """Search for the last common entry, starting at `next_index`."""
        self.state = _PROBE
        self.next_index = max(next_index, self.match_index + 1)
        self._clear()

    def _clear(self) -> None:
        self._probe_sent = False
        self._in_flight.clear()
        self._bytes_in_flight = 0
        self.fetching = None
        self.fetched = ()
        self.transfer = None

    def send_snapshot(self, snapshot: Snapshot) -> SnapshotTransfer:
        """Start sending a snapshot, because entries cannot bring the follower up to date."""
        self.state = _SNAPSHOT
        self._clear()
        self.transfer = SnapshotTransfer(snapshot, self._limits.snapshot_chunk_bytes)
        self.next_index = max(snapshot.index, self.match_index) + 1
        return self.transfer

    def link_changed(self) -> None:
        """Handle a new or lost connection: messages in flight may be lost."""
        if self.transfer is not None:
            self.transfer.reset()
        else:
            self.probe(self.match_index + 1 if self.match_index else self.next_index)
            # Probe with a heartbeat. Until then, the follower counts no long message as contact.
            self._probe_sent = True

    def decrease_next(self, next_index: int) -> None:
        """Probe at the follower's hint, `next_index`, if it is below the current next index.

        Other hints are ignored until the next heartbeat. Otherwise two nodes could exchange
        requests and refusals in a tight loop.
        """
        if next_index < self.next_index:
            self.probe(next_index)

    def acknowledged(self, index: int, first_index: int) -> bool:
        """Record that the follower's log is durable up to `index`.

        Return whether `match_index` advanced. Any acknowledgement ends the PROBE state, even if the
        follower was already up to date (R33); otherwise it would stay limited to one message at a
        time. A snapshot transfer ends when the follower has all entries before `first_index`, the
        start of the leader's log (R30).
        """
        has_advanced = index > self.match_index
        if has_advanced:
            self.match_index = index
        if self.state is _PROBE or (
            self.state is _SNAPSHOT
            and self.match_index + 1 >= first_index
            and not self.has_diverged
        ):
            self._clear()
            self.state = _REPLICATE
            self.next_index = self.match_index + 1
        elif self.next_index <= self.match_index:
            self.next_index = self.match_index + 1
        while self._in_flight and self._in_flight[0][0] <= index:
            self._bytes_in_flight -= self._in_flight.popleft()[1]
        return has_advanced

    def is_new_refusal(self, refused_index: int) -> bool:
        """Return whether a refusal at `refused_index` is current rather than stale (R12)."""
        if self.state is _PROBE:
            return refused_index == self.next_index - 1
        return self.state is _REPLICATE and refused_index > self.match_index

    def restarted(self, incarnation: int, last_index: int) -> None:
        """Reset the progress for a new incarnation. Earlier acknowledgements no longer count."""
        self.incarnation = incarnation
        self.first_contact_index = last_index
        self.match_index = 0
        self.probe(self.next_index)
