"""Test the transport for kombu, on which Celery is built."""

import os
import socket
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from datetime import UTC, datetime, timedelta
from functools import partial
from unittest.mock import patch
from uuid import uuid4

import pytest

kombu = pytest.importorskip("kombu", reason="requires kombu: pip install '.[celery]'")

# These imports follow `importorskip`, because `raftd.kombu` requires kombu.
from raftd.client import Client, OverQuota, Refused, TubeFull, Unreachable, internal  # noqa: E402
from raftd.client.brokers import support  # noqa: E402
from raftd.client.brokers.batches import call_all  # noqa: E402
from raftd.client.brokers.follow_ups import publish  # noqa: E402
from raftd.client.brokers.put_batch import PutBatch, batch_puts  # noqa: E402
from raftd.client.calls import tubes as tube_calls  # noqa: E402
from raftd.common.limits import MAX_CREDIT  # noqa: E402
from raftd.kombu import from_tube, routes, to_tube  # noqa: E402
from raftd.kombu.transport import _find_url  # noqa: E402
from raftd.protocol.schema.operations import Declare  # noqa: E402
from raftd.testing.local_cluster import free_ports, wait_for  # noqa: E402
from tests.packages.client.harness import reject_operations  # noqa: E402

pytestmark = pytest.mark.slow


@pytest.fixture(autouse=True)
def share_one_session():
    """Ignore the connections that earlier tests left open, because only eight share a session."""
    support._users.clear()


@pytest.fixture
def connection(node_url):
    with kombu.Connection(node_url) as connection:
        yield connection


def receive(connection, *queues, count=1, **options):
    """Return `count` messages of the queues, or fewer if there are no more."""
    messages = []
    options.setdefault("on_message", messages.append)
    with connection.Consumer(queues, **options):
        while len(messages) < count:
            try:
                connection.drain_events(timeout=0.3)
            except TimeoutError:
                break
    return messages


def bodies(messages):
    for message in messages:
        message.ack()
    return [message.payload for message in messages]


def end_session(connection):
    client = connection.transport.raftd
    session = client.session
    client.core.token = os.urandom(16)  # connect again as a new session
    client._socket.shutdown(socket.SHUT_RDWR)
    wait_for(lambda: client.session not in (0, session))


def test_unreachable_cluster_is_reported():
    (port,) = free_ports(1)
    with kombu.Connection(f"raftd://127.0.0.1:{port}", connect_timeout=0.2) as connection:
        with pytest.raises(Unreachable):
            connection.transport.establish_connection()
        assert Unreachable in connection.recoverable_connection_errors


@pytest.mark.parametrize("url", ["raftd://b:2", "raftds://b:2", "raftd://[::1]:2"])
def test_alternate_url_keeps_its_port_and_tls(url):
    connection = kombu.Connection(f"raftd://a:1;{url}")
    connection.maybe_switch_next()
    assert _find_url(connection) == _find_url(connection.clone()) == url


@pytest.mark.parametrize("url", ["raftd://b", "raftd://b:2,c:3", "raftds://b:2?ca=ca.pem"])
def test_unusable_alternate_url_is_rejected_before_a_failover(url):
    with pytest.raises(ValueError, match="list all nodes in one URL"):
        _find_url(kombu.Connection(f"raftd://a:1;{url}"))


def test_alternate_urls_share_the_connect_timeout(node_url):
    (port,) = free_ports(1)
    with (
        kombu.Connection(f"raftd://127.0.0.1:{port};{node_url}", connect_timeout=4) as connection,
        patch.object(Client, "shared") as shared,
    ):
        connection.connect()
    shared().connect.assert_called_once_with(2)


@pytest.mark.parametrize(
    ("options", "order"), [({}, [9, "3", 0]), ({"reverse_priority": True}, [0, "3", 9])]
)
def test_messages_are_received_by_priority(node_url, options, order):
    queue = kombu.Queue("priorities")
    with kombu.Connection(node_url, transport_options=options) as connection:
        producer = connection.Producer()
        for priority in (9, 0, "3"):
            producer.publish(priority, routing_key="priorities", declare=[queue], priority=priority)
        assert bodies(receive(connection, queue, count=3)) == order


