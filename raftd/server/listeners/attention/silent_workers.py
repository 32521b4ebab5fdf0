"""The workers that hold jobs and have stopped sending.

A proxy answers the node's probes for a dead machine, so its worker keeps its jobs until its silence
limit. A task that holds the GIL looks the same, so only an operator can decide to end the session.
The symptom is therefore a notice.

The replicated state shows whether a worker is silent, but not since when. Each node measures that
time itself, and begins again after a restart.
"""

from collections.abc import Mapping
from typing import NamedTuple

from raftd.common.reporting import format_command
from raftd.protocol.schema.policy import NO_POLICY
from raftd.server.jobs.machine import StateMachine
from raftd.server.jobs.model.job import Job
from raftd.server.jobs.model.session import NO_NODE
from raftd.server.jobs.model.tube import Tube
from raftd.server.listeners.attention.progress import DEFAULT_MAX_WAIT_S
from raftd.server.listeners.attention.symptoms import (
    Harm,
    Symptom,
    format_count,
    format_seconds,
    shorten,
)


class _Silence(NamedTuple):
    """The time at which a session was first seen silent, and its last request at that time."""

    since_s: float
    last_id: int


class SilentWorkers:
    """The silent sessions, and the jobs that they held in the last scan."""

    def __init__(self) -> None:
        self._now_s = 0.0
        self._silences: dict[int, _Silence] = {}
        #: The number of jobs by tube and session, for the sessions that `find_overdue` has named.
        self.held: Mapping[str, Mapping[int, int]] = {}

    def observe(self, machine: StateMachine, now_s: float) -> None:
        """Note which sessions are silent. A request since the last call has ended a silence."""
        before, self._silences, self._now_s = self._silences, {}, now_s
        for number, session in machine.clients.sessions.items():
            if session.is_silent:
                silence = before.get(number)
                if silence is None or silence.last_id != session.last_id:
                    silence = _Silence(now_s, session.last_id)
                self._silences[number] = silence

    def find_overdue(self, job: Job) -> int | None:
        """Return the session of a reserved job if it is silent beyond the tube's allowed wait."""
        node, number = job.activity.holder
        if node != NO_NODE or (silence := self._silences.get(number)) is None:
            return None
        allowed_s = (job.tube.policy or NO_POLICY).max_wait_ms / 1000 or DEFAULT_MAX_WAIT_S
        return number if self._now_s - silence.since_s >= allowed_s else None

    def check(self, machine: StateMachine, tube: Tube) -> Symptom | None:
        """Report the worker that has been silent for longest, and count the others."""
        held, sessions = self.held.get(tube.name), machine.clients.sessions
        if not held or not tube.reserved:
            return None
        silent = [number for number in held if number in self._silences and number in sessions]
        if not silent:
            return None
        number = min(silent, key=lambda number: (self._silences[number].since_s, number))
        name = f" (“{shorten(name)}”)" if (name := sessions[number].name) else ""
        silent_s = self._now_s - self._silences[number].since_s
        text = (
            f"Worker {number}{name} holds {format_count(held[number], 'job')}, and has been silent "
            f"for {format_seconds(silent_s)}."
        )
        if len(silent) > 1:
            text += f" It is one of {len(silent):,} silent workers."
        detail = "Its machine may have failed, or a task may be blocking its process."
        command = format_command("workers", "--end", number)
        advice = f"If the worker is gone, run `{command}` to return its jobs."
        jobs = sum(held[number] for number in silent)
        return Symptom("silent", Harm.NONE, text, detail, jobs, None, advice)
