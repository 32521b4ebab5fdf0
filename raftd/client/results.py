"""The values that client methods return. Times are in seconds."""

from collections.abc import Iterable
from datetime import UTC, datetime
from typing import Any, Literal, NamedTuple, cast

import msgspec

from raftd.client.errors import ResultGone
from raftd.protocol.schema import replies as r
from raftd.protocol.wire.client import BlockReason, WaitReason
from raftd.protocol.wire.schedule_document import ScheduleState
from raftd.protocol.wire.worker_document import WorkerDocument


class _Alias[T]:
    """A read-only alias for an attribute."""

    def __init__(self, name: str) -> None:
        self._name = name

    def __get__(self, instance: object, owner: type) -> T:
        return cast(T, self if instance is None else getattr(instance, self._name))


class Stats(msgspec.Struct, frozen=True):
    """Statistics of a tube.

    `bytes` is the total size of the job bodies, `pause_left` the remaining pause time in
    seconds (`math.inf` until `resume`), and `policy_version` the version of the policy, or 0 if the
    tube has no policy. `ready` excludes the `blocked` jobs, which wait for their groups. `groups`
    is the number of groups that have jobs. `dead` counts the dead jobs, which the count of their
    state also includes: `dead_buried` of them are buried.
    """

    tube: str
    ready: int
    reserved: int
    delayed: int
    buried: int
    waiting: int
    watching: int
    total_jobs: int
    deletes: int
    pause_left: float
    bytes: int
    policy_version: int
    blocked: int = 0
    groups: int = 0
    dead: int = 0
    dead_buried: int = 0


class ErrorStats(msgspec.Struct, frozen=True):
    """The failed attempts with one kind of error in a tube.

    `title` is the error without numbers and ids, and `place` the file and function that raised it,
    or "". `recent` counts the last five minutes, and `tasks` counts by the name of a framework's
    task. `job`, `error` and `traceback` belong to the last failure.
    """

    id: str
    title: str
    place: str
    count: int
    recent: int
    first_at: datetime
    last_at: datetime
    tasks: dict[str, int]
    job: int
    error: str
    traceback: str
    tube: str = ""


class GroupStats(msgspec.Struct, frozen=True):
    """Statistics of a group. `jobs` counts its jobs in all states, and `ready` excludes `blocked`.

    `blocked_by` is `reserved`, `retry`, `held` (for a dead or buried job) or "". `blocker` is the
    id of the job that blocks the group, or 0 unless there is exactly one.
    """

    name: str
    jobs: int
    ready: int
    blocked: int
    reserved: int
    blocked_by: BlockReason
    blocker: int


class HasBody:
    """Base class of objects with a `body`."""

    __slots__ = ()
    body: bytes

    @property
    def text(self) -> str:
        """The body decoded as UTF-8. Raises UnicodeDecodeError."""
        return self.body.decode()

    @property
    def json(self) -> Any:
        """The decoded JSON value of the body. Raises msgspec.DecodeError."""
        return msgspec.json.decode(self.body)


class JobResult(HasBody, msgspec.Struct, frozen=True):
    """The outcome of a job that has ended, and its result in `body`.

    `outcome` is `done`, `dead`, `cancelled`, `expired` or `removed`. `body` is empty unless the job
    is done and has returned a value. If that value is missing, `body`, `text` and `json` raise
    ResultGone. `attempts` is the number of failed attempts, and `error` the last error of a dead
    job, or the cause of `result_gone`. `age` is the time since the job ended; `wait` sets it to 0.
    """

    id: int
    tube: str
    attempts: int
    age: float
    body: bytes
    outcome: r.JobOutcome = "done"
    error: str = ""

    @property
    def result_gone(self) -> bool:
        """Whether the job is done, but its result is missing."""
        return self.outcome == "done" and bool(self.error)

    @property
    def json(self) -> Any:
        """The decoded JSON value of the result. Raises ResultGone or msgspec.DecodeError."""
        if not self.body:
            raise msgspec.DecodeError(
                f"job {self.id} has no stored result; its outcome is {self.outcome!r}"
            )
        return msgspec.json.decode(self.body)


class MissingResult(JobResult, frozen=True):
    """The `JobResult` of a done job whose result is missing for the cause in `error`."""

    @property  # type: ignore[misc]
    def body(self) -> bytes:  # type: ignore[override]
        raise result_gone(self.id, self.error)

    def __reduce__(self) -> tuple[type[MissingResult], tuple[object, ...]]:
        return MissingResult, (self.id, self.tube, self.attempts, self.age, b"", "done", self.error)


