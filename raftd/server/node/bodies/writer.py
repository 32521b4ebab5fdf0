"""Move large bodies from memory to body files.

Before a snapshot, the writer also writes the bodies that `file_rewrite.py` loads from mostly unused
files. For damaged files, see `file_repair.py`.

One task runs at a time. It is a generator that yields each disk operation and receives its result,
and the node keeps applying entries in between.

The node writes body files itself, independently of snapshots. Its memory then does not depend on
the interval between snapshots, also while it replays the log, and the snapshot process need not
report locations back.
"""

from collections.abc import Callable, Generator, Iterable
from functools import partial
from typing import Any
from zlib import crc32

from raftd.server.jobs.machine import StateMachine
from raftd.server.jobs.model.job import Job, StoredBody
from raftd.server.node.bodies.file_rewrite import FileRewriter
from raftd.server.node.bodies.reader import BodyReader
from raftd.server.node.state import NodeState
from raftd.server.storage.bodies import BodyFile

#: A task with a result. Each operation that it yields is called with a callback for its result.
type _Task[T] = Generator[Callable[[Callable[[Any], None]], None], Any, T]

#: Maximum number of jobs and approximate size in bytes of one write. They bound a step of a task.
#: With smaller writes, bodies leave the memory more slowly than a node replays its log.
_WRITE_JOBS = 2_048
_WRITE_BYTES = 4 << 20
#: Ticks between attempts while disk space is missing (1 s).
_RETRY_TICKS = 100


class BodyWriter:
    """The tasks that write a node's body files. They leave `min_free_bytes` to the log."""

    def __init__(self, node: NodeState, reader: BodyReader, min_free_bytes: int) -> None:
        self.is_busy = False
        #: Whether the disk had room for the last write.
        self.has_disk_space = True
        self.rewriter = FileRewriter(node, reader, min_free_bytes, self._has_room)
        self._node = node
        self._files = node.store.bodies
        self._limits = node.config.limits
        self._min_free_bytes = min_free_bytes
        #: Whether the last task has prepared a snapshot that has not been taken yet.
        self._is_prepared = False
        self._write_tick = 0

    @property
    def is_behind(self) -> bool:
        """Whether the large bodies in memory have reached the size at which they are written."""
        return self._node.machine.bodies.resident_bytes >= self._limits.resident_body_bytes

    def poll(self) -> None:
        """Start a task if one is due. Called in each loop iteration."""
        machine, files = self._node.machine, self._files
        if self.is_busy or not machine.rules.has_body_files:
            return
        if files.damaged and files.open_file and files.open_file.number in files.damaged:
            self._start(self._close_file())
        elif (
            machine.bodies.resident_bytes >= self._limits.resident_body_bytes
            and self._node.raft.tick_count >= self._write_tick
        ):
            self._start(self._write_resident(machine))

    def prepare_snapshot(self) -> tuple[BodyFile, ...] | None:
        """Return the body files for a snapshot that is taken now, or None if it has to wait."""
        machine = self._node.machine
        if not self.is_busy and not self._is_prepared:
            self._start(self._prepare(machine))
        if self.is_busy:
            return None
        self._is_prepared = False
        return tuple(self._files.closed[number] for number in machine.bodies.files)

    def _has_room(self, size_bytes: int) -> bool:
        """Return whether `size_bytes` can be written, leaving room for the log and a snapshot."""
        store = self._node.store
        return store.free_bytes - size_bytes >= self._min_free_bytes + store.snapshots.state_bytes

    def _start(self, task: _Task[object]) -> None:
        self.is_busy, self._is_prepared = True, False
        self._resume(task, self._node.machine, None)

    def _resume(self, task: _Task[object], machine: StateMachine, result: object) -> None:
        # A task ends if the leader's snapshot has replaced its state.
        try:
            operation = task.send(result) if machine is self._node.machine else None
        except StopIteration:
            operation = None
        if operation is None:
            self.is_busy = False
        else:
            operation(partial(self._node.run_guarded, self._resume, task, machine))

    # -- tasks --------------------------------------------------------------------------------

    def _prepare(self, machine: StateMachine) -> _Task[None]:
        """Make all large bodies durable. Those that arrive meanwhile stay in the snapshot."""
        if self.rewriter.unchecked_files and self._files.open_file is not None:
            yield self._files.close
        for number in sorted(self.rewriter.unchecked_files):
            self.rewriter.check_file(number)
            yield self._measure_free_space  # lets the node apply entries between the files
        # A snapshot that is taken during the replay of an old log keeps the format of its level.
        if machine.rules.has_body_files and (yield from self._write_resident(machine)):
            for file in self.rewriter.select_files():
                yield from self.rewriter.load_file(machine, file.number)
                if not (yield from self._write_resident(machine)):
                    break
        if self._files.open_file is not None:
            yield self._files.close
        self._is_prepared = True

    def _close_file(self) -> _Task[None]:
        yield self._files.close

    def _write_resident(self, machine: StateMachine) -> _Task[bool]:
        """Write the large bodies that are in memory now. Return whether the disk had room."""
        jobs = list(machine.bodies.resident.values())
        for start in range(0, len(jobs), _WRITE_JOBS):
            for block in _arrange(jobs[start : start + _WRITE_JOBS]):
                if not (yield from self._write_block(machine, block)):
                    self._write_tick = self._node.raft.tick_count + _RETRY_TICKS
                    return False
        return True

    def _write_block(self, machine: StateMachine, block: list[list[Job]]) -> _Task[bool]:
        resident = machine.bodies.resident
        groups = [jobs for jobs in block if any(job.id in resident for job in jobs)]
        if not groups:
            return True
        bodies: list[Any] = [jobs[0].body for jobs in groups]
        self.has_disk_space = self._has_room(sum(map(len, bodies)))
        if not self.has_disk_space:
            return False
        # The checksums are computed here: the disk thread would wait for the GIL after each.
        crcs = [crc32(body) for body in bodies]
        number, offset = yield partial(self._files.append, b"".join(bodies))
        for jobs, body, crc in zip(groups, bodies, crcs, strict=True):
            stored = StoredBody(number, offset, len(body), crc)
            offset += len(body)
            for job in jobs:
                if resident.get(job.id) is job:
                    machine.bodies.move(job, stored)
        if offset >= self._limits.body_file_bytes:
            yield self._files.close
        yield self._measure_free_space
        return True

    def _measure_free_space(self, done: Callable[[None], None]) -> None:
        self._node.store.measure_free_space(partial(done, None))


def _arrange(jobs: list[Job]) -> Iterable[list[list[Job]]]:
    """Yield the jobs for each write, in about the order in which they will be reserved.

    The jobs that share a body form a group.
    """
    groups: dict[int, list[Job]] = {}
    for job in sorted(jobs, key=lambda job: (job.tube.name, job.pri, job.id)):
        groups.setdefault(id(job.body), []).append(job)
    block: list[list[Job]] = []
    size_bytes = 0
    for group in groups.values():
        block.append(group)
        size_bytes += len(group[0].body)
        if size_bytes >= _WRITE_BYTES:
            yield block
            block, size_bytes = [], 0
    yield block
