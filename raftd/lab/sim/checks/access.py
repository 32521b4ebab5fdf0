"""Checks on users, permissions and quotas after each applied entry (I34 to I37)."""

from typing import Any

import msgspec

from raftd.lab.sim.checks.records import RunRecord, require
from raftd.lab.sim.clients.users import CERTIFIED_OPERATOR
from raftd.lab.sim.model.auth.users import NOT_AUTHORIZED, OVER_QUOTA
from raftd.lab.sim.model.sessions import REQUEST_REPLY
from raftd.protocol.schema.users import Grant, Right
from raftd.server.jobs.auth.users import User
from raftd.server.jobs.machine import Effects, StateMachine

_OPERATE = Grant(Right.OPERATE, "*")
_OPERATE_DENIED = Grant(Right.OPERATE, "*", is_denied=True)


def check_access(run: RunRecord, machine: StateMachine, effects: Effects, node: int) -> None:
    """Check the refusals of the entry that was just applied, and the resulting users."""
    index, users = machine.applied_index, machine.access.users
    expected = run.expected_users[index]
    if not users and not expected:
        return
    place = f"entry {index} on node {node}"
    require(
        not users or any(_can_operate(user, run.has_tls) for user in users.values()),
        "I36",
        f"no operator can log in after {place}",
    )
    replies = msgspec.msgpack.decode(msgspec.msgpack.encode(effects.replies))
    expected_replies = [msgspec.msgpack.decode(reply) for reply in run.expected_replies[index]]
    for invariant, tag in (("I34", NOT_AUTHORIZED), ("I35", OVER_QUOTA)):
        require(
            _select(replies, tag) == _select(expected_replies, tag),
            invariant,
            f"the replies to {place} are {replies}, not {expected_replies}",
        )
    for name in sorted({*users, *expected}):
        actual, wanted = _describe(users[name]) if name in users else {}, expected.get(name, {})
        for field in [*actual, *wanted]:
            require(
                actual.get(field) == wanted.get(field),
                "I35" if field == "refilled" else "I37",
                f"after {place}, user {name} has {field} {actual.get(field)}, "
                f"not {wanted.get(field)}",
            )


def _can_operate(user: User, has_tls: bool) -> bool:
    has_credential = any(not token.expires_ms for token in user.tokens.values()) or (
        has_tls and (user.password is not None or user.name == CERTIFIED_OPERATOR)
    )
    return has_credential and _OPERATE in user.grants and _OPERATE_DENIED not in user.grants


def _select(replies: list[Any], tag: int) -> list[Any]:
    """Return the addressed replies of one kind, including replies in client sessions."""
    return [
        (node, session, reply)
        for node, session, reply in replies
        if (reply[2] if reply[0] == REQUEST_REPLY else reply) == [tag]
    ]


def _describe(user: User) -> dict[str, Any]:
    """Describe a user in the format of `model/users.py`."""
    return {
        "since": user.since,
        "password": user.password and user.password.digest,
        "grants": [[grant.right, grant.tubes, grant.is_denied] for grant in user.grants],
        "tokens": {name: (token.digest, token.expires_ms) for name, token in user.tokens.items()},
        "quota": list(msgspec.structs.astuple(user.quota)),
        "refilled": [user.jobs_refilled_us, user.bytes_refilled_us],
    }
