"""The stored format of the records ("pieces") that make up a snapshot.

Counts (jobs by state, sessions using a tube) and timers are not stored, but derived from the
objects.
"""

from collections.abc import Callable
from functools import reduce
from operator import or_
from typing import Annotated, Literal

import msgspec

from raftd.protocol.schema.commands import LowMemory, Settings
from raftd.protocol.schema.levels import Since
from raftd.protocol.schema.operations import LinkKeys, Plan
from raftd.protocol.schema.policy import DeadReason, Policy, TaskDeclaration
from raftd.protocol.schema.replies import JobOutcome, OperationReply
from raftd.protocol.schema.users import Grant, Login, Password, Quota, Record
from raftd.server.jobs.auth.users import Token
from raftd.server.jobs.capacity.allowances import Space
from raftd.server.jobs.containers.idempotency_keys import KeyUse
from raftd.server.jobs.containers.job_records import JobRecord
from raftd.server.jobs.containers.lasting_keys import LastingKey
from raftd.server.jobs.containers.schedule_table import CompletedSchedule
from raftd.server.jobs.model.group_data import GroupRules
from raftd.server.jobs.model.job import JobState, StoredBody
from raftd.server.jobs.model.tube import Lease
from raftd.server.jobs.policies.retained_results import FinishedJob, ResultExtras
from raftd.server.jobs.tracking.departures import Departure, Ending, ResultLoss
from raftd.server.jobs.tracking.job_details import AttemptState, JobDetails
from raftd.server.jobs.workflows.journals import Journal, Race


class Piece(
    msgspec.Struct, frozen=True, array_like=True, tag=True, gc=False, forbid_unknown_fields=True
):
    """Base class of pieces.

    Tags up to 79 are used; the next is 80. `dump` yields a piece after the pieces it refers to, and
    `EndPiece` last.
    """


class HeadPiece(Piece, frozen=True, tag=1):
    applied_index: int
    now_ms: int
    settings: Settings
    settings_index: int
    is_disk_space_low: bool
    level: int
    last_id: int
    last_token: int
    total_jobs: int
    job_timeouts: int


#: name, pause_ms, pause_until_ms, total_jobs, cmd_delete, cmd_pause_tube
TubeRow = tuple[str, int, int, int, int, int]


class JobRow(msgspec.Struct, array_like=True, gc=False, forbid_unknown_fields=True):
    """The fields of a job and its activity. The tube is stored as its index in creation order.

    As in `Job`, the field `deadline_ms` also stores `due_ms` or `burial_key`, depending on `state`.
    """

    id: int
    tube: int
    pri: int
    delay_ms: int
    ttr_ms: int
    body: bytes | StoredBody
    created_ms: int
    state: JobState
    deadline_ms: int
    holder: tuple[int, int]
    token: int
    reserves: int
    timeouts: int
    releases: int
    buries: int
    kicks: int
    retry_since_ms: Annotated[int, Since(11)] = 0


class TubesPiece(Piece, frozen=True, tag=2):
    rows: list[TubeRow]


class JobsPiece(Piece, frozen=True, tag=3):
    rows: list[JobRow]


class BuriedPiece(Piece, frozen=True, tag=4):
    """A tube's buried jobs, in burial order."""

    tube: str
    ids: list[int]


class GatewaysPiece(Piece, frozen=True, tag=5):
    """Gateways: node, incarnation, is_open, seq."""

    rows: list[tuple[int, int, bool, int]]


class SessionPiece(Piece, frozen=True, tag=6):
    """A session. Sessions are sorted by gateway, then by creation. Its reservations follow."""

    key: tuple[int, int]
    used: str
    watched: list[str]
    waiting: bool
    wait_until_ms: int
    deadline_soon_ms: int
    name: Annotated[str, Since(11)] = ""


class ReservationsPiece(Piece, frozen=True, tag=7):
    """The preceding session's reservations as (job, token) pairs, in order."""

    reserved: list[tuple[int, int]]


