"""Moving the jobs of a running beanstalkd.

Each batch is read, stored with a checkpoint that lists its jobs, and then deleted at the source. An
import that finds a checkpoint therefore starts by deleting the listed jobs.

Each process of beanstalkd has its own checkpoint, because one address can lead to different servers
from different machines. Two servers can even have equal jobs with equal ids, so only a marker
identifies a restarted server: a delayed job that the import keeps there while a batch is in both
places. The marker is newer than the batch, so the server cannot reuse the ids of the batch either.

beanstalkd cannot list jobs. Ready jobs are reserved, which yields them in order and withholds them
from workers. Other jobs are found by probing the ids around the one job that `peek-buried`,
`peek-delayed` or `peek-ready` shows.
"""

import time
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import partial
from hashlib import blake2b
from itertools import islice
from typing import NamedTuple

import msgspec

from raftd.cli.moving.beanstalkd import Beanstalkd, Fields
from raftd.cli.moving.checkpoint import (
    BATCH_BYTES,
    CHECKPOINT_TUBE,
    CHECKPOINT_TUBE_PREFIX,
    Checkpoint,
    find_checkpoints,
    pause_tube,
)
from raftd.cli.moving.file_format import MAX_TIME_S, JobLine
from raftd.cli.moving.tally import MoveTally, describe_count
from raftd.client import internal
from raftd.client.blocking import Client
from raftd.client.calls.rights import read_rights
from raftd.client.errors import NotAuthorized
from raftd.common.errors import CommandRefused, RaftdError
from raftd.common.exit_signals import delay_signals
from raftd.common.limits import DEFAULT_JOB_BYTES, MAX_JOB_BYTES
from raftd.common.reporting import format_command

_MOVABLE = ("ready", "delayed", "buried")
#: A search for jobs ends after this many ids without a match.
_PROBED_IDS = 200
#: Maximum size in bytes of the bodies in one read, if all have the largest size of the source.
_READ_BYTES = 16 << 20
_IDLE_S = 0.2


class _Note(msgspec.Struct):
    """The note of a checkpoint: the digest of each stored job that the source may still have."""

    #: The process of beanstalkd in which the ids are valid.
    server: str
    jobs: dict[int, str]


class _Found(NamedTuple):
    id: int
    job: JobLine


def _digest(*parts: bytes) -> str:
    return blake2b(b" ".join(parts), digest_size=8).hexdigest()


def _marker_tube(checkpoint: Checkpoint) -> str:
    return f"{checkpoint.tube};marker"


def _count(tube: Fields, *states: str) -> int:
    return sum(int(tube[f"current-jobs-{state}"]) for state in states)


def _to_line(fields: Fields, body: bytes) -> JobLine:
    job = JobLine(fields["tube"], int(fields["pri"]), int(fields["ttr"]), base64=body)
    job.buried = fields["state"] == "buried"
    if fields["state"] == "delayed":  # beanstalkd rounds down, and no job may run early
        job.delay_s = max(0, min(int(fields["time-left"]) + 1, int(fields["delay"])))
    return job


