"""Permission checks for reads and for operating the cluster.

The permissions for commands are checked when the commands are applied (`jobs/auth/users.py`).
"""

from collections.abc import Callable, Container
from typing import NamedTuple

from msgspec.structs import replace

from raftd.common.addresses import SLOTS
from raftd.protocol.schema.commands import LogIn
from raftd.protocol.schema.operations import Replay
from raftd.protocol.schema.policy import Policy, PolicyChange, TaskDeclaration
from raftd.protocol.schema.replies import NotAuthorized
from raftd.protocol.schema.users import ALL_TUBES, Grant, Login, Right
from raftd.server.jobs.auth.grants import Tubes
from raftd.server.jobs.machine import StateMachine
from raftd.server.jobs.queries import Query
from raftd.server.node.gateway.ordered_channel import OrderedChannel
from raftd.server.node.node import Node

#: The cost of scanning an item with a permission check, in work units. It takes about 0.3
#: µs, compared with 0.1 µs without the check.
_UNITS_WITH_PERMISSION = 3

EVERY_TUBE = Tubes([Grant(Right.READ, ALL_TUBES)], Right.READ)


class Permissions(NamedTuple):
    """The current permissions of `login`, as known to `node`.

    Expiration is checked against the current log time. If the last entry's timestamp were used, an
    expired token would stay valid while the cluster is idle.
    """

    node: Node
    login: Login | None

    @property
    def now_ms(self) -> int:
        """The current log time in milliseconds."""
        return max(self.node.machine.now_ms, self.node.raft.clock_ms() or 0)

    @property
    def joining(self) -> int:
        """The node id in the client certificate if that node is eligible to join, otherwise 0."""
        if self.login is None or self.login.how != "node":
            return 0
        if self.node.config.has_slots:  # nodes join through the peer listener
            return 0
        node, membership = _parse_node_id(self.login), self.node.raft.membership
        return 0 if node in {*membership.members, *membership.latest.removed} else node

    @property
    def _valid_login(self) -> Login | None:
        """The login, or None if it belongs to a node that is not a member. The state machine cannot
        check this, because it does not know the members."""
        if self.login is None or self.login.how != "node":
            return self.login
        members = self.node.raft.membership.members
        certified = {node % SLOTS for node in members} if self.node.config.has_slots else members
        return self.login if _parse_node_id(self.login) in certified else None

    @property
    def user(self) -> str | None:
        """The user's name, or None if the login is not valid."""
        return self.node.machine.access.find_user(self._valid_login, self.now_ms)

    @property
    def has_user(self) -> bool:
        """Whether the login is valid."""
        return self.node.machine.access.is_permanent(self.login) or self.user is not None

    @property
    def identity(self) -> str:
        """A permanent identifier of the user. Unlike a name, it is never reused."""
        return self.node.machine.access.identity(self._valid_login, self.now_ms)

    @property
    def is_valid(self) -> bool:
        """Whether the login is valid, or authentication is not required."""
        return self.node.machine.access.is_valid_login(self._valid_login, self.now_ms)

    @property
    def is_operator(self) -> bool:
        """Whether the login is valid and has the right to operate the cluster."""
        return self.node.machine.access.is_allowed_everywhere(
            self._valid_login, Right.OPERATE, self.now_ms
        )

    @property
    def can_read_all(self) -> bool:
        """Whether the client can read every tube or operate the cluster."""
        access, now_ms = self.node.machine.access, self.now_ms
        return not self.node.has_users or any(
            access.is_allowed_everywhere(self._valid_login, right, now_ms)
            for right in (Right.READ, Right.OPERATE)
        )

    @property
    def can_observe_all(self) -> bool:
        """Whether the client can see the statistics of the whole queue."""
        access = self.node.machine.access
        return self.can_read_all or access.is_allowed_everywhere(
            self._valid_login, Right.OBSERVE, self.now_ms
        )

    def allows(self, right: Right, tube: str) -> bool:
        """Return whether the client has the permission `right` on `tube`."""
        return self.node.machine.access.allows(self._valid_login, right, tube, self.now_ms)

    def can_read(self, tube: str) -> bool:
        """Return whether the client can read the tube and its jobs."""
        return self.allows(Right.READ, tube)

    @property
    def readable(self) -> Container[str]:
        """The names of the tubes that the client can read. This is faster than `can_read` for many
        names."""
        return self._find_tubes(Right.READ)

    @property
    def observable(self) -> Container[str]:
        """The names of the tubes whose statistics the client can see."""
        return self._find_tubes(Right.OBSERVE)

    def _find_tubes(self, right: Right) -> Container[str]:
        access = self.node.machine.access
        if not access.is_enabled:
            return EVERY_TUBE
        return access.tubes(self._valid_login, right, self.now_ms)


def _parse_node_id(login: Login) -> int:
    """Return the node id from a node login created by `Authentication.by_certificate`."""
    return int(login.user.removeprefix("node "))


#: Returns a client's permissions at the time of the call.
PermissionsGetter = Callable[[], Permissions]


