"""The policies and schedules that tasks declare, and their differences from those of the cluster.

All workers compare them when they start. A worker writes only what differs, and only if the version
that it has read is still current. If many workers start together, only one makes each change.

A worker of another version can start later and end sooner, as in a deployment that is aborted. The
newest of the running workers therefore keeps comparing them.
"""

import re
import time
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from hashlib import sha256
from itertools import takewhile
from random import SystemRandom
from typing import Any, Literal, TypedDict, get_args

import msgspec
from msgspec.json import encode as encode_json
from msgspec.structs import replace

from raftd.client import (
    Backoff,
    Client,
    Conflict,
    DeclaredPolicy,
    NotAuthorized,
    OutcomeUnknown,
    PolicyDocument,
    ScheduleDocument,
    ScheduleInfo,
    TubePolicy,
    internal,
)
from raftd.client.calls import schedules as schedule_calls
from raftd.client.calls import tubes as tube_calls
from raftd.client.calls import workers as worker_calls
from raftd.client.calls.rights import read_rights
from raftd.client.internal import PolicyChange, ScheduleOption, declarations, policy_document
from raftd.common.limits import DECLARATION_DIGEST_LENGTH
from raftd.common.reporting import format_command
from raftd.tasks.handler import RetryOn
from raftd.tasks.task import Task
from raftd.work.options import log

#: The values of the policy fields that neither the task nor an operator has set. The attempts
#: span about two hours, so that a job survives an outage of its database.
_DEFAULTS = {"max_attempts": 10, "backoff": Backoff(1.0, factor=3.0), "retain_s": 3600.0}
#: A schedule skips its occurrences while its job waits for a retry. With the default backoff, a
#: task that runs several times an hour would therefore stay idle long after an outage.
_FREQUENT_BACKOFF = Backoff(1.0, factor=3.0, max_s=60.0)
#: A cron expression with more than one second or minute. Four other fields follow these two.
_FREQUENT_CRON = re.compile(r"[*,/-]\S*(\s+\S+){4}")
_POLICY_FIELDS = PolicyDocument.__struct_fields__
#: The cluster's limit for one operation.
_POLICIES_PER_WRITE = 1_000
#: Maximum pause in seconds after a conflict. Without it, workers would compete for each schedule.
_MAX_PAUSE_S = 1.0
#: Times are stored in milliseconds, so further digits would always look like a change.
_decode_rounded = msgspec.json.Decoder(float_hook=lambda text: round(float(text), 3)).decode


class TaskOptions(TypedDict, total=False):
    """The options of `App.task`. None removes a limit."""

    #: The name of the task in its tube, `APP.NAME`. The default is the name of the function.
    name: str
    #: A cron expression, or a name such as `@daily`, that puts the task on a schedule. The task
    #: then receives no arguments.
    cron: str
    #: The time zone of `cron`. The default is UTC.
    zone: str
    #: Whether the task runs once after an outage has made it miss `cron`, which is the default.
    catch_up: Literal["none", "one"]
    #: The number of failed attempts after which a job is dead. The default is 10.
    max_attempts: int | None
    #: The delays before retries: a list whose last value repeats, or a `Backoff`. By default,
    #: the delay starts at one second and triples with each attempt.
    backoff: Sequence[float] | Backoff | None
    #: The exceptions after which a job is retried; the default is all. Any other exception makes
    #: the job dead at once.
    retry_on: RetryOn
    #: The task or the tube that receives dead jobs. By default, they stay in the task's tube.
    dead_letter: str | Task[..., Any] | None
    #: The time after which a running attempt fails.
    time_limit_s: float | None
    #: The time for which the result of a job is kept. The default is an hour. 0 discards it.
    retain_s: float | None
    #: Whether a record of each finished job is kept for `retain_s`. The default is the `App`'s.
    history: bool
    #: The time after which a dead job is removed. By default, it stays until you replay it.
    dead_ttl_s: float | None
    #: The time to live: a job expires if it has not started within this time.
    ttl_s: float | None
    #: Whether an expired job is discarded, which is the default, or becomes a dead letter.
    on_expire: Literal["discard", "dead_letter"]
    #: The number of jobs at which the tube is full.
    max_jobs: int | None
    #: The total size of the job bodies at which the tube is full.
    max_bytes: int | None
    #: The effect of a put into a full tube. By default, the put is rejected.
    overflow: Literal["reject", "drop_oldest", "dead_letter_oldest"]
    #: The maximum number of jobs that start per second, across all workers.
    rate: float | None
    #: The number of jobs that can start at once in spite of `rate`, as after an idle period.
    burst: int
    #: The maximum number of jobs that are reserved at the same time, across all workers.
    concurrency: int | None
    #: The maximum number of jobs of one group that are reserved at the same time.
    group_concurrency: int | None
    #: Whether the jobs of a group run one at a time, in order.
    ordered: bool
    #: With `ordered`, whether a group stops at a dead job, which is the default, or continues.
    on_dead: Literal["continue", "hold"]
    #: The priority of the jobs that are put without a priority. Lower numbers run first.
    default_priority: int | None
    #: The time to run of the jobs that are put without a time to run.
    default_ttr_s: float | None
    #: The time that a job may wait before `raftd attention` reports the tube.
    max_wait_s: float | None


