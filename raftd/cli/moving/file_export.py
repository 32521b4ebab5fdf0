"""Reading tubes and their jobs as the lines of a file. Nothing in the cluster is changed."""

import time
from collections.abc import Iterator, Sequence
from datetime import UTC, datetime, timedelta
from fnmatch import fnmatchcase

from raftd.cli.moving.checkpoint import CHECKPOINT_TUBE
from raftd.cli.moving.file_format import MAX_TIME_S, JobLine, TubeLine
from raftd.cli.moving.tally import MoveTally
from raftd.client import internal
from raftd.client.blocking import Client
from raftd.client.calls import arguments
from raftd.client.calls.rights import read_rights
from raftd.client.errors import NotFound
from raftd.client.results import JobInfo, Stats
from raftd.common.errors import CommandRefused
from raftd.protocol.schema import checkpoint_names as names
from raftd.protocol.schema.tube_purposes import RESULT_TUBE_PREFIX
from raftd.protocol.wire.policy_document import PolicyDocument

_NO_POLICY = PolicyDocument()


def export_lines(
    client: Client, patterns: Sequence[str], tally: MoveTally
) -> Iterator[TubeLine | JobLine]:
    """Yield the settings and jobs of the readable tubes that match a pattern, or of all of them.

    Raises CommandRefused before the first line if a pattern matches no tube.
    """
    tubes = _select_tubes(client, patterns, tally)
    if (rights := internal.call(client, read_rights())).find_gap():
        tally.warn(
            f"the export omits the tubes that user {rights.user} may not read, also as the "
            "dead_letter of a policy"
        )
    declared = {stats.tube for stats in client.tubes(only_declared=True)}
    policies = {found.tube: found.policy for found in client.policies()}
    total = sum(map(_count_jobs, tubes))
    for stats in tubes:
        policy = policies.get(stats.tube)
        line = TubeLine(stats.tube, policy, stats.tube in declared)
        line.pause_s = min(stats.pause_left, MAX_TIME_S) or 0
        if line != TubeLine(stats.tube):
            yield line
        for job in client.find(stats.tube) if _count_jobs(stats) else ():
            try:
                steps = _read_steps(client, job)
            except NotFound:  # the job has just ended
                continue
            tally.losses.update(_find_losses(job, steps, policy or _NO_POLICY))
            if not job.is_damaged and (steps or not job.cancelled):
                converted = _to_line(job, steps, policy or _NO_POLICY)
                tally.add(converted)
                tally.on_progress(tally.jobs, max(tally.jobs, total))
                yield converted


def _select_tubes(client: Client, patterns: Sequence[str], tally: MoveTally) -> list[Stats]:
    tubes, unused = [], set(patterns)
    for stats in client.tubes():
        matching = {pattern for pattern in patterns if fnmatchcase(stats.tube, pattern)}
        unused -= matching
        if (patterns and not matching) or CHECKPOINT_TUBE.fullmatch(stats.tube):
            continue
        if not stats.tube.startswith(RESULT_TUBE_PREFIX):
            tubes.append(stats)
        elif count := _count_jobs(stats):
            tally.losses["the results of a framework's tasks are not exported"] += count
    if unused:
        raise CommandRefused(f"no tube that you can read matches {min(unused)!r}")
    return tubes


def _count_jobs(stats: Stats) -> int:
    return stats.ready + stats.blocked + stats.reserved + stats.delayed + stats.buried


def _is_waiting(job: JobInfo) -> bool:
    return job.waits_for in ("children", "predecessor")


def _read_steps(client: Client, job: JobInfo) -> dict[str, bytes]:
    """Return the checkpoints of a job, with each deadline as a time. Raises NotFound."""
    steps = {}
    for stored in client.checkpoints(job.id) if job.checkpoints else ():
        steps[stored.name] = arguments.with_traits(stored.body, stored.traits)
        if names.parse(stored.name).prefix == names.DEADLINE and stored.body.isdigit():
            stored_ms = round((time.time() - stored.age) * 1000)
            steps[stored.name] = b"%d" % (stored_ms + int(stored.body))
    if job.cancelled and any(not name.startswith(names.RECEIVED) for name in steps):
        steps.setdefault(names.CANCEL, b"")  # its import makes the job clean up
    return {} if job.cancelled and names.CANCEL not in steps else steps


