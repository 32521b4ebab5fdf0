"""Replies to commands. Most correspond to a beanstalkd reply of the same name.

Tags 40 to 52 and 57 to 59 are reserved for `wire/client/`.
"""

from collections.abc import Sequence
from typing import Annotated, Literal

import msgspec

from raftd.protocol.schema.levels import Since
from raftd.protocol.schema.users import AccessProblem

PolicyProblem = Literal["conflict", "circle", "too-many"]
ScheduleProblem = Literal["conflict", "too-many"]
#: The cause of a rejection. "gateway" is a node's buffer for uncommitted commands, and "keys" is
#: the memory for the idempotency keys that applications have chosen.
Resource = Literal["memory", "disk", "gateway", "keys"]

#: Why a worker must stop working on a job.
StopReason = Literal["cancelled", "time_limit"]
#: How a job ended: deleted by its worker, declared dead, cancelled, expired, or removed by an
#: operator or from a full tube.
JobOutcome = Literal["done", "dead", "cancelled", "expired", "removed"]


class _Reply(
    msgspec.Struct, frozen=True, array_like=True, tag=True, gc=False, forbid_unknown_fields=True
):
    pass


class Inserted(_Reply, frozen=True, tag=1):
    id: int


class Buried(_Reply, frozen=True, tag=2):
    pass


class Using(_Reply, frozen=True, tag=3):
    tube: str


class Watching(_Reply, frozen=True, tag=4):
    count: int


class NotIgnored(_Reply, frozen=True, tag=5):
    pass


class Reserved(_Reply, frozen=True, tag=6):
    """A job was reserved.

    `token` is greater than the token of any earlier reservation of any job. Workers can use it as a
    fencing token.
    """

    id: int
    body: bytes
    token: int


class ReserveTimedOut(_Reply, frozen=True, tag=7):
    pass


class DeadlineSoon(_Reply, frozen=True, tag=8):
    pass


class Deleted(_Reply, frozen=True, tag=9):
    pass


class NotFound(_Reply, frozen=True, tag=10):
    pass


class Released(_Reply, frozen=True, tag=11):
    pass


class Touched(_Reply, frozen=True, tag=12):
    pass


class Kicked(_Reply, frozen=True, tag=13):
    """Jobs were kicked. `count` is None for kick-job."""

    count: int | None


class Paused(_Reply, frozen=True, tag=14):
    pass


class JobTooBig(_Reply, frozen=True, tag=15):
    pass


class OutOfMemory(_Reply, frozen=True, tag=16):
    """The command was not applied for lack of a `resource`; try again later.

    The resource is None if a session's watch list is full, and in the replies of the state machine
    below feature level 11.
    """

    resource: Annotated[Resource | None, Since(11)] = None


class Declared(_Reply, frozen=True, tag=17):
    is_new: bool


class InsertedMany(_Reply, frozen=True, tag=18):
    """`count` jobs were put, with consecutive ids from `first`.

    If `is_repeat` is set, the ids come from an earlier put with the same idempotency key or
    unique key.
    """

    first: int
    count: int
    is_repeat: bool


class ResultRecordStored(_Reply, frozen=True, tag=75):
    """The reply to a `StoreResultRecord`. `is_new` indicates whether the key had no record."""

    since = 10

    is_new: bool


class Checkpointed(_Reply, frozen=True, tag=90):
    """The reply to a `Checkpoint` or a `Signal`.

    `is_stored` is false if another value came first, or if the job of a signal has ended. `child`
    is the id of a new child, or 0. `is_last_attempt` replaces that of the delivery.

    `count` is the number of the job's checkpoints after a new `Checkpoint`, or else 0. `must_pause`
    replaces that of the delivery.
    """

    since = 12

    is_stored: bool
    child: int = 0
    is_last_attempt: bool = False
    count: Annotated[int, Since(13)] = 0
    must_pause: Annotated[bool, Since(13)] = False


class KeyReused(_Reply, frozen=True, tag=19):
    """The idempotency key was used for a different request, or a successor's unique key is held."""


class NotRetained(_Reply, frozen=True, tag=100):
    """No job was put: a lasting key requires the policy of `tube` to set `retain_ms`."""

    since = 13

    tube: str


