"""The steps, waits and children of a job in order, for the dashboard and for `raftd job`."""

from __future__ import annotations

from typing import Literal

import msgspec

from raftd.common.limits import MAX_CHECKPOINTS_LISTED
from raftd.protocol.schema import checkpoint_names as names
from raftd.protocol.wire.client import CheckpointInfo, CheckpointsRequest

#: The part of each value that a timeline shows.
_VALUE_BYTES = 200

StepKind = Literal["step", "wait", "child"]
StepState = Literal["done", "failed", "handled", "waiting", "started", "received", "elapsed"]

_KINDS: dict[str, StepKind] = {
    **dict.fromkeys((names.SIGNAL, names.DEADLINE), "wait"),
    **dict.fromkeys((names.CHILD, names.RESULT), "child"),
}
_STATES: dict[str, StepState] = {
    names.STEP: "done",
    names.FAILURE: "handled",
    names.SIGNAL: "received",
    names.DEADLINE: "waiting",
    names.CHILD: "started",
    names.RESULT: "done",
}


class TimelineRow(msgspec.Struct):
    """A step, a wait or a child. It began `start_s` seconds after the put of its job.

    `state`: `failed` for the step of the last error, `handled` for a final failure that the task
    has caught, `elapsed` for a wait that has ended without a value, and `started` for a child whose
    result the task has not read. `duration_s`: null if it is unknown. `value`: the start of the
    result, the signal or the error. `child`: the id of a child, if it is known.
    """

    name: str
    kind: StepKind
    state: StepState
    start_s: float
    duration_s: float | None = None
    value: str = ""
    child: int | None = None


def to_timeline_request(id: int, count: int) -> CheckpointsRequest:
    """Return the request for the latest of the `count` checkpoints of a job."""
    return CheckpointsRequest(1, id, max(0, count - MAX_CHECKPOINTS_LISTED), _VALUE_BYTES, True)


def build_timeline(
    checkpoints: list[CheckpointInfo], age_s: float, awaits: str, error: str
) -> list[TimelineRow]:
    """Return the rows for a job of `age_s`, with its last `error` and the name that it `awaits`."""
    rows: dict[str, TimelineRow] = {}
    end_s = 0.0  # a wait without a timeout and a failed step begin at the last checkpoint
    for checkpoint in checkpoints:
        prefix, name = names.split_name(checkpoint.name)
        previous_s, end_s = end_s, max(0.0, age_s - checkpoint.age_ms / 1000)
        start_s = previous_s if prefix == names.SIGNAL else end_s - checkpoint.run_ms / 1000
        kind = _KINDS.get(prefix, "step")
        row = rows.setdefault(name, TimelineRow(name, kind, "done", round(max(0.0, start_s), 3)))
        row.state = _STATES[prefix] if checkpoint.size_bytes or kind != "wait" else "elapsed"
        if prefix == names.CHILD:
            row.child = int(checkpoint.body) if checkpoint.body.isdigit() else None
        elif prefix != names.DEADLINE:
            row.duration_s = round(end_s - row.start_s, 3) or (0 if prefix == names.STEP else None)
            is_cut = 0 < len(checkpoint.body) < checkpoint.size_bytes
            row.value = checkpoint.body.decode(errors="ignore") + "…" * is_cut
    if awaits:
        prefix, name = names.split_name(awaits)
        row = rows.setdefault(name, TimelineRow(name, _KINDS.get(prefix, "step"), "done", end_s))
        row.state, row.duration_s = "waiting", round(age_s - row.start_s, 3)
    name, text = names.split_step_error(error)
    if name and name not in rows:
        rows[name] = TimelineRow(name, "step", "failed", end_s, value=text)
    return list(rows.values())