class Declaration:
    """The policy fields and the schedule of the task of `tube`. Raises TypeError or ValueError."""

    def __init__(self, tube: str, options: TaskOptions) -> None:
        if unknown := options.keys() - TaskOptions.__optional_keys__:
            raise TypeError(f"task {tube} has an unexpected option {min(unknown)!r}")
        fields = {name: value for name, value in options.items() if name in _POLICY_FIELDS}
        if isinstance(handler := options.get("dead_letter"), Task):
            fields["dead_letter"] = handler.tube
        if _FREQUENT_CRON.search(options.get("cron") or ""):
            fields.setdefault("backoff", _FREQUENT_BACKOFF)
        try:
            values = _decode_rounded(encode_json(_DEFAULTS | fields))
            if isinstance(rate := fields.get("rate"), float):
                values["rate"] = float(rate)
            policy = policy_document.to_policy(msgspec.convert(values, PolicyDocument))
        except ValueError as error:
            raise ValueError(f"task {tube} has an invalid option: {error}") from None
        self.tube = tube
        self.schedule: dict[Any, Any] = {
            name: value for name in get_args(ScheduleOption) if (value := options.get(name))
        }
        content = policy_document.to_document(policy), tuple(sorted(fields))
        digest = sha256(encode_json([content, self.schedule])).hexdigest()
        self.declared = DeclaredPolicy(*content, digest[:DECLARATION_DIGEST_LENGTH])

    def to_schedule(self, current: ScheduleInfo | None) -> ScheduleDocument | None:
        """Return the task's schedule, with the fields of `current` that are not its options."""
        if "cron" not in self.schedule:
            return None
        old = current.schedule if current else ScheduleDocument(tube="", body="{}", overlap="skip")
        catch_up = old.catch_up if current and "catch_up" not in current.declared else "one"
        fields: dict[str, Any] = {"zone": "UTC", "catch_up": catch_up, "every_s": None, "at": None}
        return replace(old, tube=self.tube, **(fields | self.schedule))


@dataclass
class Changes:
    """The writes that put declarations in force, each with the version that it replaces.

    Unless the cluster `stores_declarations`, only those that have an effect are included.
    """

    stores_declarations: bool
    policies: list[PolicyChange] = field(default_factory=list)
    schedules: list[tuple[str, ScheduleDocument | None, int, tuple[ScheduleOption, ...]]] = field(
        default_factory=list
    )
    #: The changes that have an effect: (tube, description).
    effects: list[tuple[str, str]] = field(default_factory=list)
    #: The tubes whose declaration a worker of another version has replaced last.
    superseded: set[str] = field(default_factory=set)

    def add_policy(self, task: Declaration, current: TubePolicy | None) -> None:
        if (change := declarations.declare(task.tube, task.declared, current)) is None:
            return
        if (
            current
            and current.declared
            and current.declared.previous_digest == task.declared.digest
        ):
            self.superseded.add(task.tube)
        assert change.policy is not None
        old = current.policy if current else PolicyDocument()
        if fields := declarations.find_differences(old, policy_document.to_document(change.policy)):
            text = f"the policy of {task.tube}: {encode_json(fields).decode()}"
            overrides = declarations.find_overrides(current) if current else {}
            if ended := {name: getattr(old, name) for name in fields if name in overrides}:
                text += f", which ends the override {encode_json(ended).decode()}"
            self.effects.append((task.tube, text))
        if fields or self.stores_declarations:
            self.policies.append(change)

    def add_schedule(self, task: Declaration, current: ScheduleInfo | None) -> None:
        new, options = task.to_schedule(current), tuple(task.schedule)
        if new != (current and current.schedule):
            times = f"{new.cron} {new.zone}" if new else "none"
            self.effects.append((task.tube, f"the schedule of {task.tube}: {times}"))
        elif not (current and self.stores_declarations and current.declared != options):
            return
        self.schedules.append((task.tube, new, current.version if current else 0, options))

    def write(self, client: Client) -> None:
        """Raises Conflict if another client has changed one of the documents."""
        for start in range(0, len(self.policies), _POLICIES_PER_WRITE):
            batch = self.policies[start : start + _POLICIES_PER_WRITE]
            internal.call(client, tube_calls.change_policies(batch))
        for schedule in self.schedules:
            internal.call(client, schedule_calls.set_schedule(*schedule))


