"""A state that is saved in a backup or a new cluster, although its body files may be damaged.

Intact files are kept as they are. The intact bodies of the other files go to new body files.
"""

from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable
from random import SystemRandom
from zlib import crc32

from raftd.common.limits import LIMITS
from raftd.common.reporting import describe_jobs
from raftd.server.backups.damaged_bodies import read_bodies
from raftd.server.jobs import placement, reservations
from raftd.server.jobs.capacity import framework_results
from raftd.server.jobs.machine import StateMachine
from raftd.server.jobs.model.job import JobState, StoredBody
from raftd.server.jobs.tracking.departures import Departure
from raftd.server.node.bodies.file_rewrite import find_stored_jobs
from raftd.server.node.snapshots.dead_space import DeadSpace
from raftd.server.storage.bodies import BodyFile, BodyFileWriter, body_path
from raftd.server.storage.filesystem import FileSystem


class SavedState(ABC):
    """A state with its body files. New body files go to `new_directory` on `new_fs`."""

    def __init__(self, new_fs: FileSystem, new_directory: str) -> None:
        self.machine = StateMachine()
        #: The existing body files that the state needs. They are intact.
        self.old_files: list[BodyFile] = []
        #: The new body files that the state needs.
        self.new_files: list[BodyFile] = []
        #: The jobs that are left out because they have no intact body.
        self.missing_ids: set[int] = set()
        self._new_fs = new_fs
        self._new_directory = new_directory

    @abstractmethod
    def _is_intact(self, file: BodyFile) -> bool:
        """Return whether an existing body file is intact."""

    @abstractmethod
    def _read_body(self, id: int, body: StoredBody) -> bytes | None:
        """Return the body of job `id`, or None if it has no intact copy."""

    def find_dead_space(self) -> DeadSpace:
        """Return the dead space in the old and new body files of the loaded state."""
        dead_space = DeadSpace()
        for number in self.machine.bodies.files:
            for _, body in find_stored_jobs(self.machine, number):
                dead_space.add_body(number, body.offset, body.size_bytes)
        return dead_space

    def _write_resident(self, machine: StateMachine) -> None:
        """Move the large bodies to a new file if they have accumulated, as a node does."""
        bodies = machine.bodies
        if bodies.resident_bytes < LIMITS.resident_body_bytes or not machine.rules.has_body_files:
            return
        self._remove_unused()
        writer = BodyFileWriter(self._new_fs, self._new_directory, SystemRandom())
        written: dict[bytes, StoredBody] = {}  # so that the copies of a job share their body
        for job in sorted(bodies.resident.values(), key=lambda job: (job.tube.name, job.pri)):
            body = job.body
            assert isinstance(body, bytes)
            if body not in written:
                offset = writer.append(body)
                written[body] = StoredBody(writer.number, offset, len(body), crc32(body))
            bodies.move(job, written[body])
        self.new_files.append(writer.close())

    def _remove_unused(self) -> None:
        """Remove the new files whose jobs have all been deleted."""
        for file in [*self.new_files]:
            if file.number not in self.machine.bodies.files:
                self._new_fs.remove(body_path(self._new_directory, file.number))
                self.new_files.remove(file)

    def _verify_old_files(self, files: Iterable[BodyFile]) -> set[int]:
        """Move the intact bodies out of damaged files. Return the ids of the remaining jobs."""
        machine, damaged = self.machine, set()
        for file in files:
            if file.number in machine.bodies.files and self._is_intact(file):
                self.old_files.append(file)
                continue
            for job, body in read_bodies(machine, file.number, self._read_body):
                if body is None:
                    damaged.add(job.id)
                else:
                    machine.bodies.move(job, body)
            self._write_resident(machine)
        return damaged

    def _drop_jobs(self, ids: set[int], problem: str, warn: Callable[[str], None]) -> None:
        machine = self.machine
        parents = {machine.workflows.parent_ids.get(id) or 0 for id in ids}
        machine.close_all_sessions()  # a waiting session must not receive an unblocked job
        for id in sorted(ids):
            if (job := machine.jobs.get(id)) is not None:
                if job.state is JobState.RESERVED:  # over HTTP, or detached
                    reservations.end_reservations(machine, [job])
                else:
                    reservations.dequeue(machine, [job])
                placement.discard(machine, job, Departure.DAMAGED)
                machine.drop_if_unused(job.tube)
        framework_results.store_result_links(machine)
        self.missing_ids = ids
        warn(f"{problem}: these jobs are left out")
        if waiting := [id for id in parents if id in machine.jobs]:
            warn(f"the children that are left out count as removed in {describe_jobs(waiting)}")
