"""The bounds that hold while one fault lasts (I66 to I70)."""

from collections.abc import Sequence

from raftd.lab.sim.checks.records import require
from raftd.lab.sim.lasting.clients import ChoosingClient
from raftd.lab.sim.lasting.plan import OF_ALL_NODES, SLOW_LINKS
from raftd.lab.sim.plan import LastingFault
from raftd.lab.sim.simulation import Simulation

#: A client leaves a node within ten seconds. It then needs another connection, and a commit.
_MAX_REPLY_S = 12.0
#: Once the clients have had that time, only a node that keeps up has any.
_MAX_SETTLED_REPLY_S = 4.0
#: A new client tries each node for this long before it concludes that all nodes are slow.
_ATTEMPT_S = 2.0
#: A leader whose links have this rate stays (R40), so requests wait behind the jobs on them.
_MIN_LINK_BYTES_PER_S = 250_000
#: A leader that the fault has hit is replaced once. Each split vote takes another term.
_MAX_TERMS = 3
#: A change of the leader or a move of a client repeats only the requests that were in flight.
_MAX_LOG_GROWTH = 1.5


class LastingFaultCheck:
    """The bounds for a fault that begins now, and has no effect for `latent_s`.

    The clients put `submitted_bytes` in total.
    """

    def __init__(
        self,
        sim: Simulation,
        fault: LastingFault,
        clients: Sequence[ChoosingClient],
        submitted_bytes: int,
        latent_s: float,
    ) -> None:
        self._sim = sim
        self._fault = fault
        self._clients = clients
        self._submitted_bytes = submitted_bytes
        self._began_s = sim.scheduler.seconds()
        self._settled_s = self._began_s + latent_s + _MAX_REPLY_S
        self._first_term = self._term

    @property
    def _term(self) -> int:
        return max(process.node.raft.term for process in self._sim.running.values())

    def check(self) -> None:
        """Check all bounds, the causes before their effects. Raises Violation."""
        self._check_elections()
        self._check_log_growth()
        for number, client in enumerate(self._clients):
            require(
                self._fault.kind not in OF_ALL_NODES or not client.departures,
                "I70",
                f"session {number} left its node, although all nodes are slow",
            )
            require(not client.core.ended_sessions, "I67", f"session {number} expired")
            self._check_replies(client)

    def _check_elections(self) -> None:
        terms = self._term - self._first_term
        max_terms = _MAX_TERMS if self._fault.hits_leader else 0
        require(terms <= max_terms, "I68", f"the fault has caused {terms} elections")

    def _check_log_growth(self) -> None:
        size_bytes = sum(len(entry.data) for entry in self._sim.checks.committed)
        require(
            size_bytes <= _MAX_LOG_GROWTH * self._submitted_bytes,
            "I69",
            f"the log grew by {size_bytes} bytes for {self._submitted_bytes} bytes of jobs",
        )

    def _check_replies(self, client: ChoosingClient) -> None:
        now_s = self._sim.scheduler.seconds()
        for name, since_s in client.waiting_since_s.items():
            max_s = self._find_max_reply_s(client, since_s)
            require(now_s - since_s <= max_s, "I66", f"{name} has no reply after {max_s:g} s")

    def _find_max_reply_s(self, client: ChoosingClient, since_s: float) -> float:
        fault = self._fault
        is_tolerated = fault.kind == SLOW_LINKS and fault.bytes_per_s >= _MIN_LINK_BYTES_PER_S
        if is_tolerated and fault.hits_leader:
            return _MAX_REPLY_S + self._submitted_bytes / fault.bytes_per_s
        if fault.kind in OF_ALL_NODES:
            is_new = client.started_s > self._began_s
            return _MAX_REPLY_S + is_new * _ATTEMPT_S * len(self._sim.nodes)
        return _MAX_SETTLED_REPLY_S if since_s > self._settled_s else _MAX_REPLY_S