def _list_open_children(steps: dict[str, bytes]) -> list[str]:
    """Return the checkpoints of the children whose outcome the job has not stored.

    They hold ids, which would name other jobs in another cluster.
    """
    ends = names.RESULT, names.FAILURE
    return [
        names.join(*child)
        for child in map(names.parse, steps)
        if child.prefix == names.CHILD
        and not any(names.join(end, child.name, child.use) in steps for end in ends)
    ]


def _would_start_early(job: JobInfo) -> bool:
    """Return whether a job has a signal before its start. An import cannot keep its delay."""
    return job.state == "delayed" and job.checkpoints > 0 and not job.reserves and not job.awaits


def _is_retry(job: JobInfo) -> bool:
    return job.state == "delayed" and job.reserves > 0


def _blocks_group(job: JobInfo, policy: PolicyDocument) -> bool:
    """Return whether a job's group waits for its retry, but would overtake a delayed new job."""
    return _is_retry(job) and bool(job.group and policy.ordered)


def _has_joined_late(job: JobInfo, policy: PolicyDocument) -> bool:
    """Return whether a job can be behind newer jobs of its group. A node reports no position."""
    was_held_back = job.delay or job.kicks or job.children
    return bool(policy.ordered and job.waits_for == "group" and was_held_back)


def _to_line(job: JobInfo, steps: dict[str, bytes], policy: PolicyDocument) -> JobLine:
    line = JobLine(job.tube, job.priority, job.ttr, base64=job.body, traits=job.traits)
    line.group, line.headers = job.group, job.headers or line.headers
    children, now = set(_list_open_children(steps)), datetime.now(UTC)
    for name, value in steps.items():
        if name not in children:
            line.checkpoints[name] = bytes(value)
            if traits := arguments.traits(value):
                line.checkpoint_traits[name] = traits
    must_wait = _is_waiting(job) or bool(children) or _would_start_early(job)
    line.buried = job.state == "buried" or must_wait
    # A job that waits between its steps runs at once, and then continues its wait.
    runs_at_once = steps or job.awaits or _blocks_group(job, policy)
    if job.state == "delayed" and not (line.buried or runs_at_once):
        line.run_at = now + timedelta(seconds=job.left)
    if job.ttl is not None and line.buried:
        line.ttl_s = max(job.ttl, 0.001)
    elif job.ttl is not None:
        line.expires_at = now + timedelta(seconds=job.ttl)
    if job.time_limit != policy.time_limit_s:  # a node reports the limit that is in effect
        line.time_limit_s = job.time_limit
    return line


def _find_losses(job: JobInfo, steps: dict[str, bytes], policy: PolicyDocument) -> list[str]:
    """Describe the properties of a job that a file cannot hold."""
    if job.is_damaged:
        return ["not exported, because the body is damaged"]
    if job.cancelled and not steps:
        return ["not exported, because of a cancellation"]
    children = _list_open_children(steps)
    losses = {
        "reserved by a worker, and exported as ready": job.state == "reserved" and not children,
        "exported as buried, and without its children: a kick spawns them again": children,
        "delayed with a signal, and exported as buried": _would_start_early(job),
        "waiting for a retry, and exported as ready": (
            _is_retry(job)
            and (steps or _blocks_group(job, policy))
            and not (job.awaits or children)
        ),
        "joined an ordered group late, but exported in the order of its put": (
            _has_joined_late(job, policy)
        ),
        "waiting for other jobs, and exported as buried": _is_waiting(job),
        "the link to the parent is not exported": job.parent,
        "the unique key is not exported": job.unique,
        "failed attempts and errors are not exported": job.attempts or job.error,
        "the source tube of a dead job is not exported": job.death,
    }
    return [loss for loss, applies in losses.items() if applies]