@pytest.mark.parametrize(
    ("strategy", "order"), [(None, "bbbbaa"), ("sorted", "aabbbb"), ("round_robin", "bababb")]
)
def test_queues_with_a_backlog_are_served_in_the_chosen_order(node_url, strategy, order):
    options = {"queue_order_strategy": strategy} if strategy else {}
    with kombu.Connection(node_url, transport_options=options) as connection:
        for name in "bbbbaa":
            connection.Producer().publish(name, routing_key=f"order-{name}")
        queues = [kombu.Queue(f"order-{name}") for name in "ba"]
        assert "".join(bodies(receive(connection, *queues, count=6))) == order


def test_round_robin_obeys_the_prefetch_count(node_url, raftd):
    options = {"queue_order_strategy": "round_robin"}
    queues, messages = [kombu.Queue(f"turns-{name}") for name in "ab"], []
    raftd.declare("turns-b")
    with kombu.Connection(node_url, transport_options=options) as connection:
        for number in range(3):
            connection.Producer().publish(number, routing_key="turns-a")
        with connection.Consumer(queues, on_message=messages.append, prefetch_count=2):
            while len(messages) < 2:
                connection.drain_events(timeout=20)
            connection.Producer().publish("b", routing_key="turns-b")
            assert raftd.stats("turns-a").ready == raftd.stats("turns-b").ready == 1
            messages[0].ack()
            connection.drain_events(timeout=20)
            assert [message.payload for message in messages] == [0, 1, "b"]
            bodies(messages[1:])


def test_round_robin_ignores_the_priorities_of_other_queues(node_url):
    options = {"queue_order_strategy": "round_robin"}
    with kombu.Connection(node_url, transport_options=options) as connection:
        for name, priority in zip("aabb", (9, 9, 0, 0), strict=True):
            connection.Producer().publish(name, routing_key=f"urgent-{name}", priority=priority)
        queues = [kombu.Queue(f"urgent-{name}") for name in "ab"]
        assert "".join(bodies(receive(connection, *queues, count=4))) == "abab"


@pytest.mark.parametrize("strategy", ["priority", "round_robin"])
def test_busy_consumer_watches_its_queues_until_they_are_cancelled(node_url, raftd, strategy):
    first, second, third = queues = [kombu.Queue(f"q{uuid4()}", auto_delete=True) for _ in range(3)]
    options, messages = {"queue_order_strategy": strategy}, []

    def count_consumers():
        connection.transport.raftd.flush()
        return [raftd.stats(queue.name).watching for queue in queues]

    with (
        kombu.Connection(node_url, transport_options=options) as connection,
        connection.Consumer(queues[:2], on_message=messages.append, prefetch_count=1) as consumer,
    ):
        for queue in queues:
            connection.Producer().publish("message", routing_key=queue.name, declare=[queue])
        assert count_consumers() == [1, 1, 0]
        connection.drain_events(timeout=20)
        assert count_consumers() == [1, 1, 0]
        consumer.add_queue(third)
        consumer.consume()
        consumer.cancel_by_queue(first.name)
        assert not consumer.channel.deliver_next()
        assert count_consumers() == [0, 1, 1]
        with kombu.Connection(node_url) as other, other.Consumer([second]):
            pass
        assert raftd.stats(second.name).ready == raftd.stats(third.name).ready == 1
        consumer.cancel()
        assert count_consumers() == [0, 0, 0]


