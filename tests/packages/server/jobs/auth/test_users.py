"""Users, permissions, tokens and the audit log (`jobs/auth/users.py`)."""

import re

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from raftd.protocol.schema import commands as c
from raftd.protocol.schema import operations
from raftd.protocol.schema import replies as r
from raftd.protocol.schema import users as g
from raftd.protocol.schema.levels import FEATURE_LEVEL
from raftd.protocol.schema.policy import Policy, PolicyChange
from raftd.protocol.schema.users import Grant, Login, Right
from raftd.server.jobs.auth.grants import Tubes
from raftd.server.jobs.auth.users import MAX_AUDIT_RECORDS, MAX_CACHED_RIGHTS, MAX_GRANTS_PER_USER
from raftd.server.jobs.handlers.operation_table import TRANSITIONS, TRANSLATIONS
from raftd.server.jobs.machine import StateMachine
from raftd.server.jobs.snapshot.read import load
from raftd.server.jobs.snapshot.write import dump
from raftd.server.jobs.work_budget import COSTS
from tests.packages.server.jobs.auth.harness import (
    OPERATOR,
    ROOT,
    Secured,
    by_token,
    only,
    token_of,
)
from tests.packages.server.jobs.harness import Queue, put
from tests.support.levels import ACCESS_LEVEL

RESERVATION_OWNER_LEVEL = 7
SESSION = b"s" * 16


def test_no_authentication_without_users():
    queue = Queue()
    assert only(queue.do(put())) == r.Inserted(1)
    assert queue.do(c.LogIn(1, by_token("any"))) == [(1, r.LoggedIn(""))]
    assert only(queue.do(put())) == r.Inserted(2)


def test_the_first_user_enables_authentication():
    queue = Secured()
    assert only(queue.do(put())) == r.NotAuthorized()
    assert only(queue.do(c.Ignore(1, "default"))) == r.NotAuthorized()
    assert queue.as_user(1, by_token("no such token")) == r.NotAuthorized()
    assert queue.as_user(1, queue.user("ann", (Right.PUT, "default"))) == r.LoggedIn("ann")
    assert only(queue.do(put())) == r.Inserted(1)
    assert only(queue.do(c.Reserve(1, 0))) == r.NotAuthorized()


def test_a_denial_overrides_a_grant():
    queue = Secured()
    queue.as_user(1, queue.user("ann", (Right.PUT, "*"), denied=((Right.PUT, "pay*"),)))
    assert only(queue.do(c.Put(1, 1, 0, 1_000, b"", "mail"))) == r.Inserted(1)
    assert only(queue.do(c.Put(1, 1, 0, 1_000, b"", "payroll"))) == r.NotAuthorized()


def test_changed_permissions_apply_to_open_connections():
    queue = Secured()
    queue.as_user(1, queue.user("ann", (Right.PUT, "*")))
    assert only(queue.do(put())) == r.Inserted(1)
    queue.change(g.RemoveGrant("ann", Grant(Right.PUT, "*")))
    assert only(queue.do(put())) == r.NotAuthorized()
    queue.change(g.AddGrant("ann", Grant(Right.PUT, "*")))
    assert only(queue.do(put())) == r.Inserted(2)
    queue.change(g.RemoveToken("ann", "first"))
    assert only(queue.do(put())) == r.NotAuthorized()
    assert only(queue.do(c.Ignore(1, "elsewhere"))) == r.NotAuthorized()


def test_grants_are_matched_again_only_after_a_change_or_many_other_tubes(monkeypatch):
    queue, matched, contains = Secured(), [], Tubes.__contains__
    login = queue.user("ann", (Right.PUT, "*"))
    queue.as_user(1, login)

    def record(tubes, tube):
        matched.append(tube)
        return contains(tubes, tube)

    def count_matches():
        matched.clear()
        assert all(type(only(queue.do(put()))) is r.Inserted for _ in range(3))
        return len(matched)

    monkeypatch.setattr(Tubes, "__contains__", record)
    assert (count_matches(), count_matches()) == (1, 0)
    queue.change(g.AddGrant("ann", Grant(Right.WORK, "*")))
    assert (count_matches(), count_matches()) == (1, 0)
    for number in range(MAX_CACHED_RIGHTS):
        assert queue.machine.access.has_right(login, Right.PUT, str(number), queue.now)
    assert (count_matches(), count_matches()) == (1, 0)


def test_a_remembered_right_ends_with_its_token():
    queue = Secured()
    queue.user("ann", (Right.READ, "*"))
    queue.change(g.AddToken("ann", "short", token_of("short"), 1_000))
    access, login = queue.machine.access, by_token("short")
    assert access.has_right(login, Right.READ, "mail", queue.now + 999)
    assert not access.has_right(login, Right.READ, "mail", queue.now + 1_000)


def test_tokens_expire_in_log_time():
    queue = Secured()
    queue.change(
        g.AddUser("ann"),
        g.AddGrant("ann", Grant(Right.PUT, "*")),
        g.AddToken("ann", "short", token_of("ann"), 1_000),
    )
    assert queue.as_user(1, by_token("ann")) == r.LoggedIn("ann")
    queue.later(999)
    assert only(queue.do(put())) == r.Inserted(1)
    queue.later(1)
    assert only(queue.do(put())) == r.NotAuthorized()
    assert queue.as_user(1, by_token("ann")) == r.NotAuthorized()