def result_gone(id: int, cause: str) -> ResultGone:
    return ResultGone(f"job {id} is done, but {cause}")


class FailedAttempt(msgspec.Struct, frozen=True):
    """An attempt that failed `age` seconds ago. `worker` is the name of its client, or ""."""

    age: float
    worker: str
    error: str


class StepValues[T](list[T]):
    """The values that a step has stored, as a list.

    Pass `after` to the next read, which then returns only later values. With `has_ended`, the job
    has ended or is dead, so that a further read would not wait.
    """

    def __init__(self, values: Iterable[T] = (), after: int = 0, has_ended: bool = False) -> None:
        super().__init__(values)
        self.after = after
        self.has_ended = has_ended


class CheckpointInfo(HasBody, msgspec.Struct, frozen=True):
    """A value that a job has stored `age` seconds ago, after a step of `duration` seconds.

    `name` has a prefix, such as `step:` or `signal:`. `size` is the size of the value in bytes. The
    value, `body`, is empty once the job has ended. Only typed tasks read `traits`.
    """

    name: str
    age: float
    duration: float
    size: int
    body: bytes
    traits: bytes = b""


class JobInfo(HasBody, msgspec.Struct, frozen=True):
    """A job and its state. Times are in seconds.

    `left` is the remaining delay or time to run, `attempts` the number of failed attempts, and
    `error` the most recent error.

    If the job was declared dead, `death` is the reason: `attempts`, `expired`, `overflow` or
    `rejected`. `origin` is its source tube, `death_attempts` the number of failed attempts when it
    was declared dead, and `dead_for` the time since then. For other jobs `death` is "".

    `buried_for` is the time since the job was buried. It is None for other jobs, and if the version
    of raftd that buried the job did not record the time.

    `size` is the size of the body in bytes. For a reserved job, `worker` is the name of its client,
    `running_for` the duration of the attempt (None while it is prefetched), and `progress` the last
    reported fraction, or None. `failed_attempts` lists the last five failures, oldest first.
    `traceback` belongs to the last failure.

    `unique` is the job's unique key. `waits_for` is `group` for a ready job that is blocked, and
    `children` or `predecessor` for a delayed job that waits for other jobs. `parent` is 0 unless
    the job is a child that is dead or has not ended, and `children` is None unless it is a parent.

    If `is_damaged` is true, no connected node has an intact copy of the body, and `body` is empty.

    A job from the history of its tube has the state `finished`. It has an `outcome` and
    `finished_at`, as a dead job does. If `is_body_cut` is true, `body` is only the start of the
    body. `result` is None unless `get_job` or `get_unique` has found it. `created_time`,
    `started_time` and `finished_time` are Unix times, or 0 if they are unknown.

    `checkpoints` is the number of values that the job's steps have stored. A job that waits between
    its steps is delayed, and `awaits` names the cause: `signal:NAME`, `deadline:NAME` for a sleep,
    `result:NAME` for its children, or `child:NAME` for room to put a child.

    `traits` belongs to the body of a typed task; see `raftd.tasks.TaskBody`. `ttl` is the rest of
    the job's own time to live, or None.

    The names that the HTTP API uses also work, as read-only aliases: `dead_reason` for `death`,
    `source_tube` for `origin`, `attempts_at_death` for `death_attempts`, and `age_s`, `delay_s`,
    `ttr_s`, `left_s`, `dead_for_s` and `buried_for_s`. `remaining` is another alias for `left`.
    """

    id: int
    tube: str
    state: str
    priority: int
    age: float
    delay: float
    ttr: float
    left: float
    token: int
    reserves: int
    timeouts: int
    releases: int
    buries: int
    kicks: int
    attempts: int
    error: str
    body: bytes
    death: str
    origin: str
    death_attempts: int
    dead_for: float
    buried_for: float | None
    size: int = 0
    headers: dict[str, str] = msgspec.field(default_factory=dict)
    time_limit: float | None = None
    worker: str = ""
    running_for: float | None = None
    cancelled: bool = False
    progress: float | None = None
    progress_text: str = ""
    traceback: str = ""
    failed_attempts: tuple[FailedAttempt, ...] = ()
    unique: str = ""
    group: str = ""
    parent: int = 0
    children: r.Children | None = None
    waits_for: WaitReason = ""
    is_damaged: bool = False
    outcome: r.JobOutcome | Literal[""] = ""
    created_time: float = 0.0
    started_time: float = 0.0
    finished_time: float = 0.0
    is_body_cut: bool = False
    result: bytes | None = None
    checkpoints: int = 0
    awaits: str = ""
    traits: bytes = b""
    ttl: float | None = None
    other_awaits: tuple[str, ...] = ()

    def __hash__(self) -> int:
        return hash((self.id, self.token))  # the default would fail on `headers`

    @property
    def created_at(self) -> datetime:
        """The time of the put."""
        return datetime.fromtimestamp(self.created_time, UTC)

    @property
    def started_at(self) -> datetime | None:
        """The start of the running attempt, or of the attempt that has completed the job."""
        return _to_datetime(self.started_time)

    @property
    def finished_at(self) -> datetime | None:
        """The time at which the job has ended or died."""
        return _to_datetime(self.finished_time)

    # The fields cannot take these names: programs construct a `JobInfo`, and call `asdict` on it.
    age_s = _Alias[float]("age")
    delay_s = _Alias[float]("delay")
    ttr_s = _Alias[float]("ttr")
    left_s = remaining = _Alias[float]("left")
    dead_for_s = _Alias[float]("dead_for")
    buried_for_s = _Alias[float | None]("buried_for")
    dead_reason = _Alias[str]("death")
    source_tube = _Alias[str]("origin")
    attempts_at_death = _Alias[int]("death_attempts")


