"""The client listener: sessions, operations, reads and subscriptions."""

from unittest.mock import ANY

import pytest
from twisted.trial.unittest import SynchronousTestCase

from raftd.common.limits import (
    CLIENT_HELLO_TIMEOUT_S,
    DEFAULT_SILENCE_LIMIT_S,
    MAX_HELLO_FRAME_BYTES,
    MAX_WAITING_RESERVES,
)
from raftd.protocol.schema import operations
from raftd.protocol.schema.policy import Policy, PolicyChange
from raftd.protocol.schema.replies import (
    Ended,
    Flowing,
    InsertedMany,
    Job,
    Jobs,
    JobTooBig,
    KeyReused,
    Kicked,
    NotFound,
    Pushed,
    Subscribed,
    TakenOver,
    TooMany,
    UnchangedJobs,
)
from raftd.protocol.wire import client as w
from raftd.protocol.wire.frames import FrameDecoder, frame
from tests.packages.server.listeners.harness import TOKEN, Client, Listeners, decode_responses, put


def job(id: int, token: int, body: bytes, failures: int = 0, ttr_ms: int = 60_000) -> Job:
    fields = (id, token, "mail", body, 10, ttr_ms, failures, failures + 1)
    return Job(*fields, created_ms=ANY, is_last_attempt=False, checkpoints=0)


