"""The data for a follower that is too far behind for the entries in the leader's memory.

The leader reads older entries, or the chunks of a snapshot, from its disk. The follower keeps its
own state until the new one is complete, so a failed transfer loses nothing:

    chunks received ──▶ complete, durable, verified ──▶ loaded in parts ──▶ installed

A follower remains responsive while it loads a snapshot, so a three-node cluster keeps its leader
even if the third node is down.
"""

from collections.abc import Callable, Iterator
from functools import partial

from raftd.common.errors import ADVICE, CorruptionError
from raftd.raft.messages import InstallSnapshot, Snapshot
from raftd.raft.ready import ChunkFetch, EntriesFetch
from raftd.server.jobs.machine import StateMachine
from raftd.server.jobs.snapshot.read import Loader
from raftd.server.node.state import NodeState
from raftd.server.storage.snapshots import Meta

#: Seconds before a follower's entries are read again after an error.
_FETCH_RETRY_S = 0.5


class Transfers:
    """Both sides of a transfer. `on_installed` receives the state of each installed snapshot."""

    def __init__(
        self, node: NodeState, on_installed: Callable[[Snapshot, Meta, StateMachine], None]
    ) -> None:
        self._node = node
        self._raft = node.raft
        self._store = node.store
        self._incoming = node.store.incoming
        self._clock = node.environment.clock
        self._run_guarded = node.run_guarded
        self._on_installed = on_installed

    def fetch(self, fetch: EntriesFetch | ChunkFetch) -> None:
        """Read evicted entries, or a snapshot chunk for a follower."""
        if isinstance(fetch, EntriesFetch):
            on_read = partial(self._run_guarded, self._raft.entries_fetched, fetch)
            on_error = partial(self._run_guarded, self._fetch_failed, fetch)
            self._store.fetch_entries(fetch.first, on_read, on_error)
        else:
            on_read = partial(self._run_guarded, self._chunk_read, fetch)
            self._store.snapshots.fetch(fetch.snapshot, fetch.offset, on_read)

    def _fetch_failed(self, fetch: EntriesFetch, damage: str) -> None:
        if damage and fetch.first > self._raft.log.applied_index:
            raise CorruptionError(damage, ADVICE)  # the state in memory lacks this entry
        self._clock.callLater(
            _FETCH_RETRY_S, self._run_guarded, self._raft.entries_fetched, fetch, []
        )

    def _chunk_read(self, fetch: ChunkFetch, data: bytes) -> None:
        if self._raft.replication is not None:
            self._raft.replication.chunk_fetched(fetch, data)

    def receive(self, sender: int, chunk: InstallSnapshot) -> None:
        """Store a chunk of the leader's snapshot."""
        on_stored = partial(self._run_guarded, self._chunk_stored, sender, chunk.snapshot)
        self._incoming.store_chunk(chunk.snapshot, chunk.offset, chunk.data, on_stored)

    def _chunk_stored(self, sender: int, snapshot: Snapshot, stored_bytes: int) -> None:
        self._raft.chunk_stored(sender, snapshot, stored_bytes)
        if self._incoming.is_complete(snapshot):
            self._incoming.verify(
                partial(self._run_guarded, self._snapshot_verified, sender, snapshot)
            )

    def _snapshot_verified(self, sender: int, snapshot: Snapshot, meta: Meta | None) -> None:
        cluster_id, log = self._store.identity.cluster_id, self._raft.log
        is_applying = log.applied_index < log.commit_index and not self._raft.diverged_index
        if meta is None:
            self._node.note(
                f"the snapshot received from node {sender} is corrupted; requesting it again"
            )
        elif meta.cluster != self._node.config.cluster or (
            cluster_id and meta.configuration.cluster_id != cluster_id
        ):
            self._node.note(
                f"ignored a snapshot from node {sender}: wrong cluster {meta.cluster!r}"
            )
        elif self._store.bodies.damaged and is_applying:
            pass  # the entries may have the missing bodies, and the leader repeats its offer
        elif self._raft.begin_installation(snapshot):
            self._node.note(f"loading snapshot at index {snapshot.index} from node {sender}")
            loader = Loader(StateMachine(self._node.config.costs), self._node.config.level)
            self._load(sender, snapshot, meta, loader, self._incoming.pieces())

    def _load(
        self, sender: int, snapshot: Snapshot, meta: Meta, loader: Loader, pieces: Iterator[bytes]
    ) -> None:
        """Load one piece of the snapshot per reactor iteration, then install the snapshot."""
        piece = next(pieces, None)
        if piece is not None:
            loader.feed(piece)
            self._clock.callLater(
                0, self._run_guarded, self._load, sender, snapshot, meta, loader, pieces
            )
            return
        machine = loader.finish()
        self._store.install(
            snapshot,
            meta,
            partial(self._run_guarded, self._on_installed, snapshot, meta, machine),
            keeps_log=self._raft.has_last_entry(snapshot),
            sender=sender,
        )