@pytest.mark.extended
def test_prefetch_count_includes_the_messages_of_earlier_queues(connection, raftd):
    first, second = (kombu.Queue(f"q{uuid4()}") for _ in range(2))
    for queue in (first, first, second, second):
        connection.Producer().publish("message", routing_key=queue.name, declare=[queue])
    messages = []

    def count_messages():
        with suppress(TimeoutError):
            while True:
                connection.drain_events(timeout=0.2)
        return len(messages)

    with connection.Consumer([first], on_message=messages.append, prefetch_count=2) as consumer:
        wait_for(lambda: count_messages() == 2)
        consumer.add_queue(second)
        consumer.consume()
        assert count_messages() == 2
        messages[0].ack()
        wait_for(lambda: count_messages() == 3)
        assert raftd.stats(second.name).ready == 1
        messages[1].ack()
        wait_for(lambda: count_messages() == 4)


def test_prefetch_count_of_zero_requests_the_maximum(connection):
    with connection.Consumer([kombu.Queue(f"q{uuid4()}")], prefetch_count=0) as consumer:
        consumer.channel.deliver_next()
        assert internal.find_subscription(consumer.channel._jobs).prefetch == MAX_CREDIT


def test_unknown_order_strategy_is_rejected(node_url):
    with pytest.raises(ValueError, match="invalid queue_order_strategy 'random'"):
        kombu.Connection(node_url, transport_options={"queue_order_strategy": "random"}).connect()


@pytest.mark.parametrize(("connect_timeout", "timeout"), [(600, 0.05), (0.05, None)])
def test_publish_without_a_reply_fails_after_its_timeout(connection, connect_timeout, timeout):
    producer = connection.Producer(connection.default_channel)
    connection.connect_timeout = connect_timeout
    client = connection.transport.raftd
    # A node without a quorum does not reply. The client's own timeout would outlast the test.
    with (
        ThreadPoolExecutor() as pool,
        patch.object(client, "_timeout_s", 25),
        patch.object(client.core, "_send"),
    ):
        sent = pool.submit(producer.publish, "a", routing_key="no-quorum", timeout=timeout)
        assert isinstance(sent.exception(timeout=20), Unreachable)


def test_passive_declaration_requires_the_queue(connection):
    queue = kombu.Queue("passive")(connection.default_channel)
    with pytest.raises(connection.channel_errors, match="NOT_FOUND"):
        queue.queue_declare(passive=True)
    queue.declare()
    assert queue.queue_declare(passive=True).message_count == 0


def test_queue_with_a_long_name_is_bound(connection):
    name = "long" * 45
    queue = kombu.Queue(name, kombu.Exchange(name), name)
    connection.Producer(exchange=queue.exchange).publish("a", routing_key=name, declare=[queue])
    assert bodies(receive(connection, queue)) == ["a"]
    with pytest.raises(Refused, match="routing key and the queue are 171 characters too long"):
        queue(connection.default_channel).bind_to(name, "key")


def test_late_rpc_result_does_not_create_its_queue(connection, raftd):
    queue = kombu.Queue(str(uuid4()), auto_delete=True)
    reply = partial(connection.Producer().publish, routing_key=queue.name, correlation_id="1")
    reply("late")
    assert raftd.stats(queue.name) is None
    reply("awaited", declare=[queue])
    assert bodies(receive(connection, queue)) == ["awaited"]


def test_headers_and_options_of_a_task_apply_to_its_job(connection, raftd):
    headers = {"id": "1", "task": "add", "tenant": "17", "large": "x" * 5_000, "number": 1}
    producer = connection.Producer()
    options = {"broker_group": "customer-17", "broker_time_limit": 30}
    producer.publish("a", routing_key="options", headers=headers, **options)
    message = connection.default_channel.basic_get("options")
    producer.publish("retry", routing_key="options", headers=message.headers)
    job = raftd.peek_next("options")
    assert (job.headers, job.group, job.time_limit) == ({"tenant": "17"}, "customer-17", 30)
    assert job.text.startswith('{"headers": {"task": "add"')


@pytest.mark.extended
def test_celery_finds_the_transport_without_an_import():
    """`celery migrate` does not load the application."""
    code = "import celery.app.base, kombu; kombu.Connection('raftd://127.0.0.1').transport"
    subprocess.run([sys.executable, "-c", code], check=True)


