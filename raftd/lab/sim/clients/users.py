"""Simulated users: the credentials that clients log in with, and an administrator's changes.

Clients and the administrator read the existing users from the model, as people would know their
own credentials. A credential can still be revoked, or expire, before its command is applied.
"""

from random import Random

from raftd.lab.sim.model.auth.users import is_operator
from raftd.lab.sim.model.queue import Model
from raftd.protocol.schema import users as g
from raftd.protocol.schema.users import Grant, Login, Quota, Right

#: The only user whose certificate the administrator has.
CERTIFIED_OPERATOR = "root"
#: A login that has all rights and cannot be revoked.
NODE_LOGIN = Login("node", "node 1")

_OPERATE = Grant(Right.OPERATE, "*")
_TUBE_RIGHTS = (Right.PUT, Right.WORK, Right.READ, Right.MANAGE)
_ALL_TUBES = [Grant(right, "*") for right in _TUBE_RIGHTS]
#: The grants with which each user is added.
_GRANTS = {
    CERTIFIED_OPERATOR: [_OPERATE, *_ALL_TUBES],
    "deputy": [_OPERATE],
    "ann": _ALL_TUBES,
    "bob": [*_ALL_TUBES[:3], Grant(Right.MANAGE, "t*"), Grant(Right.PUT, "*2", True)],
    "eve": [Grant(Right.PUT, "tube*"), Grant(Right.WORK, "*"), Grant(Right.WORK, "tube1", True)],
}
_OPERATORS = (CERTIFIED_OPERATOR, "deputy")
_WORKERS = ("ann", "bob", "eve")
_PATTERNS = ("*", "*", "tube0", "default", "tube*", "*1", "d*d")
_QUOTAS = (Quota(), Quota(1), Quota(3, tubes=1), Quota(0, 40), Quota(20, 2_000, tubes=2))
_TOKENS = ("first", "second")
_LIFETIMES_MS = (0, 0, 1_000, 4_000)


class Users:
    """The users of one run. With `has_tls`, they can also use passwords and certificates."""

    def __init__(self, model: Model, seed: int, has_tls: bool) -> None:
        self.methods = g.find_operator_methods(has_tls)
        self._model = model
        self._has_tls = has_tls
        self._random = Random(f"logins {seed}")

    # -- logins -------------------------------------------------------------------------------

    def choose_login(self, client: int) -> Login:
        """Return a login for a client, usually of the same user each time."""
        random = self._random
        name = _WORKERS[client % len(_WORKERS)]
        if random.random() < 0.2:
            name = random.choice(list(_GRANTS))
        logins = self._find_logins(name) or [_token_login(name, _TOKENS[0])]
        if self._has_tls:
            logins.append(Login("certificate", name))
        if random.random() < 0.1:
            logins = [Login("local", name), NODE_LOGIN, Login("password", name, b"wrong")]
        return random.choice(logins)

    def choose_operator_login(self) -> Login:
        """Return a login for the administrator, who sometimes uses one that lacks the right."""
        operators = [name for name, user in self._model.users.items() if is_operator(user)]
        logins = [login for name in operators for login in self._find_logins(name)]
        if self._has_tls and CERTIFIED_OPERATOR in operators:
            logins.append(Login("certificate", CERTIFIED_OPERATOR))
        if not logins or self._random.random() < 0.05:
            return _token_login("ann", _TOKENS[0])
        return self._random.choice(logins)

    def _find_logins(self, name: str) -> list[Login]:
        """Return a login for each of the user's valid tokens, and for their password."""
        user = self._model.users.get(name)
        if user is None:
            return []
        logins = [
            _token_login(name, token)
            for token, (_, expires_ms) in user["tokens"].items()
            if not 0 < expires_ms <= self._model.now_ms
        ]
        if self._has_tls and user["password"] is not None:
            logins.append(Login("password", name, user["password"]))
        return logins

    # -- changes ------------------------------------------------------------------------------

    def choose_changes(self, number: int) -> list[g.Change]:
        """Return the administrator's next request. Some requests are invalid."""
        random = Random(number)
        if not self._model.users:
            return [change for name in _GRANTS for change in self._restore(name, random)]
        return [change for _ in range(random.choice((1, 1, 2))) for change in self._change(random)]

    def _change(self, random: Random) -> list[g.Change]:
        name = random.choice(list(_GRANTS))
        user = self._model.users.get(name)
        if user is None or random.random() < 0.25:
            return self._restore(name, random)
        token = random.choice(_TOKENS)
        grant = (
            _OPERATE
            if name in _OPERATORS
            else Grant(random.choice(_TUBE_RIGHTS), random.choice(_PATTERNS))
        )
        removals: list[g.Change] = [
            g.SetPassword(name, None),
            g.RemoveToken(name, random.choice(list(user["tokens"]) or _TOKENS)),
        ]
        choices: list[g.Change] = [
            *removals,
            g.RemoveUser(name),
            g.SetPassword(name, g.Password(b"salt", b"password %d" % random.randrange(2))),
            g.AddToken(name, token, _digest(name, token), random.choice(_LIFETIMES_MS)),
            g.AddGrant(name, grant),
            g.AddGrant(name, Grant(grant.right, grant.tubes, is_denied=True)),
            g.RemoveGrant(name, random.choice(_GRANTS[name])),
        ]
        choices += (
            removals * 3 if name in _OPERATORS else [g.SetQuota(name, random.choice(_QUOTAS))] * 2
        )
        return [random.choice(choices)]

    def _restore(self, name: str, random: Random) -> list[g.Change]:
        """Return the changes that give a user their initial grants and a credential."""
        user = self._model.users.get(name)
        changes: list[g.Change] = []
        if user is None:
            changes += [g.AddUser(name), g.SetQuota(name, random.choice(_QUOTAS))]
            changes.append(g.AddToken(name, _TOKENS[1], _digest(name, _TOKENS[1]), 6_000))
        else:
            changes += [
                g.RemoveGrant(name, Grant(Right(right), tubes, is_denied))
                for right, tubes, is_denied in user["grants"]
            ]
        if name == "deputy":
            changes.append(g.SetPassword(name, g.Password(b"salt", b"password 0")))
        elif user is None or _TOKENS[0] not in user["tokens"]:
            changes.append(g.AddToken(name, _TOKENS[0], _digest(name, _TOKENS[0])))
        return changes + [g.AddGrant(name, grant) for grant in _GRANTS[name]]


def _digest(name: str, token: str) -> bytes:
    return f"{name} {token}".encode()


def _token_login(name: str, token: str) -> Login:
    return Login("token", "", _digest(name, token))
