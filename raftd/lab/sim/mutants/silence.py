"""Mutants for the rule for silent workers."""

from __future__ import annotations

from typing import Any

from raftd.client.core.connection import Link
from raftd.jobs.handlers import job_operations
from raftd.jobs.machine import StateMachine
from raftd.jobs.model.session import ClientSession
from raftd.jobs.sessions import clients, subscriptions
from raftd.lab.sim.mutants.focus import Focus
from raftd.lab.sim.mutants.registry import mutant
from raftd.node.gateway.silence import SilenceTimer
from raftd.schema.commands import Liveness

_WORK = {"session put": 80, "session reserve": 40, "session subscribe": 10, "session finish": 20}
_OPTIONS = {"has_stalls": True, "sessions": 4}
_STALLS = Focus(
    {"session put": 50, "session subscribe": 16, "session finish": 300, "session stall": 4},
    _OPTIONS,
)
_DISCONNECTS = Focus({**_WORK, "session stall": 3, "session break": 10, "kill": 4}, _OPTIONS)
_OUTAGES = Focus(
    {**_WORK, "session stall": 6, "session break": 20, "power loss everywhere": 6},
    {**_OPTIONS, "max_fault_ms": 6_000},
)


@mutant("silent worker receives jobs", subscriptions, "set_liveness", focus=_STALLS)
def _silent_worker_receives_jobs(original: Any) -> Any:
    def set_liveness(machine: StateMachine, session: ClientSession, liveness: Liveness) -> None:
        original(machine, session, Liveness(liveness.session, False, liveness.patience_ms))
        session.is_silent = liveness.is_silent

    return set_liveness


@mutant("silence outlasts the next data", subscriptions, "set_liveness", focus=_STALLS)
def _silence_outlasts_the_next_data(original: Any) -> Any:
    def set_liveness(machine: StateMachine, session: ClientSession, liveness: Liveness) -> None:
        is_silent = session.is_silent or liveness.is_silent
        original(machine, session, Liveness(liveness.session, is_silent, liveness.patience_ms))

    return set_liveness


@mutant("silence measured from the handshake", SilenceTimer, "data_received", focus=_STALLS)
def _silence_measured_from_the_handshake(original: Any) -> Any:
    return lambda self: None


@mutant("worker loses its jobs with its node", clients, "_start_timer", focus=_DISCONNECTS)
def _worker_loses_its_jobs_with_its_node(original: Any) -> Any:
    def start_timer(machine: StateMachine, session: ClientSession) -> None:
        patience_ms, session.patience_ms = session.patience_ms, 0
        original(machine, session)
        session.patience_ms = patience_ms

    return start_timer


@mutant("crashed worker keeps its jobs", clients, "detach", focus=_DISCONNECTS)
def _crashed_worker_keeps_its_jobs(original: Any) -> Any:
    return lambda machine, gateway, number, token=None, is_gone=False: original(
        machine, gateway, number, token
    )


@mutant("session expires during an outage", clients, "timer_fired", focus=_OUTAGES)
def _session_expires_during_an_outage(original: Any) -> Any:
    return lambda machine, session, is_interrupted: original(machine, session, False)


@mutant("time to run expires during an outage", job_operations, "ttr_ended", focus=_OUTAGES)
def _time_to_run_expires_during_an_outage(original: Any) -> Any:
    return lambda machine, job, is_interrupted: original(machine, job, False)


@mutant("stalled client trusts its connection", Link, "check", focus=_STALLS)
def _stalled_client_trusts_its_connection(original: Any) -> Any:
    return lambda self, now_s: True
