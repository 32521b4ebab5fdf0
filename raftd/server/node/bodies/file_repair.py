"""Move all bodies out of the damaged files, using the copies of other nodes.

A round loads each body of these files into memory, from where it is written like a new body. The
next snapshot then no longer needs the file. A body without an intact copy stays where it is, and so
does its file: the damage may be a disk that recovers, or a file that an operator puts back. Later
rounds try again.
"""

from collections.abc import Iterator
from dataclasses import dataclass, field
from functools import partial
from math import inf
from zlib import crc32

from raftd.server.jobs.machine import StateMachine
from raftd.server.jobs.model.job import Job, StoredBody
from raftd.server.node.bodies.fetch_from_peer import BodyCopies
from raftd.server.node.bodies.file_rewrite import find_stored_jobs
from raftd.server.node.bodies.writer import BodyWriter
from raftd.server.node.state import NodeState
from raftd.server.storage.bodies import body_path

#: Maximum number and approximate size in bytes of the bodies that are loaded at a time.
_STEP_JOBS = 256
_STEP_BYTES = 4 << 20
#: Ticks between rounds (1 s). The interval doubles after each round, up to five minutes.
_MIN_INTERVAL_TICKS = 100
_MAX_INTERVAL_TICKS = 30_000
#: Maximum number of job ids in a log message.
_LOGGED_IDS = 10


@dataclass(slots=True)
class _Round:
    machine: StateMachine
    jobs: Iterator[tuple[Job, StoredBody]] = field(init=False)
    #: The current file's bodies by location, so that copies of a job keep sharing their body.
    loaded: dict[tuple[int, int], bytes] = field(default_factory=dict)
    #: Number of loads in progress, plus one until the next step may start.
    pending: int = 0
    has_moved: bool = False


