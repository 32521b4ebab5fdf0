"""Client session operations, as sent on the wire and stored in the log.

Unlike a line protocol command, an operation names its tubes, and several operations can be in
progress. Each has a request id and is executed once, even if the client sends it over several
connections (docs/reference/protocol.md: Sessions). Times are durations in milliseconds of log time.
"""

from typing import Annotated, Literal, NamedTuple

import msgspec

from raftd.common.limits import MAX_TUBES_PER_REQUEST
from raftd.protocol.schema import checkpoint_names
from raftd.protocol.schema.levels import Since, ValuesSince
from raftd.protocol.schema.policy import PolicyChange
from raftd.protocol.schema.worker_ids import WorkerId

Action = Literal["move", "kick", "delete"]

#: The states in which a job is in one of its tube's queues.
QueuedState = Literal["ready", "delayed", "buried"]

#: A job id and its reservation token. Token 0 means that the session has reserved the job, or that
#: the job is not reserved.
JobAndToken = tuple[int, int]

#: The headers of a job, as (name, value) pairs with distinct names.
Headers = tuple[tuple[str, str], ...]


class NewJob(msgspec.Struct, frozen=True, array_like=True, gc=False, forbid_unknown_fields=True):
    """A job to put."""

    pri: int
    delay_ms: int
    ttr_ms: int
    body: bytes


class _Operation(msgspec.Struct, frozen=True, array_like=True, tag=True, gc=False):
    """Base class for operations. Unknown fields from newer protocol versions are ignored."""


class Unique(msgspec.Struct, frozen=True, array_like=True, gc=False, forbid_unknown_fields=True):
    """A unique key. The tube rejects other jobs with this `key` until the job is deleted or dead.

    With `until_reserved`, the key is released on the first reservation. It expires after `for_ms`
    (0: never).

    With `replaces`, the new job takes the id and the place of the job that has the key. If that job
    is reserved or must clean up, the new job takes only the key, and waits until that job has
    ended. The delay ends at most `max_delay_ms` (0: no limit) after the first of the replaced jobs
    was put. A cancelled job is replaced even without `replaces`.

    With `is_lasting`, the job keeps the key while it is dead, and for the tube's `retain_ms` after
    its end. The put is rejected if the tube's policy does not set that time.
    """

    key: str
    until_reserved: bool = False
    for_ms: int = 0
    replaces: Annotated[bool, Since(8)] = False
    max_delay_ms: Annotated[int, Since(8)] = 0
    is_lasting: Annotated[bool, Since(13)] = False


class LinkKeys(NamedTuple):
    """The keys in the result tube `tube` that receive a job's id if the job stops unfinished.

    The put of the job removes the records under `keys`, which belong to an earlier job of the same
    task. It keeps those under `shared_keys`, which other jobs name too. The state machine sets
    `owner` to the user of the put.
    """

    tube: str
    keys: tuple[str, ...]
    shared_keys: tuple[str, ...] = ()
    owner: str = ""

    @property
    def all_keys(self) -> tuple[str, ...]:
        return self.keys + self.shared_keys


def total_body_bytes(jobs: list[NewJob]) -> int:
    """Return the total size of the bodies. For a few jobs, a loop is faster than `sum`."""
    total = 0
    for job in jobs:
        total += len(job.body)
    return total