def _to_datetime(time_s: float) -> datetime | None:
    return datetime.fromtimestamp(time_s, UTC) if time_s else None


class JobView(HasBody):
    """A reserved job. Times are in seconds."""

    def __init__(self, job: r.Job) -> None:
        #: The id of the job.
        self.id: int = job.id
        #: A number that is greater than the token of any earlier reservation, so that other
        #: systems can use it as a fencing token.
        self.token: int = job.token
        #: The tube that contains the job.
        self.tube: str = job.tube
        #: The body. `text` and `json` decode it.
        self.body: bytes = job.body
        #: The priority. Lower numbers run first.
        self.priority: int = job.pri
        #: The time to run: how long the reservation lasts unless it is renewed.
        self.ttr: float = job.ttr_ms / 1000
        #: The number of earlier failed attempts.
        self.attempts: int = job.failures
        #: The number of reservations including this one.
        self.reserves: int = job.reserves
        #: The headers of the put.
        self.headers: dict[str, str] = dict(job.headers)
        #: The maximum duration of this attempt, or None.
        self.time_limit: float | None = job.time_limit_ms / 1000 or None
        #: The job's group, or "".
        self.group: str = job.group
        #: The id of the job's parent, or 0.
        self.parent: int = job.parent
        #: The numbers of children if the job is a parent, otherwise None.
        self.children: r.Children | None = job.children
        #: Whether the job is dead if this attempt fails, by `max_attempts` at its delivery.
        self.is_last_attempt: bool = bool(job.is_last_attempt)
        self._created_ms = job.created_ms or 0

    @property
    def created_at(self) -> datetime:
        """The time of the put."""
        return datetime.fromtimestamp(self._created_ms / 1000, UTC)

    @property
    def key(self) -> tuple[int, int]:
        """The id and the token, which together identify this reservation."""
        return self.id, self.token

    def __repr__(self) -> str:
        return f"<job {self.id} of {self.tube!r}, {len(self.body)} bytes>"


class UniquePutResult(NamedTuple):
    """The id of the job with the unique key, and whether this put created it."""

    id: int
    is_new: bool


class ScheduleInfo(ScheduleState[datetime], frozen=True):
    """A schedule and its state.

    `next` and `last` are the times of the next and previous occurrences, or None. `last_job` is the
    id of the most recent job that the schedule created. `put` counts the occurrences that created a
    job, and `skipped` counts those that did not. An occurrence is skipped, for example, if it was
    missed, if the previous job was unfinished, or if the tube was full. `body_omitted` indicates
    that `schedule.body` is empty because listings omit bodies.
    """


class WorkerInfo(WorkerDocument):
    """A client that holds jobs or waits for them. Unreadable tubes and their jobs are omitted.

    `id` identifies its session, and `name` is the name of the client, or "". `user` is None unless
    you are an operator or that user. `node` is None while the worker is disconnected. `reserved` is
    the number of its jobs, including prefetched jobs, and `jobs` has the ids of the ten oldest.
    `running_for_s` is the longest running time among them, or None if no job has started.
    """


class Step(NamedTuple):
    """Result of one batch of `replay` or `clear`: the number of jobs processed and skipped.

    `after` is the cursor for the next batch, or None after the last.
    """

    done: int
    skipped: int
    after: int | None
