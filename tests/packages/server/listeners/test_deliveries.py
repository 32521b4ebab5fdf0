"""Jobs that are reserved for a connection which closes before it has delivered them."""

import socket
from types import SimpleNamespace

import pytest

from raftd.common.limits import SESSION_TIMEOUT_MS
from raftd.protocol.schema import operations as o
from raftd.protocol.schema.levels import FEATURE_LEVEL
from raftd.protocol.schema.policy import Policy, PolicyChange
from raftd.server.jobs.model.job import JobState
from raftd.server.listeners.runtime.sockets import unsent_in_kernel
from raftd.server.node.gateway.deliveries import Deliveries
from tests.packages.server.listeners.harness import Client, Listeners, put


def wait_over_line(listeners):
    listener = listeners.line()
    listener.send(b"watch mail\r\nreserve\r\n")
    return listener


def wait_over_client(listeners):
    client = Client(listeners.client(), b"w" * 16, level=FEATURE_LEVEL)
    client.submit(o.Reserve(["mail"], 1, None))
    return client.listener


def wait_over_http(listeners):
    listener, body = listeners.http().connect(), b'{"tubes": ["mail"], "timeout_s": 30}'
    listener.send(
        b"POST /v1/reserve HTTP/1.1\r\nHost: a\r\nContent-Type: application/json\r\n"
        b"Content-Length: %d\r\n\r\n%b" % (len(body), body)
    )
    return listener


def hang_up(listener):
    listener.hang_up()


def half_close(listener):
    listener.protocol.readConnectionLost()
    listener.wait(100)
    listener.hang_up()


@pytest.mark.parametrize(
    ("wait", "close"),
    [
        (wait_over_line, hang_up),
        (wait_over_line, half_close),
        (wait_over_client, hang_up),
        (wait_over_client, half_close),
        (wait_over_http, hang_up),
    ],
)
def test_job_does_not_fail_if_its_waiting_worker_has_just_left(wait, close):
    listeners = Listeners(3)
    leader = listeners.cluster[listeners.cluster.leader]
    producer = Client(listeners.client(leader.config.node), level=FEATURE_LEVEL)
    producer.submit(o.SetPolicies([PolicyChange("mail", Policy(max_attempts=1))]))
    worker = wait(listeners)
    # The put is in the log, but not applied, when the connection closes.
    last_index = leader.raft.log.last_index
    producer.submit(put(b"job"), ms=0)
    assert listeners.cluster.run(100, lambda: leader.raft.log.last_index > last_index)
    assert not leader.machine.jobs
    close(worker)
    listeners.cluster.run(SESSION_TIMEOUT_MS + 500)
    job = leader.machine.jobs[1]
    assert (job.activity.reserves, job.state) == (1, JobState.READY)


@pytest.mark.parametrize(
    ("sent_bytes", "is_client_gone", "token"),
    [
        *[(5_000, False, 500), (4_999, False, 499), (4_495, False, 449)],
        *[(5_000, True, 500), (4_991, True, 500), (4_990, True, 499), (4_495, True, 450)],
    ],
)
def test_the_token_is_that_of_the_last_delivered_reply(sent_bytes, is_client_gone, token):
    deliveries = Deliveries()
    for number in range(1, 501):
        deliveries.add(number)
        deliveries.output.append(bytes(10))
        if number % 4 == 0:
            deliveries.write_started(10 * (number - 4), lambda number=number: 10 * (number - 100))
            deliveries.output.clear()
    deliveries.add(501)
    assert len(deliveries._written) < 300
    deliveries.cut_off(lambda: sent_bytes, is_client_gone)
    assert deliveries.token == token


def test_data_that_waits_in_the_socket_counts_as_unsent():
    with socket.create_server(("127.0.0.1", 0)) as server:
        client = socket.create_connection(server.getsockname())
        own, _ = server.accept()
    with client, own:
        transport = SimpleNamespace(socket=own)
        own.sendall(b"small")
        assert client.recv(5) == b"small"
        assert unsent_in_kernel(transport) == 0
        own.setblocking(False)
        accepted_bytes = own.send(bytes(64 << 20))
        assert 0 < unsent_in_kernel(transport) <= accepted_bytes
