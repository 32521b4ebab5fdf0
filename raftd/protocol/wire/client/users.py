"""Messages that read and change users, and read the audit log."""

from typing import Annotated

from msgspec.structs import replace

from raftd.protocol.schema.levels import Since, required_level
from raftd.protocol.schema.users import Change, Grant, Quota
from raftd.protocol.wire.client.base import BaseMessage, BaseRequest


class UsersRequest(BaseRequest, frozen=True, tag=31):
    """Request the user `name`, or up to `limit` users after `after`, sorted by name.

    The reply is a `UsersFound`.
    """

    name: str = ""
    after: str = ""
    limit: int = 100


class WhoAmIRequest(BaseRequest, frozen=True, tag=33):
    """Request the user that this client is authenticated as.

    The reply is a `UsersFound`, which is empty if authentication is disabled.
    """


class TokenInfo(BaseMessage, frozen=True):
    """An API token. Times are in milliseconds; `left_ms` is None if it does not expire."""

    name: str
    age_ms: int
    left_ms: int | None


class UserInfo(BaseMessage, frozen=True):
    """A user, without credentials."""

    name: str
    has_password: bool
    grants: list[Grant]
    tokens: list[TokenInfo]
    quota: Quota


class UsersFound(BaseMessage, frozen=True, tag=57):
    """A page of users. If `has_more`, the next page starts after the last user."""

    users: list[UserInfo]
    has_more: bool

    def without_newer_rights(self, level: int) -> UsersFound:
        """Return the page without the grants that a client at `level` cannot decode."""
        users = [
            replace(user, grants=[each for each in user.grants if required_level(each) <= level])
            for user in self.users
        ]
        return replace(self, users=users)


class ChangeAccessRequest(BaseRequest, frozen=True, tag=34):
    """Apply user and permission changes atomically.

    With `force`, they are applied even if no operator can log in afterwards. The reply is an
    `AccessChanged` or an `AccessRefused`.
    """

    changes: list[Change]
    force: bool = False


class AuditRequest(BaseRequest, frozen=True, tag=32):
    """Request up to `limit` audit records before number `before` (0: the newest).

    The reply is an `AuditFound`.
    """

    before: int = 0
    limit: int = 100


class AuditRecord(BaseMessage, frozen=True):
    """An audit record: `user` performed the action `what` on the target `to` through `node`.

    `number` increases by one with each record. `index` is the index of the log entry, and `ago_ms`
    the log time elapsed since that entry. `jobs` is the number of jobs that the action has removed.
    """

    number: int
    index: int
    ago_ms: int
    user: str
    node: int
    what: str
    to: str
    jobs: Annotated[int, Since(12)] = 0


class AuditFound(BaseMessage, frozen=True, tag=58):
    """A page of audit records, newest first.

    If `has_more`, the next page continues with older records.
    """

    records: list[AuditRecord]
    has_more: bool
