"""Random commands of connections and client sessions, and random changes of users."""

from random import Random

from raftd.protocol.schema import commands as c
from raftd.protocol.schema import operations
from raftd.protocol.schema import users as g
from raftd.protocol.schema.policy import Policy, PolicyChange
from raftd.protocol.schema.users import Grant, Login, Right
from tests.packages.server.jobs.auth.harness import OPERATOR, ROOT, by_token, token_of

TUBES = ("mine", "mine2", "theirs", "default")
NAMES = ("ann", "bob")


class RandomCommands:
    def __init__(self, seed: int) -> None:
        self.random = Random(seed)
        self.first_id = 0

    def login(self) -> Login:
        name = self.random.choice((*NAMES, "root"))
        kinds = (
            by_token(name),
            Login("token", name, token_of(name)),
            Login("certificate", name),
            Login("password", name, b"d" * 32),
        )
        return self.random.choice((*kinds, kinds[0], Login("node", "node 2"), Login("local", name)))

    def change(self) -> g.Change:
        name = self.random.choice(NAMES)
        grant = Grant(
            self.random.choice(list(Right)[:4]),
            self.random.choice(("*", "*", "mine*", "theirs", "m*2")),
            self.random.random() < 0.2,
        )
        password = g.Password(b"s" * 16, b"d" * 32)
        changes: list[g.Change] = [
            g.AddUser(name),
            g.RemoveUser(name),
            *[g.AddGrant(name, grant)] * 3,
            g.RemoveGrant(name, grant),
            g.AddToken(
                name, self.random.choice("xyz"), token_of(name), self.random.choice((0, 0, 50))
            ),
            g.RemoveToken(name, self.random.choice("xyz")),
            g.SetPassword(name, self.random.choice((None, password))),
            g.SetQuota(name, g.Quota(self.random.choice((0, 0, 5)), self.random.choice((0, 10)))),
        ]
        return self.random.choice(changes)

    def command(self) -> c.Command:
        random = self.random
        session, tube, id = random.randrange(1, 7), random.choice(TUBES), random.randrange(1, 40)
        token = random.choice((0, 0, random.randrange(1, 40)))
        job = operations.NewJob(1, 0, 1_000, b"j")
        lines: list[c.Command] = [
            c.LogIn(session, self.login()),
            c.CloseSession(session),
            c.Leave(session),
            c.ReleaseSessions(0),
            *[c.Watch(session, tube)] * 3,
            c.Ignore(session, tube),
            c.Use(session, tube),
            *[c.Reserve(session, random.choice((None, 0, 30, 2_000)))] * 3,
            *[c.Put(session, 1, random.choice((0, 0, 20)), 1_000, b"b", tube)] * 4,
            c.PutMany(
                session, tube, [job] * random.randrange(1, 3), random.choice(("", "key")), b"f"
            ),
            c.Delete(session, id, token),
            c.Release(session, id, 1, 0, token),
            c.Bury(session, id, 1, token),
            c.ReserveJob(session, id),
            c.Kick(session, 3),
            c.PauseTube(session, tube, random.choice((0, 20))),
            c.Declare(session, tube),
            c.SetPolicies(
                session,
                [
                    PolicyChange(
                        tube,
                        random.choice(
                            (
                                None,
                                Policy(max_attempts=1, dead_letter="theirs"),
                                Policy(concurrency=1),
                            )
                        ),
                    )
                ],
            ),
            *[c.ChangeAccess(ROOT, [self.change() for _ in range(random.randrange(1, 3))])] * 2,
        ]
        number = 20 + session
        clients: list[c.Command] = [
            c.AttachAs(number, bytes([random.randrange(4)]) * 16, self.login()),
            c.Attach(number, bytes([random.randrange(4)]) * 16),
            c.Detach(number),
            *[self.request(number, tube, id, token) for _ in range(5)],
        ]
        return random.choice(lines if random.random() < 0.7 else clients)

    def request(self, number: int, tube: str, id: int, token: int) -> c.SessionRequest:
        random = self.random
        self.first_id += random.choice((0, 1, 1, 1))
        before = max(1, self.first_id - random.randrange(1, 6))
        choices: list[operations.Operation] = [
            operations.Subscribe([tube, *TUBES[:1]], random.randrange(1, 5), id % 3),
            operations.Reserve([tube], 2, random.choice((None, 0, 30))),
            operations.Reserve(list(TUBES[:2]), 1, None),
            operations.Flow(before, random.randrange(3), random.randrange(3), id % 3),
            operations.StopReserving(before),
            operations.End(random.random() < 0.5),
            operations.Put(tube, [operations.NewJob(1, 0, 1_000, b"q")]),
            operations.Delete([(id, token)]),
            operations.Fail([(id, token)]),
        ]
        return c.SessionRequest(
            number,
            max(1, self.first_id),
            max(0, self.first_id - random.randrange(12)),
            [],
            random.choice(choices),
        )


def begin() -> list[c.Command]:
    every: list[g.Change] = [g.AddGrant("root", Grant(right, "*")) for right in g.FULL_RIGHTS]
    ann: list[g.Change] = [g.AddUser("ann"), g.AddToken("ann", "x", token_of("ann"))]
    ann += [g.AddGrant("ann", Grant(right, "*")) for right in (Right.PUT, Right.WORK)]
    logins = [c.LogIn(session, by_token("ann")) for session in range(1, 7)]
    attached = [
        c.AttachAs(20 + number, bytes([number % 4]) * 16, by_token("ann")) for number in range(1, 4)
    ]
    return [
        c.ChangeAccess(ROOT, [g.AddUser("root"), *every]),
        c.LogIn(ROOT, OPERATOR),
        c.ChangeAccess(ROOT, ann),
        *logins,
        *attached,
    ]
