"""A node's data directory: locking, recovery and group commit.

A separate thread performs one write at a time. Data that arrives during a write is collected and
written with a single write and fdatasync. Data is known to be durable only once its callback runs.

Regular updates of the vote file, for which nothing waits, run in a second thread beside the log's
writes (`record`). An operation that needs the vote file itself waits for such an update.
"""

from collections import deque
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from random import Random
from typing import NamedTuple

from msgspec.structs import replace

from raftd.common.clock import Clock, DelayedCall
from raftd.common.histogram import LATENCIES, Histogram
from raftd.common.limits import LIMITS, Limits
from raftd.common.note import Note
from raftd.common.slots import Slotted
from raftd.raft.messages import ENTRY_OVERHEAD_BYTES, Entry, Snapshot, total_bytes
from raftd.raft.ready import NO_BASE, Base, Persist
from raftd.server.storage.bodies import BodyFiles
from raftd.server.storage.consistency import (
    describe_removed_tail,
    describe_unknown_end,
    find_voters,
    recover_log,
)
from raftd.server.storage.directory_owner import (
    check_never_voted,
    check_owner,
    check_snapshot,
    find_copies,
    has_been_opened,
)
from raftd.server.storage.disk_worker import Worker, run_operation
from raftd.server.storage.diverged_copy import keep_copy
from raftd.server.storage.file_check import FileCheck, describe_damage
from raftd.server.storage.filesystem import FileSystem
from raftd.server.storage.incoming_snapshot import IncomingSnapshot
from raftd.server.storage.log import SCARCE_BYTES, Segment, SegmentedLog
from raftd.server.storage.recovered_log import RecoveredLog
from raftd.server.storage.segment_format import new_id
from raftd.server.storage.snapshots import Meta, Snapshots, SnapshotWriter, find_newest
from raftd.server.storage.vote import Identity, VoteFile

#: Maximum size of a write that may run in the reactor thread. Handing such a write to another
#: thread costs more CPU time than performing it. Larger writes always run in the writer thread, so
#: the reactor can keep reading commands.
SMALL_WRITE_BYTES = 64 << 10
#: Number of free space measurements per log segment written.
_MEASUREMENTS_PER_SEGMENT = 16
#: With less free space, it is measured after each write.
_MEASURED_FREE_BYTES = 128 << 20
#: Time in milliseconds after which an idle log is sealed. A seal distinguishes damage in the last
#: batch from a torn write.
SEAL_IDLE_MS = 50
#: Time in milliseconds after a batch within which the vote file records the end of the log. A log
#: that ends before the recorded position has lost data, however much it resembles a torn write.
RECORD_END_MS = 1_000

Done = Callable[[], None]


class Opened(NamedTuple):
    """An opened data directory.

    `base` is the last entry of the snapshot. `entries` are the newest entries after it, about
    `limits.log_memory_bytes`; `fetch_entries` reads the others. `notes` are log messages about the
    recovery. `term_starts` describes all entries on disk, with one (first index, term) pair per
    term. `config_entries` are all CONFIG entries after `base`.
    """

    identity: Identity
    base: Base
    entries: list[Entry]
    notes: list[Note]
    term_starts: list[tuple[int, int]]
    config_entries: list[Entry]


