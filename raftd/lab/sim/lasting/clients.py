"""Producers and workers that know all addresses, and let the client core choose their node."""

from functools import partial
from math import inf
from typing import Any

from raftd.client.core.leader_search import LeaderSearch
from raftd.client.core.node_choice import Target
from raftd.client.core.reservations import Reservation, Subscription
from raftd.lab.sim.checks.records import require
from raftd.lab.sim.clients.session import SimSession
from raftd.lab.sim.environment.process import Process
from raftd.lab.sim.environment.scheduler import US
from raftd.lab.sim.lasting.plan import SMALL_JOB_BYTES
from raftd.lab.sim.simulation import Simulation
from raftd.protocol.schema import operations
from raftd.protocol.schema import replies as r
from raftd.protocol.wire import client as w
from raftd.server.node.monitoring.members import describe_members

_HOST = "node"
#: The time for which a search waits for a node that does not reply, as in `client/drivers`.
_SEARCH_TIMEOUT_US = 5 * US
#: A job is touched after a third of this time. The rest exceeds the time to leave a node.
_TTR_MS = 24_000
_TUBE = "jobs"
_PREFETCH = 3


class ChoosingClient(SimSession):
    """A client that starts at `node`. The port of an address is the id of its node."""

    def __init__(self, sim: Simulation, node: int) -> None:
        super().__init__(sim, len(sim.sessions), 1, [], [(_HOST, port) for port in sim.nodes])
        sim.sessions.append(self)
        self._sim = sim
        self.started_s = self._now_s
        #: The number of times that the client has left a node, or was disconnected by it.
        self.departures = 0
        #: The start times of the requests that have no reply yet, by their descriptions.
        self.waiting_since_s: dict[str, float] = {}
        self.core.silence_ms = 0  # without a limit, a session has the least time to return
        self.core.nodes.current = Target(_HOST, node)
        self.core.leader_watch.start_search = self._search

    def _dial(self) -> Process | None:
        """Return the chosen process, or None if it is dead or refuses sessions.

        The kernel accepts connections for a suspended process.
        """
        node = self.core.nodes.current.port
        self._sim.record_event("session dials", self._number, node, detail=self.core.last_error)
        self.core.connecting(self._now_s)
        process = self._sim.running.get(node)
        if process is None or (process.node.is_lagging and not process.stopped):
            self.core.lost(self._now_s, "connection refused")
            return None
        return process

    def connection_lost(self) -> None:
        self.departures += self.core.is_attached
        super().connection_lost()

    def reply_received(self, connection: Any, answer: w.Answer | w.AttachedHello) -> None:
        departures = self.departures
        super().reply_received(connection, answer)
        # A hello that timed out during an election can be applied after the client's next hello.
        if isinstance(answer, w.Answer) and isinstance(answer.reply, r.TakenOver):
            self.departures = departures

    def _search(self, search: LeaderSearch, first: int = 0) -> None:
        for position, target in enumerate(search.targets[first:], first):
            process = self._sim.running.get(target.port)
            if process is not None and process.stopped:
                self._sim.scheduler.after(_SEARCH_TIMEOUT_US, self._search, search, position + 1)
                return
            if process is not None and describe_members(process.node).leader:
                search.found = target
                break
        search.is_running = False

    def put(self, size_bytes: int, tube: str = _TUBE) -> None:
        body = self._make_body(0).ljust(size_bytes, b".")
        operation = operations.Put(tube, [operations.NewJob(0, 0, _TTR_MS, body)])
        done = self._start_request(f"put {self._puts}", r.InsertedMany)
        self.core.submit(operation, self._now_s, inf, done)
        self._flush()

    def _start_request(self, name: str, expected: type) -> partial[None]:
        name = f"{name} of session {self._number}"
        self.waiting_since_s[name] = self._now_s
        return partial(self._request_ended, name, expected)

    def _request_ended(self, name: str, expected: type, result: object) -> None:
        require(isinstance(result, expected), "I66", f"{name} failed: {result!r}")
        del self.waiting_since_s[name]


class ChoosingWorker(ChoosingClient):
    """A worker that holds a long job. If it `is_busy`, it also deletes the producers' jobs."""

    def __init__(self, sim: Simulation, node: int, is_busy: bool) -> None:
        super().__init__(sim, node)
        self.long_job: Reservation | None = None
        self._own_tube = f"long{node}"
        self.put(SMALL_JOB_BYTES, self._own_tube)
        tubes = [self._own_tube, _TUBE] if is_busy else [self._own_tube]
        self._stream = Subscription(tubes, _PREFETCH, self._job_arrived)
        self.core.subscribe(self._stream, self._now_s)

    def _job_arrived(self) -> None:
        self._sim.scheduler.after(0, self._work)

    def _work(self) -> None:
        while (reservation := self.core.take(self._stream, self._now_s)) is not None:
            require(reservation.job.reserves == 1, "I67", f"job {reservation.job.id} ran twice")
            if reservation.job.tube == self._own_tube:
                self.long_job = reservation
            else:
                self._delete(reservation)
        self._flush()

    def finish_long_job(self) -> None:
        assert self.long_job is not None
        require(not self.long_job.lost, "I67", f"session {self._number} lost its reservation")
        self._delete(self.long_job)
        self._flush()

    def _delete(self, reservation: Reservation) -> None:
        done = self._start_request(f"delete of job {reservation.job.id}", r.UnchangedJobs)
        self.core.finish(reservation, operations.Delete([reservation.key]), self._now_s, inf, done)