class WaitersPiece(Piece, frozen=True, tag=8):
    """Sessions waiting on a tube, in order of arrival."""

    tube: str
    ids: list[tuple[int, int]]


class ClosingPiece(Piece, frozen=True, tag=9):
    """A closed session whose jobs must be requeued. Its reservations follow."""

    key: tuple[int, int]


class EndedPiece(Piece, frozen=True, tag=23):
    """Like `ClosingPiece`, but the jobs are released without a failed attempt. Since feature level
    3."""

    key: tuple[int, int]


class ClosedPiece(Piece, frozen=True, tag=13):
    """A closed session that still watches tubes. Its reservations follow. Since feature level 2."""

    key: tuple[int, int]
    incarnation: int
    used: str
    watched: list[str]
    waiting: bool
    wait_until_ms: int
    deadline_soon_ms: int


class ReleasesPiece(Piece, frozen=True, tag=34):
    """Marks the preceding `ClosedPiece` session's jobs for release. Since feature level 7."""


class AllWaitersPiece(Piece, frozen=True, tag=14):
    """Like `WaitersPiece`, for a tube whose waiters include closed sessions. Since feature level 2.

    Each id is (node, session, incarnation).
    """

    tube: str
    ids: list[tuple[int, int, int]]


class ClientsPiece(Piece, frozen=True, tag=17):
    """State of all client sessions. Since feature level 3.

    Holds the last session number and the detached sessions whose waits are not yet suspended.
    """

    last_number: int
    detaching: list[int]


class ClientPiece(Piece, frozen=True, tag=18):
    """A client session. Its waits, replies and reservations follow. Since feature level 3."""

    number: int
    token: bytes
    epoch: int
    attached_to: tuple[int, int] | None
    until_ms: int
    last_id: int
    name: Annotated[str, Since(7)] = ""
    declared: Annotated[tuple[str, ...], Since(7)] = ()
    is_silent: Annotated[bool, Since(11)] = False
    patience_ms: Annotated[int, Since(11)] = 0


class WaitPiece(Piece, frozen=True, tag=19):
    """A wait belonging to the preceding client session."""

    request_id: int
    tubes: list[str]
    credit: int
    is_subscription: bool
    is_suspended: bool
    until_ms: int
    pushed: int
    unconfirmed: list[tuple[int, int, int]]
    reports_start: Annotated[bool, Since(8)] = False
    takes_turns: Annotated[bool, Since(11)] = False
    tube_set: Annotated[int, Since(13)] = 0


class TubeSetPiece(Piece, frozen=True, tag=130):
    """A tube set, with (tube, rank) for its tubes. Further pieces continue its rows."""

    since = 13

    number: int
    takes_turns: bool
    rows: list[tuple[str, tuple[int, ...]]]


class SetWaitersPiece(Piece, frozen=True, tag=131):
    """The waiters of a tube set, in order: (client session, request)."""

    since = 13

    number: int
    ids: list[tuple[int, int]]


class UnsettledSetsPiece(Piece, frozen=True, tag=132):
    """The tube sets that a later entry must remove or serve, in order."""

    since = 13

    numbers: list[int]


class UnfinishedPiece(Piece, frozen=True, tag=32):
    """Unfinished jobs for a subscription with known concurrency. Since feature level 7.

    The subscription belongs to the last loaded client session. See `model.Wait` and
    `ClientSession.recent_timeouts`.
    """

    request_id: int
    concurrency: int
    recent_timeouts: int
    tokens: list[int]


class PrefetchedPiece(Piece, frozen=True, tag=33):
    """Reservation tokens of prefetched jobs (`state.Clients`). Since feature level 7."""

    tokens: list[int]


#: (request id, reply, jobs). A reply with jobs is stored as None plus (id, token) pairs.
ReplyRow = tuple[int, OperationReply | None, list[tuple[int, int]]]


class RepliesPiece(Piece, frozen=True, tag=20):
    """The preceding client session's stored replies, including replies to blocked reserves."""

    rows: list[ReplyRow]
    late: list[tuple[int, list[tuple[int, int]]]]