class NotEmpty(_Reply, frozen=True, tag=20):
    """The tube still has `count` jobs."""

    count: int


class Attached(_Reply, frozen=True, tag=21):
    """The connection is attached to the client session.

    `session` is the session number, which changes if the session is recreated. `epoch` counts its
    connections. Requests up to `last_id` have been applied.
    """

    session: int
    epoch: int
    last_id: int


class TakenOver(_Reply, frozen=True, tag=22):
    """Another connection was attached to the session."""


class Dismissed(_Reply, frozen=True, tag=71):
    """An operator has ended the session. The gateway closes the connection instead of replying."""

    since = 11


class Children(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The number of children of a parent job: in total, not yet ended, and by outcome.

    `buried` of the pending children are buried. While `is_open`, the parent has not been closed.
    """

    since = 8

    is_open: bool
    total: int
    pending: int
    buried: int
    done: int = 0
    dead: int = 0
    cancelled: int = 0
    expired: int = 0
    removed: int = 0


class Job(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A reserved job.

    `failures` is the number of failed attempts. `reserves` is the number of reservations, including
    the current one, or 0 if the node is too old to report it. `time_limit_ms` is 0 without a limit.
    `is_cancelled` is set only in a repeated delivery, or with `needs_cleanup`. `parent` is 0 unless
    the job is a child, and `children` is None unless it is a parent. `ttl_left_ms` is the rest of
    the job's time to live, after which a client must release it instead of starting it.

    `created_ms` is the log time of the put. With `is_last_attempt`, a failure of this attempt
    reaches `max_attempts` of the tube's current policy. Below feature level 12, both are None.
    """

    id: int
    token: int
    tube: str
    body: bytes
    pri: int
    ttr_ms: int
    failures: int
    reserves: int = 0
    headers: tuple[tuple[str, str], ...] = ()
    time_limit_ms: int = 0
    is_cancelled: bool = False
    group: str = ""
    parent: int = 0
    children: Children | None = None
    ttl_left_ms: Annotated[int | None, Since(10)] = None
    created_ms: Annotated[int | None, Since(12)] = None
    is_last_attempt: Annotated[bool | None, Since(12)] = None
    #: The number of checkpoints. With None, the job must not begin its steps.
    checkpoints: Annotated[int | None, Since(12)] = None
    traits: Annotated[bytes, Since(13)] = b""
    #: Whether the job was cancelled after its steps had begun, and runs only to clean up.
    needs_cleanup: Annotated[bool, Since(13)] = False
    #: Whether the job must be postponed instead of starting a step or a child, for lack of room.
    must_pause: Annotated[bool, Since(13)] = False


class Jobs(_Reply, frozen=True, tag=23):
    """Reserved jobs. The list is empty after a timeout."""

    jobs: list[Job]


class Subscribed(_Reply, frozen=True, tag=24):
    pass


class Pushed(_Reply, frozen=True, tag=25):
    """A job delivered to a subscription. Deliveries are numbered from 1."""

    number: int
    job: Job


class StopNotice(_Reply, frozen=True, tag=60):
    """The worker must stop working on a job. This is sent with request id 0.

    A cancelled job is still reserved. After its time limit, the attempt has failed.
    """

    since = 8

    job: int
    token: int
    reason: StopReason


class JournalNotice(_Reply, frozen=True, tag=96):
    """A signal has arrived for a reserved job, which now has `count` checkpoints.

    This is sent with request id 0.
    """

    since = 13

    job: int
    token: int
    count: int


class UnchangedJobs(_Reply, frozen=True, tag=26):
    """The operation was applied, except to these jobs.

    A job is listed if it does not exist, is in the wrong state, or may not be changed by the
    session.
    """

    jobs: list[int]


class TooMany(_Reply, frozen=True, tag=27):
    """The request was rejected because it exceeds a session limit.

    Limits apply to waiting reserves, subscriptions, watched tubes, credit and unconfirmed replies.
    """


class Flowing(_Reply, frozen=True, tag=28):
    pass


class Ended(_Reply, frozen=True, tag=29):
    pass


class TubeFull(_Reply, frozen=True, tag=31):
    """No job was put: a policy limits the size of the tube."""


class PoliciesSet(_Reply, frozen=True, tag=32):
    """The policies were changed. `version` is their new version."""

    version: int


class PolicyRefused(_Reply, frozen=True, tag=33):
    """No policies were changed because the change to `tube` was rejected.

    Its policy has a different `version`, its dead letters would form a cycle or pass through too
    many tubes, or there would be too many policies.
    """

    reason: PolicyProblem
    tube: str
    version: int


class Replayed(_Reply, frozen=True, tag=34):
    """Result of one replay step.

    `done` jobs were moved, kicked, deleted or counted; `skipped` jobs matched but could not be
    processed. Unless `is_done` is set, the next step starts after id `after`.
    """

    done: int
    skipped: int
    after: int
    is_done: bool


class Erased(_Reply, frozen=True, tag=120):
    """Result of one step of an erasure. Unless `is_done`, the next step has this `after`.

    `done` jobs were erased, and `running` jobs only cancelled. With `is_denied`, the user may not
    manage all tubes of the pattern, or the tube of a dead letter or a descendant. `parents` are the
    ancestors of erased jobs that stay, or whose record with an error stays.
    """

    since = 13

    done: int
    running: int
    is_denied: bool
    after: int
    is_done: bool
    parents: tuple[int, ...] = ()


class ScheduleSet(_Reply, frozen=True, tag=35):
    """The schedule was changed. `version` is its new version."""

    version: int


class ScheduleRefused(_Reply, frozen=True, tag=36):
    """The schedule was not changed: its `version` differs, or there are too many schedules."""

    reason: ScheduleProblem
    version: int


class LoggedIn(_Reply, frozen=True, tag=37):
    """The session belongs to `user`, which is "" if authentication is disabled."""

    user: str


class NotAuthorized(_Reply, frozen=True, tag=38):
    """The command was not applied: authentication failed, or the user lacks the permission."""


class AccessChanged(_Reply, frozen=True, tag=56):
    pass


class AccessRefused(_Reply, frozen=True, tag=53):
    """No users were changed because the change to `user` was rejected."""

    reason: AccessProblem
    user: str


class OverQuota(_Reply, frozen=True, tag=39):
    """The command was not applied: it exceeds the user's put or tube quota."""


class MayOperate(_Reply, frozen=True, tag=55):
    pass


class RequestReply(_Reply, frozen=True, tag=30):
    """Reply to a client session's request `id`. A subscription receives multiple replies."""

    id: int
    reply: OperationReply


PutReply = Inserted | JobTooBig | OutOfMemory | OverQuota | TubeFull


class Replies(_Reply, frozen=True, tag=65):
    """The reply to each put of a `BulkPut`, of which at least one was rejected."""

    since = 8

    replies: list[PutReply]


OperationReply = (
    InsertedMany
    | ResultRecordStored
    | Checkpointed
    | KeyReused
    | NotRetained
    | JobTooBig
    | OutOfMemory
    | Jobs
    | Subscribed
    | Pushed
    | StopNotice
    | JournalNotice
    | UnchangedJobs
    | Kicked
    | Paused
    | Declared
    | Deleted
    | NotFound
    | NotEmpty
    | TooMany
    | Flowing
    | Ended
    | TubeFull
    | PoliciesSet
    | PolicyRefused
    | Replayed
    | Erased
    | ScheduleSet
    | ScheduleRefused
    | NotAuthorized
    | OverQuota
)

Reply = (
    OperationReply
    | Inserted
    | Replies
    | Buried
    | Using
    | Watching
    | NotIgnored
    | Reserved
    | ReserveTimedOut
    | DeadlineSoon
    | Released
    | Touched
    | Attached
    | TakenOver
    | Dismissed
    | RequestReply
    | LoggedIn
    | AccessChanged
    | AccessRefused
    | MayOperate
)


def split_bulk_reply(reply: Reply, count: int) -> Sequence[Reply]:
    """Return the reply to each of the `count` puts of a `BulkPut`."""
    if type(reply) is InsertedMany:
        return list(map(Inserted, range(reply.first, reply.first + count)))
    return reply.replies if type(reply) is Replies else [reply] * count


#: Replies to operations on schedules.
ScheduleReply = (
    ScheduleSet
    | ScheduleRefused
    | Paused
    | NotFound
    | InsertedMany
    | TubeFull
    | OverQuota
    | OutOfMemory
    | JobTooBig
)