@pytest.mark.extended
@pytest.mark.parametrize(
    ("kind", "key", "received"),
    [("direct", "a.b", ["a.b"]), ("topic", "a.*", ["a.b"]), ("fanout", "", ["a.b", "c"])],
)
def test_exchanges_reach_queues_of_other_connections(connection, node_url, kind, key, received):
    exchange = kombu.Exchange(f"exchange-{kind}", kind)
    queues = [kombu.Queue(f"{kind}@{name}", exchange, key) for name in "ab"]
    for queue in queues:
        queue(connection.default_channel).declare()
    with kombu.Connection(node_url) as other:
        producer = other.Producer(exchange=exchange)
        for routing_key in ("a.b", "c"):
            producer.publish(routing_key, routing_key=routing_key)
    for queue in queues:
        assert bodies(receive(connection, queue, count=2)) == received
        queue(connection.default_channel).unbind_from(exchange, key)
    connection.Producer(exchange=exchange).publish("lost", routing_key="a.b")
    assert receive(connection, *queues) == []


def test_rejected_messages_are_buried_or_tried_again(connection, raftd):
    queue = connection.SimpleQueue("rejected")
    queue.put("a")
    queue.get(timeout=5).requeue()
    message = queue.get(timeout=5)
    assert message.delivery_info["redelivered"]
    message.reject()
    queue.close()
    buried = wait_for(lambda: raftd.peek_next("rejected", "buried"))
    assert buried.attempts == 1


def test_closed_channel_returns_its_messages(connection, raftd):
    with connection.channel() as channel:
        queue = kombu.Queue("returned", channel=channel)
        queue.declare()
        channel.Producer().publish("a", routing_key="returned")
        assert queue.get().payload == "a"
        assert queue.get() is None
    job = raftd.reserve("returned", timeout=5)
    assert (job.attempts, job.reserves) == (0, 2)
    job.delete()


def test_released_message_is_marked_as_redelivered(connection):
    connection.Producer().publish("a", routing_key="released")
    for expected in (False, True):
        with connection.channel() as channel:
            assert channel.basic_get("released").delivery_info["redelivered"] is expected


@pytest.mark.parametrize("zone", [UTC, None])
def test_eta_delays_the_job(connection, raftd, zone):
    eta = datetime.now(UTC).replace(tzinfo=zone) + timedelta(seconds=60)
    connection.Producer().publish("a", routing_key="eta", headers={"eta": eta.isoformat()})
    assert 55 < raftd.peek_next("eta", "delayed").remaining <= 60
    assert connection.default_channel.queue_purge("eta") == 1
    assert raftd.stats("eta") is None


def test_backlog_does_not_extend_a_wait_for_events(connection):
    """Otherwise, a worker whose pool blocks would ignore SIGTERM until its queue is empty."""
    received = []

    def consume(message):
        received.append(message.ack())
        connection.Producer().publish("a", routing_key="endless")
        connection.transport.raftd.flush()
        assert len(received) < 20

    for _ in range(3):
        connection.Producer().publish("a", routing_key="endless")
    with connection.Consumer([kombu.Queue("endless")], on_message=consume):
        connection.drain_events(timeout=20)
    assert len(received) == 1


def test_only_messages_without_a_task_expire(connection, raftd):
    producer = connection.Producer()
    producer.publish("a", routing_key="expired", expiration=0.001)
    producer.publish("b", routing_key="expired", expiration=0.001, headers={"task": "b"})
    wait_for(lambda: raftd.stats("expired").ready == 1)
    assert bodies(receive(connection, kombu.Queue("expired"), count=2)) == ["b"]


def test_repeated_publish_puts_one_job(connection, raftd):
    channel = connection.default_channel
    message = channel.prepare_message("a", properties={"correlation_id": "1"})
    for _ in range(2):
        channel.basic_publish(message, "", "repeated")
    assert raftd.stats("repeated").total_jobs == 1


