"""The call that reads which tubes the client's user may read.

A node omits the other tubes from each list, and reports their jobs and schedules as not found. Code
that acts on the absence of something must therefore check `ReadRights` first. They follow from the
user's own grants, so they reveal nothing about other users.
"""

from fnmatch import fnmatchcase
from typing import NamedTuple

from raftd.client.calls.base import Call
from raftd.common.reporting import format_command
from raftd.protocol.schema.users import Right
from raftd.protocol.wire import client as w


class ReadRights(NamedTuple):
    """The patterns on which a user is granted or denied the right `read`."""

    #: The user's name, or "" if the cluster has no users.
    user: str = ""
    granted: tuple[str, ...] = ("*",)
    denied: tuple[str, ...] = ()

    def allows(self, tube: str) -> bool:
        is_granted = any(fnmatchcase(tube, pattern) for pattern in self.granted)
        return is_granted and not any(fnmatchcase(tube, pattern) for pattern in self.denied)

    def find_gap(self, prefix: str = "") -> str:
        """Explain why tubes that start with `prefix` can be hidden, or return "" if none can.

        >>> ReadRights("ann", ("a*", "b*c")).find_gap("ab")
        ''
        >>> ReadRights("ann", ("a*", "b*c")).find_gap("b")
        "user ann lacks the right read on b*; an operator can run `raftd grant ann read 'b*'`"
        """
        if denials := [pattern for pattern in self.denied if _can_match(pattern, prefix)]:
            command = ["revoke", self.user, "read", *denials, "--deny"]
        elif any(each.endswith("*") and prefix.startswith(each[:-1]) for each in self.granted):
            return ""
        else:
            command = ["grant", self.user, "read", f"{prefix}*"]
        return (
            f"user {self.user} lacks the right read on {prefix}*; "
            f"an operator can run `{format_command(*command)}`"
        )

    def describe_limit(self) -> str:
        """Return a clause to append to a report that nothing was found, or "" if none is due."""
        if not self.find_gap():
            return ""
        return f"; only the tubes that user {self.user} may read were checked"


def _can_match(pattern: str, prefix: str) -> bool:
    """Return whether a pattern matches any name that starts with `prefix`."""
    start, star, _ = pattern.partition("*")
    return start.startswith(prefix) or (star != "" and prefix.startswith(start))


def read_rights() -> Call[ReadRights]:
    def convert(reply: w.UsersFound) -> ReadRights:
        if not reply.users:
            return ReadRights()
        grants = [grant for grant in reply.users[0].grants if grant.right is Right.READ]
        return ReadRights(
            reply.users[0].name,
            tuple(grant.tubes for grant in grants if not grant.is_denied),
            tuple(grant.tubes for grant in grants if grant.is_denied),
        )

    return Call(w.WhoAmIRequest, w.UsersFound, convert)