class BeanstalkdImport:
    """One run of an import. The methods raise RaftdError."""

    def __init__(
        self,
        client: Client,
        source: Beanstalkd,
        tally: MoveTally,
        max_job_bytes: int,
        timeout_s: float,
    ) -> None:
        self._client = client
        self._source = source
        self._tally = tally
        self._max_job_bytes = max_job_bytes
        self._timeout_s = timeout_s
        self._stats = source.stats()
        self._server = self._stats.get("id", self._stats["pid"])
        #: The beginning of the names of all checkpoints for this address.
        self._prefix = f"beanstalkd;{_digest(source.address.lower().encode())}"
        name = f"{self._prefix};{_digest(self._server.encode())}"
        self._checkpoint = Checkpoint(client, name, timeout_s)
        #: The note that `_undeleted` reflects, and the stored jobs that the source still has.
        self._note = b""
        self._undeleted: dict[int, str] = {}
        #: The number of moved jobs of each tube that has been prepared.
        self._moved: Counter[str] = Counter()
        #: The search for delayed and buried jobs, and its results that have not been moved.
        self._search: Iterator[int] = iter(())
        self._found_ids: list[int] = []

    def preview(self) -> None:
        """Count the jobs that a run would move, without changing anything."""
        self._warn_of_source()
        for name, tube in self._read_tubes().items():
            self._tally.states.update({state: _count(tube, state) for state in _MOVABLE})
            if reserved := _count(tube, "reserved"):
                self._tally.losses["reserved by a worker, and cannot be moved"] += reserved
            if _count(tube, *_MOVABLE):
                self._warn_of_tube(name, tube)

    def run(self, follows: bool) -> None:
        """Move the jobs, and with `follows` also all later jobs until a signal arrives."""
        self._warn_of_source()
        self._take_checkpoint()
        if self._checkpoint.tube in self._source.tubes():
            self._checkpoint.remove()
            raise CommandRefused(f"{self._source.address} belongs to the target cluster")
        try:
            self._finish_earlier_imports()
            self._move_all(follows)
        except SystemExit:
            with suppress(RaftdError):
                self._source.reconnect()  # the signal may have interrupted a request
                self._remove_checkpoint()
            raise
        self._remove_checkpoint()
        tubes = self._read_tubes().values()
        if remaining := sum(_count(tube, "reserved", *_MOVABLE) for tube in tubes):
            reserved = sum(_count(tube, "reserved") for tube in tubes)
            raise RaftdError(
                f"beanstalkd still has {describe_count(remaining)} ({reserved:,} reserved by "
                f"workers, {remaining - reserved:,} new): stop its clients, or use --follow"
            )

    def _read_tubes(self) -> dict[str, Fields]:
        tubes = self._source.tubes().items()
        return {name: tube for name, tube in tubes if not CHECKPOINT_TUBE.fullmatch(name)}

    def _warn_of_source(self) -> None:
        if int(self._stats["current-workers"]):
            self._tally.warn(
                "beanstalkd has workers: a job that they take while it is being moved runs twice"
            )
        if self._stats.get("draining") == "true":  # it rejects the marker
            self._tally.warn(
                "beanstalkd is draining: if the import is interrupted, finish it before you "
                "restart beanstalkd, or its last batch is moved twice"
            )
        source_bytes = int(self._stats["max-job-size"])
        if source_bytes > self._max_job_bytes:
            self._tally.warn(
                "beanstalkd accepts larger jobs than the cluster: the import stops at a job of "
                f"more than {self._max_job_bytes:,} bytes (max_job_size)"
            )
        if source_bytes > MAX_JOB_BYTES and self._max_job_bytes == DEFAULT_JOB_BYTES:
            self._tally.warn(
                f"beanstalkd accepts jobs of {source_bytes:,} bytes, but unless max_job_size is "
                f"set, the cluster rejects puts of more than {MAX_JOB_BYTES:,} bytes from "
                "beanstalkd clients"
            )

    def _warn_of_tube(self, name: str, tube: Fields) -> None:
        if int(tube["pause"]):
            self._tally.warn(
                f"tube {name!r} is paused, and stays paused in the cluster for "
                f"{tube['pause-time-left']} s or until `raftd tube resume`"
            )
        with suppress(NotAuthorized):
            if (found := self._client.policy(name)) and found.policy.overflow == "drop_oldest":
                self._tally.warn(f"the policy of tube {name!r} drops jobs when the tube is full")

    # -- the checkpoint -----------------------------------------------------------------------

    def _take_checkpoint(self) -> None:
        """Take the checkpoint, and delete the jobs that another import has left at the source."""
        note = self._checkpoint.take()
        if note and note != self._note:
            self._undeleted = self._recognize(note, None)
            self._delete_stored()
        self._note = note

    def _finish_earlier_imports(self) -> None:
        """Delete the jobs that were stored before the source restarted, and their checkpoints."""
        rights = internal.call(self._client, read_rights())
        if gap := rights.find_gap(f"{CHECKPOINT_TUBE_PREFIX}{self._prefix};"):
            self._tally.warn(f"the jobs of an interrupted import can be duplicated: {gap}")
        for other in find_checkpoints(self._client, self._prefix, self._timeout_s):
            job = other.find()
            if job is None or other.tube == self._checkpoint.tube:
                continue
            marker = self._source.find_next(_marker_tube(other), "delayed")
            if marker is not None or self._recognize(job.body, None):
                self._undeleted |= self._recognize(other.take(), marker)
                self._delete_stored()
                if not self._undeleted:
                    self._delete_markers(other)
                    other.remove()
            elif job.state == "ready":
                self._tally.warn(
                    f"the cluster has a checkpoint for another process at {self._source.address}. "
                    "Unless that process runs on another machine, remove it: "
                    f"`{format_command('tube', 'clear', other.tube, 'ready')}`"
                )

    def _recognize(self, encoded: bytes, marker: int | None) -> dict[int, str]:
        """Return the jobs of a note that the source has. `marker` is the id of its marker."""
        if not encoded:
            return {}
        note = msgspec.json.decode(encoded, type=_Note)
        ids = [id for id in note.jobs if note.server == self._server or id < (marker or 0)]
        jobs = self._source.describe_jobs(ids)
        return {
            id: note.jobs[id]
            for id, body in self._source.peek(list(jobs)).items()
            if note.jobs[id] == _digest(jobs[id]["tube"].encode(), body)
        }

    def _delete_stored(self) -> list[int]:
        """Delete the stored jobs at the source, and return those that a worker has taken.

        A job that a worker still holds stays listed, so that it is deleted if it comes back.
        """
        taken = self._source.delete(list(self._undeleted))
        self._undeleted = {id: self._undeleted[id] for id in self._source.describe_jobs(taken)}
        return taken

    def _remove_checkpoint(self) -> None:
        if self._checkpoint.note == self._note and not self._undeleted:
            self._delete_markers(self._checkpoint)
            self._checkpoint.remove()

    def _renew_marker(self) -> None:
        marker = self._source.put_empty(_marker_tube(self._checkpoint), MAX_TIME_S)
        if marker is not None:
            self._delete_markers(self._checkpoint, keep=marker)

    def _delete_markers(self, checkpoint: Checkpoint, keep: int | None = None) -> None:
        tube = _marker_tube(checkpoint)
        while (id := self._source.find_next(tube, "delayed")) is not None and id != keep:
            self._source.delete([id])

    # -- moving -------------------------------------------------------------------------------

    def _move_all(self, follows: bool) -> None:
        # Without a limit for each tube, a busy producer would keep the import from ending.
        tubes = self._read_tubes()
        limits = Counter({name: _count(tubes[name], "reserved", *_MOVABLE) for name in tubes})
        while True:
            self._delete_stored()
            tubes = {
                name: tube
                for name, tube in self._read_tubes().items()
                if _count(tube, *_MOVABLE) and (follows or self._moved[name] < limits[name])
            }
            if not tubes and not follows:
                return
            before = self._tally.jobs
            total = before + sum(_count(tube, *_MOVABLE) for tube in tubes.values())
            for name in tubes.keys() - self._moved.keys():
                self._prepare_tube(name, tubes[name])
            for read_batch in self._list_readers(tubes):
                while not self._move(read_batch()):
                    continue  # the checkpoint limits the wait for room
                self._tally.on_progress(self._tally.jobs, max(self._tally.jobs, total))
            if self._tally.jobs == before:
                time.sleep(_IDLE_S)

    def _prepare_tube(self, name: str, tube: Fields) -> None:
        self._warn_of_tube(name, tube)
        if int(tube["pause"]):
            pause_tube(self._client, name, min(int(tube["pause-time-left"]) + 1, MAX_TIME_S))
        self._moved[name] = 0

    def _move(self, found: list[_Found]) -> bool:
        """Move the jobs that fit in a batch, and release the others. Return False without room."""
        found = [item for item in found if item.id not in self._undeleted]
        batch = found[: self._count_fitting(found)]
        digests = {id: _digest(job.tube.encode(), job.data) for id, job in batch}
        note = msgspec.json.encode(_Note(self._server, self._undeleted | digests))
        with delay_signals():  # a stored job that stays at the source could run twice
            if batch:
                self._renew_marker()
            is_stored = bool(batch) and self._checkpoint.store((job for _, job in batch), note)
            if is_stored:
                self._note = note
                self._undeleted |= digests
                for _, job in batch:
                    self._tally.add(job)
                    self._moved[job.tube] += 1
                for id in digests.keys() & self._delete_stored():
                    self._tally.warn(f"a worker of beanstalkd took job {id}, which may run twice")
            if not self._undeleted:
                self._delete_markers(self._checkpoint)
            others = found[len(batch) :] if is_stored else found
            self._source.release({id: job.priority or 0 for id, job in others})
            self._take_checkpoint()
        return is_stored or not batch

    def _count_fitting(self, found: list[_Found]) -> int:
        size_bytes = 0
        for count, (id, job) in enumerate(found):
            size_bytes += len(job.data)
            if count and size_bytes > BATCH_BYTES:
                return count
            if len(job.data) > self._max_job_bytes:
                if count:
                    return count
                raise RaftdError(
                    f"job {id} in tube {job.tube!r} of beanstalkd has {len(job.data):,} bytes, but "
                    f"max_job_size is {self._max_job_bytes:,}: raise the limit, or delete the job"
                )
        return len(found)

    # -- reading ------------------------------------------------------------------------------

    def _list_readers(self, tubes: dict[str, Fields]) -> Iterator[Callable[[], list[_Found]]]:
        """Yield a function for the ready jobs of each tube, and one for all other jobs."""
        for name, tube in tubes.items():
            if _count(tube, "ready"):
                yield partial(self._read_paused if int(tube["pause"]) else self._reserve, name)
        yield partial(self._read_inactive, tubes)

    def _reserve(self, tube: str) -> list[_Found]:
        return self._read(lambda count: self._source.reserve(tube, count), ("reserved", "ready"))

    def _read_paused(self, tube: str) -> list[_Found]:
        """Read the next ready jobs of one priority. A paused tube delivers no jobs."""
        id = self._source.find_next(tube, "ready")
        if id is None or (first := self._source.describe_jobs([id]).get(id)) is None:
            return []
        ids = self._find_from(
            id, lambda job: all(job[name] == first[name] for name in ("tube", "state", "pri"))
        )
        return self._peek(ids, ("ready",))

    def _read_inactive(self, tubes: dict[str, Fields]) -> list[_Found]:
        """Read the next delayed and buried jobs, of any tube."""
        states, ids = ("buried", "delayed"), self._found_ids

        def matches(job: Fields) -> bool:
            return job["state"] in states and job["tube"] in self._moved

        # An earlier batch may have been too small for all jobs that were found.
        ids[:] = self._probe(ids, matches)
        ids += islice(self._search, max(0, self._checkpoint.max_jobs - len(ids)))
        for name, state in ((name, state) for name in tubes for state in states):
            if not ids and _count(tubes[name], state):
                start = self._source.find_next(name, state) or 0
                while earlier := self._probe([*range(max(1, start - _PROBED_IDS), start)], matches):
                    start = earlier[0]
                self._search = self._find_from(start, matches)
                ids += islice(self._search, self._checkpoint.max_jobs)
        return self._peek(iter(ids), states)

    def _probe(self, ids: list[int], matches: Callable[[Fields], bool]) -> list[int]:
        return [id for id, job in self._source.describe_jobs(ids).items() if matches(job)]

    def _find_from(self, start: int, matches: Callable[[Fields], bool]) -> Iterator[int]:
        while ids := self._probe([*range(start, start + _PROBED_IDS)], matches):
            yield from ids
            start += _PROBED_IDS

    def _peek(self, ids: Iterator[int], states: tuple[str, ...]) -> list[_Found]:
        return self._read(lambda count: self._source.peek([*islice(ids, count)]), states)

    def _read(
        self, read_bodies: Callable[[int], dict[int, bytes]], states: tuple[str, ...]
    ) -> list[_Found]:
        """Read about one batch of jobs in `states`. A body's size is unknown until it is read."""
        bodies: dict[int, bytes] = {}
        count, max_count = 1, _READ_BYTES // (int(self._stats["max-job-size"]) + 1) + 1
        while count > 0 and (more := read_bodies(count)).keys() - bodies.keys():
            bodies |= more
            size_bytes = sum(map(len, bodies.values())) + 1
            fitting = (BATCH_BYTES - size_bytes) * len(bodies) // size_bytes
            count = min(fitting, max_count, self._checkpoint.max_jobs - len(bodies))
        jobs = self._source.describe_jobs(list(bodies)).items()
        return [_Found(id, _to_line(job, bodies[id])) for id, job in jobs if job["state"] in states]