def test_received_message_can_be_published_again(connection, raftd):
    producer = connection.Producer()
    producer.publish("a", routing_key="again")
    message = connection.default_channel.basic_get("again")
    producer.publish("a", routing_key="again", **message.properties)
    message.ack()
    assert raftd.peek_next("again") is not None


def test_jobs_that_are_not_messages_are_buried(connection, raftd):
    id = raftd.put("foreign", "hello")
    assert receive(connection, kombu.Queue("foreign")) == []
    assert raftd.peek(id).state == "buried"


def test_exclusive_queue_disappears_with_its_channel(connection, node_url, raftd):
    exchange = kombu.Exchange("replies")
    queue = kombu.Queue("exclusive", exchange, "a", exclusive=True)
    with kombu.Connection(node_url) as other:
        queue(other.default_channel).declare()
        connection.Producer(exchange=exchange).publish("a", routing_key="a")
        assert raftd.stats("exclusive").ready == 1
    assert [tube.tube for tube in raftd.tubes() if "exclusive" in tube.tube] == []


def test_exclusive_declaration_keeps_messages_of_durable_queue(connection, node_url, raftd):
    connection.Producer().publish("a", routing_key="kept", declare=[kombu.Queue("kept")])
    with kombu.Connection(node_url) as other:
        kombu.Queue("kept", exclusive=True)(other.default_channel).declare()
    assert raftd.stats("kept").ready == 1


def test_restarted_worker_receives_no_earlier_broadcasts(connection, node_url):
    exchange = kombu.Exchange("broadcasts", "fanout")
    queue = kombu.Queue("worker.pidbox", exchange, exclusive=True)
    producer = connection.Producer(exchange=exchange)
    producer.publish("before", declare=[queue])
    with kombu.Connection(node_url) as restarted:
        queue(restarted.default_channel).declare()
        producer.publish("after")
        assert bodies(receive(restarted, queue)) == ["after"]


@pytest.mark.parametrize("option", ["exclusive", "auto_delete"])
def test_workers_with_the_same_name_have_their_own_mailboxes(connection, node_url, option):
    exchange = kombu.Exchange(f"same-{option}", "fanout")
    queue = kombu.Queue(f"{option}@host.celery.pidbox", exchange, **{option: True})
    producer = connection.Producer(exchange=exchange)
    with kombu.Connection(node_url) as old:
        queue(old.default_channel).declare()
        queue(connection.default_channel).declare()
        producer.publish("both")
        assert bodies(receive(old, queue)) == ["both"]
    producer.publish("new")
    assert bodies(receive(connection, queue, count=2)) == ["both", "new"]


@pytest.mark.parametrize("option", ["exclusive", "auto_delete"])
def test_exclusive_declaration_keeps_messages_of_temporary_queue(connection, node_url, option):
    queue = kombu.Queue(f"kept.{uuid4()}", **{option: True})
    connection.Producer().publish("kept", routing_key=queue.name, declare=[queue])
    with kombu.Connection(node_url) as other:
        kombu.Queue(queue.name, exclusive=True)(other.default_channel).declare()
    assert queue(connection.default_channel).get(no_ack=True).payload == "kept"


def test_fanout_is_atomic(connection, raftd):
    exchange = kombu.Exchange("atomic", "fanout")
    producer = connection.Producer(exchange=exchange)
    producer.publish(1, declare=[kombu.Queue(f"atomic-{name}", exchange) for name in "ab"])
    raftd.set_policy("atomic-b", {"max_jobs": 1})
    with pytest.raises(TubeFull):
        producer.publish(2)
    assert raftd.stats("atomic-a").ready == 1


def test_auto_delete_queue_ends_with_its_last_consumer(connection, node_url, raftd):
    queue = kombu.Queue("auto", kombu.Exchange("auto"), "a", auto_delete=True, message_ttl=30)
    with kombu.Connection(node_url) as other:
        other.SimpleQueue(queue).put(1)
    assert raftd.policy("auto").policy.ttl_s == 30
    assert bodies([connection.SimpleQueue(queue).get(timeout=5)]) == [1]
    with kombu.Connection(node_url) as other:
        other.Consumer([queue]).consume()
    assert raftd.stats("kombu;auto;a;auto") is not None
    connection.close()
    assert [tube.tube for tube in raftd.tubes() if "auto" in tube.tube] == []