def hide_unreadable_dead_letter(policy: Policy, readable: Container[str]) -> Policy:
    """Return the policy with its dead letter tube omitted if the client cannot read it."""
    is_visible = not policy.dead_letter or policy.dead_letter in readable
    return policy if is_visible else replace(policy, dead_letter="")


def read_declaration(
    machine: StateMachine, tube: str, readable: Container[str]
) -> TaskDeclaration | None:
    """Return the declaration of a tube's task, without an unreadable dead letter tube."""
    found = machine.policies.declarations.get(tube)
    return found and replace(found, policy=hide_unreadable_dead_letter(found.policy, readable))


def keep_hidden_dead_letter(permissions: Permissions, change: PolicyChange) -> PolicyChange:
    """Keep the current dead letter tube if the client cannot read it and the change does not
    specify a different tube.

    Clients edit the policy that they have read, which omits hidden tubes. Writing it back would
    otherwise remove the dead letter tube.
    """
    tube = permissions.node.machine.policies.tubes.get(change.tube)
    before = tube.policy.dead_letter if tube is not None and tube.policy is not None else ""
    if change.policy is None or change.policy.dead_letter or before in ("", change.tube):
        return change
    if permissions.can_read(before):
        return change
    policy = replace(change.policy, dead_letter=before)
    return replace(change, policy=policy)


def hide_unreadable_origin(permissions: Permissions, replay: Replay) -> Replay:
    """Return a replay that matches no jobs if the client cannot read the source tube in its filter.

    Otherwise the counts in the reply would reveal whether this tube exists.
    """
    which = replay.which
    if not which.origin or permissions.can_read(which.origin):
        return replay
    # before_ms=1 matches no jobs
    return replace(replay, which=replace(which, before_ms=1))


def check_operator(get_permissions: PermissionsGetter, joining: int = 0) -> Query:
    """Return a query that checks whether the client can operate the cluster.

    `joining` is the id of a node to be added, or 0. A client with that node's certificate is also
    allowed to add it.
    """

    def query(machine: StateMachine, *_: int) -> bool:
        permissions = get_permissions()
        is_joining = joining != 0 and permissions.joining == joining
        return not machine.access.is_enabled or permissions.is_operator or is_joining

    return query


def is_login_valid(get_permissions: PermissionsGetter) -> Query:
    """Return a query that checks whether the client's login is valid."""
    return lambda *_: get_permissions().is_valid


def submit_login(
    session: OrderedChannel, get_permissions: PermissionsGetter, on_refused: Callable[[], None]
) -> None:
    """Submit the session's login. This must precede its first command.

    If the client has a node's certificate, a linearizable read first checks that the node is a
    member, because the state machine does not know the members. If the check fails, the session
    is closed and `on_refused` is called.
    """
    login = get_permissions().login
    if login is None:
        return

    def checked(is_valid: object, index: int) -> None:
        if not is_valid:
            session.close()
            on_refused()

    if login.how == "node":
        session.read(is_login_valid(get_permissions), checked)
    session.submit(LogIn(session.number, login), lambda reply, index: None)


def estimate_scan_units(machine: StateMachine, items: int) -> int:
    """Return the cost, in work units, of scanning `items` items with permission checks."""
    return items * _UNITS_WITH_PERMISSION if machine.access.is_enabled else items


def require_login(get_permissions: PermissionsGetter, query: Query) -> Query:
    """Restrict `query` to clients with a valid login."""
    return lambda *args: query(*args) if get_permissions().is_valid else NotAuthorized()


def require_tube_right(
    get_permissions: PermissionsGetter, query: Query, tube: str, right: Right = Right.OBSERVE
) -> Query:
    """Restrict `query` to clients that have the permission `right` on `tube`."""
    return lambda *args: query(*args) if get_permissions().allows(right, tube) else NotAuthorized()


def require_used_tube(get_permissions: PermissionsGetter, query: Query) -> Query:
    """Restrict `query` to clients that can read their current tube (selected with `use`)."""

    def checked(machine: StateMachine, now_ms: int, node: int, number: int) -> object:
        session = machine.session(node, number)
        tube = session.used if session is not None else machine.default
        is_allowed = get_permissions().can_read(tube.name)
        return query(machine, now_ms, node, number) if is_allowed else NotAuthorized()

    return checked


def hide_unreadable_job(get_permissions: PermissionsGetter, query: Query, id: int) -> Query:
    """Restrict `query` to clients that can read the job's tube. For other clients, the job appears
    not to exist."""

    def checked(machine: StateMachine, *args: int) -> object:
        job = machine.jobs.get(id)
        is_visible = job is None or get_permissions().can_read(job.tube.name)
        return query(machine, *args) if is_visible else None

    return require_login(get_permissions, checked)


def filter_unobservable(get_permissions: PermissionsGetter, query: Query) -> Query:
    """Remove tubes that the client cannot observe from the list of names that `query` returns."""

    def checked(machine: StateMachine, *args: int) -> object:
        names = query(machine, *args)
        assert isinstance(names, list)
        visible = get_permissions().observable
        return [name for name in names if name in visible] if machine.access.is_enabled else names

    return require_login(get_permissions, checked)
