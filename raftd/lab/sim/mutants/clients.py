"""Mutants for client sessions."""

from typing import Any

import msgspec

from raftd.client.core.connection import Link
from raftd.client.core.pending_requests import Requests
from raftd.client.core.reservations import Subscription
from raftd.client.core.subscriptions import Subscriptions
from raftd.lab.sim.mutants.focus import Focus
from raftd.lab.sim.mutants.registry import mutant
from raftd.protocol.schema import commands as c
from raftd.protocol.schema import operations as o
from raftd.protocol.schema import replies as r
from raftd.protocol.wire.client import AttachedHello
from raftd.server.jobs import reservations
from raftd.server.jobs.handlers import request_deduplication, time_to_run
from raftd.server.jobs.machine import StateMachine
from raftd.server.jobs.model.session import ClientSession, ConnectionSession, Wait
from raftd.server.jobs.sessions import clients, subscriptions, workers
from raftd.server.node.gateway.silence import SilenceTimer

_ENDING = Focus(
    {"session put": 40, "session reserve": 40, "client reserve": 40, "session end worker": 30}
)
_PREFETCHING = Focus(
    {"session put": 60, "session prefetch": 80, "session start": 30, "session finish": 30}
)
_WORK = {"session put": 80, "session reserve": 40, "session subscribe": 10, "session finish": 20}
_OPTIONS = {"has_stalls": True, "sessions": 4}
_STALLS = Focus(
    {"session put": 16, "session prefetch": 150, "session finish": 100, "session stall": 4},
    _OPTIONS,
)
_DISCONNECTS = Focus({**_WORK, "session stall": 3, "session break": 10, "kill": 4}, _OPTIONS)
_CUT_OFF = Focus({**_WORK, "session stall": 60}, _OPTIONS)
_OUTAGES = Focus(
    {**_WORK, "session stall": 6, "session break": 20, "power loss everywhere": 6},
    {**_OPTIONS, "max_fault_ms": 6_000},
)


@mutant("replaced connection stays attached", clients, "attach")
def _replaced_connection_stays_attached(original: Any) -> Any:
    def attach(machine: StateMachine, gateway: Any, command: c.Attach) -> Any:
        session = machine.clients.by_token.get(command.token)
        old_connection = session.attached_to if session is not None else None
        reply = original(machine, gateway, command)
        if session is not None and old_connection is not None:
            machine.gateways[old_connection[0]].attached[old_connection[1]] = session
        return reply

    return attach


@mutant("request applied twice", request_deduplication, "apply_request")
def _request_applied_twice(original: Any) -> Any:
    def apply_request(machine: StateMachine, gateway: Any, command: c.SessionRequest) -> None:
        session = gateway.attached.get(command.session)
        if session is not None and command.id not in session.waits:
            session.last_id = min(session.last_id, command.id - 1)
        original(machine, gateway, command)

    return apply_request


@mutant("confirmed replies not deleted", ClientSession, "confirm")
def _confirmed_replies_not_deleted(original: Any) -> Any:
    return lambda self, answered, waiting: None


@mutant("unconfirmed reply deleted", ClientSession, "confirm")
def _unconfirmed_reply_deleted(original: Any) -> Any:
    return lambda self, answered, waiting: original(self, answered + 1, waiting)


@mutant("replies to waiting reserves deleted", ClientSession, "confirm")
def _replies_to_waiting_reserves_deleted(original: Any) -> Any:
    return lambda self, answered, waiting: original(self, answered, [])


@mutant(
    "job delivered to a detached session", reservations, "deliver_jobs", detected_by_simulator=False
)
def _job_delivered_to_a_detached_session(original: Any) -> Any:
    def deliver_jobs(machine: StateMachine, wait: Wait, *args: Any) -> Any:
        session = wait.session
        before, session.attached_to = session.attached_to, session.attached_to or (0, 0)
        count = original(machine, wait, *args)
        session.attached_to = before
        return count

    return deliver_jobs


@mutant("new session mistaken for the old one", Requests, "_attached", detected_by_simulator=False)
def _new_session_mistaken_for_the_old_one(original: Any) -> Any:
    def attached(self: Requests, hello: AttachedHello, now_s: float) -> None:
        # Recognize the session by its epoch instead of its number.
        is_known = self._session and hello.epoch != 1
        original(
            self,
            msgspec.structs.replace(hello, session=self._session) if is_known else hello,
            now_s,
        )

    return attached


