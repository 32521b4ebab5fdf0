"""The checkpoint of an import: a job that is replaced atomically with each batch of jobs.

Its body is a note in which the import describes its progress. The first checkpoint has no note.
"""

import re
import time
from collections.abc import Iterable, Iterator
from functools import partial
from itertools import takewhile

import msgspec

from raftd.cli.moving.file_format import MAX_TIME_S, JobLine
from raftd.client import internal
from raftd.client.blocking import Client, Job
from raftd.client.calls import puts as put_calls
from raftd.client.calls import workflows
from raftd.client.calls.arguments import TaskBody
from raftd.client.calls.base import Call, check
from raftd.client.calls.put_options import AllOptions
from raftd.client.core import merged_puts
from raftd.client.errors import NO_ROOM_ERRORS, LostReservation, TooLarge, TubeFull
from raftd.client.results import JobInfo
from raftd.common.errors import RaftdError
from raftd.common.reporting import format_exact_seconds
from raftd.protocol.schema import operations
from raftd.protocol.schema import replies as r
from raftd.protocol.schema.checkpoint_names import DEADLINE, parse
from raftd.protocol.schema.operations import NewJob, Put

CHECKPOINT_TUBE_PREFIX = "import;"
#: The tubes of the checkpoints and markers of imports. Other names with the prefix are ordinary.
CHECKPOINT_TUBE = re.compile(CHECKPOINT_TUBE_PREFIX + "(beanstalkd;.*|[0-9a-f]{24})")
#: Limits of a batch, which is one command: it must not delay other clients for long. A single job
#: may exceed the size.
BATCH_JOBS = 400
BATCH_BYTES = 256 << 10
#: Time for which the cluster remembers a finished import: a week.
_FINISHED_MS = 7 * 86_400_000
_TTR_MS = 60_000
_RETRY_S = 0.1
#: The delay and the time to live of a job that has expired since its export. Its tube's
#: `on_expire` then applies, and no waiting worker receives it.
_EXPIRED = AllOptions(delay=1, run_at=None, ttl=0.001)


def to_put(job: JobLine) -> Put:
    """Return the put of a job, which is never a follow-up. Raises Refused.

    A job with checkpoints stays buried until `restore_steps` has stored them.
    """
    ttl_s = job.expires_at.timestamp() - time.time() if job.expires_at else job.ttl_s
    options = AllOptions(
        ttl=ttl_s and min(ttl_s, MAX_TIME_S),
        delay=job.delay_s,
        run_at=job.run_at,
        ttr=job.ttr_s,
        priority=job.priority,
        headers=job.headers,
        time_limit=job.time_limit_s,
        group=job.group,
    )
    is_buried = job.buried or bool(job.checkpoints)
    if ttl_s is not None and ttl_s < 0.001:
        options, is_buried = options | _EXPIRED, False
    check(put := put_calls.to_put(job.tube, [TaskBody(job.data, job.traits)], options))
    return msgspec.structs.replace(put, is_buried=is_buried, is_follow_up=False)


def to_checkpoints(job: JobLine, id: int) -> list[operations.Checkpoint]:
    """Return the operations that store the checkpoints of the job `id`. Raises Refused."""
    now_ms, writes = round(time.time() * 1000), []
    for name, body in job.checkpoints.items():
        value = b"%d" % max(0, int(body) - now_ms) if parse(name).prefix == DEADLINE else body
        traits = job.checkpoint_traits.get(name, b"")
        check(write := operations.Checkpoint((id, 0), name, value, is_imported=True, traits=traits))
        writes.append(write)
    return writes


def restore_steps(client: Client, job: JobLine, id: int) -> None:
    """Store the checkpoints of the imported job `id`, and let it continue. Raises RaftdError.

    This can be repeated after an interruption.
    """
    found = client.peek(id)
    if found is None or found.state != "buried" or found.reserves or found.death:
        return
    for write in to_checkpoints(job, id):
        internal.call(client, Call(write, r.Checkpointed, lambda reply: reply))
    if not job.buried:
        client.kick_job(id)


def pause_tube(client: Client, tube: str, pause_s: float) -> None:
    """Pause a tube before its jobs arrive. A tube must exist to be paused, so it is declared."""
    client.declare(tube)
    client.pause(tube, pause_s)


