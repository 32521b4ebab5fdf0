"""Replication from the leader to its followers, using AppendEntries and InstallSnapshot."""

from collections.abc import Iterable, Sequence

from raftd.raft.messages import (
    AppendEntries,
    AppendEntriesReply,
    Entry,
    InstallSnapshot,
    InstallSnapshotReply,
    total_bytes,
)
from raftd.raft.progress import Progress, ReplicationState
from raftd.raft.ready import ChunkFetch, EntriesFetch
from raftd.raft.state import RaftState

_SNAPSHOT = ReplicationState.SNAPSHOT  # avoids a slow enum lookup


class Replication:
    """The replication progress of all followers in one term."""

    def __init__(self, raft: RaftState) -> None:
        self._raft = raft
        self._term = raft.term
        self._log = raft.log
        self._limits = raft.config.limits
        self.progress: dict[int, Progress] = {}
        # Removed peers, with the tick at which the leader stops sending to them.
        self._removed_peers: dict[int, int] = {}
        # Commit index at the previous heartbeat.
        self._previous_commit_index = 0
        self.configuration_changed()

    def configuration_changed(self) -> None:
        """Start replicating to new members.

        Removed peers receive messages for two more election timeouts, so that they learn of their
        removal.
        """
        raft, peers = self._raft, self._raft.peers
        for peer in peers:
            self._removed_peers.pop(peer, None)
            if peer not in self.progress:
                self.progress[peer] = Progress(self._log.last_index + 1, self._limits)
        for peer in self.progress:
            if peer not in peers:
                self._removed_peers.setdefault(peer, raft.tick_count + 2 * raft.election_ticks)

    # -- followers ----------------------------------------------------------------------------

    def is_active(self, peer: int) -> bool:
        """Return whether `peer` has replied within the election timeout."""
        raft, progress = self._raft, self.progress.get(peer)
        return (
            progress is not None
            and progress.last_active_tick is not None
            and raft.tick_count - progress.last_active_tick < raft.election_ticks
        )

    def is_caught_up(self, peer: int) -> bool:
        """Return whether `peer` has all entries that were committed at the previous heartbeat."""
        progress = self.progress.get(peer)
        return progress is not None and 0 < self._previous_commit_index <= progress.match_index

    def heartbeat_sent(self) -> None:
        self._previous_commit_index = self._log.commit_index

    @property
    def min_needed_index(self) -> int:
        """The index after which log entries must be retained for active followers.

        This is the lowest index of the snapshots that are being sent to them, or the last index of
        the log if no snapshot is being sent.
        """
        transfers = [
            progress.transfer.snapshot.index
            for peer, progress in self.progress.items()
            if progress.transfer is not None
            and self.is_active(peer)
            and not progress.is_snapshot_refused
        ]
        return min(transfers, default=self._raft.log.last_index)

    @property
    def min_following_index(self) -> int:
        """The lowest match index of the followers that keep up with the log, or its last index."""
        indexes = [
            progress.match_index
            for peer, progress in self.progress.items()
            if progress.state is ReplicationState.REPLICATE and self.is_active(peer)
        ]
        return min(indexes, default=self._raft.log.last_index)

    # -- sending ------------------------------------------------------------------------------

    def schedule_messages(self, nodes: Iterable[int]) -> None:
        """Send these peers an AppendEntries at the next `replicate`, even without entries."""
        for node in nodes:
            if node in self.progress:
                self.progress[node].is_message_due = True

    def notify_commit(self, nodes: Iterable[int]) -> None:
        """Send the commit index to these peers, unless it has already been sent."""
        for node in nodes:
            progress = self.progress.get(node)
            if progress is not None and progress.sent_commit_index < self._log.commit_index:
                progress.is_message_due = True

    def has_work(self) -> bool:
        """Return whether `replicate` may send or fetch data, as always in a snapshot transfer."""
        log = self._log
        for progress in self.progress.values():
            if (
                progress.is_message_due
                or progress.state is _SNAPSHOT
                or progress.next_index <= log.offset
            ):
                return True
            if (
                progress.next_index <= log.last_index
                and progress.fetching is None
                and progress.can_send
            ):
                return True
        return False

    def replicate(self, read_round: int) -> None:
        """Send each follower as many entries or snapshot chunks as its window allows."""
        log = self._log
        for peer, progress in self.progress.items():
            if progress.state is _SNAPSHOT or progress.next_index <= log.offset:
                self._send_snapshot(peer, progress)
            while progress.next_index <= log.last_index and progress.can_send:
                entries = self._next_entries(peer, progress)
                if not entries:
                    break
                self._append_entries(peer, progress, entries, read_round)
                progress.sent(entries[-1].index, total_bytes(entries))
            if progress.is_message_due:
                self._append_entries(peer, progress, (), read_round)

    def _next_entries(self, peer: int, progress: Progress) -> tuple[Entry, ...]:
        """Return the next entries for `peer`, or an empty tuple while a disk read is pending."""
        first = progress.next_index
        if first > self._log.evicted_index:
            return tuple(
                self._log.bounded_slice(first, self._log.last_index, self._limits.append_bytes)
            )
        entries, progress.fetched = progress.fetched, ()
        if entries and entries[0].index == first:
            return entries
        if progress.fetching is None:
            progress.fetching = EntriesFetch(peer, first)
            self._raft.output.fetches.append(progress.fetching)
        return ()

    def _append_entries(
        self, peer: int, progress: Progress, entries: tuple[Entry, ...], read_round: int
    ) -> None:
        # Heartbeats sent during a snapshot transfer use previous index 0, which matches any log.
        prev = progress.next_index - 1 if progress.state is not _SNAPSHOT else 0
        prev_term = self._log.term_at(prev) if prev else 0
        if prev_term is None:
            raise AssertionError(
                f"entry {prev}, the previous entry for node {peer}, is not in the log"
            )
        progress.is_message_due = False
        commit = progress.sent_commit_index = self._log.commit_index
        clock_ms = self._raft.clock_ms() or 0
        contact = (progress.incarnation, progress.first_contact_index)
        self._raft.send(
            peer,
            AppendEntries(
                self._term, prev, prev_term, entries, commit, clock_ms, read_round, *contact
            ),
        )

    def _send_snapshot(self, peer: int, progress: Progress) -> None:
        snapshot = self._raft.snapshot
        if snapshot is None:
            raise AssertionError(
                f"entry {progress.next_index} for node {peer} is not in the log or a snapshot"
            )
        transfer = progress.transfer
        # Restart the transfer if the entries that follow its snapshot have been purged.
        if (
            transfer is None
            or transfer.snapshot.index < self._log.offset
            or (progress.is_snapshot_refused and transfer.snapshot != snapshot)
        ):
            transfer = progress.send_snapshot(snapshot)
        if self._raft.diverged_index:
            return  # R38: the snapshot may contain the diverged state
        if not transfer.is_offset_requested:
            transfer.is_offset_requested = True
            self._raft.send(peer, InstallSnapshot(self._term, transfer.snapshot, 0, b""))
        elif (fetch := transfer.next_fetch(peer)) is not None:
            self._raft.output.fetches.append(fetch)

    # -- replies ------------------------------------------------------------------------------

    def link_changed(self, peer: int) -> None:
        """Handle a new or lost connection to `peer`: messages in flight may be lost."""
        progress = self.progress.get(peer)
        if progress is not None:
            progress.link_changed()
            progress.is_message_due = True

    def reply_received(self, sender: int, incarnation: int) -> Progress | None:
        """Record a reply and return the sender's progress, or None if the reply is stale."""
        progress = self.progress.get(sender)
        if progress is None or incarnation < progress.incarnation:
            return None
        if incarnation > progress.incarnation:
            progress.restarted(incarnation, self._log.last_index)
        progress.recently_active = True
        progress.last_active_tick = self._raft.tick_count
        return progress

    def partial_message_received(self, sender: int) -> None:
        """Count a follower as active while its replies wait behind its own long message (R7)."""
        if (progress := self.progress.get(sender)) is not None:
            self.reply_received(sender, progress.incarnation)

    def append_reply_received(self, progress: Progress, message: AppendEntriesReply) -> bool:
        """Handle an AppendEntriesReply. Return whether the follower's match_index advanced."""
        log = self._log
        if message.read_round > progress.read_round:
            progress.read_round = message.read_round
        progress.is_low_on_disk = message.is_low_on_disk
        if message.success:
            progress.is_full = False
            return message.index <= log.last_index and progress.acknowledged(
                message.index, log.offset + 1
            )
        progress.is_full = (
            message.is_low_on_disk
            and message.hint_index == message.index
            and message.hint_term == (log.term_at(message.index) or 0)
        )
        if progress.is_new_refusal(message.index):
            snapshot = self._raft.snapshot
            if progress.is_full and snapshot is not None and snapshot.index > message.index:
                progress.send_snapshot(snapshot)  # it can be much smaller than the entries
                return False
            is_purged = message.hint_index < log.offset or message.hint_term < log.offset_term
            if is_purged and progress.match_index < log.offset:  # otherwise the refusal is stale
                progress.next_index = log.offset  # the missing entries are only in the snapshot
            else:
                progress.decrease_next(
                    log.find_conflict_by_term(message.hint_term, message.hint_index) + 1
                )
        return False

    def snapshot_reply_received(self, progress: Progress, message: InstallSnapshotReply) -> None:
        """Record how much of the snapshot the follower has."""
        transfer = progress.transfer
        if (
            transfer is not None
            and message.index == transfer.snapshot.index
            and 0 <= message.stored_bytes <= transfer.snapshot.size_bytes
        ):
            transfer.acknowledged(message.stored_bytes)

    def divergence_reported(self, peer: int, index: int) -> None:
        """Send `peer` a snapshot after entry `index`, if there is one. 0 ends the request (R38)."""
        progress, snapshot = self.progress.get(peer), self._raft.snapshot
        if progress is None:
            return
        progress.has_diverged = index > 0
        is_sending = progress.transfer is not None and progress.transfer.snapshot.index > index
        if snapshot is not None and 0 < index < snapshot.index and not is_sending:
            progress.send_snapshot(snapshot)

    def take_active_peers(self) -> set[int]:
        """Return the peers that have replied since the last call.

        Also reset stalled snapshot transfers, and delete removed peers whose grace period has
        expired.
        """
        tick = self._raft.tick_count
        for peer in [peer for peer, until in self._removed_peers.items() if tick >= until]:
            del self._removed_peers[peer], self.progress[peer]
        active = {peer for peer, progress in self.progress.items() if progress.recently_active}
        for progress in self.progress.values():
            progress.recently_active = False
            if progress.transfer is not None:
                progress.transfer.detect_loss()
        return active

    # -- data from the disk -------------------------------------------------------------------

    def entries_fetched(self, fetch: EntriesFetch, entries: Sequence[Entry]) -> None:
        """Handle entries that were read from disk for a follower."""
        progress = self.progress.get(fetch.peer)
        if progress is None or progress.fetching is not fetch:
            return
        progress.fetching = None
        progress.fetched = tuple(self._log.select_current(fetch.first, entries))

    def chunk_fetched(self, fetch: ChunkFetch, data: bytes) -> None:
        """Send a chunk of a snapshot that was read for a follower.

        If `data` is empty, the chunk cannot be sent now. The transfer then continues with a newer
        snapshot, or asks again when it has stalled.
        """
        progress, newest = self.progress.get(fetch.peer), self._raft.snapshot
        if progress is None or progress.transfer is None:
            return
        if not data:
            if newest is not None and progress.transfer.snapshot == fetch.snapshot != newest:
                progress.send_snapshot(newest)
        elif progress.transfer.fetched(fetch, len(data)):
            self._raft.send(
                fetch.peer, InstallSnapshot(self._term, fetch.snapshot, fetch.offset, data)
            )