class WaitingPiece(Piece, frozen=True, tag=21):
    """Like `WaitersPiece`, for a tube whose waiters include client sessions. Since feature level 3.

    Each id is (node, session, incarnation), (0, client session, request) or (0, 0, tube set).
    """

    tube: str
    ids: list[tuple[int, int, int]]


class ErrorsPiece(Piece, frozen=True, tag=22):
    """Each job's last error: (job, error). Since feature level 3."""

    table = "clients.errors"

    rows: list[tuple[int, str]]


#: name, version, policy, bucket_full_us, limited_until_ms
PolicyRow = tuple[str, int, Policy, int, int]
#: The job id, followed by the fields of the job's `PolicyRecord`.
PolicyRecordRow = tuple[
    int, int, int, bool, DeadReason | Literal[""], int, int, str, str, int, bool
]


class PoliciesPiece(Piece, frozen=True, tag=24):
    """Tube policies, in the order in which they were set. Since feature level 4."""

    last_version: int
    died: int
    expired: int
    dropped: int
    rows: list[PolicyRow]


class TaskDeclarationsPiece(Piece, frozen=True, tag=90):
    """The policies that tasks have declared: (tube, declaration)."""

    since = 13

    rows: list[tuple[str, TaskDeclaration]]


class PolicyRecordsPiece(Piece, frozen=True, tag=25):
    """Per-job policy records. Since feature level 4."""

    rows: list[PolicyRecordRow]


class TimesToLivePiece(Piece, frozen=True, tag=36):
    """Jobs with their own time to live: (job, ttl_ms). Since feature level 7."""

    table = "policies.ttls"

    rows: list[tuple[int, int]]


class OwnExpiriesPiece(Piece, frozen=True, tag=79):
    """Jobs whose own time to live did not start at their creation: (job, expires_ms)."""

    since = 11
    table = "policies.own_expiries"

    rows: list[tuple[int, int]]


class FinishedPiece(Piece, frozen=True, tag=26):
    """Finished jobs, in order of completion. Since feature level 4."""

    rows: list[tuple[int, FinishedJob]]


class ResultExtrasPiece(Piece, frozen=True, tag=100):
    """Like `FinishedPiece`, for the results that have extras: (job, result, extras)."""

    since = 13

    rows: list[tuple[int, FinishedJob, ResultExtras]]


class LastingKeysPiece(Piece, frozen=True, tag=101):
    """The unique keys that outlast their jobs: (job, key)."""

    since = 13

    rows: list[tuple[int, LastingKey]]


class JobRecordsPiece(Piece, frozen=True, tag=84):
    """The history of tubes: (job, record)."""

    since = 12

    last_number: int
    rows: list[tuple[int, JobRecord]]


class DeadExpiriesPiece(Piece, frozen=True, tag=85):
    """The times at which dead jobs are removed: (job, log time)."""

    since = 12
    table = "policies.dead_expiries"

    rows: list[tuple[int, int]]


#: The fields of a `Schedule`.
ScheduleRow = tuple[str, int, Plan, bool, int, int, int, int, int]


class SchedulesPiece(Piece, frozen=True, tag=27):
    """Schedules, least recently changed first. Since feature level 4."""

    last_version: int
    rows: list[ScheduleRow]


class CompletedSchedulesPiece(Piece, frozen=True, tag=58):
    """The one-time schedules that have run, oldest first: (name, record)."""

    since = 10

    rows: list[tuple[tuple[str, str], CompletedSchedule]]


#: name, since, password, grants, tokens, quota, jobs_refilled_us, bytes_refilled_us
UserRow = tuple[str, int, Password | None, list[Grant], list[tuple[str, Token]], Quota, int, int]


class UserPiece(Piece, frozen=True, tag=28):
    """A user. Users are in order of creation. Since feature level 5."""

    row: UserRow


#: (node, session), login, owner. Client sessions use node 0.
LoginRow = tuple[tuple[int, int], Login | None, str]