class BodyRepair:
    """The repair of a node's damaged body files."""

    def __init__(self, node: NodeState, copies: BodyCopies, writer: BodyWriter) -> None:
        #: Number of damaged bodies that this process has replaced.
        self.repaired_jobs = 0
        self._node = node
        self._files = node.store.bodies
        self._copies = copies
        self._writer = writer
        self._round: _Round | None = None
        self._due_tick: float = 0
        self._interval_ticks = _MIN_INTERVAL_TICKS
        self._has_moved = False
        self._lost: set[int] = set()
        self._has_new_losses = False
        #: The damaged files that a round has seen.
        self._known_files: set[int] = set()

    @property
    def lost_ids(self) -> list[int]:
        """The jobs for which no connected node had an intact copy when it was last asked."""
        jobs, damaged = self._node.machine.jobs, self._files.damaged
        return sorted(
            id
            for id in self._lost
            if (job := jobs.get(id)) and type(job.body) is StoredBody and job.body.file in damaged
        )

    @property
    def is_busy(self) -> bool:
        """Whether a round is in progress, or is due at once."""
        if self._is_paused:
            return False
        if self._round is not None:
            return True
        damaged = self._files.damaged
        return bool(damaged) and (not self._due_tick or not damaged <= self._known_files)

    @property
    def is_complete(self) -> bool:
        """Whether the damaged files hold only lost jobs, and no snapshot is due for the others."""
        machine = self._node.machine
        return not self.is_snapshot_due and all(
            job.id in self._lost
            for number in self._files.damaged
            for job, _ in find_stored_jobs(machine, number)
        )

    @property
    def _is_paused(self) -> bool:
        """Whether the state is outdated, so that other nodes may no longer have its jobs."""
        return self._node.raft.is_sidelined or self._node.store.incoming.is_receiving

    @property
    def is_snapshot_due(self) -> bool:
        """Whether a snapshot would make a repair durable, or allow a damaged file to be removed."""
        if not self._files.damaged or self._round is not None:
            return False
        unused = self._files.damaged - self._node.machine.bodies.files.keys()
        needed = self._node.store.snapshots.body_files
        return self._has_moved or (bool(unused) and any(file.number in unused for file in needed))

    def snapshot_taken(self) -> None:
        """Record that a snapshot contains the bodies that have been moved so far."""
        self._has_moved = False

    def restart(self) -> None:
        """Start a round as soon as possible, because a copy may have become available."""
        self._due_tick, self._interval_ticks = 0, _MIN_INTERVAL_TICKS

    def keep_own_copies(self, machine: StateMachine) -> None:
        """Use this node's bodies in place of those in the damaged files of a leader's snapshot.

        Call this before `machine` replaces the state. This node may have the last intact copies.
        """
        own_jobs, damaged = self._node.machine.jobs, self._files.damaged
        for number in sorted(damaged):
            for job, body in find_stored_jobs(machine, number):
                own = own_job.body if (own_job := own_jobs.get(job.id)) is not None else b""
                if isinstance(own, StoredBody) and own.file in damaged:
                    continue
                crc = own.crc if isinstance(own, StoredBody) else crc32(own)
                if (len(own), crc) == (body.size_bytes, body.crc):
                    machine.bodies.move(job, own)
                    self._has_moved = True
        self.restart()

    def tick(self) -> None:
        """Start a round if one is due, or resume a round that has waited for the writer."""
        files = self._files
        if self._is_paused:
            return
        if self._round is not None:
            if not self._round.pending:
                self._step(self._round)
            return
        self._known_files &= files.damaged
        # The writer closes a damaged file first, so that no body is moved back into it.
        if not files.damaged or not files.damaged <= files.closed.keys():
            return
        for number in sorted(files.damaged - self._known_files):
            path = body_path(files.directory, number)
            text = f"{path} is damaged or unreadable; moving its jobs to another file"
            self._node.note(text, is_warning=True)
            self._known_files.add(number)
            self.restart()
        if self._node.raft.tick_count >= self._due_tick:
            self._due_tick = inf
            self._round = round_ = _Round(self._node.machine)
            round_.jobs = self._find_jobs(round_, sorted(files.damaged))
            self._step(round_)

    @staticmethod
    def _find_jobs(round_: _Round, numbers: list[int]) -> Iterator[tuple[Job, StoredBody]]:
        for number in numbers:
            round_.loaded.clear()
            yield from find_stored_jobs(round_.machine, number)

    def _step(self, round_: _Round) -> None:
        """Load the next bodies, unless the writer must first make room in memory."""
        round_.pending = 0
        if round_.machine is not self._node.machine:  # the leader's snapshot has replaced it
            self._round = None
            return
        if self._writer.is_behind and self._writer.has_disk_space:
            return
        jobs: list[tuple[Job, StoredBody]] = []
        size_bytes = 0
        while len(jobs) < _STEP_JOBS and size_bytes < _STEP_BYTES:
            if (found := next(round_.jobs, None)) is None:
                break
            jobs.append(found)
            size_bytes += found[1].size_bytes
        if not jobs:
            self._end_round(round_)
            return
        round_.pending = len(jobs) + 1
        # Without disk space, the round only finds out which jobs are lost.
        should_move = not self._writer.is_behind
        for job, body in jobs:
            self._copies.reader.read(body, partial(self._read, round_, job, body, should_move))

    def _read(
        self, round_: _Round, job: Job, body: StoredBody, should_move: bool, data: bytes | None
    ) -> None:
        def loaded(copy: bytes | None) -> None:
            if round_.machine is self._node.machine and round_.machine.jobs.get(job.id) is job:
                if copy is None:
                    self._has_new_losses |= job.id not in self._lost
                    self._lost.add(job.id)
                else:
                    self._lost.discard(job.id)
                if copy is not None and should_move:
                    shared = round_.loaded.setdefault((body.file, body.offset), copy)
                    round_.machine.bodies.move(job, shared)
                    round_.has_moved = True
                    self.repaired_jobs += data is None
            round_.pending -= 1
            if round_.pending == 1:
                self._node.environment.clock.callLater(
                    0, self._node.run_guarded, self._step, round_
                )

        if data is None:
            self._copies.search(job.id, body, loaded)
        else:
            loaded(data)

    def _end_round(self, round_: _Round) -> None:
        self._round = None
        self._has_moved |= round_.has_moved
        self._due_tick = min(self._due_tick, self._node.raft.tick_count + self._interval_ticks)
        self._interval_ticks = min(2 * self._interval_ticks, _MAX_INTERVAL_TICKS)
        ids = self.lost_ids
        if ids and self._has_new_losses:
            listed = ", ".join(map(str, ids[:_LOGGED_IDS]))
            more = f" and {len(ids) - _LOGGED_IDS} more" if len(ids) > _LOGGED_IDS else ""
            text = (
                f"no connected node has an intact copy of {'job' if len(ids) == 1 else 'jobs'} "
                f"{listed}{more} (see `raftd docs repairs`)"
            )
            self._node.note(text, is_warning=True)
        self._lost, self._has_new_losses = set(ids), False
