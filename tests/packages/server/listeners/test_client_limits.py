"""Limits of client connections and of the time that clients use in a loop iteration."""

import resource

from twisted.trial.unittest import SynchronousTestCase

from raftd.common.limits import MAX_DESCRIPTORS
from raftd.server.listeners import client_limits
from raftd.server.listeners.client_limits import (
    CLIENT_BUDGET_MS,
    MIN_CLIENTS,
    RESERVED_DESCRIPTORS,
    ConnectionLimiter,
)
from tests.packages.server.listeners.harness import BusyClient, IterationClock


class ConnectionLimiterTests(SynchronousTestCase):
    def setUp(self) -> None:
        self.clock = IterationClock()
        self.limiter = ConnectionLimiter(self.clock, 3)
        self.log: list[str] = []

    def create_client(self, name: str, requests: int, cost_ms: float) -> BusyClient:
        return BusyClient(name, self.clock, self.limiter, requests, cost_ms, self.log)

    def test_connections_above_limit_are_refused(self) -> None:
        self.assertEqual([self.limiter.admit() for _ in range(5)], [True, True, True, False, False])
        self.limiter.release()
        self.assertEqual([self.limiter.admit(), self.limiter.admit()], [True, False])

    def test_remote_address_gets_up_to_half_of_connections(self) -> None:
        limiter = ConnectionLimiter(self.clock, 6)
        self.assertEqual([limiter.admit("10.0.0.1") for _ in range(4)], [True, True, True, False])
        self.assertEqual([limiter.admit("10.0.0.2"), limiter.admit("127.0.0.1")], [True, True])
        limiter.release("10.0.0.1")
        self.assertEqual([limiter.admit("10.0.0.1"), limiter.admit("10.0.0.1")], [True, False])
        local = ConnectionLimiter(self.clock, 6)
        self.assertEqual([local.admit("127.0.0.1") for _ in range(7)], [True] * 6 + [False])

    def test_clients_share_time_of_loop_iteration(self) -> None:
        for name in "abc":
            self.create_client(name, 10, CLIENT_BUDGET_MS / 5).resume()
        self.assertEqual(self.log, ["a"] * 5)

    def test_waiting_clients_resume_in_order(self) -> None:
        for name in "abc":
            self.create_client(name, 10, CLIENT_BUDGET_MS / 5).resume()
        iterations = []
        for _ in range(5):
            self.log.clear()
            self.clock.next_iteration()
            iterations.append("".join(self.log))
        self.assertEqual(iterations, ["aaaaa", "bbbbb", "ccccc", "bbbbb", "ccccc"])

    def test_each_loop_iteration_handles_at_least_one_request(self) -> None:
        self.create_client("a", 3, 10 * CLIENT_BUDGET_MS).resume()
        self.assertEqual(self.log, ["a"])
        self.clock.next_iteration()
        self.clock.next_iteration()
        self.assertEqual(self.log, ["a", "a", "a"])

    def test_lost_connection_is_not_resumed(self) -> None:
        first, second = self.create_client("a", 1, 0), self.create_client("b", 1, 0)
        self.limiter.wait(first)
        self.limiter.wait(second)
        self.limiter.forget(first)
        self.clock.next_iteration()
        self.assertEqual(self.log, ["b"])

    def test_next_loop_iteration_has_new_time_budget(self) -> None:
        self.assertTrue(self.limiter.has_time_budget(self.clock.seconds()))
        self.clock.now_s += CLIENT_BUDGET_MS / 1000
        self.assertFalse(self.limiter.has_time_budget(self.clock.seconds()))
        self.clock.next_iteration()
        self.assertTrue(self.limiter.has_time_budget(self.clock.seconds()))
        self.clock.next_iteration()
        self.assertEqual(self.clock.calls, [])


class DescriptorLimitTests(SynchronousTestCase):
    def find_limit(self, soft: int, hard: int) -> int:
        """Return the maximum number of client connections for these limits, and store new limits in
        `raised`."""
        self.raised: list[tuple[int, int]] = []
        self.patch(resource, "getrlimit", lambda which: (soft, hard))
        self.patch(resource, "setrlimit", lambda which, both: self.raised.append(both))
        return client_limits.max_client_connections()

    def test_descriptor_limit_is_raised_to_hard_limit(self) -> None:
        self.assertEqual(self.find_limit(1_024, 4_096), 4_096 - RESERVED_DESCRIPTORS)
        self.assertEqual(self.raised, [(4_096, 4_096)])

    def test_descriptor_limit_has_maximum(self) -> None:
        unlimited = resource.RLIM_INFINITY
        for soft, hard in ((1_024, unlimited), (1_024, 1 << 30)):
            self.assertEqual(self.find_limit(soft, hard), MAX_DESCRIPTORS - RESERVED_DESCRIPTORS)
            self.assertEqual(self.raised, [(MAX_DESCRIPTORS, hard)])
        self.assertEqual(
            self.find_limit(unlimited, unlimited), MAX_DESCRIPTORS - RESERVED_DESCRIPTORS
        )
        self.assertEqual(self.raised, [])

    def test_minimum_number_of_clients_is_admitted(self) -> None:
        self.assertEqual(self.find_limit(64, 64), MIN_CLIENTS)
