"""Messages that read, search, count and wait for jobs."""

from typing import Annotated, Literal

from raftd.protocol.schema.levels import Since
from raftd.protocol.schema.operations import Headers, Selection
from raftd.protocol.schema.replies import Children, JobOutcome
from raftd.protocol.schema.search import Search
from raftd.protocol.wire.client.base import BaseMessage, BaseRequest


class AwaitedStep(BaseMessage, frozen=True):
    """A value of the step `name` of a job, beyond the first `after`."""

    since = 13

    job: int
    name: str
    after: int


#: The id of a job; or the tube and the unique key of a result record, and `WaitRequest.after`.
Awaited = int | tuple[str, str, int] | AwaitedStep


class JobRequest(BaseRequest, frozen=True, tag=22):
    """Request a job's state and body. The reply is a `JobFound`.

    With `includes_history`, the reply can also describe a job that has ended.
    """

    job: int
    includes_history: Annotated[bool, Since(12, is_optional=True)] = False


class NextRequest(BaseRequest, frozen=True, tag=23):
    """Request the next ready, delayed or buried job in the tube. The reply is a `JobFound`."""

    tube: str
    state: str = "ready"


class UniqueRequest(BaseRequest, frozen=True, tag=38):
    """Request the job that has a unique key in a tube. The reply is a `JobFound`.

    With `includes_history`, the newest job that had the key is found if no job has it now.
    """

    since = 8

    tube: str
    key: str
    includes_history: Annotated[bool, Since(12, is_optional=True)] = False


WaitReason = Literal["", "group", "children", "predecessor"]


class FailedAttemptInfo(BaseMessage, frozen=True):
    """A failed attempt, `ago_ms` before now. `worker` is "" if the client has no name."""

    since = 8

    ago_ms: int
    worker: str
    error: str


class JobInfo(BaseMessage, frozen=True):
    """State of a job. Times are in milliseconds.

    `left_ms` is the remaining delay or time to run. `failures` is the number of failed attempts,
    and `error` is the most recent error, or "".

    For a dead job, `death` is the reason (`raftd.protocol.schema.policy.DeadReason`; "" for other
    jobs), `origin` the tube in which it died, `attempts` the number of failed attempts at that
    time, and `dead_ms` the time since then. `buried_ms` is the time since it was buried, or None if
    it is not buried or was buried before feature level 6.

    `size_bytes` is the size of the whole body. For a reserved job, `worker` is the name of its
    client, and `running_ms` the duration of the attempt (None while it is prefetched). `traceback`
    belongs to the last of `failed_attempts`.

    `waits_for` is "group" for a ready job that is blocked, and "children" or "predecessor" for a
    delayed job that waits for other jobs. `parent` is 0 unless the job is a child that has not
    ended, and `children` is None unless it is a parent.

    With `is_damaged`, no connected node has an intact copy of the body, and `body` is empty.

    A job from the history of its tube has the state "finished", an `outcome`, and with
    `is_body_cut` only the start of its body. Only a lookup of such a job has its `result`. The
    three times of a job's life are log time, or 0 if they are unknown or have not come.

    `checkpoints` is their number. `awaits` is the name of the checkpoint that a suspended job
    waits for. Such a job is delayed, by at least `MIN_ENDLESS_PAUSE_MS` without a timeout.
    `other_awaits` are the names that its other branches wait for.

    `ttl_ms` is the rest of the job's own time to live, or None if it has none.
    """

    id: int
    tube: str
    state: str
    pri: int
    age_ms: int
    delay_ms: int
    ttr_ms: int
    left_ms: int
    token: int
    reserves: int
    timeouts: int
    releases: int
    buries: int
    kicks: int
    failures: int
    error: str
    body: bytes
    death: str = ""
    origin: str = ""
    attempts: int = 0
    dead_ms: int = 0
    buried_ms: int | None = None
    size_bytes: int = 0
    headers: Headers = ()
    time_limit_ms: int = 0
    worker: str = ""
    running_ms: int | None = None
    is_cancelled: bool = False
    progress: float | None = None
    progress_text: str = ""
    traceback: str = ""
    failed_attempts: tuple[FailedAttemptInfo, ...] = ()
    unique: str = ""
    group: str = ""
    parent: int = 0
    children: Children | None = None
    waits_for: WaitReason = ""
    is_damaged: Annotated[bool, Since(9)] = False
    outcome: Annotated[JobOutcome | Literal[""], Since(12)] = ""
    created_ms: Annotated[int, Since(12)] = 0
    started_ms: Annotated[int, Since(12)] = 0
    finished_ms: Annotated[int, Since(12)] = 0
    is_body_cut: Annotated[bool, Since(12)] = False
    result: Annotated[bytes | None, Since(12)] = None
    checkpoints: Annotated[int, Since(12)] = 0
    awaits: Annotated[str, Since(12)] = ""
    traits: Annotated[bytes, Since(13)] = b""
    ttl_ms: Annotated[int | None, Since(13)] = None
    other_awaits: Annotated[tuple[str, ...], Since(13)] = ()


