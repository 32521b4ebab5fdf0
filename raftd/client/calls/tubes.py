"""Calls for tubes, their policies and their dead letters. Times are in seconds."""

from collections.abc import Callable, Iterable, Mapping
from datetime import UTC, datetime
from functools import partial
from math import inf
from typing import Literal

from raftd.client.calls import arguments
from raftd.client.calls.arguments import milliseconds, text, whole_number, whole_number_or_none
from raftd.client.calls.base import Call, Page, check
from raftd.client.core.pending_requests import ignore
from raftd.client.errors import NotFound, Refused, version_conflict
from raftd.client.results import ErrorStats, JobInfo, Stats, Step
from raftd.client.retry import Duration
from raftd.common.limits import (
    ENDLESS_PAUSE_MS,
    MAX_POLICIES,
    MAX_REPLAY_JOBS,
    MAX_TUBES_PER_REQUEST,
    MIN_ENDLESS_PAUSE_MS,
)
from raftd.protocol.schema import operations
from raftd.protocol.schema import replies as r
from raftd.protocol.schema.figures import Figures
from raftd.protocol.schema.policy import MAX_DEAD_LETTER_CHAIN, PolicyChange
from raftd.protocol.wire import client as w
from raftd.protocol.wire import declarations
from raftd.protocol.wire.policy_document import (
    DeclaredPolicy,
    PolicyDocument,
    TubePolicy,
    parse_document,
    to_policy,
    to_tube_policy,
)
from raftd.protocol.wire.validation import INVALID_PATTERN, INVALID_TUBE, is_pattern

Policies = Mapping[str, PolicyDocument | Mapping[str, object] | None]
KickState = Literal["", "buried", "delayed"]


def kick(tube: str, count: int, state: KickState) -> Call[int]:
    if state != "":
        arguments.check_choice("state", state, "buried", "delayed")
    operation = operations.Kick(text("tube", tube), whole_number("count", count), state)
    return Call(operation, r.Kicked, lambda reply: reply.count or 0)


def pause(tube: str, seconds: Duration | None) -> Call[None]:
    pause_ms = ENDLESS_PAUSE_MS if seconds is None else milliseconds("seconds", seconds)
    operation = operations.Pause(text("tube", tube), pause_ms)
    # An unused tube is removed when its pause ends, so a repeated resume does not find it.
    success = r.Paused if pause_ms else (r.Paused, r.NotFound)
    return Call(operation, success, ignore, partial(_reject, tube, "does not exist"))


def declare(tube: str, temporary: bool) -> Call[bool]:
    operation = operations.Declare(text("tube", tube), bool(temporary))
    return Call(operation, r.Declared, lambda reply: reply.is_new)


def undeclare(tube: str) -> Call[None]:
    operation = operations.Undeclare(text("tube", tube))
    return Call(operation, r.Deleted, ignore, partial(_reject, tube, "is not declared"))


def _reject(tube: str, not_found: str, reply: object) -> None:
    if isinstance(reply, r.NotFound):
        raise NotFound(f"tube {tube!r} {not_found}")
    if isinstance(reply, r.NotEmpty):
        raise Refused(f"tube {tube!r} is not empty")


def stats(tube: str) -> Call[Stats | None]:
    tube = arguments.tube(tube)
    return Call(
        lambda id: w.TubeRequest(id, tube),
        w.TubesFound,
        lambda reply: next(map(_to_stats, reply.tubes), None),
    )


def tubes(only_declared: bool, after: str, limit: int = 1_000) -> Call[Page[Stats, str]]:
    after = text("after", after)

    def convert(reply: w.TubesFound) -> Page[Stats, str]:
        found = [_to_stats(tube) for tube in reply.tubes if tube.is_declared or not only_declared]
        return found, reply.tubes[-1].name if reply.has_more else None

    return Call(lambda id: w.TubesRequest(id, after, limit), w.TubesFound, convert)


def figures(tubes: Iterable[str]) -> list[Call[dict[str, Figures]]]:
    """Return the calls that read the recent figures of tubes."""
    names = list(map(arguments.tube, tubes))
    return [
        Call(
            partial(w.FiguresRequest, tubes=names[start : start + MAX_TUBES_PER_REQUEST]),
            w.FiguresFound,
            lambda reply: reply.tubes,
        )
        for start in range(0, len(names), MAX_TUBES_PER_REQUEST)
    ]


def errors(tube: str) -> Call[list[ErrorStats]]:
    if not is_pattern(text("tube", tube)):
        raise Refused(INVALID_PATTERN if "*" in tube else INVALID_TUBE)
    return Call(
        partial(w.ErrorsRequest, tube=str(tube)),
        w.ErrorsFound,
        lambda reply: [_to_error_stats(kind, kind.tube or tube) for kind in reply.errors],
    )


def _to_error_stats(kind: w.ErrorInfo, tube: str) -> ErrorStats:
    return ErrorStats(
        *(kind.id, kind.title, kind.place, kind.count, kind.recent),
        datetime.fromtimestamp(kind.first_ms / 1000, UTC),
        datetime.fromtimestamp(kind.last_ms / 1000, UTC),
        *(kind.tasks, kind.job, kind.error, kind.traceback, tube),
    )


def _to_stats(tube: w.TubeInfo) -> Stats:
    counts = (
        tube.ready,
        tube.reserved,
        tube.delayed,
        tube.buried,
        tube.waiting,
        tube.watching,
        tube.total_jobs,
        tube.deletes,
    )
    # The remaining time of a pause without an end decreases like any other.
    pause_left = inf if tube.pause_left_ms > MIN_ENDLESS_PAUSE_MS else tube.pause_left_ms / 1000
    details = tube.blocked, tube.groups, tube.dead, tube.dead_buried
    return Stats(tube.name, *counts, pause_left, tube.bytes, tube.policy_version, *details)


