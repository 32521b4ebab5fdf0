"""Roles: the grants that an application needs, and the settings that keep it within them."""

from collections.abc import Iterable, Mapping, Sequence
from itertools import product

from raftd.common.errors import CommandRefused
from raftd.protocol.schema.tube_purposes import RESULT_TUBE_PREFIX
from raftd.protocol.schema.users import ALL_TUBES, Grant, Right
from raftd.server.jobs.auth.grants import Patterns

_PUT, _WORK, _READ, _MANAGE = Right.PUT, Right.WORK, Right.READ, Right.MANAGE

#: The rights of each role on the application's own tubes.
ROLES = {
    "producer": (_PUT,),
    "worker": (_WORK, _READ),
    "tasks": (_PUT, _WORK, _READ, _MANAGE),
    "celery": (_PUT, _WORK, _READ, _MANAGE),
    "dramatiq": (_PUT, _WORK, _READ),
    "taskiq": (_PUT, _WORK, _READ),
    "django": (_PUT, _WORK, _READ),
    "monitor": (Right.OBSERVE,),
    "operator": (_PUT, _WORK, _READ, _MANAGE),
}
#: The roles that apply to all tubes by default.
GLOBAL_ROLES = ("monitor", "operator")

#: The settings of each framework. The user's name is the namespace of its results and exchanges.
_SETTINGS = {
    "tasks": """\
# In Python:
from raftd.tasks import App

app = App("{queue}")

# In Node.js, use `new Client()` with tubes such as "{queue}.mail".""",
    "celery": """\
import raftd.celery
from celery import Celery

app = Celery("{user}")
raftd.celery.configure(app, namespace="{user}")""",
    "dramatiq": """\
import functools
import dramatiq
from dramatiq.results import Results
from raftd.dramatiq import RaftdBroker, RaftdResultBackend

broker = RaftdBroker()
broker.add_middleware(Results(backend=RaftdResultBackend(namespace="{user}")))
dramatiq.set_broker(broker)
actor = functools.partial(dramatiq.actor, queue_name="{queue}")""",
    "taskiq": """\
from raftd.taskiq import RaftdBroker, RaftdResultBackend

broker = RaftdBroker(tube="{queue}")
broker.with_result_backend(RaftdResultBackend(namespace="{user}"))""",
    "django": """\
TASKS = {{
    "default": {{
        "BACKEND": "raftd.django.RaftdBackend",
        "QUEUES": ["{queue}"],
    }}
}}
task = functools.partial(task, queue_name="{queue}")""",
}


def find_default_tubes(role: str, user: str) -> list[str]:
    return [ALL_TUBES] if role in GLOBAL_ROLES else [user, f"{user}.*"]


def find_grants(role: str, user: str, tubes: Sequence[str]) -> list[Grant]:
    """Return the grants of a role for the patterns `tubes`. Raises CommandRefused."""
    grants = combine(ROLES[role], tubes)
    results = RESULT_TUBE_PREFIX + user
    if role == "operator":
        grants.append(Grant(Right.OPERATE, ALL_TUBES))
    if role in ("celery", "dramatiq", "taskiq"):
        grants += combine((_PUT, _READ, _MANAGE), [results])
    if role == "celery":
        if "." in user:
            raise CommandRefused(
                f"the name {user!r} has a period, so its mailboxes could match the grants of "
                "another Celery application: use a hyphen or an underscore. Nothing was changed"
            )
        exchanges = [*tubes, f"{user}.events", f"{user}.pidbox", f"reply.{user}.pidbox"]
        bindings = [f"kombu;{name}" if "*" in name else f"kombu;{name};*" for name in exchanges]
        grants += combine((_PUT, _READ, _MANAGE), [f"{results};*"])
        grants += combine(ROLES[role], [f"{user}.events.*", f"*.{user}.pidbox"])
        grants += combine((_READ, _MANAGE), bindings)
    return list(dict.fromkeys(grants))


def combine(rights: Iterable[Right], tubes: Iterable[str], is_denied: bool = False) -> list[Grant]:
    """Return a grant of each right on each pattern."""
    rights = list(rights)
    return [Grant(right, pattern, is_denied) for pattern in tubes for right in rights]


def find_overlap(tubes: Iterable[str], grants: Iterable[Grant]) -> tuple[str, str] | None:
    """Return a pattern of `tubes` and a pattern of `grants` that match the same tube, or None.

    The grants of monitors and operators are ignored, and so are Celery's mailboxes.
    """
    others = (
        grant.tubes
        for grant in grants
        if grant.right not in (_READ, Right.OBSERVE) and not grant.is_denied
        if grant.tubes != ALL_TUBES and not grant.tubes.endswith(".pidbox")
    )
    return next((pair for pair in product(tubes, others) if _overlaps(*pair)), None)


def check_default_tubes(user: str, others: Mapping[str, Iterable[Grant]]) -> None:
    """Raise CommandRefused if the default tubes of `user` overlap those that another user has."""
    for name, grants in others.items():
        defaults = (grant for grant in grants if grant.tubes in (name, f"{name}.*"))
        if name != user and (overlap := find_overlap([user, f"{user}.*"], defaults)):
            raise CommandRefused(
                f"the tubes {overlap[0]!r} of user {user} would overlap {overlap[1]!r} of user "
                f"{name}: use a hyphen instead of the period, or name the tubes to share them. "
                "Nothing was changed"
            )


def _overlaps(first: str, second: str) -> bool:
    """Return whether a tube name can match both patterns."""
    if "*" not in first or "*" not in second:
        return Patterns([first]).matches(second) or Patterns([second]).matches(first)
    (start, end), (other_start, other_end) = first.split("*"), second.split("*")
    return (start.startswith(other_start) or other_start.startswith(start)) and (
        end.endswith(other_end) or other_end.endswith(end)
    )


def describe_settings(role: str, user: str, tubes: Sequence[str]) -> str:
    """Return the Python code that configures the role's framework, or "" if it has none.

    The queue is a name that matches the first pattern, or Celery's default if that is listed.
    """
    pattern = "celery" if role == "celery" and "celery" in tubes else tubes[0]
    prefix, star, suffix = pattern.partition("*")
    is_name = not star or (prefix[-1:].isalnum() and not suffix)
    queue = prefix if is_name else f"{prefix}{user}{suffix}"
    settings = _SETTINGS.get(role, "").format(user=user, queue=queue)
    if role == "celery" and queue != user:
        settings += f'\napp.conf.task_default_queue = "{queue}"'
    return settings