def test_a_token_with_the_name_of_another_user_is_rejected():
    queue = Secured()
    queue.user("ann")
    queue.user("bob")
    assert queue.as_user(1, Login("token", "bob", token_of("ann"))) == r.NotAuthorized()
    assert queue.as_user(1, Login("token", "ann", token_of("ann"))) == r.LoggedIn("ann")


def test_a_changed_password_is_rejected():
    queue = Secured()
    queue.user("ann", (Right.PUT, "*"))
    login = Login("password", "ann", b"digest")
    assert queue.as_user(1, login) == r.NotAuthorized()
    queue.change(g.SetPassword("ann", g.Password(b"salt", b"digest")))
    assert queue.as_user(1, login) == r.LoggedIn("ann")
    queue.change(g.SetPassword("ann", g.Password(b"salt", b"another")))
    assert only(queue.do(put())) == r.NotAuthorized()


def test_nodes_have_all_permissions():
    queue = Secured()
    assert queue.as_user(1, Login("node", "node 2")) == r.LoggedIn("node 2")
    assert only(queue.do(put())) == r.Inserted(1)
    assert only(queue.do(c.Operate(1, "remove-member", "3"))) == r.MayOperate()


def test_reserve_uses_only_permitted_tubes():
    queue = Secured()
    queue.as_user(9, OPERATOR)
    queue.do(c.Put(9, 1, 0, 60_000, b"", "default"), c.Put(9, 5, 0, 60_000, b"", "mail"))
    queue.as_user(1, queue.user("ann", (Right.WORK, "mail")))
    assert only(queue.do(c.Watch(1, "payroll"))) == r.NotAuthorized()
    assert only(queue.do(c.Watch(1, "mail"))) == r.Watching(2)
    assert only(queue.do(c.Reserve(1, 0))).id == 2
    assert only(queue.do(c.Reserve(1, 0))) == r.ReserveTimedOut()


def test_jobs_of_unreadable_tubes_are_not_found():
    queue = Secured()
    queue.as_user(9, OPERATOR)
    queue.do(c.Put(9, 1, 0, 60_000, b"", "payroll"), c.Put(9, 1, 60_000, 60_000, b"", "payroll"))
    queue.as_user(1, queue.user("ann", (Right.WORK, "mail"), (Right.MANAGE, "mail")))
    for command in (
        c.ReserveJob(1, 1),
        c.Delete(1, 1),
        c.KickJob(1, 2),
        c.Release(1, 1, 1, 0),
        c.Bury(1, 1, 1),
        c.Touch(1, 1),
    ):
        assert only(queue.do(command)) == r.NotFound()
        missing = msgspec.structs.replace(command, id=99)
        assert only(queue.do(missing)) == r.NotFound()
    assert len(queue.machine.jobs) == 2


def test_workers_delete_reserved_jobs_and_managers_the_others():
    queue = Secured()
    queue.as_user(1, queue.user("ann", (Right.WORK, "*"), (Right.PUT, "*")))
    queue.as_user(2, queue.user("bob", (Right.MANAGE, "*")))
    queue.do(put(), put())
    assert only(queue.do(c.Delete(1, 2))) == r.NotFound()
    queue.do(c.Reserve(1, 0))
    assert only(queue.do(c.Delete(1, 1))) == r.Deleted()
    assert only(queue.do(c.Delete(2, 2))) == r.Deleted()


def test_a_reservation_token_does_not_replace_the_permission():
    queue = Secured()
    queue.as_user(1, queue.user("ann", (Right.WORK, "*"), (Right.PUT, "*")))
    queue.as_user(2, queue.user("bob", (Right.WORK, "mail")))
    queue.do(put())
    reserved = only(queue.do(c.Reserve(1, 0)))
    assert only(queue.do(c.Delete(2, 1, reserved.token))) == r.NotFound()
    assert only(queue.do(c.Delete(1, 1, reserved.token))) == r.Deleted()


def test_a_waiting_worker_without_permission_receives_no_job():
    queue = Secured()
    queue.as_user(1, queue.user("ann", (Right.WORK, "default")))
    queue.as_user(2, queue.user("bob", (Right.WORK, "default")))
    queue.as_user(9, OPERATOR)
    queue.do(c.Reserve(1, 5_000), c.Reserve(2, None))
    queue.change(g.RemoveGrant("ann", Grant(Right.WORK, "default")))
    assert queue.do(put(9)) == [
        (1, r.NotAuthorized()),
        (2, r.Reserved(1, b"b", 1)),
        (9, r.Inserted(1)),
    ]
    queue.change(g.AddGrant("ann", Grant(Right.WORK, "default")))
    queue.do(put(9))
    assert only(queue.do(c.Reserve(1, 0))).id == 2