class Store(metaclass=Slotted):
    """The data directory. Call `open` once, then `persist` and `update_identity`, then `close`.

    `fail` is called with the first OSError and must terminate the process. No further callbacks run
    after that.
    """

    def __init__(
        self,
        fs: FileSystem,
        directory: str,
        owner: Identity,
        random: Random,
        worker: Worker,
        reader: Worker,
        snapshot_writer: SnapshotWriter,
        clock: Clock,
        fail: Callable[[BaseException], None],
        limits: Limits = LIMITS,
        body_reader: Worker | None = None,
        recorder: Worker | None = None,
    ) -> None:
        """Create a store for the data directory `directory`.

        `worker` writes the log. `reader` runs background disk operations, such as reading
        snapshots, so that they do not delay replies. `body_reader` reads the bodies for replies,
        and `recorder` writes the vote file for `record`; the default for both is `reader`.
        """
        self.directory = directory
        snap, chunk_bytes = f"{directory}/snap", limits.snapshot_chunk_bytes
        bodies = BodyFiles(fs, f"{directory}/bodies", random, reader, body_reader or reader, fail)
        self.bodies = bodies
        #: The problems of the snapshots and segments that were found damaged. The owner of the
        #: store removes them, and replaces the files by taking a snapshot.
        self.new_damage: list[str] = []
        self.snapshots = Snapshots(
            fs, snap, bodies, snapshot_writer, reader, fail, self.new_damage.append, chunk_bytes
        )
        self.incoming = IncomingSnapshot(fs, snap, bodies, reader, fail, chunk_bytes)
        #: The latest identity, possibly not yet written. Holds the expected owner until `open`.
        self.identity = owner
        #: The index and term of a committed entry, which are recorded with the end of the log.
        self.committed = (0, 0)
        #: Number of batches since startup. Each is one write and one fdatasync.
        self.batches_written = 0
        #: Duration of these writes, in seconds.
        self.write_s = Histogram(LATENCIES)
        #: Last measured number of free bytes on the disk.
        self.free_bytes = 0
        self._fs = fs
        self._random = random
        self._worker = worker
        self._reader = reader
        self._recorder = recorder or reader
        self._clock = clock
        self._fail = fail
        self._append_bytes = limits.append_bytes
        self._vote = VoteFile(fs, directory)
        self._log = SegmentedLog(fs, f"{directory}/log", self._new_id, limits)
        self._entries: list[Entry] = []
        self._is_identity_changed = False
        self._waiting: list[Done] = []
        # Operations to run between writes: (prepare function, callback).
        self._exclusive_operations: deque[tuple[Callable[[], Callable[[], None]], Done]] = deque()
        self._is_busy = False
        self._is_record_due = self._is_recording = False
        self._is_closed = False
        self._on_closed: Done | None = None
        # Bytes written since the last measurement of free space.
        self._unmeasured_bytes = 0
        self._is_last_batch_sealed = True
        self._last_batch_s = 0.0
        self._seal_call: DelayedCall | None = None
        self._record_call: DelayedCall | None = None
        # The numbers of the damaged segments, including those that have been purged since.
        self._damaged_segments: set[int] = set()

    def _new_id(self) -> bytes:
        return new_id(self._random)

    # -- opening ------------------------------------------------------------------------------

    def open(self) -> Opened:
        """Lock, recover and repair the data directory.

        Raises OSError or StorageError; in the latter case, no data has been changed. A sole voter
        discards an uncertain log tail and starts anyway, because no other node has a copy.
        """
        self._fs.make_directory(self.directory)
        was_opened = has_been_opened(self._fs, self.directory)
        self._fs.lock(f"{self.directory}/lock")
        try:
            identity = self._vote.read()
            opened = self._create(was_opened) if identity is None else self._recover(identity)
            if self._fs.make_private(self.directory):
                text = f"{self.directory} was accessible to other users; restricted it to the owner"
                opened.notes.append(Note(text, is_warning=True))
            self._update_free_bytes()
            return opened
        except BaseException:
            self._fs.unlock(f"{self.directory}/lock")
            raise

    def _create(self, was_opened: bool) -> Opened:
        check_never_voted(self._fs, self.directory, was_opened)
        self.identity = replace(self.identity, incarnation=1, directory_id=self._new_id())
        self._vote.write(self.identity)
        self._fs.sync_directory(self.directory)
        self.snapshots.clean()
        self._fs.make_directory(f"{self.directory}/log")
        note = Note(f"created data directory {self.directory}")
        return Opened(self.identity, NO_BASE, [], [note], [], [])

    def _recover(self, identity: Identity) -> Opened:
        check_owner(self.directory, identity, self.identity)
        found = find_newest(self._fs, self.snapshots.directory)
        meta, base = found.meta, found.base
        if found.snapshot is not None and meta is not None:
            check_snapshot(self.directory, meta, identity)
            self.snapshots.add(found.snapshot, meta)
        recovered = recover_log(self._fs, self.directory, identity, found, self._log)
        is_only_voter = find_voters(identity, meta, recovered.config_entries) == {identity.node}
        text = (
            f"read {max(0, recovered.last_index - base.index)} log entries "
            f"({recovered.size_bytes} bytes in {recovered.segments} segments), "
            f"term {identity.term}, from {self.directory}"
        )
        notes = [Note(text)]
        if base.index:
            notes.append(Note(f"found a snapshot of the state at entry {base.index}"))
        if found.damage is not None:
            notes.append(Note(f"{found.damage.problem}; read its entries from the log", True))
        self._vote.repair(identity)
        # `log/` is missing if the first startup was interrupted. It must not be created until the
        # vote file is durable.
        self._fs.make_directory(f"{self.directory}/log")
        self.incoming.recover()
        self.snapshots.clean()
        self.bodies.clean(meta.body_files if meta else (), self.incoming.body_files)
        if recovered.is_uncertain and not is_only_voter:
            identity = replace(identity, uncertain=True)
            self._vote.write(identity)  # before the tail is removed
        if (tail := recovered.tail) is not None:
            is_only_copy = recovered.is_uncertain and is_only_voter
            copy_name = self._log.truncate_tail(tail, needs_copy=is_only_copy)
            notes.append(describe_removed_tail(tail, copy_name, is_only_voter))
        if recovered.is_end_unknown:
            notes.append(Note(describe_unknown_end(recovered), is_warning=True))
        self._log.sync_recovered()
        first = identity.first_segment
        if not recovered.contains_base:
            first = self._log.end_segment()  # R29: the snapshot replaces the log
            recovered = RecoveredLog(base, 0)
        remove = self._log.drop(first)
        self.identity = replace(
            identity,
            incarnation=identity.incarnation + 1,
            segment=self._log.number,
            first_segment=first,
            snapshot_index=base.index,
            log_end=self._log.end,
        )
        self._vote.write(self.identity)
        remove()
        self.committed = identity.committed
        for number, problem in recovered.damaged.items():
            self._segment_damaged(number, problem)
        entries = list(recovered.newest_entries)
        return Opened(
            self.identity, base, entries, notes, recovered.term_starts, recovered.config_entries
        )

    # -- disk space ---------------------------------------------------------------------------

    def measure_free_space(self, done: Done) -> None:
        """Measure free disk space, then call `done`. Some writes also measure it."""
        # The writer thread measures disk latency, so it is used only for writes.
        run_operation(self._reader, self._update_free_bytes, lambda _: done(), self._fail)

    def _update_free_bytes(self) -> None:
        # An error here is not fatal: writes will fail if the disk is full.
        with suppress(OSError):
            self.free_bytes = self._fs.free(self.directory)
            self._log.can_preallocate = self.free_bytes >= SCARCE_BYTES

    @property
    def log_bytes(self) -> int:
        """The size of the log on disk."""
        return self._log.size_bytes

    @property
    def segment_bytes(self) -> int:
        """The size at which a log segment is closed. The last batch may exceed this limit."""
        return self._log.segment_bytes

    # -- damage -------------------------------------------------------------------------------

    @property
    def damaged_segments(self) -> set[int]:
        """The numbers of the damaged segments that have not been purged."""
        return {n for n in self._damaged_segments if n >= self.identity.first_segment}

    def _segment_damaged(self, number: int, problem: str) -> None:
        if number not in self._damaged_segments:
            self._damaged_segments.add(number)
            self.new_damage.append(problem)

    def list_checks(self, block_bytes: int) -> list[FileCheck]:
        """Return a check of each segment, snapshot and body file."""
        segments = [self._check_segment(*item) for item in self._log.list_durable(self._is_busy)]
        return [*segments, *self.snapshots.list_checks(), *self.bodies.list_checks(block_bytes)]

    def _check_segment(self, segment: Segment, size_bytes: int) -> FileCheck:
        return FileCheck(
            segment.path,
            size_bytes,
            partial(segment.verify, self._fs, size_bytes),
            self._reader,
            lambda: segment.number >= self.identity.first_segment,
            partial(self._segment_damaged, segment.number),
        )

    def scrub_vote_file(self, done: Callable[[list[str]], None]) -> None:
        """Repair the vote file, then call `done` with the paths of the slots that were damaged."""
        paths: list[str] = []
        self._run_exclusively(lambda: lambda: paths.extend(self._vote.scrub()), lambda: done(paths))

    # -- compaction ---------------------------------------------------------------------------

    def fetch_entries(
        self, first: int, done: Callable[[list[Entry]], None], on_error: Callable[[str], None]
    ) -> None:
        """Read entries from disk, starting at `first`. Replaced entries may be included.

        If the read fails, `on_error` is called with the damage, or with "" if it can be repeated.
        """

        def failed(error: BaseException) -> None:
            if not (number := self._log.find_segment(first)):
                done([])  # purged in the meantime
                return
            if problem := describe_damage(error, f"{self.directory}/log"):
                self._segment_damaged(number, problem)
            on_error(problem)

        run_operation(self._reader, self._log.reader(first, self._append_bytes), done, failed)

    def end_segment(self) -> int:
        """End the current log segment so that `purge` can delete it. Return the next number."""
        return self._log.end_segment()

    def purge(self, index: int) -> int:
        """Delete log segments that contain no entries after `index`.

        Return the last deleted index, or 0.
        """
        first, last = self._log.purgeable(index)
        if first <= self.identity.first_segment:
            return 0
        remove = self._log.drop(first)

        def remove_and_measure() -> None:
            remove()
            self._update_free_bytes()

        # Update the vote file first. Otherwise a crash between two deletions would look like data
        # loss.
        newest = self.snapshots.newest
        assert newest is not None
        assert last <= newest.index, "a snapshot contains all purged entries (I7)"
        self.update_identity(
            lambda: self._run_exclusively(lambda: remove_and_measure, lambda: None),
            first_segment=first,
            snapshot_index=newest.index,
        )
        return last

    def install(
        self, snapshot: Snapshot, meta: Meta, done: Done, keeps_log: bool = False, sender: int = 0
    ) -> None:
        """Replace the older snapshots and the log with the snapshot of `sender`, then call `done`.

        `done` is called only after the change is durable. With `keeps_log`, the log contains the
        snapshot's last entry, and stays as it is.
        """
        assert meta.index >= self.identity.snapshot_index, "snapshots only advance (I9)"

        def prepare() -> Callable[[], None]:
            # Otherwise, all earlier entries are in segments that are about to be deleted.
            first = self.identity.first_segment if keeps_log else self._log.end_segment()
            remove = self._log.drop(first)
            cluster_id = self.identity.cluster_id or meta.configuration.cluster_id
            identity = self.identity = replace(
                self.identity,
                first_segment=first,
                snapshot_index=meta.index,
                cluster_id=cluster_id,
                diverged_index=0,
                has_unconfirmed_copy=True,
                copied_from=sender,
            )

            def install_files() -> None:
                self.incoming.rename(snapshot)
                self._vote.write(identity)
                remove()

            return install_files

        def installed() -> None:
            self._is_last_batch_sealed |= not keeps_log
            self.snapshots.add(snapshot, meta)
            self.incoming.forget()
            done()

        self._run_exclusively(prepare, installed)

    def keep_copy(self, done: Callable[[str | OSError], None]) -> None:
        """Keep a copy of this directory for inspection. Call `done` with its path, or an error."""
        results: list[str | OSError] = []

        def prepare() -> Callable[[], None]:
            self._log.end_segment()
            identity, paths = self.identity, self.snapshots.list_newest_files()

            def copy() -> None:
                try:
                    log = f"{self.directory}/log"
                    paths.extend(f"{log}/{name}" for name in self._fs.names(log))
                    results.append(keep_copy(self._fs, self.directory, identity, paths))
                except OSError as error:
                    results.append(error)

            return copy

        self._run_exclusively(prepare, lambda: done(*results))

    def find_copies(self, done: Callable[[list[str]], None]) -> None:
        """Wait until all removals are durable, then call `done` with the set-aside copies."""

        def find() -> list[str]:
            for path in filter(self._fs.exists, (self.directory, self.bodies.directory)):
                self._fs.sync_directory(path)
            return find_copies(self._fs, self.directory)

        def purged() -> None:
            run_operation(self._reader, find, done, self._fail)

        # These are the steps of `purge`, so they end after it.
        self.update_identity(lambda: self._run_exclusively(lambda: lambda: None, purged))

    def _run_exclusively(self, prepare: Callable[[], Callable[[], None]], done: Done) -> None:
        """Run the operation that `prepare` returns after all queued writes, then call `done`."""
        self._exclusive_operations.append((prepare, done))
        self._start_next()

    # -- writing ------------------------------------------------------------------------------

    def persist(self, persist: Persist, done: Done) -> None:
        """Write `persist` durably after all earlier data, then call `done`."""
        state = persist.hard_state
        if state is not None:
            before = self.identity
            assert state.term >= before.term, "the stored term never decreases (I9)"
            assert state.term > before.term or before.voted_for in (0, state.voted_for), (
                "a vote does not change within its term (I2)"
            )
            self._change(term=state.term, voted_for=state.voted_for, uncertain=state.uncertain)
        if persist.entries:
            first = persist.entries[0].index
            while self._entries and self._entries[-1].index >= first:
                # These entries were replaced before they were written. A batch must not have gaps.
                self._entries.pop()
            self._entries += persist.entries
        self._enqueue(done)

    def update_identity(self, done: Done, **changes: object) -> None:
        """Durably update identity fields, then call `done`.

        Use `persist` to change Raft's hard state.
        """
        self._change(**changes)
        self._enqueue(done)

    def record(self, **changes: object) -> None:
        """Update identity fields soon, and the end of the log, without delaying other writes."""
        self.identity = replace(self.identity, **changes)
        self._is_record_due = True
        self._start_next()

    def _change(self, **changes: object) -> None:
        self.identity = replace(self.identity, **changes)
        self._is_identity_changed = True

    def _enqueue(self, done: Done) -> None:
        self._waiting.append(done)
        self._start_next()

    def _complete_identity(self) -> Identity:
        """Add the end of the log to the identity. The caller must write the result."""
        assert not self._is_busy, "the recorded end of the log is durable"
        self._is_record_due = False
        self.identity = replace(self.identity, log_end=self._log.end, committed=self.committed)
        return self.identity

    def _write_record(self) -> None:
        def done(error: BaseException | None) -> None:
            if error is not None:
                self._fail(error)
                return
            self._is_recording = False
            self._start_next()

        self._is_recording = True
        self._recorder.run(partial(self._vote.write, self._complete_identity()), done)

    def _write_pending(self) -> None:
        is_identity_changed = self._is_identity_changed
        identity = self._complete_identity() if is_identity_changed else self.identity
        entries, self._entries = self._entries, []
        waiting, self._waiting = self._waiting, []
        self._is_identity_changed = False
        size_bytes = total_bytes(entries)
        self._unmeasured_bytes += size_bytes
        should_measure = (
            self._unmeasured_bytes >= self._log.segment_bytes // _MEASUREMENTS_PER_SEGMENT
            or self.free_bytes < _MEASURED_FREE_BYTES
        )
        if should_measure:
            self._unmeasured_bytes = 0
        write = self._log.prepare(entries) if entries else None
        next_identity = (
            replace(identity, segment=self._log.number)
            if self._log.number != identity.segment
            else None
        )

        took_s = 0.0

        def write_all() -> None:
            nonlocal took_s  # measured here, or a busy reactor would look like a slow disk
            began_s = self._clock.seconds()
            # Write the vote first: an entry must not be durable before its term is.
            if is_identity_changed:
                self._vote.write(identity)
            if write is not None:
                write()
            if next_identity is not None:
                self._vote.write(next_identity)  # from now on, a missing segment is data loss
            if should_measure:
                self._update_free_bytes()
            took_s = self._clock.seconds() - began_s

        def written() -> None:
            if next_identity is not None:
                self.identity = replace(self.identity, segment=next_identity.segment)
            if write is not None:
                self._batch_written(took_s)
            for callback in waiting:
                callback()

        # Empty entries only fire timers. No client waits for them, so they do not justify the risk
        # of blocking the reactor.
        is_small = len(entries) * ENTRY_OVERHEAD_BYTES < size_bytes <= SMALL_WRITE_BYTES
        is_small = is_small and not (is_identity_changed or next_identity)
        # Even a small write can block behind the I/O for snapshots and bodies.
        is_shared = self.snapshots.is_busy or self.incoming.is_receiving or self.bodies.is_busy
        self._run(write_all, written, is_small and not is_shared)

    def _run(self, operation: Callable[[], None], on_success: Done, is_small: bool = False) -> None:
        """Run `operation` in the idle writer thread, then start the next queued operation."""
        assert not self._is_busy, "a write starts only after the previous write is durable"

        def done(error: BaseException | None) -> None:
            self._is_busy = False
            if error is not None:
                self._fail(error)
                return
            on_success()
            self._start_next()

        self._is_busy = True
        self._worker.run(operation, done, is_small)

    @property
    def _has_only_entries(self) -> bool:
        """Whether the next operation appends to the log without using the vote file."""
        is_same_segment = self._log.next_number == self.identity.segment
        return bool(self._waiting) and is_same_segment and not self._is_identity_changed

    def _start_next(self) -> None:
        if self._is_record_due and not (
            self._is_busy or self._is_recording or self._is_identity_changed
        ):
            self._write_record()
        if self._is_busy or (self._is_recording and not self._has_only_entries):
            return
        if self._waiting:
            self._write_pending()
        elif self._exclusive_operations:
            prepare, done = self._exclusive_operations.popleft()
            self._run(prepare(), done)
        elif self._on_closed is not None:
            self._finish()

    # -- proofs of durability -----------------------------------------------------------------

    def _batch_written(self, took_s: float) -> None:
        self.batches_written += 1
        self._is_last_batch_sealed = False
        self._last_batch_s = self._clock.seconds()
        self.write_s.observe(took_s)
        if self._seal_call is None and not self._is_closed:
            self._seal_call = self._clock.callLater(SEAL_IDLE_MS / 1000, self._seal_if_idle)
        if self._record_call is None and not self._is_closed:
            self._record_call = self._clock.callLater(RECORD_END_MS / 1000, self._record_end)

    def _record_end(self) -> None:
        self._record_call = None
        if (self._log.end, self.committed) != (self.identity.log_end, self.identity.committed):
            self.record()

    def _seal_if_idle(self) -> None:
        """Append an empty batch to prove that the previous batch was durable.

        Damage in the previous batch is then classified as corruption rather than an uncertain log
        tail.
        """
        self._seal_call = None
        remaining_s = self._last_batch_s + SEAL_IDLE_MS / 1000 - self._clock.seconds()
        if self._is_busy or self._waiting or remaining_s > 0:
            self._seal_call = self._clock.callLater(
                max(remaining_s, SEAL_IDLE_MS / 1000), self._seal_if_idle
            )
        elif not self._is_last_batch_sealed:
            self._seal()

    def _seal(self) -> None:
        self._is_last_batch_sealed = True
        self._run(self._log.prepare(()), lambda: None)

    # -- closing ------------------------------------------------------------------------------

    def close(self, closed: Done) -> None:
        """Finish all writes, seal the log, record its end and unlock, then call `closed`."""
        self._is_closed = True
        for call in (self._seal_call, self._record_call):
            if call is not None:
                call.cancel()
        self._seal_call = self._record_call = None
        self._on_closed = closed
        self._start_next()

    def _finish(self) -> None:
        if not self._is_last_batch_sealed:
            self._seal()
            return
        self._record_end()
        if self._is_recording or self._on_closed is None:
            return  # the end of that write calls this method again
        closed, self._on_closed = self._on_closed, None
        self._log.close()
        self._fs.unlock(f"{self.directory}/lock")
        closed()
