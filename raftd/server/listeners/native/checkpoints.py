"""The lookup of a job's checkpoints and step values, for the client protocol and HTTP."""

from collections.abc import Container
from itertools import islice

from raftd.common.limits import MAX_CHECKPOINTS_LISTED, MAX_DELIVERED_BYTES
from raftd.protocol.wire import client as w
from raftd.server.jobs.machine import StateMachine
from raftd.server.jobs.workflows import stays, step_values
from raftd.server.jobs.workflows.journals import Journal
from raftd.server.node.gateway.job_waits import find_outcome


def find_checkpoints(
    machine: StateMachine, read: w.CheckpointsRequest, now_ms: int, readable: Container[str]
) -> w.CheckpointsFound:
    """Return the next checkpoints of a job in a `readable` tube."""
    job = machine.jobs.get(read.job)
    if job is None and read.includes_history:
        return _find_recorded(machine, read, now_ms, readable)
    if job is None or job.tube.name not in readable:
        return w.CheckpointsFound(None)
    checkpoints = (machine.workflows.journals.get(job.id) or Journal()).checkpoints
    first = min(max(0, read.after), len(checkpoints))
    page = islice(checkpoints.items(), first, first + MAX_CHECKPOINTS_LISTED)
    found, size_bytes = [], 0
    for name, each in page:
        age_ms, start = max(0, now_ms - each.time_ms), each.body[: read.body_bytes]
        traits = each.traits if read.body_bytes is None else b""
        found.append(w.CheckpointInfo(name, age_ms, each.run_ms, len(each.body), start, traits))
        if (size_bytes := size_bytes + len(start) + len(traits)) >= MAX_DELIVERED_BYTES:
            break
    may_stay = stays.may_stay(machine, job, read.token, now_ms)
    return w.CheckpointsFound(found, len(checkpoints), may_stay)


def _find_recorded(
    machine: StateMachine, read: w.CheckpointsRequest, now_ms: int, readable: Container[str]
) -> w.CheckpointsFound:
    record = machine.policies.history.find(read.job, now_ms)
    if record is None or record.tube not in readable:
        return w.CheckpointsFound(None)
    found = [
        w.CheckpointInfo(name, max(0, now_ms - time_ms), run_ms, size_bytes, b"")
        for name, time_ms, run_ms, size_bytes in record.checkpoints[max(0, read.after) :]
    ]
    return w.CheckpointsFound(found, len(record.checkpoints))


def find_step_values(
    machine: StateMachine, read: w.StepValuesRequest, now_ms: int, readable: Container[str]
) -> w.StepValuesFound:
    """Return the next values of a step of a job in a `readable` tube, or the one that was kept."""
    end, job = find_outcome(machine, read.job, now_ms, readable), machine.jobs.get(read.job)
    if end.outcome == "unknown" or (job is not None and job.tube.name not in readable):
        return w.StepValuesFound(None)
    values = step_values.list_values(machine.workflows.journals.get(read.job), read.name)
    total, finished = len(values), machine.policies.finished
    if end.outcome == "done" and finished.find(read.job, now_ms):
        extras = finished.extras.get(read.job)
        if extras is not None and extras.steps and read.name in extras.steps:
            total, body, traits = extras.steps[read.name]
            values = [(body, traits)]
    gone = total - len(values)
    after = max(gone, read.after if read.after >= 0 else total - 1)
    page, size_bytes = [], 0
    for body, traits in values[after - gone :][:MAX_CHECKPOINTS_LISTED]:
        page.append((body, traits))
        if (size_bytes := size_bytes + len(body) + len(traits)) >= MAX_DELIVERED_BYTES:
            break
    bodies, has_ended = [body for body, _ in page], end.outcome != "pending"
    all_traits = tuple(traits for _, traits in page)
    return w.StepValuesFound(bodies, after + len(page), total, has_ended, end.tube, all_traits)