def test_a_subscription_without_permission_receives_no_job():
    queue = Secured()
    login = queue.user("ann", (Right.WORK, "default"))
    queue.as_user(9, OPERATOR)
    assert only(queue.do(c.AttachAs(3, b"t" * 16, login))).session == 1
    assert [
        reply
        for _, reply in queue.do(
            c.SessionRequest(3, 1, 1, [], operations.Subscribe(["default"], 10))
        )
    ] == [r.RequestReply(1, r.Subscribed())]
    assert [
        type(reply.reply) for _, reply in queue.do(put(9)) if isinstance(reply, r.RequestReply)
    ] == [r.Pushed]
    queue.change(g.RemoveGrant("ann", Grant(Right.WORK, "default")))
    assert queue.do(put(9)) == [(3, r.RequestReply(1, r.NotAuthorized())), (9, r.Inserted(2))]
    assert queue.do(c.SessionRequest(3, 2, 2, [], operations.Reserve(["default"]))) == [
        (3, r.RequestReply(2, r.NotAuthorized()))
    ]


@pytest.mark.parametrize("rights", [["work"], ["work", "read"]])
@pytest.mark.parametrize("kind", [operations.Delete, operations.Touch, operations.Release])
def test_a_reservation_expires_when_its_worker_is_refused(kind, rights):
    queue = Secured()
    ann = queue.user("ann", *((Right[name.upper()], "default") for name in rights))
    queue.do(c.AttachAs(3, b"t" * 16, ann), c.AttachAs(4, b"u" * 16, queue.user("bob")))
    queue.do(c.Put(ROOT, 1, 0, 86_400_000, b""))
    queue.do(c.SessionRequest(3, 1, 1, [], operations.Reserve(["default"])))
    queue.change(g.RemoveGrant("ann", Grant(Right.WORK, "default")))
    for session, state in ((4, "reserved"), (3, "ready")):
        queue.do(c.SessionRequest(session, 2, 2, [], kind([(1, 1)])))
        queue.later(1)
        assert queue.job(1)["state"] == state


def test_a_client_session_belongs_to_its_creator():
    queue = Secured()
    ann, bob = queue.user("ann"), queue.user("bob")
    assert isinstance(only(queue.do(c.AttachAs(3, b"t" * 16, ann))), r.Attached)
    assert only(queue.do(c.AttachAs(4, b"t" * 16, bob))) == r.NotAuthorized()
    assert only(queue.do(c.Attach(4, b"t" * 16))) == r.NotAuthorized()
    queue.do(c.Detach(3))
    assert only(queue.do(c.AttachAs(4, b"t" * 16, bob))) == r.NotAuthorized()
    assert only(queue.do(c.AttachAs(5, b"t" * 16, ann))).epoch == 2


def test_a_session_from_before_the_first_user_belongs_to_its_token():
    queue = Queue()
    queue.do(c.Attach(2, SESSION))
    change = c.ChangeAccess(1, [g.AddUser("root"), g.AddGrant("root", Grant(Right.OPERATE, "*"))])
    assert queue.do(change) == [(1, r.AccessChanged())]
    assert queue.do(
        c.SessionRequest(2, 1, 1, [], operations.Put("t", [operations.NewJob(1, 0, 1_000, b"")]))
    ) == [(2, r.RequestReply(1, r.NotAuthorized()))]
    assert only(queue.do(c.AttachAs(91, SESSION, OPERATOR), later=1)[-1:]).epoch == 2


def test_policies_and_schedules_require_permissions_for_all_their_tubes():
    queue = Secured()
    queue.as_user(1, queue.user("ann", (Right.MANAGE, "mail*"), (Right.PUT, "mail*")))
    dead = c.SetPolicies(1, [PolicyChange("mail", Policy(max_attempts=1, dead_letter="payroll"))])
    assert only(queue.do(dead)) == r.NotAuthorized()
    assert isinstance(
        only(
            queue.do(
                c.SetPolicies(
                    1, [PolicyChange("mail", Policy(max_attempts=1, dead_letter="mail.dead"))]
                )
            )
        ),
        r.PoliciesSet,
    )
    plan = operations.Plan("payroll", operations.NewJob(1, 0, 1_000, b""), every_ms=1_000)
    assert (
        only(queue.do(c.ChangeSchedule(1, operations.SetSchedule("beat", plan))))
        == r.NotAuthorized()
    )
    queue.as_user(2, OPERATOR)
    assert isinstance(
        only(queue.do(c.ChangeSchedule(2, operations.SetSchedule("beat", plan)))), r.ScheduleSet
    )
    mine = msgspec.structs.replace(plan, tube="mail")
    assert (
        only(queue.do(c.ChangeSchedule(1, operations.SetSchedule("beat", mine))))
        == r.NotAuthorized()
    )
    for what in (
        operations.RunSchedule("beat"),
        operations.PauseSchedule("beat", True),
        operations.SetSchedule("beat", None),
    ):
        assert only(queue.do(c.ChangeSchedule(1, what))) == r.NotFound()
    assert (
        only(
            queue.do(
                c.Replay(1, operations.Replay(operations.Selection("mail"), "move", "payroll"))
            )
        )
        == r.NotAuthorized()
    )
    assert only(
        queue.do(c.Replay(1, operations.Replay(operations.Selection("mail"), "move")))
    ).is_done