def test_deleted_queue_receives_nothing_from_a_process_that_declared_it(
    connection, node_url, raftd
):
    queue = kombu.Queue("deleted", kombu.Exchange("deleted", "fanout"), auto_delete=True)
    producer = connection.Producer(exchange=queue.exchange)
    producer.publish("before", declare=[queue])
    with patch.object(Client, "shared", return_value=raftd), kombu.Connection(node_url) as other:
        assert bodies(receive(other, queue)) == ["before"]
    producer.publish("after")
    assert raftd.peek_next("deleted") is None
    declared = {tube.tube for tube in raftd.tubes(only_declared=True)}
    assert {tube for tube in declared if tube.split(";")[-1] == "deleted"} == set()


@pytest.mark.extended
def test_queues_of_a_failed_process_are_removed(node_url, raftd):
    exchange = kombu.Exchange("orphans", "fanout")
    queues = [
        kombu.Queue("orphan-1", exchange, exclusive=True, message_ttl=300),
        kombu.Queue("orphan-2", exchange, auto_delete=True, expires=1),
        kombu.Queue("orphan-3", exchange, expires=1),
        kombu.Queue("survivor", exchange),
    ]
    # Celery's pooled connections use the shared client in other tests, so it must stay open.
    own = Client(node_url)
    with patch.object(Client, "shared", return_value=own), kombu.Connection(node_url) as connection:
        connection.Producer(exchange=exchange).publish(1, declare=queues)
        own.close()
        wait_for(lambda: not any("orphan-" in tube.tube for tube in raftd.tubes()))
    assert raftd.stats("survivor").ready == 1


def test_process_can_have_many_consumers(node_url):
    """With `rpc://`, each thread that waits for results is a consumer."""
    with ExitStack() as stack:
        for number in range(20):
            connection = stack.enter_context(kombu.Connection(node_url))
            queue = kombu.Queue(f"many-{number}")
            received = []
            stack.enter_context(connection.Consumer([queue], on_message=received.append))
            connection.Producer().publish(number, routing_key=queue.name)
            connection.drain_events(timeout=5)
            assert bodies(received) == [number]


def test_end_of_the_session_is_a_connection_error(connection):
    """Celery then declares its queues again."""
    with connection.Consumer([kombu.Queue("session")]):
        end_session(connection)
        with pytest.raises(Unreachable, match="session"):
            connection.drain_events(timeout=5)


def test_idle_connection_outlasts_its_session(connection):
    """An application keeps its connection in a pool between two calls of `ping()`."""
    queue = kombu.Queue("idle.reply.pidbox", kombu.Exchange("idle"), "a", auto_delete=True)
    queue(connection.default_channel).declare()
    end_session(connection)
    connection.Producer(exchange=queue.exchange).publish("pong", routing_key="a", declare=[queue])
    assert bodies(receive(connection, queue)) == ["pong"]


def forget(raftd, connection, name):
    """Start a new session in a cluster without the tubes that contain `name`, as a restore does."""
    for stats in list(raftd.tubes(only_declared=True)):
        if name in stats.tube:
            raftd.undeclare(stats.tube)
    end_session(connection)


@pytest.mark.parametrize("kind", ["topic", "direct", "fanout"])
@pytest.mark.parametrize("reconnects", [False, True])
def test_routes_are_declared_again_in_a_new_session(connection, raftd, kind, reconnects):
    name = str(uuid4())
    queue = kombu.Queue(name, kombu.Exchange(name, kind), "key")
    connection.Producer().maybe_declare(queue)
    forget(raftd, connection, name)
    if reconnects:
        connection.collect()
    connection.Producer().publish(1, exchange=name, routing_key="key")
    assert raftd.stats(name) is not None
    assert raftd.stats(name).ready == 1