class JobFound(BaseMessage, frozen=True, tag=46):
    """A job, or None if it does not exist.

    `is_evicted` means that a framework's result record with the requested unique key was evicted
    before it expired.
    """

    job: JobInfo | None
    is_evicted: Annotated[bool, Since(9)] = False


class FindRequest(BaseRequest, frozen=True, tag=37):
    """Search the next batch of jobs after the cursor `after`. The reply is a `JobsFound`.

    The reply has at most `limit` jobs, whose bodies are cut off after `body_bytes` (None:
    complete).
    """

    since = 8

    search: Search
    after: int = 0
    limit: int = 100
    body_bytes: int | None = None


class JobsFound(BaseMessage, frozen=True, tag=61):
    """Matching jobs, in order. Unless `is_done`, repeat the request with this `after`."""

    since = 8

    jobs: list[JobInfo]
    after: int
    is_done: bool


class CountRequest(BaseRequest, frozen=True, tag=29):
    """Count dead letters and buried jobs in the next batch of jobs with ids above `after`.

    The reply is a `Counted`. In the first request, the selection's `up_to` is 0. The node then
    limits the selection to existing jobs that have been dead or buried for at least `older_ms` and
    at most `newer_ms` (0: no limit).
    """

    which: Selection
    older_ms: int = 0
    newer_ms: int = 0
    after: int = 0


class Counted(BaseMessage, frozen=True, tag=51):
    """Number of selected jobs.

    If `is_done` is false, more jobs must be scanned: repeat the request with this selection
    (`which`) and `after`.
    """

    count: int
    which: Selection
    after: int
    is_done: bool


class ResultRequest(BaseRequest, frozen=True, tag=28):
    """Request the result of a finished job.

    The reply is a `ResultFound`.
    """

    job: int


class FinishedInfo(BaseMessage, frozen=True):
    """A finished job. Times are in milliseconds."""

    id: int
    tube: str
    attempts: int
    finished_ms: int
    result: bytes


class ResultFound(BaseMessage, frozen=True, tag=50):
    """A finished job, or None if no result is stored.

    `finished_ms` is the time since the job finished, and `attempts` the number of earlier failed
    attempts. `error` is set if the job is done and its result is missing, and states the cause.
    """

    job: FinishedInfo | None
    error: Annotated[str, Since(13)] = ""


class WaitRequest(BaseRequest, frozen=True, tag=36):
    """Wait up to `timeout_ms` (at most a minute) for a job to end. The reply is a `Waited`.

    With `value`, the tube and the unique key of a framework's result record, wait until that result
    record exists. The outcome is then "done", and the result is its body unless that is in a body
    file. A result record with the id `after` counts as absent.

    With `step`, the wait also ends, as "done" without a result, when the job has more than `after`
    values of that step.
    """

    since = 8

    job: int
    timeout_ms: int = 0
    value: Annotated[tuple[str, str] | None, Since(9)] = None
    after: Annotated[int, Since(10, is_optional=True)] = 0
    step: Annotated[str, Since(13)] = ""

    @property
    def awaited(self) -> Awaited:
        if self.step:
            return AwaitedStep(self.job, self.step, self.after)
        return self.job if self.value is None else (*self.value, self.after)