class LoginsPiece(Piece, frozen=True, tag=29):
    """The logins of sessions. Since feature level 5."""

    rows: list[LoginRow]


class HoldersPiece(Piece, frozen=True, tag=35):
    """Users that reserved jobs: (job, user). Since feature level 7."""

    rows: list[tuple[int, str]]


class RecordsPiece(Piece, frozen=True, tag=30):
    """Audit records of user and membership changes, or of tube changes. Since feature level 5."""

    is_tube_log: bool
    rows: list[Record]


class UndispatchedPiece(Piece, frozen=True, tag=15):
    """Tubes whose ready jobs have yet to be dispatched, in order. Since feature level 2."""

    tubes: list[str]


class TopicsPiece(Piece, frozen=True, tag=11):
    """Declared tubes, in order of declaration."""

    names: list[str]


class LeasesPiece(Piece, frozen=True, tag=37):
    """Tubes that expire when they are unused: (tube, lease). Since feature level 7."""

    rows: list[tuple[str, Lease]]


class KeptTubesPiece(Piece, frozen=True, tag=76):
    """Tubes that their pause keeps from being removed."""

    since = 10

    names: list[str]


class OwnersPiece(Piece, frozen=True, tag=31):
    """Tubes declared by users: (tube, user). Since feature level 5.

    From level 11 on, it also lists the undeclared tubes that the pause of a user keeps.
    """

    rows: list[tuple[str, str]]


class KeysPiece(Piece, frozen=True, tag=12):
    """Idempotency keys, in order of use."""

    rows: list[tuple[str, KeyUse]]


class ProtectedKeysPiece(Piece, frozen=True, tag=95):
    """The idempotency keys that cannot be evicted yet, in order of use."""

    since = 13

    keys: list[str]


class EndPiece(Piece, frozen=True, tag=10):
    """End of the snapshot."""


class DirectoriesPiece(Piece, frozen=True, tag=16):
    """Data directories: (node, id). Since feature level 2."""

    rows: list[tuple[int, bytes]]


class LowMemoryPiece(Piece, frozen=True, tag=38):
    """The restrictions while memory is low. Omitted at other times."""

    since = 8

    low_memory: LowMemory


class DetailsPiece(Piece, frozen=True, tag=39):
    """Headers, time limits and failures: (job, details)."""

    since = 8
    table = "tracking.details"

    rows: list[tuple[int, JobDetails]]


class LinkKeysPiece(Piece, frozen=True, tag=75):
    """The link keys of jobs: (job, link keys)."""

    since = 10
    table = "tracking.link_keys"

    rows: list[tuple[int, LinkKeys]]


class TraitsPiece(Piece, frozen=True, tag=87):
    """The traits of jobs: (job, traits)."""

    since = 13
    table = "tracking.traits"

    rows: list[tuple[int, bytes]]


class AncestorsPiece(Piece, frozen=True, tag=120):
    """The ancestors of children: (job, lineage)."""

    since = 13
    table = "tracking.ancestors"

    rows: list[tuple[int, bytes]]


class ErasuresPiece(Piece, frozen=True, tag=121):
    """The entry in which the last erasure has ended."""

    since = 13

    index: int


class AttemptsPiece(Piece, frozen=True, tag=40):
    """The attempts of reserved jobs: (job, state)."""

    since = 8
    table = "tracking.attempts"

    rows: list[tuple[int, AttemptState]]


class CancelledPiece(Piece, frozen=True, tag=41):
    """The reserved jobs that have been cancelled."""

    since = 8

    ids: list[int]


class WithoutRoomPiece(Piece, frozen=True, tag=78):
    """The reserved jobs whose successors were rejected for space or quota."""

    since = 11

    ids: list[int]


class EndingsPiece(Piece, frozen=True, tag=42):
    """Jobs that have ended with `outcome`, in the newer or the older generation: (job, tube)."""

    since = 8

    is_newer: bool
    outcome: JobOutcome
    rows: list[tuple[int, str]]