class Checkpoint:
    """The checkpoint in the tube `import;NAME`. Waits end after `timeout_s` seconds."""

    def __init__(self, client: Client, name: str, timeout_s: float) -> None:
        self._client = client
        self._timeout_s = timeout_s
        self._job: Job | None = None
        self._full_since_s: float | None = None
        self.tube = CHECKPOINT_TUBE_PREFIX + name
        #: The number of jobs for the next batch. It is lower while the cluster has little room.
        self.max_jobs = BATCH_JOBS

    @property
    def note(self) -> bytes | None:
        """The note of the checkpoint, or None unless this import holds it."""
        return None if self._job is None else self._job.body

    @property
    def last_job_id(self) -> int:
        """The id of the last job of the stored batch, which was put just before the checkpoint."""
        assert self._job is not None
        return self._job.id - 1

    def peek(self, *, is_finished: bool) -> JobInfo | None:
        """Return the checkpoint of a finished or an interrupted import, without reserving it."""
        return self._client.peek_next(self.tube, "delayed" if is_finished else "ready")

    def find(self) -> JobInfo | None:
        """Return the checkpoint, even if an import holds it."""
        return next(self._client.find(self.tube), None)

    def take(self) -> bytes:
        """Reserve the checkpoint, which is created if necessary, and return its note."""
        deadline_s = time.monotonic() + self._timeout_s
        while self._job is None:
            job = self._client.reserve(self.tube, timeout=0)
            if job is not None and not job.body and self._count() > 1:
                job.delete()  # another import has started at the same time
            elif job is not None:
                self._job = job
            elif not self._count():
                self._client.put_unique(self.tube, b"", "checkpoint", priority=1)
            elif time.monotonic() < deadline_s:
                time.sleep(_RETRY_S)  # the session of a killed import has not ended yet
            else:
                raise RaftdError(
                    f"another import of this source holds the checkpoint in tube {self.tube!r}: "
                    "wait until it has ended"
                )
        return self._job.body

    def _count(self) -> int:
        stats = self._client.stats(self.tube)
        return stats.ready + stats.reserved + stats.delayed + stats.buried if stats else 0

    def store(self, jobs: Iterable[JobLine], note: bytes) -> bool:
        """Store jobs with a new checkpoint, and return whether they had room. Raises RaftdError.

        After a success, call `take`. Otherwise, try again with at most `max_jobs` jobs.
        """
        puts = list(map(to_put, jobs))
        try:
            self._replace([*_merge_runs(puts), Put(self.tube, [NewJob(0, 0, _TTR_MS, note)])])
        except (*NO_ROOM_ERRORS, TooLarge) as error:
            self.max_jobs = max(1, len(puts) // 2)
            if len(puts) == 1:
                self._wait_for_room(error)
            return False
        self.max_jobs, self._full_since_s = min(BATCH_JOBS, 2 * self.max_jobs), None
        return True

    def _wait_for_room(self, error: RaftdError) -> None:
        if isinstance(error, TooLarge):
            raise error
        self._full_since_s = self._full_since_s or time.monotonic()
        if time.monotonic() - self._full_since_s >= self._timeout_s:
            raise RaftdError(
                f"no room for another job after {format_exact_seconds(self._timeout_s)}: {error}"
            )
        time.sleep(_RETRY_S)

    def finish(self) -> None:
        """Replace the checkpoint with a record of the finished import, which expires."""
        record = NewJob(0, 2 * _FINISHED_MS, _TTR_MS, b"finished")
        self._replace([Put(self.tube, [record], ttl_ms=_FINISHED_MS)])

    def remove(self) -> None:
        assert self._job is not None
        job, self._job = self._job, None
        job.delete()

    def _replace(self, puts: list[Put]) -> None:
        assert self._job is not None
        call = workflows.delete_and_put(
            self._job.key, puts, b"", internal.find_reservation(self._job)
        )
        try:
            internal.call(
                self._client, msgspec.structs.replace(call, reject=partial(_reject, puts[0].tube))
            )
        except LostReservation:
            raise RaftdError("the import has lost its checkpoint: its session has ended") from None
        self._job = None


def find_checkpoints(client: Client, prefix: str, timeout_s: float) -> list[Checkpoint]:
    """Return the checkpoints whose names start with `prefix`."""
    tubes = (stats.tube for stats in client.tubes(after=CHECKPOINT_TUBE_PREFIX))
    checkpoints = takewhile(lambda tube: tube.startswith(CHECKPOINT_TUBE_PREFIX), tubes)
    names = (tube.removeprefix(CHECKPOINT_TUBE_PREFIX) for tube in checkpoints)
    return [Checkpoint(client, name, timeout_s) for name in names if name.startswith(prefix)]


def _merge_runs(puts: list[Put]) -> Iterator[Put]:
    """Yield one put for each run of similar puts, which a node applies much faster."""
    while puts:
        run = merged_puts.take_run(puts, BATCH_BYTES) or puts[:1]
        yield merged_puts.merge(run)
        puts = puts[len(run) :]


def _reject(tube: str, reply: object) -> None:
    if isinstance(reply, r.TubeFull):
        raise TubeFull(f"tube {tube!r} is full (policy limit reached)")
