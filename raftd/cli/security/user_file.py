"""The file of `raftd user apply`, and the changes that make a cluster's users agree with it."""

from collections.abc import Iterable, Mapping
from typing import NamedTuple

import msgspec

from raftd.cli.security import roles
from raftd.common.errors import CommandRefused
from raftd.common.reporting import format_command
from raftd.protocol.schema.users import (
    ALL_TUBES,
    AddGrant,
    AddUser,
    Change,
    Grant,
    Quota,
    RemoveGrant,
    RemoveUser,
    Right,
    SetQuota,
)
from raftd.protocol.wire.client import UserInfo
from raftd.protocol.wire.validation import find_access_problem
from raftd.server.jobs.auth.users import MAX_GRANTS_PER_USER

_Names = str | list[str]


class _QuotaDocument(msgspec.Struct, forbid_unknown_fields=True):
    jobs_per_s: int = 0
    bytes_per_s: int = 0
    connections: int = 0
    tubes: int = 0


class _UserDocument(msgspec.Struct, forbid_unknown_fields=True):
    role: _Names = []
    tubes: _Names = []
    grant: dict[str, _Names] = {}
    deny: dict[str, _Names] = {}
    quota: _QuotaDocument | None = None


class WantedUser(NamedTuple):
    """A user in the file. `quota` is None if the file has none."""

    grants: list[Grant]
    quota: Quota | None
    has_default_tubes: bool = False
    has_role: bool = False


def read_users(file: str) -> dict[str, WantedUser | None]:
    """Return the users by name, with None for a user to remove. Raises RaftdError.

    Released Helm charts call this function, also in the images of later versions.
    """
    from raftd.common.yamlfile import convert_scalars, read_yaml

    raw = read_yaml(file)
    if not isinstance(raw, dict) or not raw:
        raise CommandRefused(f"{file} contains no users: expected a mapping of names to users")
    users: dict[str, WantedUser | None] = {}
    for name, fields in raw.items():
        try:
            if fields == "":  # YAML would read a forgotten value as null
                raise CommandRefused("has no value: use {} for a user without rights, or null")
            kind = _UserDocument | None
            document = msgspec.convert(convert_scalars(fields, kind), kind)
            users[name] = document and _to_user(name, document)
        except (CommandRefused, msgspec.ValidationError) as error:
            raise CommandRefused(f"{file}: user {name!r}: {error}") from None
    return users


def _to_list(names: _Names) -> list[str]:
    return [names] if isinstance(names, str) else names


def _to_user(name: str, document: _UserDocument) -> WantedUser:
    """Raises CommandRefused."""
    if document.tubes and not document.role:
        raise CommandRefused("tubes requires a role")
    grants = []
    for role in _to_list(document.role):
        _check_choice("role", role, roles.ROLES)
        tubes = _to_list(document.tubes) or roles.find_default_tubes(role, name)
        grants += roles.find_grants(role, name, tubes)
    for is_denied, rights in ((False, document.grant), (True, document.deny)):
        for right, patterns in rights.items():
            _check_choice("right", right, Right)
            grants += roles.combine([Right(right)], _to_list(patterns), is_denied)
    is_application = not set(_to_list(document.role)) <= set(roles.GLOBAL_ROLES)
    has_default_tubes = is_application and not document.tubes
    quota = Quota(**msgspec.structs.asdict(document.quota)) if document.quota else None
    user = WantedUser(list(dict.fromkeys(grants)), quota, has_default_tubes, bool(document.role))
    if len(user.grants) > MAX_GRANTS_PER_USER:
        raise CommandRefused(f"has {len(user.grants)} grants: the limit is {MAX_GRANTS_PER_USER}")
    for change in _plan_user(name, user, None, False):
        if problem := find_access_problem([change]):
            raise CommandRefused(problem)
    return user


def _check_choice(kind: str, value: str, choices: Iterable[str]) -> None:
    if value not in list(choices):
        raise CommandRefused(f"unknown {kind} {value!r}: must be one of {', '.join(choices)}")


def check_new_users(
    wanted: Mapping[str, WantedUser | None], existing: Iterable[UserInfo], prunes: bool
) -> None:
    """Raise CommandRefused if the default tubes of a new user overlap those of another."""
    current = {user.name: user.grants for user in existing}
    others = {name: grants for name, grants in current.items() if not (prunes or name in wanted)}
    others |= {name: user.grants for name, user in wanted.items() if user is not None}
    for name, user in wanted.items():
        if user is not None and user.has_default_tubes and name not in current:
            roles.check_default_tubes(name, others)


def check_operators(wanted: Mapping[str, WantedUser | None], existing: Iterable[UserInfo]) -> None:
    """Raise CommandRefused if a user would remain an operator, although the file has another role.

    The grants are not removed, because they may have been made by hand.
    """
    for current in existing:
        user, grants = wanted.get(current.name), roles.find_grants("operator", "", [ALL_TUBES])
        if user is None or not user.has_role or not set(grants) <= set(current.grants):
            continue
        if Right.OPERATE in (rights := [each.right for each in grants if each not in user.grants]):
            revoke = format_command("revoke", current.name, ",".join(rights), ALL_TUBES)
            raise CommandRefused(
                f"user {current.name} has another role in the file, but would remain an operator: "
                f"run `{revoke}` first, or add --prune. Nothing was changed"
            )


def plan_changes(
    wanted: Mapping[str, WantedUser | None], existing: Iterable[UserInfo], prunes: bool
) -> dict[str, list[Change]]:
    """Return the changes for each user who needs any.

    Operators come first, because the cluster must have one after each step.
    """
    current = {user.name: user for user in existing}
    users = {**dict.fromkeys(current if prunes else ()), **wanted}

    def rank(name: str) -> int:
        user = users[name]
        return 2 if user is None else Grant(Right.OPERATE, ALL_TUBES) not in user.grants

    names = sorted(users, key=rank)
    plan = {name: _plan_user(name, users[name], current.get(name), prunes) for name in names}
    return {name: changes for name, changes in plan.items() if changes}


def _plan_user(
    name: str, wanted: WantedUser | None, current: UserInfo | None, prunes: bool
) -> list[Change]:
    """Return a user's changes. Those that restrict access come first, in case the rest fail."""
    if wanted is None:
        return [] if current is None else [RemoveUser(name)]
    grants, quota = (current.grants, current.quota) if current else ([], Quota())
    added = [grant for grant in wanted.grants if grant not in grants]
    removed = [grant for grant in grants if prunes and grant not in wanted.grants]
    new_quota = wanted.quota or (Quota() if prunes else quota)
    return [
        *([] if current else [AddUser(name)]),
        *([] if new_quota == quota else [SetQuota(name, new_quota)]),
        *(RemoveGrant(name, grant) for grant in removed if not grant.is_denied),
        *(AddGrant(name, grant) for grant in added if grant.is_denied),
        *(RemoveGrant(name, grant) for grant in removed if grant.is_denied),
        *(AddGrant(name, grant) for grant in added if not grant.is_denied),
    ]
