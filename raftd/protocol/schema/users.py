"""Permissions, credentials and user changes, as stored in the log (docs/operating/users.md).

Times are in milliseconds of log time.
"""

from enum import StrEnum
from typing import Annotated, Literal

import msgspec

from raftd.protocol.schema.levels import Since, ValuesSince


class Right(StrEnum):
    """Permissions.

    `put`: put jobs. `work`: reserve jobs and finish them. `read`: read jobs and statistics.
    `manage`: kick, delete and pause; declare tubes and set policies. `operate`: operate the
    cluster, independently of tubes. `observe`: read only statistics.
    """

    PUT = "put"
    WORK = "work"
    READ = "read"
    MANAGE = "manage"
    OPERATE = "operate"
    OBSERVE = "observe"


#: The rights that together allow everything, because `read` includes `observe`.
FULL_RIGHTS = tuple(right for right in Right if right is not Right.OBSERVE)
_NEWER_RIGHT = ValuesSince(13, lambda right: right is Right.OBSERVE)


#: All tubes. A grant of `operate` requires this pattern.
ALL_TUBES = "*"


class Grant(msgspec.Struct, frozen=True, array_like=True, gc=False, forbid_unknown_fields=True):
    """Permission for the tubes whose names match the pattern `tubes`.

    A `*` matches any sequence of characters. With `is_denied`, the permission is denied, even if
    another grant includes these tubes.
    """

    right: Annotated[Right, _NEWER_RIGHT]
    tubes: str
    is_denied: bool = False


#: Authentication method. `token`, `password`: `proof` is a hash to compare with the stored one.
#: `certificate`: verified by TLS. `local`: a local connection acts as the configured `local_user`.
#: `node`: the client is a cluster node, with all permissions.
AuthMethod = Literal["token", "password", "certificate", "local", "node"]


def find_operator_methods(is_secure: bool) -> tuple[AuthMethod, ...]:
    """Return the methods with which an operator can log in, with or without TLS."""
    return ("token", "password", "certificate", "node") if is_secure else ("token",)


class Login(
    msgspec.Struct,
    frozen=True,
    array_like=True,
    gc=False,
    forbid_unknown_fields=True,
    cache_hash=True,
):
    """A client's credentials.

    They are checked with each command, since they can be revoked or expire. For token
    authentication, `user` can be empty, because the token identifies the user.
    """

    how: AuthMethod
    user: str
    proof: bytes = b""


class Password(msgspec.Struct, frozen=True, array_like=True, gc=False, forbid_unknown_fields=True):
    """A password's scrypt digest and salt (`raftd/common/passwords.py`)."""

    salt: bytes
    digest: bytes


class Quota(msgspec.Struct, frozen=True, array_like=True, gc=False, forbid_unknown_fields=True):
    """Per-user limits. 0 means unlimited.

    `jobs_per_s` and `bytes_per_s` limit puts; a burst can use several seconds' worth of quota.
    `connections` is the number of connections to each node, which also limits the commands in
    progress. `tubes` is the number of declared or paused tubes.
    """

    jobs_per_s: int = 0
    bytes_per_s: int = 0
    connections: int = 0
    tubes: int = 0


class _Change(
    msgspec.Struct, frozen=True, array_like=True, tag=True, gc=False, forbid_unknown_fields=True
):
    user: str


class AddUser(_Change, frozen=True, tag=1):
    pass


class RemoveUser(_Change, frozen=True, tag=2):
    pass


class SetPassword(_Change, frozen=True, tag=3):
    """Set a user's password. A value of None removes the password."""

    password: Password | None


class AddGrant(_Change, frozen=True, tag=4):
    grant: Grant


class RemoveGrant(_Change, frozen=True, tag=5):
    grant: Grant


class AddToken(_Change, frozen=True, tag=6):
    """Add an API token by its SHA-256 `digest`. It never expires if `lifetime_ms` is 0."""

    token: str
    digest: bytes
    lifetime_ms: int = 0


class RemoveToken(_Change, frozen=True, tag=7):
    token: str


class SetQuota(_Change, frozen=True, tag=8):
    quota: Quota


Change = (
    AddUser | RemoveUser | SetPassword | AddGrant | RemoveGrant | AddToken | RemoveToken | SetQuota
)

#: Reason why changes were rejected. `no-operator`: no user would have the right to operate the
#: cluster or, if the reply names a user, no operator would be able to log in.
AccessProblem = Literal[
    "no-user", "user-exists", "no-token", "token-exists", "no-grant", "too-many", "no-operator"
]


class Record(msgspec.Struct, frozen=True, array_like=True, gc=False, forbid_unknown_fields=True):
    """An audit log record.

    `user` ("" if unauthenticated) performed the action `what` on the target `to` through `node`.
    `number` is the record's sequence number and `index` is its log index. `jobs` is the number of
    jobs that the action has removed.
    """

    number: int
    index: int
    time_ms: int
    user: str
    node: int
    what: str
    to: str
    jobs: Annotated[int, Since(12)] = 0
