"""Client commands as stored in the log, and the entries proposed by gateways and the leader.

Times are durations in milliseconds of log time. A command identifies its session (the connection)
by a per-gateway number. A session is opened by its first command.

A new feature is an operation (`operations.py`), which a connection submits in `Perform` and a
client session in `SessionRequest`. The other commands are the short ones of the line protocol,
those for sessions and users, those that only a node sends (such as `BulkPut` and `SetAside`), and
those that operations have replaced. The last group is sent only by `fallback.py`.
"""

from typing import Annotated

import msgspec

from raftd.common.errors import UNDECODABLE
from raftd.protocol.schema import operations
from raftd.protocol.schema.levels import Since
from raftd.protocol.schema.operations import Headers, NewJob
from raftd.protocol.schema.policy import PolicyChange
from raftd.protocol.schema.users import AuthMethod, Change, Login


class _Command(
    msgspec.Struct, frozen=True, array_like=True, tag=True, gc=False, forbid_unknown_fields=True
):
    session: int


class Put(_Command, frozen=True, tag=1):
    """Put a job into `tube`, or into the session's current tube if `tube` is ""."""

    pri: int
    delay_ms: int
    ttr_ms: int
    body: bytes
    tube: str = ""


class Use(_Command, frozen=True, tag=2):
    tube: str


class Watch(_Command, frozen=True, tag=3):
    tube: str


class Ignore(_Command, frozen=True, tag=4):
    tube: str


class Reserve(_Command, frozen=True, tag=5):
    """Reserve a job. A `timeout_ms` of None waits indefinitely; 0 returns immediately."""

    timeout_ms: int | None


class ReserveJob(_Command, frozen=True, tag=6):
    id: int


class Delete(_Command, frozen=True, tag=7):
    """Delete a job.

    In all commands on jobs, `token` identifies a reservation held by any session. A token of 0
    selects this session's reservation.
    """

    id: int
    token: int = 0


class Release(_Command, frozen=True, tag=8):
    """Release a job. A `pri` of None leaves the priority unchanged."""

    id: int
    pri: int | None
    delay_ms: int
    token: int = 0


class Bury(_Command, frozen=True, tag=9):
    """Bury a job. A `pri` of None leaves the priority unchanged."""

    id: int
    pri: int | None
    token: int = 0


class Touch(_Command, frozen=True, tag=10):
    id: int
    token: int = 0


class Kick(_Command, frozen=True, tag=11):
    count: int


class KickJob(_Command, frozen=True, tag=12):
    id: int


class PauseTube(_Command, frozen=True, tag=13):
    """Pause a tube, or resume it if `pause_ms` is 0."""

    tube: str
    pause_ms: int


class CloseSession(_Command, frozen=True, tag=14):
    """End the session of a closed connection, and requeue its jobs.

    `delivered_token` is the highest token among the jobs that have reached the client on this
    connection, 0 if there is no such job, or None if it is unknown. A job with a higher token
    cannot have started, or have caused a crash.
    """

    delivered_token: Annotated[int | None, Since(10, is_optional=True)] = None


class Declare(_Command, frozen=True, tag=15):
    """Declare a tube as a topic, which is listed even when it is empty."""

    tube: str


class PutBack(_Command, frozen=True, tag=16):
    """Restore a deleted job if the reply to the delete could not be sent in time.

    `ttl_ms` is the job's own time to live, and `expires_ms` is its original expiry in log time.
    `time_limit_ms` is its own time limit. From level 9, the job returns to the front of its group,
    and to its `parent` if that job still waits.
    """

    id: int
    tube: str
    pri: int
    ttr_ms: int
    body: bytes
    ttl_ms: Annotated[int, Since(7)] = 0
    expires_ms: Annotated[int, Since(7)] = 0
    headers: Annotated[Headers, Since(8)] = ()
    time_limit_ms: Annotated[int, Since(8)] = 0
    group: Annotated[str, Since(8)] = ""
    parent: Annotated[int, Since(9, is_optional=True)] = 0
    traits: Annotated[bytes, Since(13)] = b""


class PutMany(_Command, frozen=True, tag=17):
    """Put several jobs atomically.

    If the idempotency `key` was used recently, no jobs are created and the original reply is
    returned, provided that `fingerprint`, a digest of the request, matches. With `only_topic`, the
    tube must be declared.
    """

    tube: str
    jobs: list[NewJob]
    key: str = ""
    fingerprint: bytes = b""
    only_topic: bool = False


class Leave(_Command, frozen=True, tag=18):
    """End the session but keep its reservations until their time to run expires."""