class Put(_Operation, frozen=True, tag=1):
    """Put several jobs atomically.

    If the idempotency `key` was used recently, no jobs are created and the original reply is
    returned, provided that `fingerprint`, a digest of the request, matches.

    If a job with the same `unique` key exists, its id is returned instead.
    `takes_default_pri` and `takes_default_ttr` select the tube policy's default priority and time
    to run, if any.

    The jobs expire after `ttl_ms`, or earlier if the tube's policy requires it. Each tube in
    `copy_to` receives its own copy of the jobs. With `only_existing`, tubes that do not exist are
    skipped.

    All jobs receive `headers` and `group`. A `time_limit_ms` overrides that of the tube's policy.

    With `open_ms`, the job is a parent: it is removed unless `CloseParents` follows within that
    time, and becomes ready when its children have ended. The jobs are children of `parent`, which
    must still be waiting.

    `is_follow_up` indicates whether a running task needs the put to finish. Such a put has a
    further allowance when memory or disk space is low. If it is None, a put counts as a follow-up
    while its session has a reservation. `is_pinned` indicates whether a result record is
    exempt from eviction (`tube_purposes.py`).

    With `is_buried`, the jobs are created buried, so that no worker can reserve them.

    With `may_overfill`, a follow-up also has an allowance beyond the size limits of its tubes.

    With `is_retry`, the jobs repeat a failed task, and expire like jobs that have failed. They take
    the place of `running_job` in their group.

    Links are stored under `link_keys` if the job is buried, dies or is removed unfinished. They are
    ignored if the user may not put into their tube.

    `running_job` is the job whose task sends a follow-up. Its depth extends the allowance.

    `traits` is empty, or has an item for each job: what its body omits of a typed task's arguments
    (`raftd/tasks/values/traits.py`). Nodes only store and deliver it, and fingerprints ignore it.

    With `is_key_chosen`, the application has chosen `key`, and may repeat the put much later than a
    library would. Such a key is not evicted at first, and the put is rejected if it has no room.
    """

    tube: str
    jobs: list[NewJob]
    key: str = ""
    fingerprint: bytes = b""
    unique: Annotated[Unique | None, Since(4)] = None
    takes_default_pri: bool = False
    takes_default_ttr: bool = False
    ttl_ms: Annotated[int, Since(7)] = 0
    copy_to: Annotated[tuple[str, ...], Since(7)] = ()
    only_existing: Annotated[bool, Since(7)] = False
    headers: Annotated[Headers, Since(8)] = ()
    time_limit_ms: Annotated[int, Since(8)] = 0
    group: Annotated[str, Since(8)] = ""
    parent: Annotated[int, Since(8)] = 0
    open_ms: Annotated[int, Since(8)] = 0
    is_follow_up: Annotated[bool | None, Since(9, is_optional=True)] = None
    is_pinned: Annotated[bool | None, Since(9, is_optional=True)] = None
    is_buried: Annotated[bool, Since(9)] = False
    may_overfill: Annotated[bool, Since(9, is_optional=True)] = False
    is_retry: Annotated[bool, Since(10, is_optional=True)] = False
    link_keys: Annotated[LinkKeys | None, Since(10, is_optional=True)] = None
    running_job: Annotated[int, Since(11, is_optional=True)] = 0
    traits: Annotated[tuple[bytes, ...], Since(13)] = ()
    is_key_chosen: Annotated[bool, Since(13, is_optional=True)] = False

    @property
    def tubes(self) -> tuple[str, ...]:
        """All tubes, in the order in which their jobs are numbered."""
        return (self.tube, *self.copy_to) if self.copy_to else (self.tube,)


class StoreResultRecord(_Operation, frozen=True, tag=30):
    """Store a result record under `key` in a result tube, for `ttl_ms` (0: indefinitely).

    With `if_absent`, an existing record stays, unless it has the id `replaces_id`: that record
    counts as absent, also in the reply. Unless `is_final`, readers expect a later record, so an
    eviction is not reported to them. The members of the result set `set_name` are never final, and
    are evicted only together.
    """

    since = 10

    tube: str
    key: str
    body: bytes
    ttl_ms: int = 0
    if_absent: bool = False
    is_final: bool = True
    set_name: str = ""
    replaces_id: Annotated[int, Since(12)] = 0


class Reserve(_Operation, frozen=True, tag=2):
    """Reserve up to `count` ready jobs, the most urgent first.

    If no job is ready, wait up to `timeout_ms` (indefinitely if None) for one job. Within a
    priority, the oldest job comes first, unless the tubes take turns.

    `worker_name` names a worker without a client session, whose reservations outlast the request.
    """

    tubes: list[str]
    count: int = 1
    timeout_ms: int | None = 0
    takes_turns: Annotated[bool, Since(11, is_optional=True)] = False
    worker_name: Annotated[str, Since(11, is_optional=True)] = ""


_MANY_TUBES = ValuesSince(13, lambda tubes: len(tubes) > MAX_TUBES_PER_REQUEST)