class WorkerPiece(Piece, frozen=True, tag=43):
    """The client name and the user of the preceding closed session."""

    since = 8

    name: str
    owner: Annotated[str, Since(10)] = ""


class GroupsPiece(Piece, frozen=True, tag=44):
    """The fields of a tube's `TubeGroups`, and its next groups: (name, rules, turn, held_by)."""

    since = 8

    tube: str
    turn: int
    last_position: int
    timer_ms: int | None
    rows: list[tuple[str, GroupRules, int, int]]


class OutdatedGroupsPiece(Piece, frozen=True, tag=45):
    """The next names in a tube's `TubeGroups.outdated`."""

    since = 8

    tube: str
    names: list[str]


class MembersPiece(Piece, frozen=True, tag=46):
    """Jobs in groups: (job, group, position, holds)."""

    since = 8

    rows: list[tuple[int, str, int, str]]


TubeTurns = tuple[int, int, bool, int, int, int, str]


class TurnsPiece(Piece, frozen=True, tag=77):
    """Tubes and groups as (tube, group, retry_turn, retry_pri, further fields of a tube).

    The row of a tube has no `group`. Its further fields are (yield_until_ms, yield_pri, owes_turn,
    next_retry_pri, turn, gives_way_until_ms, waits_for).
    """

    since = 11

    rows: list[tuple[str, str, int, int, TubeTurns | None]]


class ParentPiece(Piece, frozen=True, tag=47):
    """The fields of a `Parent`, with its next children. A large parent has several pieces."""

    since = 8

    id: int
    is_open: bool
    outcomes: list[tuple[str, int]]
    timer_ms: int | None
    cancelled_up_to: int
    children: list[int]
    period_ms: Annotated[int, Since(10)] = 0
    lacked: Annotated[str, Since(10)] = ""
    forgotten: Annotated[int, Since(11)] = 0
    result_loss: Annotated[ResultLoss | None, Since(13)] = None


class ParentIdsPiece(Piece, frozen=True, tag=48):
    """Children that have not ended: (job, parent)."""

    since = 8
    table = "workflows.parent_ids"

    rows: list[tuple[int, int]]


class ReplacementsPiece(Piece, frozen=True, tag=49):
    """Jobs that were replaced while they were reserved: (job, replacement)."""

    since = 8

    rows: list[tuple[int, int]]


class FormerParentIdsPiece(Piece, frozen=True, tag=50):
    """Children that have died: (job, parent)."""

    since = 9
    table = "workflows.former_parent_ids"

    rows: list[tuple[int, int]]


class DepthsPiece(Piece, frozen=True, tag=81):
    """Jobs that running jobs have put at a limit: (job, depth)."""

    since = 11
    table = "workflows.depths"

    rows: list[tuple[int, int]]


class JournalsPiece(Piece, frozen=True, tag=86):
    """The checkpoints of jobs: (job, journal)."""

    since = 12
    table = "workflows.journals"

    rows: list[tuple[int, Journal]]


class RacesPiece(Piece, frozen=True, tag=110):
    """The further waits of jobs: (job, waits)."""

    since = 13
    table = "workflows.races"

    rows: list[tuple[int, Race]]


class CleanupsPiece(Piece, frozen=True, tag=111):
    """The jobs that clean up: (job, whether its children are being cancelled)."""

    since = 13
    table = "workflows.cleanups"

    rows: list[tuple[int, bool]]


class HandledPiece(Piece, frozen=True, tag=133):
    """The children whose failure their parent has handled: (job, True)."""

    since = 13
    table = "workflows.handled"

    rows: list[tuple[int, bool]]


class FavoredPiece(Piece, frozen=True, tag=112):
    """The jobs that are favored at the memory limit: (job, (place, time of its last run))."""

    since = 13
    table = "workflows.favored"

    rows: list[tuple[int, tuple[int, int]]]


