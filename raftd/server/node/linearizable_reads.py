"""Linearizable reads.

All waiting reads share one ReadIndex request. They run when this node has applied the index that
the leader returns. A channel runs one read at a time, so pipelined reads would each take a round.
But a round serves every read that arrived before it began (R21), so these reads need no other.
"""

from functools import partial
from heapq import heappop, heappush
from itertools import count
from typing import NamedTuple

from raftd.raft.ready import ReadState
from raftd.server.jobs.machine import StateMachine
from raftd.server.node.bodies.held_replies import HeldReplies
from raftd.server.node.environment import generate_request_numbers
from raftd.server.node.gateway.ordered_channel import Read
from raftd.server.node.state import NodeState


class _Round(NamedTuple):
    reads: list[Read]
    requested_ms: int
    #: The value of `Gateway.read_rounds` that includes this round. It never wraps around.
    serial: int


class Reads:
    """Linearizable reads on `node`.

    An unanswered request is retried after two election timeouts.
    """

    def __init__(self, node: NodeState, held_replies: HeldReplies) -> None:
        self._raft = node.raft
        self._gateway = node.gateway
        self._timeout_ms = 2 * node.config.election_timeout_ms
        self._budget = node.budgets.reads
        self._held_replies = held_replies
        self._wake = node.wake
        #: Pending ReadIndex requests, by number.
        self._rounds: dict[int, _Round] = {}
        #: Heap of (index, order, log time, reads) for confirmed requests.
        self.confirmed_rounds: list[tuple[int, int, int, list[Read]]] = []
        self._order = count()
        self._numbers = generate_request_numbers(node.raft.incarnation)
        #: The confirmed round that began last. Its `context` is its serial number.
        self._latest = ReadState(0, 0, 0)

    @property
    def pending(self) -> int:
        """The number of requests awaiting a reply or waiting for their index to be applied."""
        return len(self._rounds) + len(self.confirmed_rounds)

    def start_round(self, now_ms: int) -> None:
        """Request a read index from the leader for the waiting reads that need one."""
        gateway = self._gateway
        for read in list(gateway.reads.values()):
            self._share_latest(read)
        if gateway.reads:
            number = next(self._numbers)
            gateway.read_rounds += 1
            self._rounds[number] = _Round(list(gateway.reads.values()), now_ms, gateway.read_rounds)
            gateway.reads.clear()
            self._raft.read_index(number)

    def _share_latest(self, read: Read) -> None:
        """Confirm a waiting read if it arrived before the latest confirmed round began."""
        if read.earlier_rounds < self._latest.context:
            del self._gateway.reads[read.session]
            self._schedule([read], self._latest)

    def _schedule(self, reads: list[Read], state: ReadState) -> None:
        heappush(self.confirmed_rounds, (state.index, next(self._order), state.clock_ms, reads))

    def tick(self, now_ms: int) -> None:
        """Repeat timed-out requests. They keep their numbers, so that a slow reply still counts."""
        for number, round_ in list(self._rounds.items()):
            if now_ms - round_.requested_ms <= self._timeout_ms:
                continue
            sessions = self._gateway.sessions
            if self._raft.leader and any(read.session.number in sessions for read in round_.reads):
                self._rounds[number] = _Round(round_.reads, now_ms, round_.serial)
                self._raft.read_index(number)
            else:
                self._gateway.await_read_index(self._rounds.pop(number).reads)

    def leader_changed(self) -> None:
        """Retry all requests, because the previous leader will not reply."""
        for round_ in self._rounds.values():
            self._gateway.await_read_index(round_.reads)
        self._rounds.clear()

    def confirmed(self, state: ReadState) -> None:
        """Process a read index. The reads run when entry `state.index` has been applied."""
        round_ = self._rounds.pop(state.context, None)
        if round_ is not None:
            self._schedule(round_.reads, state)
            if round_.serial > self._latest.context:
                self._latest = ReadState(round_.serial, state.index, state.clock_ms)

    def run(self, machine: StateMachine, is_open: bool) -> None:
        """Run the reads whose index has been applied, within this iteration's budget.

        `is_open` indicates whether `machine` contains this process's sessions.
        """
        while self.confirmed_rounds and self.confirmed_rounds[0][0] <= machine.applied_index:
            index, order, clock_ms, reads = heappop(self.confirmed_rounds)
            now_ms = max(clock_ms, machine.now_ms)
            at_index = max(index, machine.applied_index)
            for position, read in enumerate(reads):
                # The next iteration runs the rest, with the same or a newer state.
                if self._budget.remaining <= 0:
                    heappush(self.confirmed_rounds, (index, order, clock_ms, reads[position:]))
                    self._wake()
                    return
                result = read.query(
                    machine, now_ms, self._raft.node, read.session.number if is_open else 0
                )
                self._budget.spend(read.count_units(machine, result))
                send = partial(read.session.read_completed, read, index=at_index)
                self._held_replies.deliver(read.session, result, send)
                if (following := self._gateway.reads.get(read.session)) is not None:
                    self._share_latest(following)
