"""The locations of the job bodies on this node: in memory, or in body files.

The transitions use only the length of a body. Its location is therefore not part of the replicated
state, and each node moves bodies between memory and disk on its own (`raftd/server/node/bodies`).
"""

from dataclasses import dataclass, field

from raftd.common.limits import MIN_STORED_BODY_BYTES
from raftd.server.jobs.model.job import Job, StoredBody


@dataclass(slots=True)
class FileUse:
    """The jobs that have their body in a file. A shared body counts once for each job."""

    number: int
    live_bytes: int = 0
    #: All jobs that have used the file, including those that no longer do.
    ids: list[int] = field(default_factory=list)


class Bodies:
    """The locations of all large bodies: those of at least `MIN_STORED_BODY_BYTES`.

    Small bodies stay in memory, and count only towards `total_bytes`, which the caller updates.
    """

    def __init__(self) -> None:
        self.total_bytes = 0
        #: Jobs with a large body in memory, by id, and the size of these bodies.
        self.resident: dict[int, Job] = {}
        self.resident_bytes = 0
        #: The files that contain the body of a job, by number.
        self.files: dict[int, FileUse] = {}
        self.stored_jobs = 0
        self.stored_bytes = 0
        self._largest_bytes = 0

    @property
    def inline_bytes(self) -> int:
        """The size of all bodies in memory, small and large."""
        return self.total_bytes - self.stored_bytes

    @property
    def largest_bytes(self) -> int:
        """An upper bound on the size of the largest body."""
        return self._largest_bytes if self.resident or self.files else MIN_STORED_BODY_BYTES

    def add(self, job: Job) -> None:
        """Record the location of a large body."""
        body, size = job.body, len(job.body)
        self._largest_bytes = max(self.largest_bytes, size)
        if type(body) is not StoredBody:
            self.resident[job.id] = job
            self.resident_bytes += size
            return
        use = self.files.get(body.file)
        if use is None:
            use = self.files[body.file] = FileUse(body.file)
        body.file = use.number  # share one integer object, which saves 36 bytes per job
        use.live_bytes += size
        use.ids.append(job.id)
        self.stored_jobs += 1
        self.stored_bytes += size

    def remove(self, job: Job) -> None:
        """Forget the location of a large body."""
        body, size = job.body, len(job.body)
        if type(body) is not StoredBody:
            del self.resident[job.id]
            self.resident_bytes -= size
            return
        use = self.files[body.file]
        use.live_bytes -= size
        if not use.live_bytes:
            del self.files[body.file]
        self.stored_jobs -= 1
        self.stored_bytes -= size

    def move(self, job: Job, body: bytes | StoredBody) -> None:
        """Replace a large body with the same body in another location."""
        assert len(body) == len(job.body), "a body never changes (I18)"
        largest_bytes = self.largest_bytes
        self.remove(job)
        job.body = body
        self.add(job)
        self._largest_bytes = largest_bytes