class Subscribe(_Operation, frozen=True, tag=3):
    """Deliver jobs from these tubes. Each job uses one credit.

    With `takes_turns`, the most urgent job comes first, and the tubes take turns within a priority.
    Otherwise, the tubes are emptied in the order listed.

    `concurrency` is the number of jobs the application processes at once.
    Any others are prefetched and incur no failed attempt if the worker is lost. If it is 0, all
    jobs count as in progress.

    With `reports_start`, the time limit of a job starts with `StartJobs`. Otherwise it starts with
    the delivery, and does not apply to a prefetched job.
    """

    tubes: Annotated[list[str], _MANY_TUBES]
    credit: int
    concurrency: int = 0
    reports_start: Annotated[bool, Since(8, is_optional=True)] = False
    takes_turns: Annotated[bool, Since(11, is_optional=True)] = False


class Flow(_Operation, frozen=True, tag=4):
    """Confirm a subscription's deliveries and add credit.

    Deliveries up to number `received` have arrived, and `credit` more jobs may be delivered. After
    a reconnect, this resumes the subscription and redelivers missing jobs. `concurrency` (since
    feature level 7) replaces the value set by `Subscribe`; 0 leaves it unchanged.
    """

    subscription: int
    received: int
    credit: int = 0
    concurrency: int = 0


class StopReserving(_Operation, frozen=True, tag=5):
    """End a waiting reserve or a subscription.

    The reply lists the deliveries that the client has not confirmed.
    """

    ask: int


ReportedOutcome = Literal["started", "done", "failed", "retried", "cancelled"]


