"""The threads and recording clients that the workloads of `raftd chaos` have in common."""

import threading
from collections import Counter
from collections.abc import Callable, Iterable
from typing import Any, Literal

from raftd.client import Client, LostReservation, NotFound, OutcomeUnknown, TimedOut, Unreachable
from raftd.common.addresses import format_address
from raftd.lab.chaos.python_clients import RecordedCore
from raftd.lab.sim.checks.recorded_calls import RecordedCall
from raftd.protocol.connection.url import HostPort

_TIMEOUT_S = 6.0
JOIN_TIMEOUT_S = 60.0
UNKNOWN_OUTCOME_ERRORS = (OutcomeUnknown, TimedOut, Unreachable)

#: Whether a request has taken effect, as far as its client knows.
Effect = Literal["no", "unknown", "yes"]


class _RecordingClient(Client):
    core_type = RecordedCore


class ThreadedWorkload:
    """Blocking clients in threads.

    `problems` lists the violations found. `counts` holds counters, keyed by description.
    """

    def __init__(self) -> None:
        self.counts: Counter[str] = Counter()
        self.problems: list[str] = []
        self.is_done = False
        self._stop_putting = threading.Event()
        self._stop_working = threading.Event()
        self._clients: list[Client] = []
        self._threads: list[threading.Thread] = []

    def stop_putting(self) -> None:
        self._stop_putting.set()

    def close(self) -> None:
        self._stop_working.set()
        for client in self._clients:
            client.close()
        for thread in self._threads:
            thread.join(JOIN_TIMEOUT_S)

    @property
    def calls(self) -> list[RecordedCall]:
        cores: list[Any] = [client.core for client in self._clients]
        return [call for core in cores for call in core.calls]

    @property
    def resumed(self) -> int:
        """Number of session resumptions."""
        return sum(client.core.resumed for client in self._clients)

    def _connect(self, addresses: list[HostPort], name: str) -> Client:
        url = "raftd://" + ",".join(format_address(*address) for address in addresses)
        self._clients.append(_RecordingClient(url, name=name, timeout=_TIMEOUT_S))
        return self._clients[-1]

    def _start_threads(self, runs: Iterable[Callable[[], None]]) -> None:
        self._threads = [
            threading.Thread(target=self._run_thread, args=(run,), daemon=True) for run in runs
        ]
        for thread in self._threads:
            thread.start()

    def _run_thread(self, run: Callable[[], None]) -> None:
        try:
            run()
        except BaseException as error:  # would otherwise terminate only this thread
            if not self._stop_working.is_set():
                self.problems.append(f"bug: a client failed with {type(error).__name__}: {error}")
                self.is_done = True

    def _retry(self, call: Callable[[], Any]) -> Any:
        """Retry an idempotent call until its outcome is known."""
        while True:
            try:
                return call()
            except UNKNOWN_OUTCOME_ERRORS:
                if self._stop_working.is_set():
                    raise


def perform(change: Callable[[], object]) -> Effect:
    """Request a change of a job once, and return whether it has taken effect."""
    try:
        change()
    except NotFound, LostReservation:
        return "no"
    except UNKNOWN_OUTCOME_ERRORS:
        return "unknown"
    return "yes"
