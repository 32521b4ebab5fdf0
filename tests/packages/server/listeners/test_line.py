"""The line listener: commands and expected replies, on a single node and on a follower of three."""

import itertools

from twisted.trial.unittest import SynchronousTestCase

from raftd.common.limits import LIMITS, MAX_JOB_BYTES_CEILING
from raftd.protocol.schema.commands import SetPolicies, Settings
from raftd.protocol.schema.policy import Policy, PolicyChange
from raftd.protocol.schema.replies import PoliciesSet
from raftd.server.jobs.work_budget import (
    COSTS,
    LINE_UNITS,
    READ_ITEM_UNITS,
    READ_UNITS,
    LoopBudgets,
)
from raftd.server.listeners import reply_budget
from raftd.server.listeners.connection import MAX_PENDING_REQUESTS
from tests.packages.server.listeners.harness import Listener, Listeners


class LineListenerTests(SynchronousTestCase):
    nodes = 1

    def setUp(self) -> None:
        self.listeners = Listeners(self.nodes)
        self.node = self.listeners.cluster.config.voters[-1]
        self.listener = self.listeners.line(self.node)

    def expect(self, *exchange: bytes, listener: Listener | None = None) -> None:
        """Send data and compare the reply, for each pair of arguments."""
        for sent, expected in zip(exchange[::2], exchange[1::2], strict=True):
            self.assertEqual((listener or self.listener).send(sent), expected)

    def test_put_into_full_tube_is_rejected(self) -> None:
        self.set_policy(Policy(max_jobs=1))
        self.expect(
            b"put 10 0 60 5\r\nhello\r\n",
            b"INSERTED 1\r\n",
            b"put 10 0 60 5\r\nworld\r\n",
            b"OUT_OF_MEMORY\r\n",
            b"delete 1\r\n",
            b"DELETED\r\n",
            b"put 10 0 60 5\r\nworld\r\n",
            b"INSERTED 2\r\n",
        )

    def test_similar_pipelined_puts_are_one_command(self) -> None:
        histogram = self.listeners.cluster[self.node].gateway.batch_commands
        self.listeners.cluster.run(300)
        before = histogram.sum
        similar = b"put 10 0 60 1\r\na\r\nput 10 0 60 0\r\n\r\nput 10 0 60 4\r\nb\r\nc\r\n"
        self.expect(
            similar + b"put 1 0 60 1\r\nd\r\n" + similar,
            b"".join(b"INSERTED %d\r\n" % id for id in range(1, 8)),
        )
        self.assertEqual(histogram.sum - before, 3)
        self.expect(b"peek 7\r\nreserve\r\n", b"FOUND 7 4\r\nb\r\nc\r\nRESERVED 4 1\r\nd\r\n")
        self.assertIn(b"cmd-put: 7\n", self.listener.send(b"stats\r\n"))

    def test_each_job_of_a_bulk_put_has_its_own_reply(self) -> None:
        self.set_policy(Policy(max_bytes=3))
        puts = [b"put 0 0 60 %d\r\n%b\r\n" % (size, bytes(size)) for size in (1, 3, 2, 1)]
        self.expect(
            b"".join(puts) + b"put 0 0 60 1\r\nabc" + b"list-tube-used\r\n",
            b"INSERTED 1\r\nOUT_OF_MEMORY\r\nINSERTED 2\r\nOUT_OF_MEMORY\r\n"
            b"EXPECTED_CRLF\r\nUSING default\r\n",
        )
        self.listeners.cluster[self.node].gateway.pending_bytes += LIMITS.gateway_bytes
        self.expect(puts[0] * 3, b"OUT_OF_MEMORY\r\n" * 3)

    def test_job_without_attempts_left_is_buried_until_kicked(self) -> None:
        self.set_policy(Policy(max_attempts=1))
        self.expect(
            b"put 10 0 1 5\r\nhello\r\n",
            b"INSERTED 1\r\n",
            b"reserve\r\n",
            b"RESERVED 1 5\r\nhello\r\n",
        )
        self.listeners.cluster.run(1_500)
        self.expect(
            b"reserve-with-timeout 0\r\n",
            b"TIMED_OUT\r\n",
            b"peek-buried\r\n",
            b"FOUND 1 5\r\nhello\r\n",
            b"kick 1\r\n",
            b"KICKED 1\r\n",
            b"reserve\r\n",
            b"RESERVED 1 5\r\nhello\r\n",
            b"release 1 10 0\r\n",
            b"RELEASED\r\n",
            b"peek-ready\r\n",
            b"FOUND 1 5\r\nhello\r\n",
        )

    def set_policy(self, policy: Policy) -> None:
        """Set the policy of the default tube through another session."""
        cluster = self.listeners.cluster
        session = cluster[self.node].open_session(lambda: None)
        replies: list[object] = []
        session.submit(
            SetPolicies(session.number, [PolicyChange("default", policy)]),
            lambda reply, index: replies.append(reply),
        )
        cluster[self.node].wake()
        assert cluster.run(10_000, lambda: bool(replies))
        self.assertEqual(replies, [PoliciesSet(1)])

    def test_put_reserve_delete(self) -> None:
        self.expect(
            b"put 10 0 60 5\r\nhello\r\n",
            b"INSERTED 1\r\n",
            b"reserve\r\n",
            b"RESERVED 1 5\r\nhello\r\n",
            b"delete 1\r\n",
            b"DELETED\r\n",
            b"delete 1\r\n",
            b"NOT_FOUND\r\n",
        )

    def test_use_watch_and_ignore(self) -> None:
        self.expect(
            b"use jobs\r\n",
            b"USING jobs\r\n",
            b"put 0 0 1 1\r\na\r\n",
            b"INSERTED 1\r\n",
            b"reserve-with-timeout 0\r\n",
            b"TIMED_OUT\r\n",
            b"watch jobs\r\n",
            b"WATCHING 2\r\n",
            b"ignore default\r\n",
            b"WATCHING 1\r\n",
            b"ignore jobs\r\n",
            b"NOT_IGNORED\r\n",
            b"reserve\r\n",
            b"RESERVED 1 1\r\na\r\n",
        )

    def test_replies_keep_order_of_pipelined_commands(self) -> None:
        self.expect(
            b"put 0 0 9 1\r\na\r\nnonsense\r\nput 0 0 9 1\r\nb\r\nuse \r\nreserve\r\n"
            b"reserve-with-timeout 0\r\ndelete 1\r\ndelete 7\r\n",
            b"INSERTED 1\r\nUNKNOWN_COMMAND\r\nINSERTED 2\r\nBAD_FORMAT\r\nRESERVED 1 1\r\na\r\n"
            b"RESERVED 2 1\r\nb\r\nDELETED\r\nNOT_FOUND\r\n",
        )

    def test_waiting_reserve_delays_later_commands(self) -> None:
        self.expect(b"reserve\r\nuse t\r\nstats\r\nbad\r\n", b"")
        producer = self.listeners.line(1)
        self.expect(b"put 0 0 9 1\r\na\r\n", b"INSERTED 1\r\n", listener=producer)
        reply = self.listener.wait(30)
        self.assertTrue(reply.startswith(b"RESERVED 1 1\r\na\r\nUSING t\r\nOK "))
        self.assertTrue(reply.endswith(b"\r\nUNKNOWN_COMMAND\r\n"))

    def test_reserve_times_out_on_time(self) -> None:
        self.assertEqual(self.listener.send(b"reserve-with-timeout 1\r\n", ms=985), b"")
        self.assertEqual(self.listener.wait(60), b"TIMED_OUT\r\n")

    def test_delayed_job_becomes_ready_on_time(self) -> None:
        self.expect(b"put 0 1 9 1\r\na\r\n", b"INSERTED 1\r\n")
        self.assertEqual(self.listener.send(b"reserve\r\n", ms=940), b"")
        self.assertEqual(self.listener.wait(60), b"RESERVED 1 1\r\na\r\n")

    def test_waiting_reserve_warns_of_deadline_of_reserved_job(self) -> None:
        self.expect(b"put 0 0 2 1\r\na\r\nreserve\r\n", b"INSERTED 1\r\nRESERVED 1 1\r\na\r\n")
        self.assertEqual(self.listener.send(b"reserve\r\n", ms=900), b"")
        self.assertEqual(self.listener.wait(150), b"DEADLINE_SOON\r\n")

    def test_closed_connection_releases_its_jobs_immediately(self) -> None:
        self.expect(b"put 0 0 99 1\r\na\r\nreserve\r\n", b"INSERTED 1\r\nRESERVED 1 1\r\na\r\n")
        waiter = self.listeners.line(1)
        self.expect(b"reserve\r\n", b"", listener=waiter)
        self.listener.hang_up()
        self.assertEqual(waiter.wait(30), b"RESERVED 1 1\r\na\r\n")

    def test_quit_closes_connection_after_earlier_commands(self) -> None:
        self.expect(b"put 0 0 9 1\r\na\r\nquit\r\nput 0 0 9 1\r\nb\r\n", b"INSERTED 1\r\n")
        self.assertTrue(self.listener.is_closed)
        self.assertEqual(len(self.listeners.cluster[1].machine.jobs), 1)

    def test_data_after_quit_is_discarded(self) -> None:
        self.listener.send(b"reserve\r\nquit\r\n")
        for _ in range(20):
            self.listener.send(bytes(50_000), ms=0)
        self.assertEqual(self.listener.protocol._parser._buffer.size, 0)
        self.assertEqual(self.listener.transport.producerState, "paused")

    def test_too_large_body_is_discarded(self) -> None:
        body = b"x" * 65_536
        self.expect(
            b"put 0 0 9 65536\r\n" + body + b"\r\nput 0 0 9 1\r\na\r\n",
            b"JOB_TOO_BIG\r\nINSERTED 1\r\n",
        )

    def test_commands_can_arrive_byte_by_byte(self) -> None:
        out = b""
        for byte in b"put 0 0 9 5\r\nhello\r\nreserve\r\ndelete 1\r\n":
            out += self.listener.send(bytes([byte]), ms=0)
        self.assertEqual(
            out + self.listener.wait(60), b"INSERTED 1\r\nRESERVED 1 5\r\nhello\r\nDELETED\r\n"
        )

    def test_stats_start_with_keys_of_beanstalkd_in_its_order(self) -> None:
        self.expect(
            b"put 0 0 9 1\r\na\r\nput 0 0 9 99999\r\n" + b"x" * 99_999 + b"\r\n",
            b"INSERTED 1\r\nJOB_TOO_BIG\r\n",
        )
        self.listener.send(b"reserve-with-timeout 0\r\n")
        text = self.listener.send(b"stats\r\n").decode()
        head, _, body = text.partition("\r\n")
        self.assertEqual(head, f"OK {len(body) - 2}")
        lines = body.strip().split("\n")
        self.assertEqual(lines[0], "---")
        pairs = dict(line.split(": ", 1) for line in lines[1:])
        keys = list(pairs)
        self.assertEqual(
            keys[:6],
            [
                *(
                    f"current-jobs-{state}"
                    for state in ("urgent", "ready", "reserved", "delayed", "buried")
                ),
                "cmd-put",
            ],
        )
        self.assertEqual(
            keys[-7:], ["node", "role", "term", "leader", "commit-index", "applied-index", "nodes"]
        )
        self.assertEqual(len(keys), 58)
        self.assertEqual(pairs["cmd-put"], "2")
        self.assertEqual(pairs["current-producers"], "1")
        self.assertEqual(pairs["current-workers"], "1")
        self.assertEqual(pairs["current-jobs-reserved"], "1")
        self.assertEqual(pairs["total-jobs"], "1")
        self.assertEqual(pairs["nodes"], str(self.nodes))

    def test_commands_work_after_invalid_input(self) -> None:
        for data in (
            b"\0\0\0\r\n",
            b"\xff" * 1000 + b"\r\n",
            b"put x\r\n",
            b"\r\n\r\n",
            b"GET / HTTP/1.1\r\n\r\n",
            b"delete " + b"9" * 99 + b"\r\n",
        ):
            self.listener.send(data)
        self.expect(b"use ok\r\n", b"USING ok\r\n")
        self.assertEqual(self.flushLoggedErrors(), [])

    def test_reading_pauses_at_limit_of_commands_in_flight(self) -> None:
        self.listener.protocol.dataReceived(b"put 0 0 9 1\r\na\r\n" * (3 * MAX_PENDING_REQUESTS))
        self.assertEqual(self.listener.transport.producerState, "paused")
        out = self.listener.wait(200)
        self.assertEqual(out.count(b"INSERTED"), 3 * MAX_PENDING_REQUESTS)
        self.assertEqual(self.listener.transport.producerState, "producing")

    def test_many_cheap_commands_take_several_loop_iterations(self) -> None:
        count = 20 * MAX_PENDING_REQUESTS
        self.listener.protocol.dataReceived(b"x\r\n" * count)
        self.assertEqual(self.listener.transport.producerState, "paused")
        self.assertEqual(self.listener.wait(100).count(b"UNKNOWN_COMMAND"), count)
        self.assertEqual(self.listener.transport.producerState, "producing")

    def test_client_that_does_not_read_replies_is_disconnected(self) -> None:
        self.listener.protocol.pauseProducing()  # the send buffer of the socket is full
        self.assertEqual(self.listener.send(b"put 0 0 9 1\r\na\r\n"), b"")
        self.assertEqual(self.listener.transport.producerState, "paused")
        self.listener.protocol.resumeProducing()
        self.assertEqual(self.listener.wait(30), b"INSERTED 1\r\n")
        self.patch(
            reply_budget,
            "buffered",  # the size includes the byte that is sent below
            lambda transport: LIMITS.unsent_bytes + self.listener.protocol.node.max_job_size + 2,
        )
        self.listener.protocol.pauseProducing()
        self.listener.protocol.send(b"x")
        self.listener.wait(10)
        self.assertTrue(self.listener.transport.aborted)

    def test_commands_wait_while_client_does_not_read_replies(self) -> None:
        self.assertEqual(self.listener.send(b"put 0 0 9 1\r\na\r\n"), b"INSERTED 1\r\n")
        self.listener.protocol.dataReceived(b"peek 1\r\n" * 10 + b"stats-job 7\r\nnonsense\r\n")
        self.listener.protocol.pauseProducing()
        before = self.listener.wait(200).count(b"FOUND 1 ")
        self.assertLess(before, 2)
        self.listener.protocol.resumeProducing()
        rest = self.listener.wait(200)
        self.assertEqual(before + rest.count(b"FOUND 1 "), 10)
        self.assertTrue(rest.endswith(b"NOT_FOUND\r\nUNKNOWN_COMMAND\r\n"))

    def test_number_of_delayed_replies_per_loop_iteration_is_limited(self) -> None:
        """Many connections can wait for the same job, each with pipelined commands."""
        listeners = [self.listeners.line(self.node) for _ in range(30)]
        for listener in listeners:
            listener.send(b"reserve-with-timeout 1\r\n" + b"nonsense\r\n" * 100, ms=1)
        totals: list[int] = []
        begin = LoopBudgets.begin

        def count_and_begin(budgets: LoopBudgets) -> None:
            totals.append(
                sum(listener.transport.value().count(b"UNKNOWN") for listener in listeners)
            )
            begin(budgets)

        self.patch(LoopBudgets, "begin", count_and_begin)
        self.listeners.cluster.run(1_500)
        self.assertLessEqual(
            max(after - before for before, after in itertools.pairwise(totals)),
            LIMITS.reply_units // LINE_UNITS + 1,
        )
        for listener in listeners:
            self.assertEqual(listener.wait(0), b"TIMED_OUT\r\n" + b"UNKNOWN_COMMAND\r\n" * 100)

    def test_number_of_long_lists_per_loop_iteration_is_limited(self) -> None:
        for tube in range(200):
            self.listener.send(b"watch tube%d\r\n" % tube, ms=1)
        self.listener.wait(200)
        listeners = [self.listeners.line(self.node) for _ in range(300)]
        for listener in listeners:
            listener.protocol.dataReceived(b"list-tubes\r\n")
        totals: list[int] = []
        begin = LoopBudgets.begin

        def count_and_begin(budgets: LoopBudgets) -> None:
            totals.append(sum(bool(listener.transport.value()) for listener in listeners))
            begin(budgets)

        self.patch(LoopBudgets, "begin", count_and_begin)
        self.listeners.cluster.run(500)
        self.assertEqual(totals[-1], 300)
        self.assertLessEqual(
            max(after - before for before, after in itertools.pairwise(totals)),
            LIMITS.reads_units // (READ_UNITS + 201 * READ_ITEM_UNITS) + 1,
        )

    def test_kick_is_limited_by_budget_and_replies_with_number_of_jobs(self) -> None:
        """A client repeats the kick until it moves no jobs."""
        self.listener.send((b"put 0 100 60 0\r\n\r\n") * 2_000, ms=5_000)
        moved = []
        while not moved or moved[-1]:
            reply = self.listener.send(b"kick 9999999\r\n")
            moved.append(int(reply.removeprefix(b"KICKED ")))
        self.assertEqual(sum(moved), 2_000)
        self.assertEqual(moved[0], (COSTS.entry - COSTS.commands) // COSTS.kick + 1)

    def test_half_closed_connection_without_progress_is_aborted(self) -> None:
        for node in self.listeners.cluster.config.voters:
            if node != self.node:
                self.listeners.cluster.crash(node)
        if self.nodes == 1:
            self.listeners.cluster.processes[self.node].worker.stalled = True
        self.listener.send(b"put 0 0 9 1\r\na\r\n", ms=100)
        self.listener.protocol.readConnectionLost()
        self.listener.wait(1_000 * LIMITS.no_progress_s - 1_000)
        self.assertFalse(self.listener.is_closed)
        self.listener.wait(2_000)
        self.assertTrue(self.listener.transport.aborted)

    def test_disconnect_while_reading_is_paused_ends_waiting_reserve(self) -> None:
        self.assertEqual(self.listener.send(b"reserve\r\nquit\r\n"), b"")
        self.listener.protocol.hung_up(False)
        self.assertEqual(self.listener.wait(50), b"TIMED_OUT\r\n")
        self.assertTrue(self.listener.is_closed)
        other = self.listeners.line(self.node)
        other.send(b"reserve\r\nquit\r\n")
        other.protocol.hung_up(True)
        self.assertTrue(other.transport.aborted)

    def test_job_passes_through_all_states(self) -> None:
        self.expect(
            b"put 5 0 60 1\r\na\r\n",
            b"INSERTED 1\r\n",
            b"peek 1\r\n",
            b"FOUND 1 1\r\na\r\n",
            b"peek-ready\r\n",
            b"FOUND 1 1\r\na\r\n",
            b"reserve-job 1\r\n",
            b"RESERVED 1 1\r\na\r\n",
            b"touch 1\r\n",
            b"TOUCHED\r\n",
            b"bury 1 3\r\n",
            b"BURIED\r\n",
            b"peek-buried\r\n",
            b"FOUND 1 1\r\na\r\n",
            b"kick 9\r\n",
            b"KICKED 1\r\n",
            b"reserve\r\n",
            b"RESERVED 1 1\r\na\r\n",
            b"release 1 4 100\r\n",
            b"RELEASED\r\n",
            b"peek-delayed\r\n",
            b"FOUND 1 1\r\na\r\n",
            b"kick-job 1\r\n",
            b"KICKED\r\n",
            b"pause-tube default 100\r\n",
            b"PAUSED\r\n",
            b"reserve-with-timeout 0\r\n",
            b"TIMED_OUT\r\n",
            b"delete 1\r\n",
            b"DELETED\r\n",
            b"peek 1\r\n",
            b"NOT_FOUND\r\n",
        )

    def test_tube_lists_are_in_order_of_insertion(self) -> None:
        self.expect(
            b"watch b\r\nwatch c\r\nwatch a\r\nignore b\r\n",
            b"WATCHING 2\r\nWATCHING 3\r\nWATCHING 4\r\nWATCHING 3\r\n",
            b"list-tubes-watched\r\n",
            b"OK 22\r\n---\n- default\n- c\n- a\n\r\n",
            b"list-tubes\r\n",
            b"OK 22\r\n---\n- default\n- c\n- a\n\r\n",
            b"list-tube-used\r\n",
            b"USING default\r\n",
        )

    def test_statistics_of_job_and_tube(self) -> None:
        self.listener.send(b"put 5 0 10 1\r\na\r\nreserve\r\n")
        job = self.listener.send(b"stats-job 1\r\n")
        for line in (
            b'tube: "default"',
            b"state: reserved",
            b"pri: 5",
            b"ttr: 10",
            b"time-left: 9",
            b"reserves: 1",
            b"file: 0",
        ):
            self.assertIn(b"\n" + line + b"\n", job)
        tube = self.listener.send(b"stats-tube default\r\n")
        for line in (
            b'name: "default"',
            b"current-jobs-reserved: 1",
            b"total-jobs: 1",
            b"current-using: 1",
            b"current-watching: 1",
        ):
            self.assertIn(b"\n" + line + b"\n", tube)

    def test_statistics_of_tube_count_own_connection(self) -> None:
        self.assertIn(
            b"\ncurrent-using: 1\ncurrent-watching: 1\n",
            self.listener.send(b"stats-tube default\r\n"),
        )

    def test_half_closed_connection_receives_all_replies(self) -> None:
        self.listener.protocol.dataReceived(
            b"put 0 0 9 1\r\na\r\nreserve\r\nreserve\r\nuse t\r\nreserve\r\nput 0 0 9 100\r\nhalf"
        )
        self.listener.protocol.readConnectionLost()
        self.assertEqual(
            self.listener.wait(100),
            b"INSERTED 1\r\nRESERVED 1 1\r\na\r\nTIMED_OUT\r\nUSING t\r\nTIMED_OUT\r\n",
        )
        self.assertTrue(self.listener.is_closed)

    def test_idle_half_closed_connection_is_closed_immediately(self) -> None:
        self.listener.protocol.readConnectionLost()
        self.assertTrue(self.listener.is_closed)

    def test_half_closed_connection_receives_all_replies_of_long_pipeline(self) -> None:
        self.listener.protocol.dataReceived(b"put 0 0 9 1\r\na\r\n" * (3 * MAX_PENDING_REQUESTS))
        self.listener.protocol.readConnectionLost()
        self.assertEqual(self.listener.wait(300).count(b"INSERTED"), 3 * MAX_PENDING_REQUESTS)
        self.assertTrue(self.listener.is_closed)

    def test_waiting_reserve_does_not_pause_reading(self) -> None:
        """The listener would not detect a disconnect, and the client would keep its jobs."""
        node = self.listeners.cluster[self.node]
        node.machine.settings = Settings(MAX_JOB_BYTES_CEILING, 5_000)
        self.expect(b"put 0 0 99 1\r\na\r\nreserve\r\n", b"INSERTED 1\r\nRESERVED 1 1\r\na\r\n")
        self.expect(b"reserve\r\n", b"")
        self.assertEqual(self.listener.transport.producerState, "producing")

    def test_reserve_ended_by_half_close_keeps_no_job(self) -> None:
        self.expect(b"reserve\r\n", b"")
        self.listener.protocol.readConnectionLost()
        other = self.listeners.line(1)
        other.send(b"put 0 0 99 1\r\na\r\n")
        self.assertEqual(self.listener.wait(50), b"TIMED_OUT\r\n")
        self.listener.hang_up()
        self.expect(b"reserve-with-timeout 1\r\n", b"RESERVED 1 1\r\na\r\n", listener=other)

    def test_draining_node_rejects_only_puts(self) -> None:
        self.listener.send(b"put 0 0 9 1\r\na\r\n")
        self.listeners.context[self.node].draining = True
        self.expect(
            b"put 0 0 9 1\r\nb\r\n",
            b"DRAINING\r\n",
            b"put 0 0 9 1\r\nbc\r\n",
            b"EXPECTED_CRLF\r\n",
            b"\r\nreserve\r\n",
            b"UNKNOWN_COMMAND\r\nRESERVED 1 1\r\na\r\n",
        )
        self.assertIn(b"\ndraining: true\n", self.listener.send(b"stats\r\n"))

    def test_connection_counters(self) -> None:
        context = self.listeners.context[self.node]
        self.listener.send(b"put 0 0 9 1\r\na\r\nreserve\r\n")
        self.assertEqual(
            (context.counters.connections, context.counters.producers, context.counters.workers),
            (1, 1, 1),
        )
        self.listener.hang_up()
        self.assertEqual(
            (
                context.counters.connections,
                context.counters.producers,
                context.counters.workers,
                context.counters.total_connections,
            ),
            (0, 0, 0, 1),
        )


class FollowerLineListenerTests(LineListenerTests):
    """The same tests on a follower."""

    nodes = 3

    def setUp(self) -> None:
        super().setUp()
        leader = self.listeners.cluster.leader
        self.node = next(node for node in self.listeners.cluster.config.voters if node != leader)
        self.listener.hang_up()
        self.listeners.context[self.node].counters.total_connections = 0
        for node in self.listeners.context:
            self.listeners.context[node] = type(self.listeners.context[node])()
        self.listener = self.listeners.line(self.node)

    def test_without_quorum_puts_wait_and_stats_reply(self) -> None:
        cluster = self.listeners.cluster
        cluster.partition({1}, {2}, {3})
        self.assertEqual(self.listener.send(b"put 0 0 9 1\r\na\r\n", ms=2_000), b"")
        other = self.listeners.line(self.node)
        self.assertIn(b"\nleader: 0\n", other.send(b"stats\r\n"))
        cluster.heal()
        self.assertEqual(self.listener.wait(2_000), b"INSERTED 1\r\n")

    def test_partitioned_node_disconnects_clients_of_closed_gateway(self) -> None:
        cluster = self.listeners.cluster
        self.listener.send(b"put 0 0 9 1\r\na\r\nreserve\r\n")
        cluster.partition({self.node}, set(cluster.config.voters) - {self.node})
        cluster.run(7_000)
        cluster.heal()
        cluster.run(1_000)
        self.assertTrue(self.listener.transport.aborted)
        self.expect(
            b"reserve\r\n", b"RESERVED 1 1\r\na\r\n", listener=self.listeners.line(self.node)
        )
