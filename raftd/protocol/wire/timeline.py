"""The steps, waits and children of a job in order, for the dashboard and for `raftd job`."""

import json
import re
import shlex
from collections.abc import Callable, Iterable
from contextlib import suppress
from typing import Literal

import msgspec

from raftd.common.limits import MAX_CHECKPOINTS_LISTED, MAX_OTHER_WAITS
from raftd.common.reporting import format_command
from raftd.protocol.schema import checkpoint_names as names
from raftd.protocol.wire.client import CheckpointInfo, CheckpointsRequest, JobInfo

#: The part of each value that a timeline shows.
_VALUE_BYTES = 200
#: The text in the value of a failure, which can be cut off.
_ERROR = re.compile(r'"error": ?"((?:[^"\\]|\\u[0-9a-fA-F]{4}|\\[^u])*)("?)')

StepKind = Literal["step", "sleep", "wait", "child", "job"]
StepState = Literal[
    "done",
    "running",
    "failed",
    "handled",
    "started",
    "waiting",
    "abandoned",
    "received",
    "unread",
    "invalid",
    "elapsed",
    "cancelled",
    "dead",
    "replayed",
]

_WITHOUT_END = "started", "abandoned"


class TimelineRow(msgspec.Struct):
    """A try of a step, a wait, a child, or an event of the job, `start_s` seconds after its put.

    `kind`: `sleep` only while a job is suspended for it, and `wait` otherwise. `state`: `handled`
    for a final failure that the task has caught, `elapsed` for a wait that has ended without a
    value, `abandoned` for the loser of a race, `invalid` for a signal of the wrong type,
    `unread` for a signal that a finished job has not read, and `started` if the end is unknown.
    `duration_s`: null if it is unknown. `value`: the start of the result, the signal or the error.
    `child`: the id of a child, if it is known. `number`: the use of a repeated name, or the place
    in a mailbox. `attempt`: the number of a try, if several tries of the step are stored. `remedy`:
    the commands that let the job continue.
    """

    name: str
    kind: StepKind
    state: StepState
    start_s: float
    duration_s: float | None = None
    value: str = ""
    child: int | None = None
    number: int = 1
    attempt: int | None = None
    remedy: str = ""


def to_timeline_request(id: int, count: int) -> CheckpointsRequest:
    """Return the request for the latest of the `count` checkpoints of a job."""
    return CheckpointsRequest(1, id, max(0, count - MAX_CHECKPOINTS_LISTED), _VALUE_BYTES, True)


def build_timeline(
    job: JobInfo, checkpoints: list[CheckpointInfo], find_job: Callable[[int], JobInfo | None]
) -> list[TimelineRow]:
    """Return the rows for a job. `find_job` looks up its children, if any of them has died."""
    timeline = _Timeline(job, [names.parse(checkpoint.name) for checkpoint in checkpoints])
    for checkpoint in checkpoints:
        timeline.add(checkpoint)
    timeline.add_waits()
    timeline.add_error()
    timeline.remove_child_timeouts()
    _mark_dead_children(timeline.rows, job, find_job)
    for row in timeline.rows:
        row.start_s = round(row.start_s, 3)
    return timeline.rows