class Waited(BaseMessage, frozen=True, tag=62):
    """The outcome of a job: "pending" after a timeout, and "unknown" if there is no such job.

    `attempts` is the number of failed attempts, if it is known. `error` is the last error of a dead
    job that still exists.

    The `result` of a done job is empty if its handler has returned nothing, and None if it is
    missing. `error` then states the cause, unless the job has ended below feature level 13.
    """

    since = 8

    outcome: JobOutcome | Literal["pending", "unknown"]
    tube: str = ""
    attempts: int = 0
    result: bytes | None = None
    error: str = ""

    @property
    def result_loss(self) -> str:
        """Why the result of a done job is missing, or "" if it is not."""
        if self.outcome != "done" or self.result is not None:
            return ""
        return self.error or (
            "no result was stored: either the handler returned nothing, or the tube has no "
            "retain_s; upgrade all nodes to 0.9.0, which keeps results by default"
        )


class ChildResultsRequest(BaseRequest, frozen=True, tag=40):
    """Request the results of a parent's next children, from the cursor `after`.

    The reply is a `ChildResults`. With `requires_all`, it has an error instead of the results if a
    child has ended without success, or if its result is missing.
    """

    since = 8

    job: int
    after: int = 0
    requires_all: Annotated[bool, Since(13)] = False


class ChildResults(BaseMessage, frozen=True, tag=63):
    """Results of children, or None if there is no such parent. Unless `is_done`, repeat the request
    with this `after`. The results are also None if they are missing, with the cause in `error`."""

    since = 8

    results: list[FinishedInfo] | None
    after: int = 0
    is_done: bool = True
    error: Annotated[str, Since(10)] = ""


class CheckpointsRequest(BaseRequest, frozen=True, tag=48):
    """Request a job's checkpoints after the first `after`. The reply is a `CheckpointsFound`.

    The values are cut off after `body_bytes` (None: complete). With `includes_history`, the reply
    can also describe a job that has ended, whose values are gone. With the `token` of the job's
    reservation, it tells whether the job may stay in its worker during a short wait.
    """

    since = 12

    job: int
    after: int = 0
    body_bytes: int | None = None
    includes_history: bool = False
    token: Annotated[int, Since(13, is_optional=True)] = 0


class CheckpointInfo(BaseMessage, frozen=True):
    """A value of `size_bytes` that was written `age_ms` ago, after a step of `run_ms`."""

    since = 12

    name: str
    age_ms: int
    run_ms: int
    size_bytes: int
    body: bytes
    traits: Annotated[bytes, Since(13, is_optional=True)] = b""


class CheckpointsFound(BaseMessage, frozen=True, tag=91):
    """The next of a job's `total` checkpoints, oldest first, or None if there is no such job."""

    since = 12

    checkpoints: list[CheckpointInfo] | None
    total: int = 0
    may_stay: Annotated[bool, Since(13)] = False


class StepValuesRequest(BaseRequest, frozen=True, tag=101):
    """Request the values of a job's step `name` after the first `after`, or with -1 the newest.

    The reply is a `StepValuesFound`.
    """

    since = 13

    job: int
    name: str
    after: int = 0


class StepValuesFound(BaseMessage, frozen=True, tag=102):
    """The next of `total` values, oldest first, or None if there is no such job.

    `after` continues behind them. `has_ended` is set if the job has ended, is dead or is buried. A
    job that has left the queue has at most the last value. `tube` is as in `Waited`. `traits` has
    an item for each value.
    """

    since = 13

    values: list[bytes] | None
    after: int = 0
    total: int = 0
    has_ended: bool = False
    tube: str = ""
    traits: tuple[bytes, ...] = ()


class JobEventsRequest(BaseRequest, frozen=True, tag=26):
    """Request the node's stored events for a job. The reply is a `JobEvents`."""

    job: int


class JobEvent(BaseMessage, frozen=True):
    """A job event.

    `entry` is the index of the log entry, and `time_ms` the log time. `token` is the last
    reservation token, or 0.
    """

    entry: int
    time_ms: int
    what: str
    tube: str
    token: int


class JobEvents(BaseMessage, frozen=True, tag=48):
    """A job's events, oldest first. Events before log entry `known_from` may be missing."""

    known_from: int
    events: list[JobEvent]
