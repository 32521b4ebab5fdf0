"""Rewrite the body files that are mostly unused, and merge small files.

During a vacuum, a file is rewritten if any part of it is unused.

A file is rewritten by loading its bodies into memory, from where `writer.py` writes them like new
bodies. The next snapshot then no longer needs the file.
"""

from collections.abc import Callable, Generator, Iterable, Iterator
from functools import partial

from raftd.server.jobs.machine import StateMachine
from raftd.server.jobs.model.job import Job, StoredBody
from raftd.server.node.bodies.reader import BodyReader
from raftd.server.node.state import NodeState
from raftd.server.storage.bodies import BodyFile

#: A file below this fraction of the full size is merged into the next file. Otherwise each snapshot
#: could leave another small file.
_SMALL_FILE_FRACTION = 1 / 32
#: Maximum ticks by which rewriting delays a snapshot (10 s). The next snapshot does the rest.
_REWRITE_TICKS = 1_000


def find_stored_jobs(machine: StateMachine, number: int) -> Iterator[tuple[Job, StoredBody]]:
    """Yield the jobs whose body is in a closed file. The state may change between the items."""
    use = machine.bodies.files.get(number)
    for id in use.ids if use is not None else ():
        job = machine.jobs.get(id)
        if job is not None and isinstance(body := job.body, StoredBody) and body.file == number:
            yield job, body


class FileRewriter:
    """The selection and loading of the files that a node rewrites before a snapshot.

    `has_room(size_bytes)` returns whether that much can be written, leaving `min_free_bytes` free.
    """

    def __init__(
        self,
        node: NodeState,
        reader: BodyReader,
        min_free_bytes: int,
        has_room: Callable[[int], bool],
    ) -> None:
        self._node = node
        self._files = node.store.bodies
        self._limits = node.config.limits
        self._reader = reader
        self._min_free_bytes = min_free_bytes
        self._has_room = has_room
        #: The files that a vacuum must remove, and those among them that may have no dead space.
        self.selected_files: set[int] = set()
        self.unchecked_files: set[int] = set()

    def select_dead_space(self) -> None:
        """Rewrite each of the existing files that `check_file` finds to have dead space."""
        self.selected_files, self.unchecked_files = self._files.numbers, self._files.numbers

    def check_file(self, number: int) -> None:
        """Deselect one of the `unchecked_files` if it is closed and jobs use all of its bytes."""
        self.unchecked_files.discard(number)
        file = self._files.closed.get(number)
        if file is not None and self._count_live_bytes(file) >= file.size_bytes:
            # That count includes a shared body once for each job.
            stored = find_stored_jobs(self._node.machine, number)
            if sum({body.offset: len(body) for _, body in stored}.values()) == file.size_bytes:
                self.selected_files.discard(number)

    def select_files(self) -> Iterator[BodyFile]:
        """Yield the files to rewrite, until the snapshot cannot be delayed any longer."""
        until_tick = self._node.raft.tick_count + _REWRITE_TICKS
        for file in list(self._files.closed.values()):
            if self._node.raft.tick_count >= until_tick:
                return
            if self._should_rewrite(file):
                yield file

    def load_file(
        self, machine: StateMachine, number: int
    ) -> Generator[Callable[..., None], bytes | None]:
        """Move the bodies of a closed file into memory, up to the first that is damaged."""
        loaded: dict[int, bytes] = {}  # by offset, so that copies of a job keep sharing their body
        for job, body in find_stored_jobs(machine, number):
            data = loaded.get(body.offset) or (yield partial(self._reader.read, body))
            if data is None:
                return
            if machine.jobs.get(job.id) is job:
                machine.bodies.move(job, loaded.setdefault(body.offset, data))

    def count_reclaimable_bytes(self, files: Iterable[BodyFile]) -> int:
        """Return the disk space in `files` that a new snapshot would free."""
        unused = (
            (file, file.size_bytes - self._count_live_bytes(file))
            for file in files
            if file.number not in self._files.damaged
        )
        return sum(size for file, size in unused if 2 * size > file.size_bytes)

    def _count_live_bytes(self, file: BodyFile) -> int:
        use = self._node.machine.bodies.files.get(file.number)
        return use.live_bytes if use is not None else 0

    def _should_rewrite(self, file: BodyFile) -> bool:
        if file.number in self._files.damaged:
            return False
        live_bytes = self._count_live_bytes(file)
        if 2 * live_bytes < file.size_bytes or file.number in self.selected_files:
            return live_bytes > 0 and self._has_room(min(live_bytes, file.size_bytes))
        # Merging frees no space, so it must not bring the disk near its limit.
        is_small = file.size_bytes < self._limits.body_file_bytes * _SMALL_FILE_FRACTION
        return is_small and self._has_room(2 * (live_bytes + self._min_free_bytes))