class _Timeline:
    def __init__(self, job: JobInfo, stored: list[names.Name]) -> None:
        self.rows: list[TimelineRow] = []
        self._job = job
        self._age_s = job.age_ms / 1000
        self._is_dead = _is_dead(job) or (job.state == "finished" and job.outcome != "done")
        self._awaited = [names.parse(name) for name in (job.awaits, *job.other_awaits) if name]
        self._mailboxes = {
            each.name for each in stored if each.prefix in (names.MAILBOX, names.TIMEOUT)
        }
        #: The time of the last checkpoint of a worker. Whatever has no checkpoint begins there.
        self._last_s = 0.0
        #: The last try of each step, and each child, by name and use.
        self._steps: dict[tuple[str, int], TimelineRow] = {}
        self._children: dict[tuple[str, int], TimelineRow] = {}
        #: The signals, and the deadlines whose waits have not ended.
        self._signals: dict[tuple[str, int], TimelineRow] = {}
        self._deadlines: dict[tuple[str, int], TimelineRow] = {}
        #: The last death, and the tries that it has ended.
        self._death: TimelineRow | None = None
        self._interrupted: list[TimelineRow] = []

    def add(self, checkpoint: CheckpointInfo) -> None:
        name = names.parse(checkpoint.name)
        key, value = (name.name, name.use), _to_excerpt(checkpoint)
        time_s = max(0.0, self._age_s - checkpoint.age_ms / 1000)
        match name.prefix:
            case names.START:
                self._begin_try(name, time_s).state = "started"
            case names.STEP:
                row = self._begin_try(name, max(0.0, time_s - checkpoint.run_ms / 1000))
                _end(row, "done", time_s, value)
                row.duration_s = checkpoint.run_ms / 1000
            case names.ERROR if checkpoint.body.startswith(b'{"snoozed"'):
                self._begin_try(name, time_s).state = "started"
            case names.ERROR:
                _end(self._begin_try(name, time_s), "failed", time_s, _to_error(value))
            case names.FAILURE:
                known = self._children.get(key) or self._steps.get(key) or self._signals.get(key)
                row = known or self._begin_try(name, time_s)
                row.state, row.value = "handled", _to_error(value)
            case names.CHILD:
                row = self._children[key] = self._append(name, "child", time_s)
                row.child = int(value) if value.isdigit() else None
            case names.RESULT:
                row = self._children.get(key) or self._append(name, "child", time_s)
                _end(row, "done", time_s, value)
            case names.DEADLINE if name.name in self._mailboxes or key not in self._signals:
                self._drop_deadline(name.name)
                self._deadlines[key] = self._append(name, "wait", time_s)
            case names.SIGNAL | names.TIMEOUT:
                state: StepState = "received" if checkpoint.size_bytes else "elapsed"
                _end(self._end_wait(name, time_s), state, time_s, value)
            case names.UNREAD:
                self._append(name, "wait", time_s).state = "unread"
            case names.CANCEL:
                for row in self._deadlines.values():
                    row.state = "abandoned"
                self._deadlines.clear()
                self._append_event("cancelled", time_s, "the later steps clean up")
            case names.DEATH:
                self._interrupted = self._list_open_tries()
                for row in self._interrupted:
                    row.state = "failed"
                self._death = self._append_event(
                    "replayed", time_s, f"died in {value}" * bool(value)
                )
        if name.prefix not in (names.SIGNAL, names.UNREAD, names.MAILBOX, names.DEATH, names.KICK):
            self._last_s = time_s

    def add_waits(self) -> None:
        """Mark what the job is waiting for, and the waits that it has left behind."""
        for name in self._awaited:
            if row := self._find_awaited(name):
                row.state, row.duration_s = "waiting", round(self._age_s - row.start_s, 3)
        knows_all = 0 < len(self._awaited) <= MAX_OTHER_WAITS or self._job.state == "finished"
        if knows_all:
            for row in (*self._deadlines.values(), *self._steps.values()):
                if row.state == "started" and not self._is_dead:
                    row.state = "abandoned"
        if self._job.state == "reserved":
            for row in self._list_open_tries():
                row.state, row.duration_s = "running", round(self._age_s - row.start_s, 3)

    def add_error(self) -> None:
        """Show where the last attempt has failed, unless the job has advanced since."""
        job, death = self._job, self._death if self._is_dead else None
        if death:
            death.state = "dead"
        if not job.error or not (self._is_dead or job.failures) or self._awaited:
            return
        step, error = names.split_step_error(job.error)
        unfinished = self._list_open_tries() or (self._interrupted if death else [])
        if rows := self._find_invalid_signals():
            for row in rows:
                command = format_command("signal", job.id, *_to_replacement(row))
                row.state = "invalid"
                row.remedy = f"{command} && {format_command('replay', job.id)}"
        elif rows := [row for row in unfinished if step in ("", row.name)]:
            for row in rows:
                row.value = error
                row.state = "running" if row.state == "running" else "failed"
        elif failure := self._describe_failure(step, error):
            self.rows.insert(self._find_index(death) if death else len(self.rows), failure)

    def remove_child_timeouts(self) -> None:
        """Remove the deadlines of the waits for children, unless they have elapsed."""
        children = {name for name, _ in self._children}
        self.rows = [
            row
            for row in self.rows
            if not (row.kind == "wait" and row.name in children and row.state in _WITHOUT_END)
        ]

    def _describe_failure(self, step: str, error: str) -> TimelineRow | None:
        """Return the row for an error that has no checkpoint."""
        if step:
            uses = [row for (name, _), row in self._steps.items() if name == step]
            if any(row.state in ("failed", "handled") for row in uses[-1:]):
                return None
            number = max((row.number for row in uses), default=0) + 1
            return TimelineRow(step, "step", "failed", self._last_s, value=error, number=number)
        ended = [row for row in self.rows if row.kind == "step" and row.state == "done"]
        if all(row.kind == "job" for row in self.rows):
            return None
        last = max(
            reversed(ended), key=lambda row: row.start_s + (row.duration_s or 0), default=None
        )
        place = f"after step {json.dumps(last.name, ensure_ascii=False)}: " if last else ""
        return TimelineRow("", "job", "failed", self._last_s, value=place + error)

    def _find_invalid_signals(self) -> list[TimelineRow]:
        """Return the signal that the error of a dead job asks to replace."""
        signals, error = self._signals.values() if _is_dead(self._job) else (), self._job.error
        return [row for row in signals if f" {shlex.join(_to_replacement(row))}`" in error]

    def _list_open_tries(self) -> list[TimelineRow]:
        return [row for row in self._steps.values() if row.state in ("started", "running")]

    def _find_awaited(self, name: names.Name) -> TimelineRow | None:
        key = name.name, name.use
        if name.prefix in (names.STEP, names.ERROR):
            row = self._begin_try(name._replace(attempt=0), self._last_s)
            row.value = "for its next try"
            return row
        if name.prefix in (names.CHILD, names.RESULT):
            return self._children.get(key) or self._append(name, "child", self._last_s)
        if name.prefix == names.DEADLINE:
            if any(
                each.prefix == names.RESULT and each.name == name.name for each in self._awaited
            ):
                return None  # the timeout of the wait for a child
            timer = self._deadlines.pop(key, None)
            row = timer or self._append(name, "wait", self._last_s)
            row.kind = "sleep"
            return row
        row = self._pop_deadline(name.name) or self._append(name, "wait", self._last_s)
        row.number = name.use
        return row

    def _begin_try(self, name: names.Name, time_s: float) -> TimelineRow:
        """Return the try of a step that has no end yet, which can be a new one."""
        last = self._steps.get((name.name, name.use))
        if last and last.state == "started":
            return last
        row = self._steps[name.name, name.use] = self._append(name, "step", time_s)
        # A single stored try has no number, because a plain step does not store its first tries.
        if last:
            row.attempt = name.attempt or (last.attempt or 1) + 1
            last.attempt = last.attempt or row.attempt - 1
        return row

    def _end_wait(self, name: names.Name, time_s: float) -> TimelineRow:
        """Return the row for a signal or a timeout. A signal can arrive before its wait."""
        key = name.name, name.use
        if name.name in self._mailboxes:
            row = self._pop_deadline(name.name)
        else:
            row = self._deadlines.pop(key, None)
        row = row or self._append(name, "wait", time_s)
        row.number = name.use if name.prefix == names.SIGNAL else 1
        if name.prefix == names.SIGNAL:
            self._signals[key] = row
        return row

    def _pop_deadline(self, name: str) -> TimelineRow | None:
        """Return the last open deadline of a wait, whose number is not that of its signal."""
        key = next((key for key in reversed(self._deadlines) if key[0] == name), None)
        return self._deadlines.pop(key) if key else None

    def _drop_deadline(self, name: str) -> None:
        """Remove the open deadline of a mailbox, which the row of an early signal stands for."""
        if name in self._mailboxes and (row := self._pop_deadline(name)):
            del self.rows[self._find_index(row)]

    def _find_index(self, row: TimelineRow) -> int:
        return next(at for at in reversed(range(len(self.rows))) if self.rows[at] is row)

    def _append(self, name: names.Name, kind: StepKind, time_s: float) -> TimelineRow:
        self.rows.append(TimelineRow(name.name, kind, "started", time_s, number=name.use))
        return self.rows[-1]

    def _append_event(self, state: StepState, time_s: float, value: str) -> TimelineRow:
        self.rows.append(TimelineRow("", "job", state, time_s, value=value))
        return self.rows[-1]


