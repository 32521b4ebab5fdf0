"""A state machine with users."""

from hashlib import sha256

from raftd.protocol.schema import commands as c
from raftd.protocol.schema import replies as r
from raftd.protocol.schema import users as g
from raftd.protocol.schema.users import Grant, Login, Right
from tests.packages.server.jobs.harness import Queue

OPERATOR = Login("certificate", "root")
ROOT = 90


def token_of(text: str) -> bytes:
    return sha256(text.encode()).digest()


def by_token(text: str) -> Login:
    return Login("token", "", token_of(text))


class Secured(Queue):
    """A queue with an administrator. `user` adds users, each with a token of the same name."""

    def __init__(self) -> None:
        super().__init__()
        every = [g.AddGrant("root", Grant(right, "*")) for right in g.FULL_RIGHTS]
        assert self.change(g.AddUser("root"), *every) == r.AccessChanged()
        self.as_user(ROOT, OPERATOR)

    def change(self, *changes: g.Change) -> r.Reply:
        return only(self.do(c.ChangeAccess(ROOT, list(changes))))

    def user(
        self, name: str, *granted: tuple[Right, str], denied: tuple[tuple[Right, str], ...] = ()
    ) -> Login:
        grants = [Grant(*one) for one in granted] + [Grant(*one, True) for one in denied]
        made = self.change(
            g.AddUser(name),
            g.AddToken(name, "first", token_of(name)),
            *(g.AddGrant(name, grant) for grant in grants),
        )
        assert made == r.AccessChanged()
        return by_token(name)

    def as_user(self, session: int, login: Login) -> r.Reply:
        ((_, reply),) = self.do(c.LogIn(session, login))
        return reply


def only(replies: list[tuple[int, r.Reply]]) -> r.Reply:
    ((_, reply),) = replies
    return reply