def test_routes_outlive_the_connection_that_declared_them(connection, raftd):
    name = str(uuid4())
    with connection.clone() as other:
        kombu.Queue(name, kombu.Exchange(name, "topic"), "feed.#")(other).declare()
    forget(raftd, connection.ensure_connection(), name)
    connection.Producer().publish(1, exchange=name, routing_key="feed.a")
    assert raftd.stats(name) is not None
    assert raftd.stats(name).ready == 1


@pytest.mark.parametrize("removal", ["unbind", "delete"])
def test_route_that_another_connection_removes_is_not_declared_again(connection, raftd, removal):
    name = str(uuid4())
    queue = kombu.Queue(name, kombu.Exchange(name), "key")
    queue(connection).declare()
    with connection.clone() as other:
        if removal == "delete":
            queue(other).delete()
        else:
            queue(other).unbind_from(queue.exchange, "key")
    forget(raftd, connection, name)
    connection.Producer().publish(1, exchange=name, routing_key="key")
    assert raftd.stats(f"kombu;{name};key;{name}") is None


def test_routes_are_limited_and_separate_for_each_url_and_client(raftd, node_url):
    session, own = (b"token", 0), routes.Routes(["raftd://ann:secret@a"])
    with patch.multiple(routes, _tables={}, _MAX_ROUTES=2), Client(node_url) as other:
        for name in "abc":
            own.add(name, name, name, routes.Lifetime(session=session), raftd)
        assert [len(own.find_outdated(name, other, (b"", 0))) for name in "abc"] == [0, 1, 1]
        own.find_outdated("c", other, (b"", 0))[0].sessions[other] = (b"", 0)
        assert not own.find_outdated("c", raftd, session)
        assert not routes.Routes(["raftd://bob:secret@a"]).find_outdated("b", other, (b"", 0))


@pytest.mark.parametrize(
    ("retries", "max_attempts", "has_ttl"), [(0, 3, True), (1, 3, False), (1, None, True)]
)
def test_time_to_live_of_a_retry(connection, raftd, retries, max_attempts, has_ttl):
    name = str(uuid4())
    raftd.set_policy(name, {"ttl_s": 600, "max_attempts": max_attempts})
    connection.Producer().publish(1, routing_key=name, headers={"task": "a", "retries": retries})
    job = raftd.reserve(name, timeout=10)
    job.delete()
    assert (job._reservation.job.ttl_left_ms is not None) == has_ttl


@pytest.mark.parametrize("lost", ["a", "b", "ab"])
def test_session_can_end_between_the_lookup_and_the_put(connection, raftd, lost):
    name = str(uuid4())
    queues = [kombu.Queue(name + end, kombu.Exchange(name, "fanout")) for end in "ab"]
    ends = iter(lost)

    def publish_late(*arguments, **options):
        for end in ends:
            forget(raftd, connection, name + end)
        return publish(*arguments, **options)

    with patch("raftd.kombu.channel.publish", publish_late):
        connection.Producer().publish(1, exchange=name, declare=queues)
    assert [stats and stats.ready for stats in map(raftd.stats, (name + "a", name + "b"))] == [1, 1]


def test_message_of_a_batch_is_not_lost_in_a_new_session(connection, raftd):
    name = str(uuid4())
    queue = kombu.Queue(name, kombu.Exchange(name, "topic"), "key")
    with batch_puts(), patch.object(PutBatch, "_wait", lambda *_: forget(raftd, connection, name)):
        connection.Producer(exchange=queue.exchange).publish(1, routing_key="key", declare=[queue])
    assert [stats.ready for stats in raftd.tubes() if stats.tube == name] == [1]