class Undeclare(_Command, frozen=True, tag=19):
    """Undeclare a tube. Fails if the tube has jobs."""

    tube: str


class Attach(_Command, frozen=True, tag=20):
    """Attach the connection to the client session with this `token`.

    The token is 16 random bytes chosen by the client. The session is created if it does not exist.
    Any previous connection is detached. `name` identifies the client in the dashboard.
    """

    since = 3

    token: bytes
    name: Annotated[str, Since(7)] = ""


class Detach(_Command, frozen=True, tag=21):
    """Detach a closed connection.

    Its client session is kept for the session timeout, or for its patience unless the node has seen
    that the client is gone. `delivered_token` is as in `CloseSession`.
    """

    since = 3

    delivered_token: Annotated[int | None, Since(10, is_optional=True)] = None
    is_client_gone: Annotated[bool, Since(11, is_optional=True)] = False


class Liveness(_Command, frozen=True, tag=35):
    """Record whether the attached client is silent, and how long its session waits for it."""

    since = 11

    is_silent: bool
    patience_ms: int


class SessionRequest(_Command, frozen=True, tag=22):
    """A request in the connection's client session.

    The client has received the replies to all requests before `answered`, except those in
    `waiting`.
    """

    since = 3

    id: int
    answered: int
    waiting: list[int]
    what: operations.Operation


class SetPolicies(_Command, frozen=True, tag=23):
    """Apply policy changes atomically.

    Each change must be for a different tube.
    """

    since = 4

    changes: list[PolicyChange]


class PutUnique(_Command, frozen=True, tag=24):
    """Put a job, unless one with the same unique key exists.

    For a duplicate, the reply contains the existing job's id. Otherwise, this acts like `PutMany`.
    """

    since = 4

    tube: str
    job: NewJob
    unique: operations.Unique
    key: str = ""
    fingerprint: bytes = b""


class Replay(_Command, frozen=True, tag=25):
    """Perform one step of a replay."""

    since = 4

    what: operations.Replay


class ChangeSchedule(_Command, frozen=True, tag=26):
    """Change or run a schedule."""

    since = 4

    what: operations.ScheduleOperation


class AttachAs(_Command, frozen=True, tag=27):
    """Like `Attach`, but with credentials. The session must not belong to another user."""

    since = 5

    token: bytes
    login: Login
    name: Annotated[str, Since(7)] = ""


class LogIn(_Command, frozen=True, tag=28):
    """Authenticate the session."""

    since = 5

    login: Login


class Operate(_Command, frozen=True, tag=29):
    """Authorize and audit a cluster operation.

    The audit log stores the action `what` and its target `to`. The action itself is not a command:
    membership changes have their own entries.
    """

    since = 5

    what: str
    to: str


class ChangeAccess(_Command, frozen=True, tag=30):
    """Apply user and permission changes atomically.

    `methods` are the authentication methods that the client can use on its connection. The changes
    must not leave all operators unable to log in with one of them. An empty value skips this check.
    """

    since = 5

    changes: list[Change]
    methods: Annotated[tuple[AuthMethod, ...], Since(8, is_optional=True)] = ()


class ReleaseSessions(_Command, frozen=True, tag=31):
    """End all connection sessions on a node that is shutting down.

    Their jobs are released without recording a failed attempt. `session` is ignored.
    """

    since = 7


class Perform(_Command, frozen=True, tag=32):
    """Perform an operation in a connection session.

    A reserve requires feature level 8. If it has to wait, its tubes replace the session's watch
    list, and it continues as the command `Reserve`, with that command's replies.
    """

    since = 7

    what: operations.ConnectionOperation


class BulkPut(_Command, frozen=True, tag=33):
    """Consecutive puts into the session's current tube that differ only in their bodies.

    The effect is that of one `Put` for each body. The reply is `InsertedMany` if all succeed, an
    error that applies to all of them, or `Replies`.
    """

    since = 8

    pri: int
    delay_ms: int
    ttr_ms: int
    bodies: list[bytes]


class SetAside(_Command, frozen=True, tag=34):
    """Bury a job that this node has withheld from a client, because its body is damaged.

    Only a node sends this command. `request_id` is the request of a client session that has
    reserved the job, or 0.
    """

    since = 9

    id: int
    token: int
    request_id: int