class ClientListenerTests(SynchronousTestCase):
    def setUp(self) -> None:
        self.listeners = Listeners(3)
        leader = self.listeners.cluster.leader
        self.node = next(node for node in (1, 2, 3) if node != leader)
        self.other = next(node for node in (1, 2, 3) if node not in (leader, self.node))
        self.listener = self.listeners.client(self.node)

    def greet(self) -> None:
        decoder = FrameDecoder()
        decoder.feed(self.listener.send(w.encode_hello(w.ClientHello("sim"))))
        hello = w.decode_node_hello(decoder.next_frame() or b"")
        self.assertEqual(
            (hello.cluster, hello.node, hello.max_job_size), ("sim", self.node, 65_535)
        )

    def request(self, *requests: w.Request) -> list[w.Answer]:
        return decode_responses(
            self.listener.send(b"".join(w.encode_request(request) for request in requests))
        )

    def client(self, node: int = 0, token: bytes = TOKEN, first: int = 1) -> Client:
        return Client(self.listeners.client(node or self.node), token, first)

    def machine(self):
        return self.listeners.cluster[self.node].machine

    def test_replies_have_log_index_of_their_operation(self) -> None:
        client = self.client()
        self.assertEqual(
            (client.hello.epoch, client.hello.last_id, client.hello.session_timeout_ms),
            (1, 0, 5_000),
        )
        data = client.listener.send(
            b"".join(
                w.encode_request(w.OperationRequest(id, 0, [], operation))
                for id, operation in enumerate(
                    (
                        put(b"a", b"b"),
                        operations.Reserve(["mail"], 5),
                        operations.Delete([(1, 1), (2, 9)]),
                    ),
                    1,
                )
            )
        )
        responses = decode_responses(data)
        self.assertEqual([response.id for response in responses], [1, 2, 3])
        jobs = Jobs([job(1, 1, b"a"), job(2, 2, b"b")])
        self.assertEqual(
            [response.reply for response in responses],
            [InsertedMany(1, 2, False), jobs, UnchangedJobs([2])],
        )
        self.assertTrue(0 < responses[0].index <= responses[1].index <= responses[2].index)

    def test_an_older_client_receives_policies_without_newer_fields(self) -> None:
        client = self.client()
        client.submit(operations.SetPolicies([PolicyChange("mail", Policy(3, expires_ms=9_000))]))
        self.assertEqual(self.machine().tubes["mail"].policy.expires_ms, 9_000)
        ((_, found),) = client.send(w.PoliciesRequest(9))
        self.assertEqual(found.policies, [("mail", 1, Policy(3))])

    def test_an_older_client_keeps_the_exact_rate_unless_it_changes_the_rate(self) -> None:
        old, new = self.client(), Client(self.listeners.client(self.node), b"n" * 16, level=12)
        hourly = Policy(rate=1, exact_rate=1 / 3_600)
        for rate, per_s in (1, 1 / 3_600), (2, 0.002), (0, 0):
            new.submit(operations.SetPolicies([PolicyChange("mail", hourly)]))
            old.submit(operations.SetPolicies([PolicyChange("mail", Policy(3, rate=rate))]))
            policy = self.machine().tubes["mail"].policy
            self.assertEqual((policy.max_attempts, policy.rate_per_s), (3, per_s))

    def test_waiting_reserve_does_not_delay_later_replies(self) -> None:
        client = self.client()
        self.assertEqual(
            client.submit(operations.Reserve(["mail"], 1, 500), operations.Declare("topic"))[0][0],
            2,
        )
        self.assertEqual(client.wait(600), [(1, Jobs([]))])

    def test_reserve_waits_for_any_of_its_tubes(self) -> None:
        client = self.client()
        self.assertEqual(client.submit(operations.Reserve(["mail", "sms"], 1, None)), [])
        responses = dict(client.submit(put(b"a", tube="sms")))
        self.assertEqual(responses[2], InsertedMany(1, 1, False))
        self.assertEqual(responses[1].jobs[0].tube, "sms")

    def test_put_with_idempotency_key_is_applied_once(self) -> None:
        client = self.client()
        responses = dict(
            client.submit(
                put(b"a", key="k"),
                put(b"a", key="k"),
                operations.Put("mail", [], "k", b"other"),
                put(b"b"),
            )
        )
        self.assertEqual(
            [responses[1], responses[2]], [InsertedMany(1, 1, False), InsertedMany(1, 1, True)]
        )
        self.assertIn("jobs: count must be between 1 and", responses[3].text)
        self.assertEqual(
            client.submit(operations.Put("mail", put(b"a").jobs, "k", b"other")), [(5, KeyReused())]
        )

    def test_list_of_schedules_has_no_bodies(self) -> None:
        """The list could otherwise exceed the maximum size of a frame."""
        client = self.client()
        for number in range(5):
            plan = operations.Plan(
                "t", operations.NewJob(1, 0, 1_000, bytes(60_000)), every_ms=3_600_000
            )
            client.submit(operations.SetSchedule(f"s{number}", plan), ms=200)
        ((_, listed),) = client.send(w.SchedulesRequest(90))
        self.assertEqual([len(schedule.plan.job.body) for schedule in listed.schedules], [0] * 5)
        ((_, shown),) = client.send(w.SchedulesRequest(91, "s1"))
        self.assertEqual([len(schedule.plan.job.body) for schedule in shown.schedules], [60_000])

    def test_cron_expressions_are_checked_in_separate_loop_iterations(self) -> None:
        """The check of an expression that is never due takes about ten milliseconds."""
        client = self.client()
        plan = operations.Plan("t", operations.NewJob(1, 0, 1_000, b""), cron="0 0 LW * */7")
        node, iterations = self.listeners.cluster[self.node], []

        def count(plan: operations.Plan) -> str:
            iterations.append(node.iterations)
            return "cron: it is never due"

        with pytest.MonkeyPatch.context() as patch:
            patch.setattr("raftd.server.listeners.native.protocol.find_time_problem", count)
            responses = client.submit(
                *[operations.SetSchedule(f"s{number}", plan) for number in range(20)], ms=2_000
            )
        self.assertEqual([reply.text for _, reply in responses], ["cron: it is never due"] * 20)
        self.assertEqual(len(set(iterations)), 20)

    def test_later_operation_does_not_overtake_schedule(self) -> None:
        plan = operations.Plan("t", operations.NewJob(1, 0, 1_000, b""), cron="0 0 1 1 *")
        schedules = [operations.SetSchedule(name, plan) for name in "abc"]
        responses = self.client().submit(*schedules, put(b"job"), ms=500)
        self.assertEqual(sorted(self.machine().schedules.by_name), ["a", "b", "c"], responses)
        self.assertEqual([id for id, _ in responses], [1, 2, 3, 4])

    def test_other_operations_and_reads(self) -> None:
        client = self.client()
        client.submit(put(b"a", b"b", b"c"), operations.Reserve(["mail"], 3))
        responses = client.submit(
            operations.Touch([(1, 1)]),
            operations.Fail([(1, 1)], 0, "it broke"),
            operations.Bury([(2, 2)]),
            operations.Release([(3, 3)], 5_000),
            operations.KickJobs([3, 9]),
            operations.Kick("mail", 10),
            operations.Reserve(["mail"], 3),
            operations.Pause("mail", 0),
            operations.Undeclare("mail"),
        )
        replies = [reply for _, reply in responses]
        self.assertEqual(
            replies[:6],
            [
                UnchangedJobs([]),
                UnchangedJobs([]),
                UnchangedJobs([]),
                UnchangedJobs([]),
                UnchangedJobs([9]),
                Kicked(1),
            ],
        )
        self.assertEqual(
            [(reserved.id, reserved.failures) for reserved in replies[6].jobs],
            [(1, 1), (2, 0), (3, 0)],
        )
        self.assertEqual(replies[8], NotFound())
        (response,) = client.send(w.JobRequest(77, 1))
        info = response[1].job
        self.assertEqual(
            (info.state, info.error, info.failures, info.reserves, info.body),
            ("reserved", "it broke", 1, 2, b"a"),
        )
        (history,) = client.send(w.JobEventsRequest(78, 1))
        self.assertEqual(
            [event.what for event in history[1].events],
            ["put", "reserved", "touched", "failed", "reserved"],
        )
        (tube,) = client.send(w.TubeRequest(79, "mail"))
        self.assertEqual((tube[1].tubes[0].reserved, tube[1].tubes[0].total_jobs), (3, 3))
        (tubes,) = client.send(w.TubesRequest(80, "default", 5))
        self.assertEqual(
            ([info.name for info in tubes[1].tubes], tubes[1].has_more), (["mail"], False)
        )
        self.assertEqual(client.send(w.NextRequest(81, "mail", "buried")), [(81, w.JobFound(None))])
        self.assertEqual(client.send(w.PingRequest(82)), [(82, w.Done())])

    def test_subscriber_receives_jobs_while_it_has_credit(self) -> None:
        client = self.client()
        client.submit(put(b"a", b"b", b"c"))
        responses = client.submit(operations.Subscribe(["mail"], 2))
        self.assertEqual(
            responses,
            [(2, Subscribed()), (2, Pushed(1, job(1, 1, b"a"))), (2, Pushed(2, job(2, 2, b"b")))],
        )
        self.assertEqual(
            client.submit(operations.Flow(2, 1, 1)),
            [(3, Flowing()), (2, Pushed(3, job(3, 3, b"c")))],
        )
        self.assertEqual(client.submit(operations.Flow(2, 3, 999)), [(4, Flowing())])
        self.assertEqual(client.submit(operations.Flow(2, 3, 2)), [(5, TooMany())])
        self.assertEqual(
            client.submit(put(b"d")),
            [(2, Pushed(4, job(4, 4, b"d"))), (6, InsertedMany(4, 1, False))],
        )
        # The client has not confirmed it.
        self.assertEqual(client.submit(operations.StopReserving(2)), [(7, Jobs([job(4, 4, b"d")]))])
        self.assertEqual(client.submit(put(b"e")), [(8, InsertedMany(5, 1, False))])

    def test_subscribers_receive_jobs_in_turn(self) -> None:
        first, second = self.client(), self.client(token=b"f" * 16)
        first.submit(operations.Subscribe(["mail"], 9))
        second.submit(operations.Subscribe(["mail"], 9))
        first.submit(put(b"a", b"b", b"c", b"d"))
        self.assertEqual([reply.number for _, reply in second.wait(50)], [1, 2])

    def test_session_resumes_at_another_node(self) -> None:
        client = self.client()
        client.submit(
            put(b"a", b"b"),
            operations.Reserve(["mail"]),
            operations.Reserve(["sms"], 1, None),
            operations.Subscribe(["mail"], 5),
        )
        client.listener.hang_up()
        self.listeners.cluster.run(1_000)
        self.assertEqual(self.machine().tubes["mail"].reserved, 2)
        again = self.client(self.other, first=10)
        self.assertEqual((again.hello.epoch, again.hello.last_id), (2, 4))
        # Earlier replies are repeated, the waiting reserve continues, and pushed jobs are sent
        # again.
        responses = again.send(
            w.OperationRequest(1, 0, [], put(b"a", b"b")),
            w.OperationRequest(2, 0, [], operations.Reserve(["mail"])),
        )
        self.assertEqual(responses, [(1, InsertedMany(1, 2, False)), (2, Jobs([job(1, 1, b"a")]))])
        self.assertEqual(
            again.send(w.OperationRequest(3, 0, [], operations.Reserve(["sms"], 1, None))), []
        )
        self.assertEqual(
            again.submit(operations.Flow(4, 0)), [(10, Flowing()), (4, Pushed(1, job(2, 2, b"b")))]
        )
        self.assertEqual(len(self.machine().jobs), 2)
        responses = again.submit(operations.Delete([(1, 1), (2, 2)]), put(b"c", tube="sms"))
        self.assertEqual(responses[0], (11, UnchangedJobs([])))
        self.assertEqual([type(reply) for _, reply in responses[1:]], [Jobs, InsertedMany])
        self.assertEqual(self.listeners.cluster.failures, [])

    def test_reserve_that_times_out_while_disconnected_has_one_reply(self) -> None:
        client = self.client()
        operation = operations.Reserve(["mail"], 1, 500)
        self.assertEqual(client.submit(operation), [])
        client.listener.hang_up()
        again = self.client(self.other)
        self.assertEqual(again.wait(700), [])
        self.assertEqual(again.send(w.OperationRequest(1, 1, [], operation)), [(1, Jobs([]))])
        self.assertEqual(again.wait(1_000), [])

    def test_unconfirmed_reply_of_reserve_is_kept(self) -> None:
        """The client lists the reserve as still waiting, although a later reply was confirmed."""
        client = self.client()
        client.submit(put(b"a"), operations.Reserve(["mail"], 1, None))
        client.send(w.OperationRequest(3, 3, [2], operations.Declare("t")))
        client.listener.hang_up()
        again = self.client(self.other)
        self.assertEqual(
            again.send(w.OperationRequest(2, 2, [], operations.Reserve(["mail"], 1, None))),
            [(2, Jobs([job(1, 1, b"a")]))],
        )

    def test_credit_of_undelivered_push_is_restored(self) -> None:
        client = self.client()
        client.submit(put(b"a", ttr_ms=1_000), operations.Subscribe(["mail"], 1))
        client.listener.hang_up()
        self.listeners.cluster.run(2_000)  # longer than the time to run of the job
        again = self.client(self.other, first=10)
        responses = again.submit(operations.Flow(2, 0))
        self.assertEqual(
            responses, [(10, Flowing()), (2, Pushed(2, job(1, 2, b"a", 1, ttr_ms=1_000)))]
        )

    def test_repeated_put_succeeds_on_draining_node(self) -> None:
        client = self.client()
        client.submit(put(b"a"))
        client.listener.hang_up()
        self.listeners.context[self.other].draining = True
        again = self.client(self.other)
        self.assertEqual(
            again.send(w.OperationRequest(1, 0, [], put(b"a"))), [(1, InsertedMany(1, 1, False))]
        )
        self.assertIn("draining", again.send(w.OperationRequest(2, 0, [], put(b"b")))[0][1].text)

    def test_disconnected_session_receives_no_jobs(self) -> None:
        client = self.client()
        client.submit(operations.Reserve(["mail"], 1, None), operations.Subscribe(["mail"], 5))
        client.listener.hang_up()
        other = self.client(self.other, b"o" * 16)
        other.submit(put(b"a"))
        self.assertEqual(other.submit(operations.Reserve(["mail"])), [(2, Jobs([job(1, 1, b"a")]))])

    def test_expired_session_releases_its_jobs(self) -> None:
        client = self.client()
        client.submit(put(b"a"), operations.Reserve(["mail"]))
        client.listener.hang_up()
        self.listeners.cluster.run(4_800)
        self.assertEqual(self.machine().tubes["mail"].reserved, 1)
        self.listeners.cluster.run(500)
        self.assertEqual(
            (self.machine().tubes["mail"].reserved, self.machine().clients.sessions), (0, {})
        )
        self.assertEqual(self.client().hello.epoch, 1)

    def test_ended_session_releases_its_jobs_immediately(self) -> None:
        client = self.client()
        self.assertEqual(
            client.submit(put(b"a"), operations.Reserve(["mail"]), operations.End())[2],
            (3, Ended()),
        )
        self.assertEqual(self.machine().tubes["mail"].reserved, 0)

    def test_previous_connection_is_notified_of_takeover(self) -> None:
        first = self.client()
        second = self.client(self.other)
        self.assertEqual(second.hello.epoch, 2)
        self.assertEqual(first.wait(20), [(0, TakenOver())])
        self.assertTrue(first.listener.is_closed)
        self.assertEqual(second.submit(put(b"a")), [(1, InsertedMany(1, 1, False))])

    def test_invalid_arguments_are_rejected_with_expected_values(self) -> None:
        client = self.client()
        invalid = [
            put(b"x", tube="-bad"),
            operations.Put("mail", [operations.NewJob(-1, 0, 1, b"")]),
            put(b"x", delay_ms=-5),
            operations.Reserve([]),
            operations.Reserve(["mail"], 0),
            operations.Reserve(["mail"], 1, -1),
            operations.Reserve(["a"] * 101),
            operations.Subscribe(["mail"], 1_001),
            operations.Delete([]),
            operations.Delete([(-1, 0)]),
            operations.Release([(1, 1)], -1),
            operations.Kick("mail", 5_000),
            operations.Pause("mail", 1 << 50),
            operations.Flow(-1, 0),
            operations.StopReserving(1 << 63),
            operations.Fail([(1, 1)], 0, "x" * 1_025),
        ]
        for _, reply in client.submit(*invalid):
            self.assertIn("must ", reply.text)
        self.assertEqual(client.submit(put(b"x" * 65_536)), [(len(invalid) + 1, JobTooBig())])
        self.assertIn(
            "jobs: the total size must be", client.submit(put(*[b"x" * 65_535] * 17))[0][1].text
        )
        self.assertIn(
            "must be greater", client.send(w.OperationRequest(0, 0, [], put(b"x")))[0][1].text
        )
        self.assertIn(
            "waiting: must contain",
            client.send(w.OperationRequest(90, 0, list(range(129)), put(b"x")))[0][1].text,
        )
        client.submit(operations.Reserve(["none"], 1, None))
        self.assertIn(
            "must be greater",
            client.send(w.OperationRequest(client.next - 1, 0, [], put(b"x")))[0][1].text,
        )
        self.assertEqual(self.machine().jobs, {})

    def test_unknown_operation_is_rejected_and_connection_stays_open(self) -> None:
        client = self.client()
        raw = bytes([0, 0, 0, 8]) + b"\x95\x14\x01\x00\x90\x92\x63\x01"
        ((id, reply),) = client.decode(client.listener.send(raw))
        self.assertEqual(id, 1)
        self.assertIn("operation 99", reply.text)
        self.assertEqual(client.submit(put(b"a")), [(1, InsertedMany(1, 1, False))])

    def test_operation_requires_session(self) -> None:
        self.greet()
        (response,) = self.request(w.OperationRequest(1, 0, [], put(b"x")))
        self.assertIn("has no session", response.reply.text)

    def test_waiting_reserves_of_session_are_limited(self) -> None:
        client = self.client()
        responses = client.submit(
            *[operations.Reserve(["mail"], 1, None)] * (MAX_WAITING_RESERVES + 2), ms=100
        )
        self.assertEqual([reply for _, reply in responses], [TooMany()] * 2)
        self.assertEqual(client.submit(put(b"a"), ms=60)[-1][1], InsertedMany(1, 1, False))

    def test_unconfirmed_replies_of_session_are_limited(self) -> None:
        client = self.client()
        replies: list[object] = []
        for _ in range(11):
            replies += [
                reply for _, reply in client.submit(*[operations.Declare("t")] * 100, ms=60)
            ]
        self.assertEqual(replies[1_024:], [TooMany()] * 76)
        self.assertEqual(type(client.submit(put(b"a"), confirmed=1_100)[0][1]), InsertedMany)

    def test_status_does_not_require_quorum(self) -> None:
        self.greet()
        self.listeners.cluster.partition({1}, {2}, {3})
        self.listeners.cluster.run(2_000)
        (response,) = self.request(w.StatusRequest(1))
        assert isinstance(response.reply, w.Status)
        self.assertEqual(
            (response.reply.node, response.reply.leader, response.reply.nodes), (self.node, 0, 3)
        )
        self.assertEqual(len(response.reply.cluster_id), 16)
        (response,) = self.request(w.SnapshotsRequest(2))
        self.assertEqual((response.reply.count, response.reply.failing_ms), (0, 0))
        self.assertGreater(response.reply.memory_bytes, 0)

    @pytest.mark.extended
    def test_silent_connection_of_session_is_closed(self) -> None:
        client = self.client()
        for _ in range(4):
            client.listener.wait(DEFAULT_SILENCE_LIMIT_S * 700)
            client.send(w.PingRequest(1))
        self.assertFalse(client.listener.is_closed)
        client.listener.wait(DEFAULT_SILENCE_LIMIT_S * 2_000)
        self.assertTrue(client.listener.is_closed)

    def test_invalid_hellos_are_refused(self) -> None:
        for data in (
            b"put 0 0 0 0\r\n\r\n",
            frame(b"hello"),
            frame(b"raftd-client\x63"),
            (MAX_HELLO_FRAME_BYTES + 1).to_bytes(4, "big"),
            w.encode_hello(w.ClientHello("another")),
            w.encode_hello(w.SessionHello("another", TOKEN)),
            w.encode_hello(w.SessionHello("sim", b"short")),
        ):
            listener = self.listeners.client(self.node)
            (response,) = decode_responses(listener.send(data))
            assert isinstance(response.reply, w.Failed)
            self.assertTrue(listener.is_closed, data)
        self.assertEqual(self.flushLoggedErrors(), [])

    def test_invalid_request_closes_connection(self) -> None:
        self.greet()
        self.listener.send(frame(b"\xc1"))
        self.assertTrue(self.listener.is_closed)
        self.assertEqual(self.flushLoggedErrors(), [])

    def test_malformed_frame_closes_only_its_connection(self) -> None:
        """After 128 requests in flight, the node reads the frame in its own loop iteration, where
        an exception would stop the node."""
        bad = frame(b"\x93\x19\xa2\xff\xfe\x01")
        for before in (0, 1, 200):
            client = self.client(token=b"%016d" % before)
            data = b"".join(
                w.encode_request(w.OperationRequest(number, 0, [], put(b"x")))
                for number in range(1, before + 1)
            )
            client.listener.send(data + bad, ms=200)
            self.assertTrue(client.listener.is_closed)
        self.assertEqual(self.listeners.cluster.failures, [])
        self.assertEqual(self.flushLoggedErrors(), [])

    def test_exception_in_request_handler_closes_only_its_connection(self) -> None:
        listener = self.client().listener
        listener.send(
            b"".join(
                w.encode_request(w.OperationRequest(number, 0, [], put(b"x")))
                for number in range(1, 129)
            ),
            ms=0,
        )
        listener.protocol._handle = None
        listener.send(w.encode_request(w.OperationRequest(999, 0, [], put(b"x"))))
        self.assertTrue(listener.transport.aborted)
        self.assertEqual(self.listeners.cluster.failures, [])
        self.assertEqual(len(self.flushLoggedErrors(TypeError)), 1)

    def test_reserves_in_flight_count_with_maximum_size_of_their_replies(self) -> None:
        listener = self.client().listener
        listener.send(
            b"".join(
                w.encode_request(w.OperationRequest(number, 0, [], operations.Reserve(["t"])))
                for number in range(1, 101)
            ),
            ms=0,
        )
        self.assertEqual(listener.transport.producerState, "paused")
        self.assertLess(listener.protocol._in_flight, 20)
        self.assertEqual(len(decode_responses(listener.wait(400))), 100)

    def test_connection_without_hello_is_closed(self) -> None:
        self.listener.wait(CLIENT_HELLO_TIMEOUT_S * 1000 - 10)
        self.assertFalse(self.listener.is_closed)
        self.listener.wait(20)
        self.assertTrue(self.listener.is_closed)

    def test_idle_client_without_session_stays_connected(self) -> None:
        self.greet()
        self.listener.wait(2 * CLIENT_HELLO_TIMEOUT_S * 1000)
        self.assertFalse(self.listener.is_closed)