class SpacePiece(Piece, frozen=True, tag=53):
    """The limits, the numbers of evictions, and the fields that belong to no single item."""

    since = 9

    space: Space
    evicted: list[int]
    releasing: list[int]
    unconverted: list[str]


class ResultRecordsPiece(Piece, frozen=True, tag=54):
    """The delayed jobs that are result records: (job, key, owner)."""

    since = 9

    rows: list[tuple[int, bytes, str | None]]


class ResultSetsPiece(Piece, frozen=True, tag=64):
    """Result sets, which precede their members: (tube, name or parent, owner, is_dropped)."""

    since = 10

    rows: list[tuple[str, str | int, str, bool]]


class KeptResultRecordsPiece(Piece, frozen=True, tag=65):
    """Like `ResultRecordsPiece`, since feature level 10: (job, key, owner, set name, is_final)."""

    since = 10

    rows: list[tuple[int, bytes, str | None, str, bool]]


class ErrorOwnersPiece(Piece, frozen=True, tag=66):
    """The jobs whose errors count as kept data: (job, owner)."""

    since = 10

    rows: list[tuple[int, str]]


class OwnedEndingsPiece(Piece, frozen=True, tag=55):
    """Endings since level 9: (job, tube, ending, owner), oldest first for each owner."""

    since = 9

    rows: list[tuple[int, str, Ending, str]]


class PausedIntervalsPiece(Piece, frozen=True, tag=80):
    """The next occurrences of schedules before their pause: (schedule, next_ms)."""

    since = 11

    rows: list[tuple[str, int]]


class ScheduleOwnersPiece(Piece, frozen=True, tag=56):
    """The users who have set schedules: (schedule, user)."""

    since = 9

    rows: list[tuple[str, str]]


class TubeBasesPiece(Piece, frozen=True, tag=57):
    """The tubes that had jobs when their policy was set: (tube, (jobs, bytes))."""

    since = 9

    rows: list[tuple[str, tuple[int, int]]]


class DeliveredPiece(Piece, frozen=True, tag=71):
    """The `delivered_token` of the preceding session, if it is known."""

    since = 10

    token: int


class AbsentPiece(Piece, frozen=True, tag=82):
    """The `absent_since_ms` of the preceding session, unless it is 0."""

    since = 12

    since_ms: int


class UnreachablePiece(Piece, frozen=True, tag=83):
    """An `UnreachableGateway`. Further pieces for the same node continue its `skipped`."""

    since = 12

    node: int
    since_ms: int
    skipped: list[tuple[str, tuple[int, int, int]]]


class DeparturesPiece(Piece, frozen=True, tag=60):
    """The number of jobs that have left the queue: (departure, count), without counts of 0."""

    since = 10

    rows: list[tuple[Departure, int]]


#: The pieces whose `rows` are the items of a side table. `table` is the table's path in the queue.
#: `dump` and `Loader` need no code for them, unless the rows have timers or indexes to restore.
SideTablePiece = (
    TimesToLivePiece
    | OwnExpiriesPiece
    | DetailsPiece
    | LinkKeysPiece
    | AttemptsPiece
    | ErrorsPiece
    | ParentIdsPiece
    | FormerParentIdsPiece
    | DepthsPiece
    | DeadExpiriesPiece
    | JournalsPiece
    | RacesPiece
    | CleanupsPiece
    | HandledPiece
    | FavoredPiece
    | TraitsPiece
    | AncestorsPiece
)
CapacityPiece = (
    SpacePiece
    | ResultSetsPiece
    | ResultRecordsPiece
    | KeptResultRecordsPiece
    | ErrorOwnersPiece
    | OwnedEndingsPiece
    | ScheduleOwnersPiece
    | PausedIntervalsPiece
    | TubeBasesPiece
)
GroupPiece = GroupsPiece | OutdatedGroupsPiece | MembersPiece
encode = msgspec.msgpack.Encoder().encode
decode: Callable[[bytes], Piece] = msgspec.msgpack.Decoder(
    reduce(or_, Piece.__subclasses__())
).decode
