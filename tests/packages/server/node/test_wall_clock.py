"""A node reports the difference between its wall clock and the leader's, which schedules follow."""

from raftd.common.limits import MAX_CLOCK_SKEW_MS
from raftd.lab.sim.cluster import SimCluster
from raftd.protocol.wire.peer import ClockReply, ClockRequest
from raftd.server.node.wall_clock import CLOCK_REPLY_TIMEOUT_MS


class Clocks(SimCluster):
    """Two nodes with different wall clocks, and their log messages."""

    def __init__(self) -> None:
        self.ahead_ms = {1: 0, 2: 0}
        self.results: list[str] = []
        super().__init__(2, log=self.results.append)

    def wall_s(self, node: int) -> float:
        return super().wall_s(node) + self.ahead_ms[node] / 1000

    def begin(self) -> int:
        """Start the nodes. Return the follower."""
        self.start()
        assert self.run(
            5_000,
            lambda: (
                self.leader != 0
                and all(process.node.raft.leader for process in self.processes.values())
            ),
        )
        return 3 - self.leader

    def compare(self, node: int, ms: float = 100) -> int | None:
        self[node].compare_clocks()
        self.run(ms)
        return self[node].wall_clock.ahead_ms

    def notes(self) -> list[str]:
        """Return the new log messages about wall clocks."""
        notes = [line.partition("this node's ")[2] for line in self.results if "wall clock" in line]
        self.results.clear()
        return notes


def test_clock_difference_and_its_end_are_logged_once():
    clocks = Clocks()
    node = clocks.begin()
    assert abs(clocks.compare(node)) < 50
    assert clocks.notes() == []
    clocks.ahead_ms[node] = 2_500
    assert abs(clocks.compare(node) - 2_500) < 50
    clocks.compare(node)
    advice = (
        f"that of node {clocks.leader}, the leader. "
        "Schedules follow the leader's clock: check the time synchronization (NTP)"
    )
    assert clocks.notes() == [f"wall clock is 2.5 s ahead of {advice}"]
    # Changes close to the limit are not logged.
    clocks.ahead_ms[node] = MAX_CLOCK_SKEW_MS - 100
    clocks.compare(node)
    clocks.ahead_ms[node] = MAX_CLOCK_SKEW_MS + 100
    clocks.compare(node)
    assert clocks.notes() == []
    clocks.ahead_ms[node] = 0
    clocks.compare(node)
    assert clocks.notes() == [f"wall clock is back in sync with node {clocks.leader}, the leader"]
    clocks.ahead_ms[node] = -60_000
    clocks.compare(node)
    assert clocks.notes() == [f"wall clock is 60.0 s behind {advice}"]


def test_leader_has_no_clock_difference():
    clocks = Clocks()
    clocks.begin()
    clocks.ahead_ms[clocks.leader] = 5_000
    assert clocks.compare(clocks.leader) == 0
    assert clocks.notes() == []


def test_slow_reply_is_ignored():
    clocks = Clocks()
    node = clocks.begin()
    waiting = []

    def hold(sender: int, to: int, message: object) -> int:
        if not isinstance(message, ClockRequest):
            return 1
        waiting.append(message)
        return 0

    clocks.network.count_copies = hold
    assert clocks.compare(node) is None
    clocks.run(CLOCK_REPLY_TIMEOUT_MS)
    (question,) = waiting
    clocks[node].receive(clocks.leader, ClockReply(question.asked_ms, 0))
    assert clocks[node].wall_clock.ahead_ms is None


def test_only_reply_of_leader_to_last_request_counts():
    clocks = Clocks()
    node = clocks.begin()
    clocks.network.count_copies = lambda sender, to, message: (
        0 if isinstance(message, ClockRequest) else 1
    )
    assert clocks.compare(node, 0) is None
    asked_ms = clocks[node].raft.now_ms
    clocks[node].receive(node, ClockReply(asked_ms, 0))
    clocks[node].receive(clocks.leader, ClockReply(asked_ms - 1, 0))
    assert clocks[node].wall_clock.ahead_ms is None
    clocks[node].receive(clocks.leader, ClockReply(asked_ms, clocks[node].raft.wall_ms))
    assert clocks[node].wall_clock.ahead_ms == 0
    clocks[node].receive(clocks.leader, ClockReply(asked_ms, 0))  # a second reply
    assert clocks[node].wall_clock.ahead_ms == 0


def test_clock_difference_is_reset_after_leader_change():
    clocks = Clocks()
    node = clocks.begin()
    clocks.ahead_ms[node] = 3_000
    assert clocks.compare(node) is not None
    clocks.crash(clocks.leader)
    assert clocks.run(5_000, lambda: clocks[node].raft.leader == 0)
    assert clocks.compare(node) is None