class AttemptReport(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """How the task of a framework has ended. It affects only the figures that nodes observe.

    The outcome "started" announces a `ReportAttempt`. `attempts` includes the attempts of earlier
    jobs of the task, and `retry` is the job for its next attempt, or 0.
    """

    outcome: ReportedOutcome
    task: str = ""
    attempts: int = 1
    run_ms: int | None = None
    error: str = ""
    traceback: str = ""
    retry: int = 0


#: Why a worker sends no result although its handler has returned a value, or "".
UnsentResult = Literal["", "too-large", "unconvertible"]

#: For each name of a signal, the number of its values that a job has read.
ReadSignals = dict[str, int]


def measure_read_signals(read: ReadSignals) -> int:
    """Return an upper bound on the encoded size of `read`, in bytes."""
    return sum(len(name.encode(errors="replace")) + 8 for name in read)


class Delete(_Operation, frozen=True, tag=6):
    """Delete jobs. `result` is stored unless the tube's policy discards results.

    `reports` are by job id. If there are several, none can have an error or a traceback. With
    `read_signals`, the record of a job lists the signals that it has not read.

    Instead of `result` or `unsent`, the delete can have `results`: one for each job, none empty.
    """

    jobs: list[JobAndToken]
    result: Annotated[bytes, Since(4)] = b""
    reports: Annotated[dict[int, AttemptReport] | None, Since(9, is_optional=True)] = None
    unsent: Annotated[UnsentResult, Since(13, is_optional=True)] = ""
    read_signals: Annotated[ReadSignals | None, Since(13, is_optional=True)] = None
    results: Annotated[tuple[bytes, ...], Since(13)] = ()


class ReportAttempt(_Operation, frozen=True, tag=29):
    """Report the end of a task whose job was deleted when it started. This changes no job."""

    since = 9

    tube: str
    id: int
    report: AttemptReport


_WITH_UNIQUE_KEY = ValuesSince(13, lambda puts: any(put.unique for put in puts))


class DeleteAndPut(_Operation, frozen=True, tag=28):
    """Delete a reserved job and put its successors, or do neither.

    The reply is that of a put, or `UnchangedJobs` if the reservation has ended. The puts cannot
    have an idempotency key, copies or children. They are follow-ups, unless `is_follow_up` of a put
    is false.

    A successor can take over the unique key of the job, or have a free one. If another job holds
    it, the reply is `KeyReused`. With `read_signals`, the successor that takes over the key also
    receives the job's mailboxes and unread signals.
    """

    since = 8

    job: JobAndToken
    puts: Annotated[list[Put], _WITH_UNIQUE_KEY]
    result: bytes = b""
    unsent: Annotated[UnsentResult, Since(13, is_optional=True)] = ""
    read_signals: Annotated[ReadSignals | None, Since(13, is_optional=True)] = None


_CheckpointName = Annotated[str, ValuesSince(13, checkpoint_names.is_new)]


class Checkpoint(_Operation, frozen=True, tag=32):
    """Store `body` under `name` with a reserved job, unless the job already has that name.

    With `child`, that job is put as a child, and its id is stored instead of `body`. `run_ms` is
    the duration of the step. With `resets_attempts`, a new checkpoint gives the job new attempts.

    With `is_imported`, the job must instead be buried and never have been reserved. The user needs
    the right `manage`, and the token is ignored.

    With `is_kept`, the last value of the step's name stays with the job's result.

    Nodes only store and return `traits`, as for a put, and ignore it when they compare two values.
    """

    since = 12

    job: JobAndToken
    name: _CheckpointName
    body: bytes = b""
    child: Put | None = None
    resets_attempts: bool = False
    run_ms: int = 0
    is_imported: Annotated[bool, Since(13)] = False
    is_kept: Annotated[bool, Since(13)] = False
    traits: Annotated[bytes, Since(13, is_optional=True)] = b""


class Signal(_Operation, frozen=True, tag=33):
    """Store `body` as the checkpoint "signal:NAME" unless that exists, and wake the job.

    With `repeats`, or if the job has a mailbox of that name, the value is appended instead. A send
    with a recently used `key` is not stored again, even in a successor of the job.

    `replaces` is the number of a stored value, from 1, whose place `body` takes. The job must be
    dead or buried, and the user needs the right `manage`. `traits` is as for a checkpoint.
    """

    since = 12

    id: int
    name: str
    body: bytes
    repeats: Annotated[bool, Since(13)] = False
    key: Annotated[str, Since(13)] = ""
    replaces: Annotated[int, Since(13)] = 0
    traits: Annotated[bytes, Since(13, is_optional=True)] = b""


class Wakeup(msgspec.Struct, frozen=True, array_like=True, gc=False, forbid_unknown_fields=True):
    """The wait of a job for the checkpoint `name`. A signal or its last child ends its delay.

    There is no delay if the job has more than `seen` checkpoints, or if it waits for `children` and
    all of them have ended. The delay also lasts only until one of `child_ids` has ended or died.
    `others` are the names that the job's other branches wait for.
    """

    since = 12

    name: _CheckpointName
    seen: int
    children: bool = False
    others: Annotated[tuple[str, ...], Since(13, is_optional=True)] = ()
    child_ids: Annotated[tuple[int, ...], Since(13)] = ()


class CloseParents(_Operation, frozen=True, tag=27):
    """Let parent jobs become ready when their children have ended."""

    since = 8

    jobs: list[int]


class Release(_Operation, frozen=True, tag=7):
    """Release jobs. A `pri` of None leaves the priority unchanged.

    With a delay or `is_snooze`, the jobs become retries. Otherwise, they keep their places.

    Such a plain release also ends a job that was delivered with `needs_cleanup`, unless it has
    `is_unfinished`: the client gives the job back, and another worker must clean up.
    """

    jobs: list[JobAndToken]
    delay_ms: int = 0
    pri: int | None = None
    is_snooze: Annotated[bool, Since(11, is_optional=True)] = False
    until: Annotated[Wakeup | None, Since(12)] = None
    is_unfinished: Annotated[bool, Since(13, is_optional=True)] = False


class Fail(_Operation, frozen=True, tag=8):
    """Release jobs after a failed attempt, and store `error` and `traceback` with them.

    With `unless_backoff`, the policy's backoff overrides `delay_ms`. If neither specifies a delay,
    the default backoff applies: with `default_backoff` after each failure, and otherwise from the
    second failure on. To request a delay of 0, set only `unless_backoff`.

    With `lacks_room`, or after a `DeleteAndPut` of this attempt was rejected for space or quota,
    the job is postponed without a failure.

    With `until`, a step has failed that counts its own tries. The failure does not count toward
    `max_attempts`, and the job is suspended for `delay_ms`.
    """

    jobs: list[JobAndToken]
    delay_ms: int = 0
    error: str = ""
    unless_backoff: bool = False
    default_backoff: bool = False
    traceback: Annotated[str, Since(8, is_optional=True)] = ""
    lacks_room: Annotated[bool, Since(11, is_optional=True)] = False
    until: Annotated[Wakeup | None, Since(13, is_optional=True)] = None


class DeadLetter(_Operation, frozen=True, tag=23):
    """Record a failed attempt, and declare the jobs dead regardless of their remaining attempts."""

    since = 7

    jobs: list[JobAndToken]
    error: str = ""
    traceback: Annotated[str, Since(8, is_optional=True)] = ""


class Bury(_Operation, frozen=True, tag=9):
    """Bury jobs, and store `error` with them. A `pri` of None leaves the priority unchanged."""

    jobs: list[JobAndToken]
    pri: int | None = None
    error: str = ""
    traceback: Annotated[str, Since(8, is_optional=True)] = ""


class Touch(_Operation, frozen=True, tag=10):
    """Restart the time to run of jobs. The `StopNotice` of a cancelled job is sent again."""

    jobs: list[JobAndToken]


class CancelJobs(_Operation, frozen=True, tag=24):
    """Remove jobs. A reserved job is marked, and removed when its reservation ends.

    A job whose steps have begun is delivered again instead, with `needs_cleanup`.
    """

    since = 8

    jobs: list[int]


class StartJobs(_Operation, frozen=True, tag=25):
    """Start the time limit of jobs from a subscription with `reports_start`.

    With `stop_ms`, the worker enforces the limit itself: it stops the handler, and then fails the
    job. The cluster ends the attempt only if that has not happened `stop_ms` after the limit.
    """

    since = 8

    jobs: list[JobAndToken]
    stop_ms: Annotated[int, Since(13, is_optional=True)] = 0


class ReportProgress(_Operation, frozen=True, tag=26):
    """Store the progress of reserved jobs until their attempt ends. `fraction` is from 0 to 1."""

    since = 8

    jobs: list[JobAndToken]
    fraction: float
    text: str = ""


class Kick(_Operation, frozen=True, tag=11):
    """Kick the tube's jobs in `state`: by default the buried jobs, or else the delayed jobs."""

    tube: str
    count: int
    state: Annotated[Literal["", "buried", "delayed"], Since(8)] = ""


class KickJobs(_Operation, frozen=True, tag=12):
    jobs: list[int]


class Pause(_Operation, frozen=True, tag=13):
    """Pause a tube, or resume it if `pause_ms` is 0."""

    tube: str
    pause_ms: int


class Declare(_Operation, frozen=True, tag=14):
    """Keep a tube even when it is empty.

    A `temporary` tube is removed with its jobs once it is unused and all client sessions that
    declared it have ended. The first declaration determines whether a tube is temporary.
    """

    tube: str
    temporary: Annotated[bool, Since(7)] = False


class Undeclare(_Operation, frozen=True, tag=15):
    tube: str


class SetPolicies(_Operation, frozen=True, tag=17):
    """Apply policy changes atomically.

    Each change must be for a different tube.
    """

    since = 4

    changes: list[PolicyChange]


class Selection(msgspec.Struct, frozen=True, array_like=True, gc=False, forbid_unknown_fields=True):
    """A filter on a tube's dead letters and buried jobs.

    `error` matches a substring of the last error. `origin` is the tube in which the job died.
    `from_ms` and `before_ms` bound the log time at which the job died or was buried (or was put, if
    an old version did not record that). `up_to` is the maximum job id. "" and 0 match all jobs.
    """

    tube: str
    error: str = ""
    origin: str = ""
    from_ms: int = 0
    before_ms: int = 0
    up_to: int = 0


class Replay(_Operation, frozen=True, tag=18):
    """Perform one step of a replay.

    The step processes the next selected jobs with ids greater than `after`. It moves them to the
    tube `to` (by default, their source tubes), kicks buried jobs, or deletes them. With
    `ids`, it considers only these jobs. Without `to`, it skips jobs whose failure has been handled.
    """

    since = 4

    which: Selection
    action: Action
    to: str = ""
    after: int = 0
    ids: Annotated[tuple[int, ...], Since(8)] = ()


class Clear(_Operation, frozen=True, tag=22):
    """Perform one step of deleting a tube's jobs in a given state.

    The step deletes the next jobs with ids greater than `after` and at most `up_to` (0: no limit).
    The reply is the same as for a replay.
    """

    since = 7

    tube: str
    state: QueuedState
    up_to: int = 0
    after: int = 0


class Erase(_Operation, frozen=True, tag=34):
    """Perform one step of erasing jobs, their descendants, and all that they have left behind.

    The jobs belong to the pattern `tubes`, have all `headers`, and are among `ids` unless that is
    empty. A reserved job is only cancelled. `after` is 0, or the cursor from the previous step.
    """

    since = 13

    tubes: str
    headers: Headers = ()
    ids: tuple[int, ...] = ()
    after: int = 0
    is_dry_run: bool = False


ScheduleOption = Literal["cron", "zone", "catch_up"]

#: Lower levels know neither names such as `@daily`, nor a sixth field for the seconds.
_NEWER_CRON = ValuesSince(12, lambda cron: "@" in cron or len(cron.split()) == 6)


class Plan(msgspec.Struct, frozen=True, array_like=True, gc=False, forbid_unknown_fields=True):
    """A schedule's job and its timing, which is based on the leader's wall clock.

    The schedule fires according to a `cron` expression in time zone `zone`, every `every_ms`, or
    once at `at_ms` (milliseconds since 1970). With `puts_missed`, missed occurrences are coalesced
    into a single job. With `skips_overlap`, an occurrence is skipped while the previous job is
    unfinished and neither dead nor buried. `takes_default_pri` and `takes_default_ttr` select the
    defaults that the tube's policy has at each occurrence, if any. `headers` and `time_limit_ms`
    are as in `Put`. If the schedule belongs to a task, `declared` names the task's options.
    """

    tube: str
    job: NewJob
    cron: Annotated[str, _NEWER_CRON] = ""
    zone: str = "UTC"
    every_ms: int = 0
    at_ms: int = 0
    puts_missed: bool = False
    skips_overlap: bool = False
    takes_default_pri: Annotated[bool, Since(8, is_optional=True)] = False
    takes_default_ttr: Annotated[bool, Since(8, is_optional=True)] = False
    headers: Annotated[Headers, Since(8)] = ()
    time_limit_ms: Annotated[int, Since(8)] = 0
    declared: Annotated[tuple[ScheduleOption, ...], Since(13, is_optional=True)] = ()


class SetSchedule(_Operation, frozen=True, tag=19):
    """Create or replace a schedule, or remove it if `plan` is None.

    Fails unless the current version is `version` (0: must not exist; None: any). All tubes share
    the names, so a plan for another tube also fails if `version` is None.
    """

    since = 4

    name: str
    plan: Plan | None
    version: int | None = None


class PauseSchedule(_Operation, frozen=True, tag=20):
    """Pause or resume a schedule."""

    since = 4

    name: str
    is_paused: bool


class RunSchedule(_Operation, frozen=True, tag=21):
    """Put a schedule's job now."""

    since = 4

    name: str


class End(_Operation, frozen=True, tag=16):
    """End the session and release its jobs without recording a failed attempt.

    With `keeps_jobs`, the jobs stay reserved until their time to run expires. Another session of
    the same user can then finish a job by supplying its reservation token.
    """

    keeps_jobs: bool = False


class EndWorker(_Operation, frozen=True, tag=31):
    """End the session of a worker, close its connection, and requeue its jobs.

    As after a lost connection, each job that has started incurs a failed attempt.
    """

    since = 11

    worker: WorkerId


#: Operations on several jobs.
JobsOperation = (
    Delete
    | Release
    | Fail
    | DeadLetter
    | Bury
    | Touch
    | KickJobs
    | CancelJobs
    | StartJobs
    | ReportProgress
    | CloseParents
)

#: Operations on schedules.
ScheduleOperation = SetSchedule | PauseSchedule | RunSchedule

#: Operations on tubes.
TubeOperation = Kick | Pause | Declare | Undeclare | SetPolicies | Replay | Clear | Erase

#: Operations that a connection can submit through `commands.Perform`.
ConnectionOperation = (
    Put
    | DeleteAndPut
    | StoreResultRecord
    | Checkpoint
    | Signal
    | Reserve
    | JobsOperation
    | TubeOperation
    | ScheduleOperation
    | EndWorker
)

#: Client protocol operations.
Operation = ConnectionOperation | Subscribe | Flow | StopReserving | End | ReportAttempt
