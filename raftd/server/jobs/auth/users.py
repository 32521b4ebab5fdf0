"""The replicated state of users, their permissions and the audit log (docs/operating/users.md).

Authentication is disabled until the first user is added. It cannot be disabled again: the last
administrator cannot be removed, and cannot lose their last usable credential by accident.
"""

from collections import Counter, deque
from collections.abc import Collection
from itertools import chain
from math import inf

import msgspec

from raftd.protocol.schema import replies as r
from raftd.protocol.schema import users as g
from raftd.protocol.schema.users import ALL_TUBES, Grant, Login, Quota, Record, Right
from raftd.server.jobs.auth.grants import EVERY_TUBE, Tubes

#: Maximum number of users, and of grants and tokens per user.
MAX_USERS = 10_000
MAX_GRANTS_PER_USER = 100
MAX_TOKENS_PER_USER = 100
#: Maximum number of records in each of the two audit logs: one for users and members, and one for
#: tubes. Each log uses about 3 MB of memory on each node.
MAX_AUDIT_RECORDS = 10_000
#: Maximum number of successful permission checks that a node remembers (about 2 MB).
MAX_CACHED_RIGHTS = 4_096

_NONE = Tubes([], Right.READ)


class Token(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """An API token. It never expires if `expires_ms` is 0."""

    digest: bytes
    created_ms: int
    expires_ms: int


class User(msgspec.Struct, gc=False):
    """A user.

    `since` is the index of the log entry that added the user. It distinguishes users that had the
    same name at different times. `jobs_refilled_us` and `bytes_refilled_us` are the log times in
    microseconds at which each quota is fully replenished.
    """

    name: str
    since: int
    password: g.Password | None = None
    grants: list[Grant] = []
    tokens: dict[str, Token] = {}
    quota: Quota = Quota()
    jobs_refilled_us: int = 0
    bytes_refilled_us: int = 0

    @property
    def identity(self) -> str:
        """An identifier that is never reused."""
        return f"{self.name} {self.since}"

    @property
    def has_put_quota(self) -> bool:
        """Whether the quota limits the rate of jobs or bytes."""
        return bool(self.quota.jobs_per_s or self.quota.bytes_per_s)

    def is_allowed_everywhere(self, right: Right) -> bool:
        """Return whether the user has the permission for all existing and future tubes."""
        grants = [grant for grant in self.grants if grant.right is right]
        return any(grant.tubes == ALL_TUBES for grant in grants) and not any(
            grant.is_denied for grant in grants
        )

    def can_operate(self, methods: Collection[g.AuthMethod], login: Login | None) -> bool:
        """Return whether the user is an operator who can keep logging in with one of `methods`.

        The cluster has no record of certificates, so only the certificate of `login` counts.
        """
        return self.is_allowed_everywhere(Right.OPERATE) and (
            ("token" in methods and any(not token.expires_ms for token in self.tokens.values()))
            or ("password" in methods and self.password is not None)
            or ("certificate" in methods and login == Login("certificate", self.name))
        )

    def copy(self) -> User:
        """Return a copy that can be modified independently."""
        return msgspec.structs.replace(self, grants=list(self.grants), tokens=dict(self.tokens))


class _Principal(msgspec.Struct, gc=False):
    """The user of a login, which is valid before `expires_ms`. A node has no `user`."""

    name: str
    identity: str
    user: User | None
    expires_ms: float = inf
    #: The user, if they have a quota for puts.
    payer: User | None = None
    #: Whether only a change of the users can end the login.
    is_permanent: bool = False


_INVALID = _Principal("", "", None, -inf)


class Access:
    """Replicated state of all users, and the audit log."""

    def __init__(self) -> None:
        #: Whether authentication is required.
        self.is_enabled = False
        self.users: dict[str, User] = {}
        self.grants_and_tokens = 0  # total number for all users
        #: The audit log. User and membership changes are kept apart from tube changes, so that
        #: frequent tube changes cannot evict those records.
        self.records: deque[Record] = deque(maxlen=MAX_AUDIT_RECORDS)
        self.tube_audit_records: deque[Record] = deque(maxlen=MAX_AUDIT_RECORDS)
        #: User (`identity`) that reserved each job, by job id. Reservations that were made before
        #: the first user was added or without `Rules.owns_reservations` are not tracked.
        self.holders: dict[int, str] = {}
        #: Number of tubes that each user (`identity`) has declared, or keeps with a pause.
        self.tube_counts: Counter[str] = Counter()
        #: Incremented whenever a user is added, changed or removed.
        self.generation = 0
        self._by_digest: dict[bytes, tuple[str, Token]] = {}
        self._operators: set[str] = set()
        #: Cache of the tubes for which a user has a permission.
        self._tubes: dict[tuple[str, Right], Tubes] = {}
        #: Cache of the logins that have been valid. It is cleared when any user changes.
        self._principals: dict[Login | None, _Principal] = {}
        #: Cache of the rights that logins have on tubes, with the time at which each login expires.
        #: It is cleared when any user changes, or when it is full.
        self._granted: dict[tuple[Login | None, Right, str], float] = {}

    def replace(self, name: str, user: User | None) -> None:
        """Add or replace the user `name`, or remove that user if `user` is None."""
        old = self.users.get(name)
        if old is not None:
            self.grants_and_tokens -= len(old.grants) + len(old.tokens)
            for token in old.tokens.values():
                del self._by_digest[token.digest]
        self._operators.discard(name)
        self.generation += 1
        self._principals.clear()
        self._granted.clear()
        for right in Right:
            self._tubes.pop((name, right), None)
        if user is None:
            self.users.pop(name, None)
        else:
            self.users[name] = user
            self.grants_and_tokens += len(user.grants) + len(user.tokens)
            self._by_digest.update((token.digest, (name, token)) for token in user.tokens.values())
            if user.is_allowed_everywhere(Right.OPERATE):
                self._operators.add(name)
        self.is_enabled = bool(self.users)

    def _find_principal(self, login: Login | None, now_ms: int) -> _Principal:
        """Return the user of a login, or `_INVALID` if it is invalid, revoked or expired."""
        principal = self._principals.get(login)
        if principal is None:
            principal = self._check_login(login)
            if principal is not _INVALID:
                self._principals[login] = principal
        return principal if now_ms < principal.expires_ms else _INVALID

    def _check_login(self, login: Login | None) -> _Principal:
        if login is None:
            return _INVALID
        name, expires_ms = login.user, 0
        if login.how == "token":
            name, token = self._by_digest.get(login.proof, ("", None))
            if token is None or login.user not in ("", name):
                return _INVALID
            expires_ms = token.expires_ms
        user = self.users.get(name)
        if user is None:
            return _Principal(name, name, None) if login.how == "node" else _INVALID
        if login.how == "password" and (
            user.password is None or user.password.digest != login.proof
        ):
            return _INVALID
        payer = user if user.has_put_quota else None
        is_permanent = not expires_ms and login.how != "node"  # a node can leave the cluster
        return _Principal(name, user.identity, user, expires_ms or inf, payer, is_permanent)

    def is_permanent(self, login: Login | None) -> bool:
        """Return whether a login is known to be valid at any time, which saves reading a clock."""
        return self._principals.get(login, _INVALID).is_permanent

    def find_user(self, login: Login | None, now_ms: int) -> str | None:
        """Return the name of the user, or None if the login is invalid, revoked or expired."""
        principal = self._find_principal(login, now_ms)
        return principal.name if principal is not _INVALID else None

    def has_right(self, login: Login | None, right: Right, tube: str, now_ms: int) -> bool:
        """Return whether the login has `right` on the tube. Assumes authentication is enabled."""
        if now_ms < self._granted.get((login, right, tube), 0):
            return True
        if tube not in self.tubes(login, right, now_ms):
            return False
        if len(self._granted) >= MAX_CACHED_RIGHTS:
            self._granted.clear()
        self._granted[login, right, tube] = self._find_principal(login, now_ms).expires_ms
        return True

    def allows(self, login: Login | None, right: Right, tube: str, now_ms: int) -> bool:
        """Return True if the login has `right` on the tube or if authentication is disabled."""
        return not self.is_enabled or self.has_right(login, right, tube, now_ms)

    def is_valid_login(self, login: Login | None, now_ms: int) -> bool:
        """Return True if the login is valid or if authentication is disabled."""
        if now_ms < self._principals.get(login, _INVALID).expires_ms:
            return True
        return not self.is_enabled or self.find_user(login, now_ms) is not None

    def tubes(self, login: Login | None, right: Right, now_ms: int) -> Tubes:
        """Return the set of tubes on which the login has `right`."""
        principal = self._find_principal(login, now_ms)
        if principal is _INVALID or login is None:
            return _NONE
        if login.how == "node":
            return EVERY_TUBE
        name = principal.name
        found = self._tubes.get((name, right))
        if found is None:
            found = self._tubes[name, right] = Tubes(self.users[name].grants, right)
        return found

    def identity(self, login: Login | None, now_ms: int) -> str:
        """Return a unique, never reused identifier for the user, or "" for an invalid login."""
        return self._find_principal(login, now_ms).identity

    def scope_key(self, login: Login | None, key: str, now_ms: int) -> str:
        """Return the stored form of an idempotency key, which is scoped to the user."""
        return f"{self.identity(login, now_ms)}\n{key}" if self.is_enabled and key else key

    def is_allowed_everywhere(self, login: Login | None, right: Right, now_ms: int) -> bool:
        """Return whether the login has the permission for all tubes."""
        name = self.find_user(login, now_ms)
        if name is None or login is None:
            return False
        return login.how == "node" or self.users[name].is_allowed_everywhere(right)

    def change(
        self,
        changes: list[g.Change],
        now_ms: int,
        index: int,
        methods: Collection[g.AuthMethod] = (),
        login: Login | None = None,
    ) -> r.AccessChanged | r.AccessRefused:
        """Apply the changes atomically. `index` is the index of the log entry.

        Unless `methods` is empty, the changes must not lock out all operators that use these
        methods. `login` belongs to the client that makes the changes.
        """
        changed: dict[str, User | None] = {}
        digests: set[bytes] = set()
        for change in changes:
            user = changed[change.user] if change.user in changed else self.users.get(change.user)
            if user is not None and change.user not in changed:
                user = user.copy()
            if isinstance(change, g.AddToken):
                if change.digest in self._by_digest or change.digest in digests:
                    return r.AccessRefused("token-exists", change.user)
                digests.add(change.digest)
            new_user = _apply_change(user, change, now_ms, index)
            if isinstance(new_user, str):
                return r.AccessRefused(new_user, change.user)
            changed[change.user] = new_user
        added = sum((user is not None) - (name in self.users) for name, user in changed.items())
        if len(self.users) + added > MAX_USERS:
            return r.AccessRefused("too-many", "")
        if methods and (name := self._find_locked_out(changes, changed, methods, login)):
            return r.AccessRefused("no-operator", name)
        has_new_operator = any(
            user is not None and user.is_allowed_everywhere(Right.OPERATE)
            for user in changed.values()
        )
        if not has_new_operator and all(name in changed for name in self._operators):
            return r.AccessRefused("no-operator", "")
        for name, user in changed.items():
            self.replace(name, user)
        return r.AccessChanged()

    def _find_locked_out(
        self,
        changes: list[g.Change],
        changed: dict[str, User | None],
        methods: Collection[g.AuthMethod],
        login: Login | None,
    ) -> str:
        """Return the name of an operator whom the changes lock out, or "" if an operator remains.

        Changes that take nothing from an operator are harmless, unless they enable authentication.
        """
        if "node" in methods and login is not None and login.how == "node":
            return ""
        if self.is_enabled:
            affected = [
                change.user
                for change in changes
                if change.user in self._operators and removes_access(change)
            ]
        else:
            affected = [
                name
                for name, user in changed.items()
                if user is not None and user.is_allowed_everywhere(Right.OPERATE)
            ]
        unchanged = (self.users[name] for name in self._operators if name not in changed)
        users = chain(filter(None, changed.values()), unchanged)
        is_locked_out = affected and not any(user.can_operate(methods, login) for user in users)
        return affected[0] if is_locked_out else ""

    def can_keep_tube(self, login: Login | None, now_ms: int) -> bool:
        """Return whether the user's quota allows another declared or paused tube."""
        user = self._find_principal(login, now_ms).user
        return (
            user is None
            or not user.quota.tubes
            or self.tube_counts[self.identity(login, now_ms)] < user.quota.tubes
        )

    def find_payer(self, login: Login | None, now_ms: int) -> User | None:
        """Return the user of a login if they have a quota for puts, otherwise None."""
        return self._find_principal(login, now_ms).payer

    def find_by_identity(self, identity: str) -> User | None:
        """Return the user with this `identity`, or None if they have been removed."""
        user = self.users.get(identity.partition(" ")[0])
        return user if user is not None and user.identity == identity else None

    def may_work(self, login: Login | None, now_ms: int) -> bool:
        """Return whether the login has been granted the right to work on any tube."""
        user = self._find_principal(login, now_ms).user
        return user is None or any(
            grant.right is Right.WORK and not grant.is_denied for grant in user.grants
        )


def removes_access(change: g.Change) -> bool:
    """Return whether the change takes a credential or the right to operate from its user."""
    match change:
        case g.RemoveUser() | g.RemoveToken() | g.SetPassword(password=None):
            return True
        case g.AddGrant(grant=grant) | g.RemoveGrant(grant=grant):
            return grant.right is Right.OPERATE and grant.is_denied == (type(change) is g.AddGrant)
    return False


def _apply_change(
    user: User | None, change: g.Change, now_ms: int, index: int
) -> User | g.AccessProblem | None:
    """Return the updated user, None if the user was removed, or an error code."""
    if isinstance(change, g.AddUser):
        return User(change.user, index) if user is None else "user-exists"
    if user is None:
        return "no-user"
    match change:
        case g.RemoveUser():
            return None
        case g.SetPassword(password=password):
            user.password = password
        case g.SetQuota(quota=quota):
            # Earlier puts do not count towards the new quota.
            user.quota = quota
            user.jobs_refilled_us = user.bytes_refilled_us = 0
        case g.AddGrant(grant=grant):
            if grant not in user.grants:
                user.grants.append(grant)
        case g.RemoveGrant(grant=grant):
            if grant not in user.grants:
                return "no-grant"
            user.grants.remove(grant)
        case g.AddToken(token=token, digest=digest, lifetime_ms=lifetime_ms):
            if token in user.tokens:
                return "token-exists"
            user.tokens[token] = Token(digest, now_ms, now_ms + lifetime_ms if lifetime_ms else 0)
        case g.RemoveToken(token=token):
            if user.tokens.pop(token, None) is None:
                return "no-token"
    exceeds_limit = len(user.grants) > MAX_GRANTS_PER_USER or len(user.tokens) > MAX_TOKENS_PER_USER
    return "too-many" if exceeds_limit else user