def _mark_dead_children(
    rows: Iterable[TimelineRow], parent: JobInfo, find_job: Callable[[int], JobInfo | None]
) -> None:
    count = parent.children.dead + parent.children.buried if parent.children else 0
    for row in rows:
        if count and row.child and row.state in ("started", "waiting"):
            child = find_job(row.child)
            if child is not None and _is_dead(child):
                row.state, row.value, row.duration_s = "dead", child.error, None
                dead = (job for job in (child, parent) if _is_dead(job))
                row.remedy = " && ".join(format_command("replay", job.id) for job in dead)
                count -= 1


def _is_dead(job: JobInfo) -> bool:
    return job.state != "finished" and (job.state == "buried" or bool(job.death))


def _end(row: TimelineRow, state: StepState, time_s: float, value: str) -> None:
    row.state, row.value, row.duration_s = state, value, round(time_s - row.start_s, 3) or None


def _to_replacement(signal: TimelineRow) -> list[str]:
    """Return the arguments of `raftd signal` that follow the id of the job."""
    number = ["--number", str(signal.number)] if signal.number > 1 else []
    return [signal.name, "VALUE", "--replace", *number]


def _to_excerpt(checkpoint: CheckpointInfo) -> str:
    is_cut = 0 < len(checkpoint.body) < checkpoint.size_bytes
    return checkpoint.body.decode(errors="ignore") + "…" * is_cut


def _to_error(value: str) -> str:
    if match := _ERROR.search(value.removesuffix("…")):
        with suppress(ValueError):
            text: str = json.loads(f'"{match[1]}"')
            # Half of a surrogate pair cannot be sent.
            return text.encode(errors="ignore").decode() + "…" * (not match[2])
    return value