def test_the_last_administrator_cannot_be_removed():
    queue = Secured()
    assert queue.change(g.RemoveUser("root")) == r.AccessRefused("no-operator", "")
    assert queue.change(g.RemoveGrant("root", Grant(Right.OPERATE, "*"))) == r.AccessRefused(
        "no-operator", ""
    )
    assert queue.change(g.AddGrant("root", Grant(Right.OPERATE, "*", True))) == r.AccessRefused(
        "no-operator", ""
    )
    queue.user("second", (Right.OPERATE, "*"))
    assert queue.change(g.RemoveUser("root")) == r.AccessChanged()
    assert queue.change(g.AddUser("root")) == r.NotAuthorized()


def test_the_first_user_must_be_an_administrator():
    queue = Queue()
    assert queue.do(c.ChangeAccess(1, [g.AddUser("ann")])) == [
        (1, r.AccessRefused("no-operator", ""))
    ]
    assert not queue.machine.access.is_enabled


REFUSED = {
    "no-user": [g.AddGrant("nobody", Grant(Right.PUT, "*"))],
    "user-exists": [g.AddUser("ann")],
    "no-token": [g.RemoveToken("ann", "second")],
    "token-exists": [g.AddToken("ann", "first", b"x")],
    "no-grant": [g.RemoveGrant("ann", Grant(Right.PUT, "*"))],
    "too-many": [
        g.AddGrant("ann", Grant(Right.PUT, f"tube{number}"))
        for number in range(MAX_GRANTS_PER_USER + 1)
    ],
}


@pytest.mark.parametrize("problem", REFUSED)
def test_access_changes_are_atomic(problem):
    queue = Secured()
    queue.user("ann")
    before = queue.machine.digest()
    refused = queue.machine.access.change([g.AddUser("bob"), *REFUSED[problem]], queue.now, 1)
    assert (refused.reason, queue.machine.digest()) == (problem, before)


def test_two_users_cannot_have_the_same_token():
    queue = Secured()
    queue.user("ann")
    assert queue.change(g.AddToken("root", "copy", token_of("ann"))) == r.AccessRefused(
        "token-exists", "root"
    )
    twice = [g.AddToken("root", "a", b"same"), g.AddToken("ann", "b", b"same")]
    assert queue.change(*twice) == r.AccessRefused("token-exists", "ann")


def test_a_quota_permits_a_burst_of_several_seconds():
    queue = Secured()
    queue.as_user(1, queue.user("ann", (Right.PUT, "*")))
    queue.change(g.SetQuota("ann", g.Quota(jobs_per_s=2)))
    replies = [only(queue.do(put())) for _ in range(20)]
    assert replies.count(r.OverQuota()) == 20 - 10  # the quota of five seconds
    queue.later(500)
    assert [type(only(queue.do(put()))) for _ in range(2)] == [r.Inserted, r.OverQuota]


def test_quota_of_bytes():
    queue = Secured()
    queue.as_user(1, queue.user("ann", (Right.PUT, "*")))
    queue.change(g.SetQuota("ann", g.Quota(bytes_per_s=100)))
    queue.do(c.Declare(ROOT, "t"))  # the name of a new tube would count
    many = c.PutMany(1, "t", [operations.NewJob(1, 0, 1_000, b"x" * 300)] * 2)
    assert [type(only(queue.do(many))) for _ in range(2)] == [
        r.InsertedMany,
        r.OverQuota,
    ]  # a put that exceeds the burst is accepted first
    queue.later(5_999)
    assert only(queue.do(many)) == r.OverQuota()
    queue.later(1)
    assert isinstance(only(queue.do(many)), r.InsertedMany)


def test_earlier_puts_do_not_count_for_a_new_quota():
    """Puts under the previous quota were still counted."""
    queue = Secured()
    queue.as_user(1, queue.user("ann", (Right.PUT, "*")))
    queue.change(g.SetQuota("ann", g.Quota(jobs_per_s=1)))
    queue.do(c.PutMany(1, "t", [operations.NewJob(1, 0, 1_000, b"x")] * 500))
    assert only(queue.do(put())) == r.OverQuota()
    queue.change(g.SetQuota("ann", g.Quota(bytes_per_s=1_000)))
    assert [type(only(queue.do(put()))) for _ in range(2)] == [r.Inserted, r.Inserted]


def test_quota_of_declared_tubes():
    queue = Secured()
    queue.as_user(1, queue.user("ann", (Right.MANAGE, "*")))
    queue.change(g.SetQuota("ann", g.Quota(tubes=2)))
    assert [only(queue.do(c.Declare(1, name))) for name in "aabc"] == [
        r.Declared(True),
        r.Declared(False),
        r.Declared(True),
        r.OverQuota(),
    ]
    queue.machine = load(list(dump(queue.machine)))
    assert only(queue.do(c.Declare(1, "c"))) == r.OverQuota()
    assert "c" not in queue.machine.tubes
    assert only(queue.do(c.Undeclare(1, "a"))) == r.Deleted()
    assert only(queue.do(c.Declare(1, "c"))) == r.Declared(True)