Command = (
    Put
    | BulkPut
    | Use
    | Watch
    | Ignore
    | Reserve
    | ReserveJob
    | Delete
    | Release
    | Bury
    | Touch
    | Kick
    | KickJob
    | PauseTube
    | CloseSession
    | Declare
    | PutBack
    | PutMany
    | Leave
    | Undeclare
    | Attach
    | Detach
    | Liveness
    | SessionRequest
    | SetPolicies
    | PutUnique
    | Replay
    | ChangeSchedule
    | AttachAs
    | LogIn
    | Operate
    | ChangeAccess
    | ReleaseSessions
    | Perform
    | SetAside
)


class _Payload(
    msgspec.Struct, frozen=True, array_like=True, tag=True, gc=False, forbid_unknown_fields=True
):
    pass


class Batch(_Payload, frozen=True, tag=1):
    """Commands from one gateway. Batches are numbered consecutively from 1 in each incarnation.

    A numbered batch never changes. It may appear in the log several times but is applied once.
    """

    node: int
    incarnation: int
    seq: int
    commands: list[Command]


class OpenGateway(_Payload, frozen=True, tag=2):
    """Open the gateway of a node, and close the gateway of its previous incarnation."""

    node: int
    incarnation: int


class CloseGateway(_Payload, frozen=True, tag=3):
    """Close the gateway of a node that was inactive for the session timeout."""

    node: int
    incarnation: int


class Settings(_Payload, frozen=True, tag=4):
    """Configuration on which all nodes must agree. The latest leader's settings apply."""

    max_job_size: int
    session_timeout_ms: int


class DiskSpace(_Payload, frozen=True, tag=5):
    """Whether puts are rejected because too many disks in the cluster are nearly full.

    The work that has started can then still add `allowance_bytes` to the queue.
    """

    is_scarce: bool
    allowance_bytes: Annotated[int, Since(9)] = 0


class Features(_Payload, frozen=True, tag=6):
    """Raise the feature level: later entries may require nodes that support `level`."""

    level: int


class Directory(_Payload, frozen=True, tag=7):
    """Register the random id of a node's data directory. Since feature level 2.

    The first id registered for a node is permanent (R28 in docs/reference/rules.md).
    """

    node: int
    directory_id: bytes


class Tick(_Payload, frozen=True, tag=8):
    """Fire a schedule's due occurrence or set its next one. Since feature level 4.

    `due_ms` is the due occurrence and `next_ms` is the next one, or 0 if there is none. Both are
    Unix times in milliseconds on the leader's clock. `puts` is False for a missed occurrence.
    """

    name: str
    version: int
    due_ms: int
    next_ms: int
    puts: bool


class LowMemory(_Payload, frozen=True, tag=9):
    """Set whether memory is low, in which case the puts of producers are rejected.

    While `is_low`, no tube can be added beyond a total of `max_tubes`. Below feature level 10, a
    job's new error is also discarded if all stored errors then exceed `max_error_bytes`.

    As a log entry, this applies only below feature level 9. From then on, each node computes the
    same value from `MemoryLimit` and the size of the queue, and keeps it in `Queue.low_memory`.
    """

    since = 8

    is_low: bool
    max_tubes: int = 0
    max_error_bytes: int = 0


class Evict(_Payload, frozen=True, tag=10):
    """Evict this many of the oldest idempotency keys and results, because memory is low."""

    since = 8

    keys: int
    results: int


class MemoryLimit(_Payload, frozen=True, tag=11):
    """Set the memory limit of the cluster to that of `node`. Replaces `LowMemory` and `Evict`."""

    since = 9

    size_bytes: int
    node: int


class DiskLimit(_Payload, frozen=True, tag=12):
    """Set the disk space from which kept data receives its budgets, and the smallest budget."""

    since = 10

    size_bytes: int
    minimum_bytes: int


class Reachability(_Payload, frozen=True, tag=13):
    """Record whether the leader can reach a gateway's node. If not, its waiters receive no jobs."""

    since = 12

    node: int
    incarnation: int
    is_reachable: bool


#: The data of an entry. An entry without data only advances log time.
Payload = (
    Batch
    | OpenGateway
    | CloseGateway
    | Settings
    | DiskSpace
    | Features
    | Directory
    | Tick
    | LowMemory
    | Evict
    | MemoryLimit
    | DiskLimit
    | Reachability
)

_payload_decoder: msgspec.msgpack.Decoder[Payload] = msgspec.msgpack.Decoder(Payload)
encode_payload = msgspec.msgpack.Encoder().encode


def decode_payload(data: bytes) -> Payload | None:
    """Return the payload, or None if `data` is invalid. All nodes ignore such an entry."""
    try:
        return _payload_decoder.decode(data)
    except UNDECODABLE:
        return None
