"""Mutants for users, permissions and quotas."""

from typing import Any

from raftd.lab.sim.mutants.focus import Focus
from raftd.lab.sim.mutants.registry import disable_rule, mutant
from raftd.protocol.schema import users
from raftd.protocol.schema.replies import AccessRefused
from raftd.server.jobs import reservations
from raftd.server.jobs.auth import permissions, quotas
from raftd.server.jobs.auth import users as access
from raftd.server.jobs.auth.grants import Tubes
from raftd.server.jobs.auth.users import Access, User
from raftd.server.jobs.handlers import schedules, time_to_run
from raftd.server.jobs.state import Queue

# -- rights (I34) -------------------------------------------------------------------------------


@mutant("denial ignored", Tubes, "__init__", seed=1)
def _denial_ignored(original: Any) -> Any:
    return lambda self, grants, right: original(
        self, [grant for grant in grants if not grant.is_denied], right
    )


@mutant("revoked right stays cached", Access, "replace")
def _revoked_right_stays_cached(original: Any) -> Any:
    def replace(self: Any, name: str, user: User | None) -> None:
        cached = dict(self._tubes)
        original(self, name, user)
        self._tubes.update(cached)

    return replace


@mutant("result of a permission check stays cached", Access, "replace", seed=25)
def _check_stays_cached(original: Any) -> Any:
    def replace(self: Any, name: str, user: User | None) -> None:
        cached = dict(self._granted)
        original(self, name, user)
        self._granted.update(cached)

    return replace


@mutant("revoked login stays cached", Access, "replace")
def _revoked_login_stays_cached(original: Any) -> Any:
    def replace(self: Any, name: str, user: User | None) -> None:
        cached = dict(self._principals)
        original(self, name, user)
        self._principals.update(cached)

    return replace


@mutant("expired token accepted", Access, "_find_principal")
def _expired_token_accepted(original: Any) -> Any:
    return lambda self, login, now_ms: original(self, login, 0)


@mutant(
    "refused worker keeps its job", time_to_run, "expire_if_revoked", detected_by_simulator=False
)
def _refused_worker_keeps_its_job(original: Any) -> Any:
    return lambda *args: None


@mutant("waiting worker keeps a revoked right", reservations, "deliver_jobs", seed=317)
def _waiting_worker_keeps_a_revoked_right(original: Any) -> Any:
    def deliver_jobs(queue: Queue, *args: Any) -> Any:
        has_right, permissions.has_right = permissions.has_right, lambda *args, **names: True
        try:
            return original(queue, *args)
        finally:
            permissions.has_right = has_right

    return deliver_jobs


# -- quotas (I35) -------------------------------------------------------------------------------


@mutant("put rate not limited", quotas, "has_quota", seed=25)
def _put_rate_not_limited(original: Any) -> Any:
    return lambda *args: True


@mutant("run of puts not charged", quotas, "try_charge_each", seed=25)
def _run_of_puts_not_charged(original: Any) -> Any:
    return lambda *args: True


@mutant(
    "declared tubes not limited",
    Access,
    "can_keep_tube",
    focus=Focus(
        {
            "change users": 20,
            "client declare": 200,
            "client undeclare": 200,
            "client disconnect": 60,
        },
        {"users": "tls", "clients": 6},
    ),
)
def _declared_tubes_not_limited(original: Any) -> Any:
    return lambda *args: True


disable_rule(
    "paused tubes not counted",
    "charges_paused_tubes",
    Focus({"change users": 30, "session put": 40, "session pause": 60}, {"users": "tls"}),
)


@mutant("put charged twice", quotas, "has_quota", seed=1)
def _put_charged_when_checked(original: Any) -> Any:
    def has_quota(user: User, *arguments: int) -> bool:
        is_admitted: bool = original(user, *arguments)
        if is_admitted:
            quotas.charge(user, *arguments)
        return is_admitted

    return has_quota


# -- operators (I36) ----------------------------------------------------------------------------


@mutant("last credential of an operator removed", access, "removes_access", seed=77)
def _last_credential_of_an_operator_removed(original: Any) -> Any:
    return lambda change: (
        not isinstance(change, users.RemoveToken | users.SetPassword) and original(change)
    )


@mutant("password counts without TLS", User, "can_operate")
def _password_counts_without_tls(original: Any) -> Any:
    return lambda self, methods, login: original(self, (*methods, "password"), login)


# -- changes (I37) ------------------------------------------------------------------------------


@mutant("rejected change of users takes effect", Access, "change", seed=1)
def _rejected_change_of_users_takes_effect(original: Any) -> Any:
    def change(self: Access, changes: list[users.Change], *arguments: Any) -> Any:
        reply = original(self, changes, *arguments)
        if isinstance(reply, AccessRefused):
            original(self, changes[:1], *arguments)
        return reply

    return change


# -- schedules ----------------------------------------------------------------------------------


@mutant("tube defaults ignored by schedules", schedules, "with_defaults", seed=1)
def _tube_defaults_ignored_by_schedules(original: Any) -> Any:
    return lambda queue, schedule: schedule