@mutant("detached session ends immediately", clients, "suspend_detached")
def _detached_session_ends_immediately(original: Any) -> Any:
    def suspend_detached(machine: StateMachine) -> None:
        for session in list(machine.clients.detaching.values()):
            clients.end_session(machine, session)

    return suspend_detached


@mutant("ended worker uses no attempt", workers, "_end_client_session", focus=_ENDING)
def _ended_worker_uses_no_attempt(original: Any) -> Any:
    def end_client_session(machine: StateMachine, session: ClientSession) -> None:
        session.releases = True
        original(machine, session)

    return end_client_session


@mutant("ended connection keeps its jobs", workers, "_end_connection", focus=_ENDING)
def _ended_connection_keeps_its_jobs(original: Any) -> Any:
    def end_connection(machine: StateMachine, session: ConnectionSession) -> None:
        machine.replies.append((*session.key, r.Dismissed()))

    return end_connection


@mutant("credit of subscriptions ignored", Wait, "accepts_jobs")
def _credit_of_subscriptions_ignored(original: Any) -> Any:
    return property(lambda self: not self.is_suspended)


@mutant("later job overtakes a handed-back job", Subscriptions, "hand_back", focus=_PREFETCHING)
def _later_job_overtakes_a_handed_back_job(original: Any) -> Any:
    def hand_back(
        self: Subscriptions, subscription: Subscription, concurrency: int, now_s: float
    ) -> bool:
        if not original(self, subscription, concurrency, now_s):
            return False
        self.set_prefetch(subscription, concurrency, now_s)
        return True

    return hand_back


@mutant("handed-back job uses an attempt", Subscriptions, "_release_ready", focus=_PREFETCHING)
def _handed_back_job_uses_an_attempt(original: Any) -> Any:
    def release_ready(self: Subscriptions, subscription: Subscription) -> None:
        while subscription.ready:
            key = subscription.ready.popleft().key
            self.reservations.pop(key, None)
            self._enqueue(o.Fail([key]))

    return release_ready


# -- the rule for silent workers -------------------------------------------------------------------


@mutant("silent worker receives jobs", subscriptions, "set_liveness", focus=_STALLS)
def _silent_worker_receives_jobs(original: Any) -> Any:
    def set_liveness(machine: StateMachine, session: ClientSession, liveness: c.Liveness) -> None:
        original(machine, session, c.Liveness(liveness.session, False, liveness.patience_ms))
        session.is_silent = liveness.is_silent

    return set_liveness


@mutant("silence outlasts the next data", subscriptions, "set_liveness", focus=_STALLS)
def _silence_outlasts_the_next_data(original: Any) -> Any:
    def set_liveness(machine: StateMachine, session: ClientSession, liveness: c.Liveness) -> None:
        is_silent = session.is_silent or liveness.is_silent
        original(machine, session, c.Liveness(liveness.session, is_silent, liveness.patience_ms))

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


@mutant("lost host counts as a closed connection", SilenceTimer, "_check", focus=_CUT_OFF)
def _lost_host_counts_as_a_closed_connection(original: Any) -> Any:
    def check(self: SilenceTimer, interval_s: float) -> None:
        self._channel.is_client_gone |= self._connection.is_host_unresponsive
        original(self, interval_s)

    return check


@mutant("lost host overrides the silence limit", SilenceTimer, "_is_limit_distant", focus=_CUT_OFF)
def _lost_host_overrides_the_silence_limit(original: Any) -> Any:
    return True


@mutant("crashed worker keeps its jobs", clients, "detach", focus=_DISCONNECTS)
def _crashed_worker_keeps_its_jobs(original: Any) -> Any:
    return lambda machine, gateway, number, token=None, is_gone=False: original(
        machine, gateway, number, token
    )


@mutant("session expires during an outage", clients, "timer_fired", focus=_OUTAGES)
def _session_expires_during_an_outage(original: Any) -> Any:
    return lambda machine, session, is_interrupted: original(machine, session, False)


@mutant("time to run expires during an outage", time_to_run, "ttr_expired", focus=_OUTAGES)
def _time_to_run_expires_during_an_outage(original: Any) -> Any:
    return lambda machine, job, is_interrupted: original(machine, job, False)


@mutant("stalled client trusts its connection", Link, "check", focus=_STALLS)
def _stalled_client_trusts_its_connection(original: Any) -> Any:
    return lambda self, now_s: True