def test_removed_binding_is_not_declared_again(connection, raftd):
    name = str(uuid4())
    queue = kombu.Queue(name, kombu.Exchange(name, "topic"), "key")(connection.default_channel)
    queue.declare()
    queue.queue_unbind()
    end_session(connection)
    connection.Producer().publish(1, exchange=name, routing_key="key")
    assert raftd.stats(name).ready == 0


@pytest.mark.parametrize(("name", "stored"), [("transient", 1), ("celeryev", 0)])
def test_only_monitoring_events_are_dropped_while_disconnected(connection, raftd, name, stored):
    exchange = kombu.Exchange(name, "topic")
    kombu.Queue(f"{name}-queue", exchange, "#")(connection.default_channel).declare()
    with patch.object(Client, "last_error", "Connection refused"):
        connection.Producer(exchange=exchange).publish("a", routing_key="a", delivery_mode=1)
    assert raftd.stats(f"{name}-queue").ready == stored


def test_worker_starts_although_its_quota_of_tubes_is_used_up(connection, monkeypatch, caplog):
    monkeypatch.setattr(support.celery_worker_created, "is_set", lambda: True)
    reject_operations(monkeypatch, lambda what: OverQuota("") if type(what) is Declare else None)
    kombu.Queue("mailbox", auto_delete=True)(connection.default_channel).declare()
    assert "could not declare mailbox" in caplog.text


def test_consumers_of_closed_connections_can_be_cancelled(connection):
    consumer = connection.Consumer([kombu.Queue("closed")])
    consumer.consume()
    connection.collect()
    consumer.cancel()


@pytest.mark.parametrize("exchange", ["", "reconnected"])
def test_publish_continues_after_its_declaration_has_reconnected(connection, monkeypatch, exchange):
    """kombu then publishes on the channel of the closed connection."""
    name = str(uuid4())
    queue = kombu.Queue(name, kombu.Exchange(exchange), name)
    errors = iter([Unreachable("no leader")])
    reject_operations(monkeypatch, lambda _: next(errors, None))
    connection.Producer().publish(
        "once", routing_key=name, exchange=exchange, declare=[queue], retry=True
    )
    assert not list(errors)
    assert bodies(receive(connection, queue, count=2)) == ["once"]


def test_channel_of_a_closed_connection_raises_connection_errors(connection):
    producer = kombu.Producer(connection.default_channel)
    connection.collect()
    with pytest.raises(Unreachable, match="closed"):
        producer.publish("late", routing_key="late")
    with pytest.raises(Unreachable, match="closed"):
        producer.channel.queue_declare("late", passive=True)


def test_forked_process_gets_its_own_client(node_url):
    parent = Client.shared(node_url)
    child = os.fork()
    if child == 0:
        status = 1
        try:
            with kombu.Connection(node_url) as connection:
                connection.Producer().publish("a", routing_key="forked")
            status = Client.shared(node_url) is parent
        finally:
            os._exit(status)
    assert os.waitpid(child, 0)[1] == 0
    assert parent.stats("forked").ready == 1


@pytest.mark.parametrize("name", ["celery@host.pidbox", "-a", "a(b)", "ä;b c", "celery"])
def test_queue_names_are_escaped_reversibly(name):
    assert from_tube(to_tube(name)) == name


@pytest.mark.parametrize(("bindings", "max_listed"), [(1, 16), (20, 144)])
def test_publish_lists_few_unrelated_tubes(connection, raftd, bindings, max_listed):
    exchange = kombu.Exchange(str(uuid4()), "fanout")
    queues = [kombu.Queue(str(uuid4()), exchange)(connection) for _ in range(bindings)]
    for queue in queues:
        queue.declare()
    others = [f"unrelated-{exchange.name}-{number}" for number in range(200)]
    call_all(raftd, [tube_calls.declare(tube, True) for tube in others])
    with patch.object(tube_calls, "_to_stats", side_effect=tube_calls._to_stats) as listed:
        connection.Producer().publish("a", exchange=exchange)
    assert bindings <= listed.call_count <= max_listed
    assert [raftd.stats(queue.name).ready for queue in queues] == [1] * bindings
