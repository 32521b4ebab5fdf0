"""Mutants for state machine snapshots."""

from typing import Any

import msgspec

from raftd.lab.sim.mutants.focus import SESSION_WORK, Focus
from raftd.lab.sim.mutants.registry import mutant
from raftd.server.jobs.containers.timers import Kind
from raftd.server.jobs.machine import StateMachine
from raftd.server.jobs.model.session import ClientSession
from raftd.server.jobs.model.session import ConnectionSession as JobSession
from raftd.server.jobs.snapshot.read import Loader

_FREQUENT_SNAPSHOTS = {
    "snapshot_log_bytes": 500,
    "limits": {"segment_bytes": 1_000, "snapshot_min_bytes": 0},
}


@mutant("watch lists missing from the snapshot", Loader, "_load_session_piece")
def _watch_lists_missing_from_the_snapshot(original: Any) -> Any:
    def load_session(self: Loader, piece: Any) -> None:
        original(self, piece)
        session = self._session
        if isinstance(session, JobSession) and not session.waiting:
            session.watched = {session.used.name: session.used}

    return load_session


@mutant(
    "closing sessions missing from the snapshot",
    Loader,
    "_add_closing_session",
    focus=Focus(
        {"client watch": 300, "client disconnect": 30, "kill": 8},
        {"budget": 2, "tubes": 12, "clients": 6, **_FREQUENT_SNAPSHOTS},
    ),
)
def _closing_sessions_missing_from_the_snapshot(original: Any) -> Any:
    def closing_session(self: Loader, *args: Any) -> Any:
        session = original(self, *args)
        self._machine.closing.pop()
        return session

    return closing_session


@mutant(
    "deadline warnings not restored from the snapshot",
    Loader,
    "_load_watching",
    focus=Focus(
        {"client put": 40, "client reserve": 100, "client reserve without timeout": 40, "kill": 6},
        _FREQUENT_SNAPSHOTS,
    ),
)
def _deadline_warnings_not_restored_from_the_snapshot(original: Any) -> Any:
    return lambda self, session, piece: original(
        self, session, msgspec.structs.replace(piece, deadline_soon_ms=0)
    )


@mutant(
    "timeouts of reserves not restored from the snapshot",
    Loader,
    "_load_watching",
    focus=Focus({"client reserve": 200, "kill": 8}, _FREQUENT_SNAPSHOTS),
)
def _timeouts_of_reserves_not_restored_from_the_snapshot(original: Any) -> Any:
    def load_watching(self: Loader, session: Any, piece: Any) -> None:
        original(self, session, piece)
        if session.wait_until_ms:
            self._machine.timers.remove((session.wait_until_ms, Kind.WAIT, session.id))

    return load_watching


@mutant("pause timers not restored from the snapshot", Loader, "_load_tube", seed=1287)
def _pause_timers_not_restored_from_the_snapshot(original: Any) -> Any:
    def load_tube(self: Loader, row: Any) -> None:
        original(self, row)
        tube = self._tubes[-1]
        if tube.pause_until_ms:
            self._machine.timers.remove((tube.pause_until_ms, Kind.PAUSE, tube.name))

    return load_tube


@mutant(
    "tubes to dispatch missing from the snapshot", Loader, "finish", detected_by_simulator=False
)
def _tubes_to_dispatch_missing_from_the_snapshot(original: Any) -> Any:
    def finish(self: Loader) -> StateMachine:
        self._machine.undispatched.clear()
        machine: StateMachine = original(self)
        return machine

    return finish


@mutant("order of burying missing from the snapshot", Loader, "_load_buried", seed=5)
def _order_of_burying_missing_from_the_snapshot(original: Any) -> Any:
    return lambda self, tube, ids: original(self, tube, sorted(ids))


@mutant("time of burying missing from the snapshot", Loader, "_load_buried")
def _time_of_burying_missing_from_the_snapshot(original: Any) -> Any:
    def load_buried(self: Loader, tube: Any, ids: list[int]) -> None:
        for id in ids:
            self._machine.jobs[id].burial_key = 0
        original(self, tube, ids)

    return load_buried


@mutant("data directory ids missing from the snapshot", Loader, "finish")
def _data_directory_ids_missing_from_the_snapshot(original: Any) -> Any:
    def finish(self: Loader) -> StateMachine:
        self._machine.directories.clear()
        machine: StateMachine = original(self)
        return machine

    return finish


@mutant("idempotency keys missing from the snapshot", Loader, "_load")
def _idempotency_keys_missing_from_the_snapshot(original: Any) -> Any:
    def load(self: Loader, piece: Any) -> None:
        original(self, piece)
        self._machine.keys.used.clear()

    return load


@mutant("session replies missing from the snapshot", Loader, "_load_session_piece")
def _session_replies_missing_from_the_snapshot(original: Any) -> Any:
    def load(self: Loader, piece: Any) -> None:
        original(self, piece)
        if isinstance(self._session, ClientSession):
            self._session.replies.clear()

    return load


@mutant(
    "token bucket full after loading a snapshot",
    Loader,
    "_load_policy",
    focus=Focus({**SESSION_WORK, "kill": 8}, _FREQUENT_SNAPSHOTS, policy="exact_rate"),
)
def _token_bucket_full_after_loading_a_snapshot(original: Any) -> Any:
    return lambda self, row: original(self, (*row[:3], 0, row[4]))


@mutant("policy records missing from the snapshot", Loader, "_load_policy_record")
def _policy_records_missing_from_the_snapshot(original: Any) -> Any:
    return lambda self, job, record: None


@mutant("next occurrence missing from the snapshot", Loader, "_load", seed=2075)
def _next_occurrence_missing_from_the_snapshot(original: Any) -> Any:
    def load(self: Loader, piece: Any) -> None:
        original(self, piece)
        for schedule in list(self._machine.schedules.by_name.values()):
            self._machine.schedules.drop(schedule)
            schedule.next_ms = 0
            self._machine.schedules.add(schedule)

    return load