def find_changes(client: Client, tasks: list[Declaration]) -> Changes:
    policies = {policy.tube: policy for policy in client.policies()}
    scheduled = {found.name for found in client.schedules() if found.declared}
    changes = Changes(internal.stores_declarations(client))
    for task in tasks:
        changes.add_policy(task, policies.get(task.tube))
        if "cron" in task.schedule or task.tube in scheduled:
            changes.add_schedule(task, client.schedule(task.tube))
    return changes


def update(client: Client, tasks: list[Declaration]) -> None:
    """Make the cluster match the declarations, and log each change. Raises RaftdError."""
    rejected = None
    while (changes := find_changes(client, tasks)).policies or changes.schedules:
        try:
            changes.write(client)
        except Conflict, OutcomeUnknown:
            if changes == rejected:  # no other worker has written, so another try cannot help
                raise
            rejected = changes
            time.sleep(SystemRandom().uniform(0, _MAX_PAUSE_S))
        else:
            for _, description in changes.effects:
                log.info("set %s", description)
            return


def update_or_check(client: Client, tasks: list[Declaration]) -> None:
    """Call `update`. Without the right, raise NotAuthorized unless the tasks may run as they are.

    The previous declaration may run, because old workers can restart during a deployment.
    """
    try:
        update(client, tasks)
    except NotAuthorized as error:
        rights = internal.call(client, read_rights())
        readable = [task for task in tasks if rights.allows(task.tube)]
        if hidden := len(tasks) - len(readable):
            log.warning("cannot check the options of %d tasks without the right read", hidden)
        changes = find_changes(client, readable)
        if lacking := [text for tube, text in changes.effects if tube not in changes.superseded]:
            raise NotAuthorized(
                f"cannot set {'; '.join(lacking)}: {error}, or call app.apply() as a user with the "
                "role tasks"
            ) from None
        for _, description in changes.effects:
            log.warning("another version is in force; cannot set %s", description)


def is_displaced(client: Client, tasks: list[Declaration]) -> bool:
    """Return whether another version is in force, although `client` is the newest worker."""
    stored = {found.tube: found.declared.digest for found in client.policies() if found.declared}
    digests = {task.tube: task.declared.digest for task in tasks}
    if all(stored.get(tube, digest) == digest for tube, digest in digests.items()):
        return False
    after = (0, 0, internal.find_session_number(client))
    while True:
        page = internal.call(client, worker_calls.read_page(after))
        # The workers of the other protocols follow the client sessions, and declare nothing.
        if any(each.id[:2] == after[:2] and digests.keys() & each.tubes for each in page.workers):
            return False
        if not page.has_more or page.after[:2] != after[:2]:
            return True
        after = page.after


def find_leftovers(client: Client, prefix: str, tasks: list[Declaration]) -> Iterator[str]:
    """Describe the overrides, and the schedules and jobs that no task of this version declares."""
    tubes = {task.tube for task in tasks}
    for policy in client.policies():
        if policy.tube in tubes and (overrides := declarations.find_overrides(policy)):
            yield _describe_overrides(policy, overrides)
    scheduled = {task.tube for task in tasks if "cron" in task.schedule}
    for found in client.schedules():
        name = found.name
        if name.startswith(prefix) and name == found.schedule.tube and name not in scheduled:
            command = format_command("schedule", "remove", name)
            yield f"no task declares this schedule; to stop it, run `{command}`"
    known = tubes | {task.declared.policy.dead_letter for task in tasks}
    for stats in takewhile(lambda stats: stats.tube.startswith(prefix), client.tubes(prefix)):
        if stats.tube not in known and (count := stats.ready + stats.blocked + stats.delayed):
            yield (
                f"no task of this version runs the {count} jobs in tube {stats.tube}; if you have "
                f'renamed the task, give it name="{stats.tube.removeprefix(prefix)}"'
            )


def _describe_overrides(current: TubePolicy, declared: dict[str, object]) -> str:
    values = encode_json({name: getattr(current.policy, name) for name in declared}).decode()
    resets = (
        f"{name}={'' if value is None else encode_json(value).decode()}"
        for name, value in declared.items()
    )
    command = format_command("tube", "set", current.tube, *resets)
    return f"task {current.tube} is overridden with {values}; to end that, run `{command}`"