def test_changes_are_recorded_with_their_user():
    queue = Secured()
    queue.as_user(1, queue.user("ann", (Right.MANAGE, "*")))
    queue.do(
        c.Declare(1, "mail"),
        c.Declare(1, "mail"),
        c.PauseTube(1, "mail", 5_000),
        c.PauseTube(1, "none", 5_000),
    )
    queue.do(c.SetPolicies(1, [PolicyChange("mail", Policy(max_jobs=5))]))
    queue.do(c.Operate(1, "remove-member", "3"))
    access = queue.machine.access
    records = sorted(
        [*access.records, *access.tube_audit_records], key=lambda record: record.number
    )
    actions = [(record.user, record.node, record.what, record.to) for record in records]
    assert actions[:2] == [("", 1, "add-user", "root"), ("", 1, "grant", "root put *")]
    assert actions[6:] == [
        ("root", 1, "add-user", "ann"),
        ("root", 1, "create-token", "ann first"),
        ("root", 1, "grant", "ann manage *"),
        ("ann", 1, "declare", "mail"),
        ("ann", 1, "pause", "mail"),
        ("ann", 1, "set-policy", "mail"),
    ]


def test_the_audit_log_drops_the_oldest_records():
    queue = Secured()
    queue.as_user(1, OPERATOR)
    for _ in range(MAX_AUDIT_RECORDS // 1_000 + 1):
        queue.do(*(c.Operate(1, "look", str(number)) for number in range(1_000)))
    assert len(queue.machine.access.records) == MAX_AUDIT_RECORDS
    assert queue.machine.access.records[-1].to == "999"


def test_users_are_restored_from_a_snapshot():
    queue = Secured()
    queue.as_user(1, queue.user("ann", (Right.PUT, "m*"), denied=((Right.PUT, "mine"),)))
    queue.change(
        g.SetQuota("ann", g.Quota(5, 5_000)), g.SetPassword("ann", g.Password(b"salt", b"digest"))
    )
    queue.do(c.Put(1, 1, 0, 1_000, b"", "mail"))
    again = load(list(dump(queue.machine)))
    assert again.digest() == queue.machine.digest()
    assert list(dump(again)) == list(dump(queue.machine))
    queue.machine = again
    assert only(queue.do(c.Put(1, 1, 0, 1_000, b"", "mail"))) == r.Inserted(2)
    assert only(queue.do(c.Put(1, 1, 0, 1_000, b"", "mine"))) == r.NotAuthorized()
    assert queue.change(g.RemoveToken("ann", "first")) == r.AccessChanged()
    assert only(queue.do(put())) == r.NotAuthorized()


def test_no_audit_records_before_level_5():
    """An older version could not load a snapshot with audit records."""
    queue = Queue(level=ACCESS_LEVEL - 1)
    queue.do(c.Declare(1, "mail"))
    assert not queue.machine.access.tube_audit_records


def test_all_commands_and_operations_have_a_transition():
    of_sessions = {
        c.CloseSession,
        c.Leave,
        c.Attach,
        c.AttachAs,
        c.Liveness,
        c.Detach,
        c.SessionRequest,
        c.ReleaseSessions,
        c.SetAside,
    }
    assert not TRANSITIONS.keys() & TRANSLATIONS.keys()
    assert {*TRANSITIONS, *TRANSLATIONS, *of_sessions} == {
        *c.Command.__args__,
        *operations.Operation.__args__,
        *operations.ConnectionOperation.__args__,
    }


# -- regressions --------------------------------------------------------------------------------


def test_closed_sessions_have_no_login_after_a_snapshot():
    """If only some nodes knew the login, they would reserve a job for different sessions."""
    queue = Secured()
    login = queue.user("ann", (Right.WORK, "*"))
    for session in (1, 2):
        queue.as_user(session, login)
        queue.do(*(c.Watch(session, f"t{number}") for number in range(900)))
        queue.do(c.Reserve(session, None))
    queue.as_user(9, OPERATOR)
    queue.machine.costs = queue.machine._costs_since_level_2 = msgspec.structs.replace(
        COSTS, entry=300, commands=100, carryover=100
    )
    queue.do(c.CloseSession(1))
    other = load(list(dump(queue.machine)), machine=StateMachine(queue.machine.costs))
    for payload in (
        c.Batch(1, 1, queue.seq + 1, [c.Put(9, 1, 0, 1_000, b"", "t5")]),
        None,
        None,
        None,
        None,
    ):
        data = c.encode_payload(payload) if payload is not None else b""
        first, second = (
            machine.apply(machine.applied_index + 1, queue.now, data)
            for machine in (queue.machine, other)
        )
        assert first.replies == second.replies
        assert queue.machine.digest() == other.digest()


def test_removing_a_missing_object_is_not_recorded():
    """The reply was success for any user, and such records could displace all others."""
    queue = Secured()
    queue.as_user(1, queue.user("ann"))
    before = list(queue.machine.access.records)
    assert only(queue.do(c.ChangeSchedule(1, operations.SetSchedule("none", None)))) == r.NotFound()
    queue.as_user(2, queue.user("bob", (Right.MANAGE, "*")))
    for _ in range(20):
        queue.do(*(c.PauseTube(2, "default", 0) for _ in range(MAX_AUDIT_RECORDS // 20)))
    assert list(queue.machine.access.records)[: len(before)] == before
    assert not any(
        record.what == "remove-schedule" for record in queue.machine.access.tube_audit_records
    )


def test_each_user_has_separate_idempotency_keys():
    queue = Secured()
    queue.as_user(1, queue.user("ann", (Right.PUT, "*")))
    queue.as_user(2, queue.user("bob", (Right.PUT, "*")))
    jobs = [operations.NewJob(1, 0, 1_000, b"x")]
    assert only(queue.do(c.PutMany(1, "t", jobs, "order-2", b"f"))) == r.InsertedMany(1, 1, False)
    assert only(queue.do(c.PutMany(2, "t", jobs, "order-2", b"f"))) == r.InsertedMany(2, 1, False)
    assert only(queue.do(c.PutMany(2, "t", jobs, "order-2", b"g"))) == r.KeyReused()
    assert only(queue.do(c.PutMany(1, "t", jobs, "order-2", b"f"))) == r.InsertedMany(1, 1, True)


def test_all_types_of_puts_count_towards_the_quota():
    queue = Secured()
    queue.as_user(1, queue.user("ann", (Right.PUT, "*"), (Right.MANAGE, "*")))
    queue.change(g.SetQuota("ann", g.Quota(bytes_per_s=10)))
    job = operations.NewJob(1, 0, 1_000, b"x" * 1_000)
    queue.do(
        c.ChangeSchedule(
            1, operations.SetSchedule("beat", operations.Plan("t", job, every_ms=1_000))
        )
    )
    assert only(queue.do(c.ChangeSchedule(1, operations.RunSchedule("beat")))) == r.OverQuota()
    queue.later(100_000)
    runs = [only(queue.do(c.ChangeSchedule(1, operations.RunSchedule("beat")))) for _ in range(3)]
    assert [type(reply) for reply in runs] == [r.InsertedMany, r.OverQuota, r.OverQuota]
    queue.later(100_100)
    unique = [only(queue.do(c.PutUnique(1, "u", job, operations.Unique(key)))) for key in "abc"]
    assert [type(reply) for reply in unique] == [r.InsertedMany, r.OverQuota, r.OverQuota]


def reserving(queue: Secured, login: Login) -> r.RequestReply:
    queue.as_user(9, OPERATOR)
    queue.do(put(9))
    queue.do(c.AttachAs(3, b"t" * 16, login))
    reply = only(queue.do(c.SessionRequest(3, 1, 1, [], operations.Reserve(["default"]))))
    assert [job.id for job in reply.reply.jobs] == [1]
    return reply


@pytest.mark.parametrize(
    ("level", "expected"), [(7, r.NotAuthorized()), (8, r.InsertedMany(1, 1, False))]
)
def test_a_retried_put_is_confirmed_after_its_right_is_revoked(level, expected):
    queue = Secured()
    queue.machine.level = level
    queue.do(c.AttachAs(3, SESSION, queue.user("ann", (Right.PUT, "*"))))
    job = operations.NewJob(1, 0, 1_000, b"")
    request = c.SessionRequest(3, 1, 1, [], operations.Put("mail", [job]))
    queue.do(request)
    queue.change(g.RemoveGrant("ann", Grant(Right.PUT, "*")))
    assert only(queue.do(request)) == r.RequestReply(1, expected)
    assert list(queue.machine.jobs) == [1]


def test_repeated_replies_omit_jobs_without_permission():
    queue = Secured()
    given = reserving(queue, queue.user("ann", (Right.WORK, "*")))
    again = c.SessionRequest(3, 1, 1, [], operations.Reserve(["default"]))
    assert only(queue.do(again)) == given
    queue.change(g.RemoveGrant("ann", Grant(Right.WORK, "*")))
    assert only(queue.do(again)) == r.RequestReply(1, r.NotAuthorized())
    queue.change(g.AddGrant("ann", Grant(Right.WORK, "other")))
    assert only(queue.do(again)) == r.RequestReply(1, r.NotAuthorized())


def test_a_new_user_does_not_inherit_the_session_of_a_removed_one():
    queue = Secured()
    login = queue.user("ann", (Right.WORK, "*"))
    reserving(queue, login)
    queue.change(g.RemoveUser("ann"))
    queue.user("ann", (Right.WORK, "*"))
    assert only(queue.do(c.AttachAs(4, b"t" * 16, login))) == r.NotAuthorized()


def test_a_node_can_restore_a_deleted_job():
    queue = Secured()
    queue.as_user(1, queue.user("ann", (Right.PUT, "*"), (Right.WORK, "*")))
    queue.do(put(1), c.Reserve(1, 0), c.Delete(1, 1))
    queue.change(g.RemoveUser("ann"))
    assert only(queue.do(c.PutBack(1, 1, "default", 10, 1_000, b"b"))) == r.Inserted(1)


def test_use_requires_any_permission_for_the_tube():
    queue = Secured()
    queue.as_user(1, queue.user("ann", (Right.READ, "mail"), (Right.WORK, "*")))
    assert only(queue.do(c.Use(1, "mail"))) == r.Using("mail")
    assert only(queue.do(c.Use(1, "made-up"))) == r.NotAuthorized()
    assert "made-up" not in queue.machine.tubes


def test_permitted_tubes_are_cached_until_permissions_change():
    """Without the cache, an entry took seconds with many watched tubes and grants."""
    queue = Secured()
    grants = [(Right.WORK, f"{number}*x") for number in range(90)]
    queue.as_user(1, queue.user("ann", (Right.WORK, "t*"), *grants))
    queue.do(*(c.Watch(1, f"t{number}") for number in range(900)))
    queue.do(c.Reserve(1, 0))
    found = queue.machine.gateways[1].sessions[1].permitted_tubes
    queue.do(c.Watch(1, "t-more"), c.Reserve(1, 0))
    assert queue.machine.gateways[1].sessions[1].permitted_tubes is found
    assert len(found[1]) == 901
    queue.change(g.AddGrant("ann", Grant(Right.WORK, "t1", True)))
    queue.do(c.Reserve(1, 0))
    assert len(queue.machine.gateways[1].sessions[1].permitted_tubes[1]) == 900
    queue.do(c.Ignore(1, "t2"), c.Reserve(1, 0))
    assert len(queue.machine.gateways[1].sessions[1].permitted_tubes[1]) == 899


PARTS = st.text("ab", max_size=4)


@given(
    st.lists(st.tuples(PARTS, st.booleans(), PARTS, st.booleans()), max_size=4),
    st.text("ab", min_size=1, max_size=8),
)
def test_patterns_and_denials(parts, tube):
    patterns = [
        (first + "*" * has_star + last, is_denied) for first, has_star, last, is_denied in parts
    ]
    found = [
        is_denied
        for pattern, is_denied in patterns
        if re.fullmatch(pattern.replace("*", ".*"), tube)
    ]
    grants = [Grant(Right.PUT, pattern, is_denied) for pattern, is_denied in patterns]
    assert (tube in Tubes(grants, Right.PUT)) == (found != [] and not any(found))
    assert tube not in Tubes(grants, Right.WORK)


#: Commands that change job 1, by required permission.
CHANGES_OF_A_JOB = {
    Right.WORK: (
        c.ReserveJob(1, 1),
        c.Release(1, 1, 1, 0),
        c.Bury(1, 1, 1),
        c.Touch(1, 1),
        c.Delete(1, 1, 7),
    ),
    Right.MANAGE: (c.Delete(1, 1), c.KickJob(1, 1)),
}
ASKS_ABOUT_A_JOB = (
    operations.Delete([(1, 0)]),
    operations.Delete([(1, 7)]),
    operations.Release([(1, 7)]),
    operations.Fail([(1, 7)]),
    operations.DeadLetter([(1, 7)]),
    operations.Bury([(1, 7)]),
    operations.KickJobs([1]),
)


@pytest.mark.parametrize(
    ("granted", "level", "reply"),
    [
        (Right.READ, RESERVATION_OWNER_LEVEL, r.NotAuthorized()),
        (Right.PUT, RESERVATION_OWNER_LEVEL, r.NotFound()),
        (Right.READ, RESERVATION_OWNER_LEVEL - 1, r.NotFound()),
    ],
)
def test_a_job_that_the_user_can_only_read_is_not_authorized(granted, level, reply):
    queue = Secured()
    queue.machine.level = level
    queue.as_user(9, OPERATOR)
    queue.do(c.Put(9, 1, 60_000, 60_000, b"", "default"))
    login = queue.user("ann", (granted, "*"))
    queue.as_user(1, login)
    for command in (*CHANGES_OF_A_JOB[Right.WORK], *CHANGES_OF_A_JOB[Right.MANAGE]):
        assert only(queue.do(command)) == reply, command
        assert only(queue.do(msgspec.structs.replace(command, id=99))) == r.NotFound()
    queue.do(c.AttachAs(3, SESSION, login))
    client_reply = r.UnchangedJobs([1]) if reply == r.NotFound() else reply
    for id, what in enumerate(ASKS_ABOUT_A_JOB, 1):
        assert only(queue.do(c.SessionRequest(3, id, id, [], what))) == r.RequestReply(
            id, client_reply
        ), what


def test_a_worker_whose_reservation_has_expired_finds_no_job():
    """Like beanstalkd: clients of the line protocol expect NOT_FOUND."""
    queue = Secured()
    queue.as_user(9, OPERATOR)
    queue.as_user(1, queue.user("ann", (Right.READ, "*"), (Right.WORK, "*")))
    queue.do(put(9, ttr=1_000), put(9), c.Reserve(1, 0))
    queue.later(1_000)
    assert only(queue.do(c.Delete(1, 1))) == r.NotFound()
    assert only(queue.do(c.Delete(1, 2))) == r.NotAuthorized()


def test_managers_do_not_find_reserved_jobs():
    queue = Secured()
    queue.as_user(9, OPERATOR)
    queue.as_user(1, queue.user("ann", (Right.READ, "*"), (Right.MANAGE, "*")))
    queue.do(put(9), c.Reserve(9, 0))
    assert only(queue.do(c.Delete(1, 1))) == r.NotFound()
    assert only(queue.do(c.Delete(1, 1, 1))) == r.NotAuthorized()


def test_a_partly_applied_operation_lists_the_other_jobs():
    queue = Secured()
    login = queue.user("ann", (Right.READ, "*"), (Right.MANAGE, "mail"))
    queue.as_user(9, OPERATOR)
    queue.do(c.Put(9, 1, 0, 60_000, b"", "mail"), c.Put(9, 1, 0, 60_000, b"", "payroll"))
    queue.do(c.AttachAs(3, SESSION, login))
    reply = only(queue.do(c.SessionRequest(3, 1, 1, [], operations.Delete([(1, 0), (2, 0)]))))
    assert reply == r.RequestReply(1, r.UnchangedJobs([2]))


def test_touch_lists_lost_reservations():
    """Older clients expect this reply, since a touch contains all jobs of a client."""
    queue = Secured()
    login = queue.user("ann", (Right.READ, "*"), (Right.WORK, "*"))
    queue.as_user(9, OPERATOR)
    queue.do(
        put(9),
        c.AttachAs(3, SESSION, login),
        c.SessionRequest(3, 1, 1, [], operations.Reserve(["default"])),
    )
    queue.change(g.RemoveGrant("ann", Grant(Right.WORK, "*")))
    reply = only(queue.do(c.SessionRequest(3, 2, 2, [], operations.Touch([(1, 1)]))))
    assert reply == r.RequestReply(2, r.UnchangedJobs([1]))


# -- owners of reservations ---------------------------------------------------------------------


class TwoWorkers(Secured):
    """The user ann has reserved job 1 with token 1; the user bob can work on the same tube."""

    def __init__(self, *of_bob: Right, level: int = FEATURE_LEVEL) -> None:
        super().__init__()
        self.machine.level = level
        rights = [(right, "*") for right in (Right.PUT, Right.WORK, Right.READ)]
        self.as_user(1, self.user("ann", *rights))
        self.as_user(2, self.user("bob", *((right, "*") for right in of_bob)))
        assert [reply for _, reply in self.do(put(), c.Reserve(1, 0))][-1] == r.Reserved(1, b"b", 1)


OF_A_RESERVATION = (
    c.Touch(2, 1, 1),
    c.Release(2, 1, 1, 0, 1),
    c.Bury(2, 1, 1, 1),
    c.Delete(2, 1, 1),
)


@pytest.mark.parametrize("is_restarted", [False, True])
@pytest.mark.parametrize("has_left", [False, True])
def test_a_reservation_belongs_to_its_user(has_left, is_restarted):
    queue = TwoWorkers(Right.WORK, Right.READ, Right.MANAGE)
    if has_left:  # like HTTP: the job stays reserved by its token
        queue.do(c.Leave(1))
        queue.as_user(1, by_token("ann"))
    if is_restarted:
        digest = queue.machine.digest()
        queue.machine = load(list(dump(queue.machine)))
        assert queue.machine.digest() == digest
    for command in OF_A_RESERVATION:
        assert only(queue.do(command)) == r.NotAuthorized()
    assert only(queue.do(c.Delete(2, 1, 2))) == r.NotFound()  # not a token of this job
    queue.as_user(3, by_token("ann"))  # another connection of the same user
    assert only(queue.do(c.Delete(3, 1, 1))) == r.Deleted()
    assert not queue.machine.access.holders


def test_a_reserved_job_is_not_found_without_read_permission():
    queue = TwoWorkers(Right.WORK)
    assert [only(queue.do(command)) for command in OF_A_RESERVATION] == [r.NotFound()] * 4


def test_a_new_user_does_not_inherit_the_reservations_of_a_removed_one():
    queue = TwoWorkers(Right.WORK)
    queue.change(g.RemoveUser("ann"))
    queue.as_user(3, queue.user("ann", (Right.WORK, "*"), (Right.READ, "*")))
    assert only(queue.do(c.Delete(3, 1, 1))) == r.NotAuthorized()


def test_before_level_7_a_reservation_belongs_to_its_token():
    queue = TwoWorkers(Right.WORK, level=RESERVATION_OWNER_LEVEL - 1)
    queue.machine.level = RESERVATION_OWNER_LEVEL
    assert only(queue.do(OF_A_RESERVATION[-1])) == r.Deleted()


def test_a_reservation_from_before_the_first_user_belongs_to_its_token():
    queue = Queue()
    queue.do(put(), c.Reserve(1, 0))
    queue.do(c.ChangeAccess(8, [g.AddUser("root"), g.AddGrant("root", Grant(Right.OPERATE, "*"))]))
    queue.do(c.LogIn(9, OPERATOR), c.ChangeAccess(9, [g.AddGrant("root", Grant(Right.WORK, "*"))]))
    assert only(queue.do(c.Delete(9, 1, 1))) == r.Deleted()
