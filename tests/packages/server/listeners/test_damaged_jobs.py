"""A job without an intact copy is set aside on every listener, and costs no other job anything."""

from base64 import b64decode

import pytest

from raftd.protocol.schema import operations as o
from raftd.protocol.schema import replies as r
from raftd.protocol.schema.policy import Policy, PolicyChange
from raftd.protocol.schema.search import Search
from raftd.protocol.wire import client as w
from raftd.server.jobs.handlers.damaged_bodies import DAMAGE_ERROR
from raftd.server.jobs.model.job import JobState
from tests.packages.server.listeners.harness import Client, Listeners
from tests.packages.server.node.bodies.harness import body, damage, put, with_backlog
from tests.packages.server.web.harness import Listener

JOBS = 12


def with_damage(*ids: int, **options: int) -> Listeners:
    cluster = with_backlog(JOBS, nodes=1, **options)
    for id in ids:
        damage(cluster, 1, id)
    return Listeners(cluster=cluster)


def check_set_aside(listeners: Listeners, *ids: int) -> None:
    listeners.cluster.run(100)
    machine = listeners.cluster[1].machine
    assert [job.id for job in machine.jobs.values() if job.state is JobState.BURIED] == list(ids)
    assert machine.clients.errors == dict.fromkeys(ids, DAMAGE_ERROR)
    assert not any(job.failures for job in machine.jobs.values())


def reserved(id: int) -> bytes:
    return b"RESERVED %d 1000\r\n%s\r\n" % (id, body(id))


@pytest.mark.parametrize(
    "command", [b"reserve", b"reserve-with-timeout 0", b"reserve-with-timeout 9"]
)
def test_line_client_receives_the_next_healthy_job(command):
    listeners = with_damage(1, 2)
    line = listeners.line()
    assert line.send(command + b"\r\n") == reserved(3)
    check_set_aside(listeners, 1, 2)
    assert line.send(b"peek 1\r\nreserve-job 1\r\n") == b"INTERNAL_ERROR\r\nNOT_FOUND\r\n"
    check_set_aside(listeners, 1, 2)
    assert line.send(b"delete 1\r\n") == b"DELETED\r\n"


def test_pipelined_reserve_times_out_rather_than_change_the_order_of_commands():
    listeners = with_damage(1)
    replies = listeners.line().send(b"reserve-with-timeout 0\r\n" * 2)
    assert replies == b"TIMED_OUT\r\n" + reserved(2)
    check_set_aside(listeners, 1)


def test_reserve_without_a_timeout_goes_on_waiting():
    listeners = with_damage(1)
    line, client = listeners.line(), Client(listeners.client())
    client.submit(o.Delete([(id, 0) for id in range(2, JOBS + 1)]))
    assert line.send(b"reserve\r\n") == b""
    put(listeners.cluster, 1)
    assert line.wait(10) == reserved(JOBS + 1)

    assert client.submit(o.KickJobs([1]), o.Reserve(["default"], 1, None)) == [
        (2, r.UnchangedJobs([]))
    ]
    put(listeners.cluster, 1)
    ((request, reply),) = client.wait(10)
    assert (request, reply.jobs[0].id) == (3, JOBS + 2)
    check_set_aside(listeners, 1)


@pytest.mark.parametrize(("count", "ids"), [(1, [3]), (2, [3]), (5, [3, 5])])
def test_client_session_receives_the_healthy_jobs_of_a_batch(count, ids):
    listeners = with_damage(1, 2, 4)
    client = Client(listeners.client())
    ((_, reply),) = client.submit(o.Reserve(["default"], count, 0))
    assert [(job.id, job.body) for job in reply.jobs] == [(id, body(id)) for id in ids]
    check_set_aside(listeners, 1, 2, *[4] * (count > 1))
    assert client.send(w.OperationRequest(1, 0, [], o.Reserve(["default"], count, 0))) == [
        (1, reply)
    ]


def test_subscription_keeps_its_credit():
    listeners = with_damage(1, 2)
    _, (_, pushed) = Client(listeners.client()).submit(o.Subscribe(["default"], 1))
    assert (pushed.job.id, pushed.job.body) == (3, body(3))
    check_set_aside(listeners, 1, 2)


def test_http_batch_does_not_dead_letter_the_neighbours():
    listeners = with_damage(3)
    http = Listener(listeners.cluster, 1)
    http.request("PUT", "/v1/tubes/default/policy", {"max_attempts": 1, "dead_letter": "dead"})
    jobs = http.reserve(tubes=["default"], count=5)
    assert [b64decode(job["base64"]) for job in jobs] == [body(id) for id in (1, 2, 4, 5)]
    check_set_aside(listeners, 3)
    assert listeners.cluster[1].machine.jobs[3].tube.name == "default"


def test_next_job_is_shown_without_its_body():
    job = Listener(with_damage(1).cluster, 1).request("GET", "/v1/tubes/default/next")[1]
    assert (job["id"], job["is_damaged"], job["error"]) == (1, True, DAMAGE_ERROR)
    assert not job.keys() & {"body", "base64"}


def test_job_is_listed_without_its_body():
    listeners = with_damage(2)
    http = Listener(listeners.cluster, 1)
    listed = http.request("GET", "/v1/tubes/default/jobs?body_bytes=10&limit=3")[1]["jobs"]
    found = http.request("GET", "/v1/tubes/default/search?limit=3")[1]["jobs"]
    shown = [http.request("GET", f"/v1/jobs/{id}")[1] for id in (1, 2, 3)]
    for jobs in listed, found, shown:
        assert [job.get("is_damaged") for job in jobs] == [None, True, None]
        assert ["base64" in job or "body" in job for job in jobs] == [True, False, True]
        assert (jobs[1]["error"], jobs[1]["size_bytes"]) == (DAMAGE_ERROR, 1_000)
    ((_, step),) = Client(listeners.client()).send(w.FindRequest(1, Search("default"), 0, 3, None))
    assert [(job.body, job.is_damaged) for job in step.jobs] == [
        (body(1), False),
        (b"", True),
        (body(3), False),
    ]


def test_job_can_be_kicked_when_a_member_with_an_intact_copy_returns():
    cluster = with_backlog(40)
    cluster.crash(3)
    for node in 1, 2:
        damage(cluster, node, 1)
    line = Listeners(cluster=cluster).line()
    assert line.send(b"reserve\r\n", 2_000) == reserved(2)
    cluster.start(3)
    cluster.run(2_000)
    assert line.send(b"kick-job 1\r\nreserve\r\n") == b"KICKED\r\n" + reserved(1)


@pytest.mark.parametrize(("holds", "ids"), [(False, [3]), (True, [])])
def test_group_and_parent_treat_the_job_as_buried(holds, ids):
    listeners = Listeners(cluster=with_backlog(0, nodes=1))
    client, machine = Client(listeners.client()), listeners.cluster[1].machine
    jobs = [o.NewJob(0, 0, 60_000, body(id)) for id in range(2, 10)]
    client.submit(
        o.SetPolicies([PolicyChange("t", Policy(is_ordered=True, holds_on_dead=holds))]),
        o.Put("parents", [o.NewJob(0, 0, 60_000, b"")], open_ms=60_000),
        o.Put("t", jobs, group="g", parent=1),
    )
    damage(listeners.cluster, 1, 2)
    ((_, reply),) = client.submit(o.Reserve(["t"], 1, 0))
    assert [job.id for job in reply.jobs] == ids
    children = machine.workflows.describe_children(1)
    assert (children.pending, children.buried) == (8, 1)