# -- policies -----------------------------------------------------------------------------------


def set_policies(
    policies: Policies, versions: Mapping[str, int], is_override: bool = False
) -> Call[int]:
    """Set the policies of several tubes atomically and return the new version.

    None removes a policy. `versions` contains the expected versions of current policies, or 0 for
    tubes that must not have a policy. Raises Conflict.
    """
    changes = []
    versions = arguments.mapping("versions", versions)
    for name, given in arguments.mapping("policies", policies).items():
        tube, policy = text("tube", name), arguments.with_seconds(given)
        try:
            new = to_policy(parse_document(policy)) if policy is not None else None
        except ValueError as error:
            raise Refused(f"invalid policy for tube {tube!r}: {error}") from None
        version = whole_number_or_none("version", versions.get(tube))
        changes.append(PolicyChange(tube, new, version, is_override=is_override))
    return change_policies(changes)


def change_policies(changes: list[PolicyChange]) -> Call[int]:
    def reject(reply: object) -> None:
        match reply:
            case r.PolicyRefused(reason="conflict", tube=tube, version=version):
                raise version_conflict(f"the policy of tube {tube!r}", version)
            case r.PolicyRefused(reason="circle", tube=tube):
                raise Refused(
                    f"invalid dead_letter for tube {tube!r}: the chain of dead letter tubes "
                    f"would contain a cycle or exceed {MAX_DEAD_LETTER_CHAIN} tubes"
                )
            case r.PolicyRefused():
                raise Refused(f"cannot create policy: limit of {MAX_POLICIES:,} reached")

    return Call(operations.SetPolicies(changes), r.PoliciesSet, lambda reply: reply.version, reject)


def declare_first_policy(
    tube: str, declared: DeclaredPolicy, on_answered: Callable[[], None]
) -> Call[None]:
    """Store a task's declaration. Also succeed if the tube has a policy, or the user no right."""
    change = declarations.declare(tube, declared, current=None)
    assert change is not None
    answers = r.PoliciesSet, r.PolicyRefused, Refused
    return Call(operations.SetPolicies([change]), answers, lambda reply: on_answered())


def policy(tube: str) -> Call[TubePolicy | None]:
    tube = arguments.tube(tube)
    return Call(
        lambda id: w.PoliciesRequest(id, tube),
        w.PoliciesFound,
        lambda reply: next(iter(_to_policies(reply)), None),
    )


def policies(after: str) -> Call[Page[TubePolicy, str]]:
    return Call(
        lambda id: w.PoliciesRequest(id, after=after),
        w.PoliciesFound,
        lambda reply: (_to_policies(reply), reply.policies[-1][0] if reply.has_more else None),
    )


def _to_policies(reply: w.PoliciesFound) -> list[TubePolicy]:
    declared = dict(reply.declarations)
    return [to_tube_policy(*row, declared.get(row[0])) for row in reply.policies]


# -- incremental operations ---------------------------------------------------------------------


def select_dead(tube: str, error: str, origin: str) -> operations.Selection:
    tube, error, origin = text("tube", tube), text("error", error), text("source_tube", origin)
    return operations.Selection(tube, error, origin)


def count_dead(
    selection: operations.Selection, older: Duration, newer: Duration | None, after: int
) -> Call[w.Counted]:
    """Count jobs that have been dead or buried for between `older` and `newer` seconds.

    The selection in the reply excludes jobs that are dead-lettered or buried later.
    """
    check(operations.Replay(selection, "move"))
    older_ms, newer_ms = milliseconds("older", older), milliseconds("newer", newer or 0)
    if newer is not None and not newer_ms:
        raise Refused("argument 'newer' must be greater than 0")
    return Call(
        lambda id: w.CountRequest(id, selection, older_ms, newer_ms, after),
        w.Counted,
        lambda reply: reply,
    )


def replay(
    selection: operations.Selection, action: operations.Action, to: str, after: int
) -> Call[Step]:
    if not isinstance(selection, operations.Selection):
        raise Refused(
            "selection must be a Selection object returned by count_dead(), not "
            f"{type(selection).__name__}"
        )
    arguments.check_choice("action", action, "move", "kick", "delete")
    return Call(operations.Replay(selection, action, text("to", to), after), r.Replayed, _to_step)


def replay_jobs(jobs: Iterable[JobInfo], to: str) -> list[Call[int]]:
    """Return the calls that replay `jobs`. Each returns the number of replayed jobs."""
    to = text("to", to)
    groups: dict[tuple[str, operations.Action], list[int]] = {}
    for job in jobs:
        if not isinstance(job, JobInfo):
            raise Refused(f"jobs must contain JobInfo objects, not {type(job).__name__}")
        groups.setdefault((job.tube, "move" if to or job.origin else "kick"), []).append(job.id)
    return [
        Call(
            operations.Replay(operations.Selection(tube), action, to, ids=tuple(batch)),
            r.Replayed,
            lambda reply: reply.done,
        )
        for (tube, action), ids in groups.items()
        for batch in arguments.id_batches(ids, MAX_REPLAY_JOBS)
    ]


def clear(tube: str, state: operations.QueuedState, after: int) -> Call[Step]:
    """Delete one batch of a tube's jobs in the given state."""
    arguments.check_choice("state", state, "ready", "delayed", "buried")
    return Call(operations.Clear(text("tube", tube), state, after=after), r.Replayed, _to_step)


def _to_step(reply: r.Replayed) -> Step:
    return Step(reply.done, reply.skipped, None if reply.is_done else reply.after)
