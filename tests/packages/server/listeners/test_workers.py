"""Listing workers and ending their sessions, through the listeners of simulated nodes."""

import json
from unittest.mock import Mock

import pytest

from raftd.common.limits import MAX_WORKER_ITEMS_SCANNED
from raftd.common.passwords import hash_token
from raftd.protocol.schema import commands as c
from raftd.protocol.schema import operations as o
from raftd.protocol.schema import users as g
from raftd.protocol.schema.levels import FEATURE_LEVEL
from raftd.protocol.schema.worker_ids import NO_WORKER
from raftd.protocol.wire import client as w
from raftd.server.listeners.native.workers import find_workers
from tests.packages.server.jobs.harness import Measured
from tests.packages.server.listeners.harness import (
    Client,
    Listeners,
    change_access,
    make_users,
    put,
)

EVERYTHING = Mock(readable={"default"}, can_read_all=True)


def connect(listeners: Listeners, name: str, node: int = 1, user: str = "") -> Client:
    hello = {"name": name, "user_token": user, "level": FEATURE_LEVEL}
    return Client(listeners.client(node), name.encode().ljust(16), **hello)


def request(listeners: Listeners, method: str, rest: str = "", user: str = "x") -> tuple[int, dict]:
    status, body = listeners.http().request(method, f"/v1/workers{rest}", user)
    return status, json.loads(body or "{}")


def list_workers(listeners: Listeners, user: str = "x") -> list[dict]:
    return request(listeners, "GET", user=user)[1]["workers"]


def add_user(listeners: Listeners, name: str, rights: list[g.Right], tubes: str) -> None:
    grants = [g.AddGrant(name, g.Grant(right, tubes)) for right in rights]
    token = g.AddToken(name, "t", hash_token(name))
    change_access(listeners, "root", g.AddUser(name), token, *grants)


def test_sessions_that_hold_or_await_jobs_are_listed():
    listeners = Listeners(3)
    connect(listeners, "producer").submit(put(b"1", b"2", b"3"))
    connect(listeners, "busy", 2).submit(o.Subscribe(["mail", "sms"], 2, concurrency=1))
    gone = connect(listeners, "gone")
    gone.submit(o.Reserve(["mail"]))
    listeners.cluster.run(5_000)
    connect(listeners, "idle").submit(o.Reserve(["sms"], timeout_ms=None))
    listeners.line(3).send(b"watch sms\r\nreserve\r\n")
    listeners.line(3).send(b"watch sms\r\n")
    gone.listener.hang_up()
    listeners.cluster.run(2_000)
    workers = list_workers(listeners)
    assert [list(worker.values())[:-1] for worker in workers] == [
        ["2", "busy", None, 2, "silent", ["mail", "sms"], 2, [1, 2]],
        ["3", "gone", None, None, "disconnected", ["mail"], 1, [3]],
        ["4", "idle", None, 1, "connected", ["sms"], 0, []],
        ["3.1.1", "", None, 3, "connected", ["default", "sms"], 0, []],
    ]
    assert 7 < workers[0]["running_for_s"] < 8  # although no entry has advanced log time
    assert workers[2]["running_for_s"] is None
    _, page = request(listeners, "GET", "?after=2&limit=2")
    assert ([worker["id"] for worker in page["workers"]], page["more"]) == (["3", "4"], True)
    assert request(listeners, "GET", f"?after={page['after']}")[1]["workers"] == workers[3:]


def test_users_see_only_the_tubes_that_they_can_read():
    listeners = Listeners()
    make_users(listeners, "root")
    for name in ("a", "b"):
        add_user(listeners, name, [g.Right.WORK, g.Right.READ], f"{name}*")
    add_user(listeners, "c", [g.Right.READ], "default")
    shared = connect(listeners, "shared", user="root")
    shared.submit(put(b"1", b"2", tube="b"), put(b"3", tube="a"))
    shared.submit(o.Subscribe(["b", "a"], 3, concurrency=2))
    connect(listeners, "host of a", user="a").submit(o.Subscribe(["a"], 1))
    listeners.line().send(b"auth b b\r\nwatch b\r\nreserve\r\n", 100)

    def seen_by(user):
        fields = ("name", "user", "tubes", "reserved", "jobs")
        return [[worker[name] for name in fields] for worker in list_workers(listeners, user)]

    assert seen_by("a") == [["shared", None, ["a"], 1, [3]], ["host of a", "a", ["a"], 0, []]]
    assert seen_by("b") == [["shared", None, ["b"], 2, [1, 2]], ["", "b", ["b"], 0, []]]
    assert seen_by("c") == []
    assert [user for _, user, *_ in seen_by("root")] == ["root", "a", "b"]
    assert list_workers(listeners, "a")[0]["running_for_s"] is None  # job 3 is prefetched


def test_ending_closes_the_connection_on_another_node_and_returns_the_jobs():
    listeners = Listeners(3)
    client, line = connect(listeners, "worker", 2), listeners.line(3)
    client.submit(put(b"1", b"2"), o.Reserve(["mail"]))
    line.send(b"watch mail\r\nreserve\r\n")
    poll = listeners.http(2).connect()
    body = b'{"tubes": ["sms"], "timeout_s": 50}'
    head = b"POST /v1/reserve HTTP/1.1\r\nHost: a\r\nContent-Type: application/json\r\n"
    poll.send(b"%sContent-Length: %d\r\n\r\n%s" % (head, len(body), body))
    ids = [worker["id"] for worker in list_workers(listeners)]
    assert [request(listeners, "DELETE", f"/{id}")[0] for id in ids] == [204] * 3
    assert client.listener.is_closed
    assert line.is_closed
    assert poll.wait(1).startswith(b"HTTP/1.1 503")
    assert listeners.cluster[1].machine.counts.ready == 2
    assert list_workers(listeners) == []
    for id in ids:
        status, problem = request(listeners, "DELETE", f"/{id}")
        assert (status, problem["type"]) == (404, "/v1/problems#no-such-worker")


@pytest.mark.parametrize("id", ["x", "1.2", "0.0.1", "-1", "1%0A", "9" * 19])
def test_invalid_id_is_rejected(id):
    status, problem = request(Listeners(), "DELETE", f"/{id}")
    assert (status, problem["detail"]) == (400, "worker: Expected the id of a worker")


def read_pages(queue: Measured, permissions: Mock) -> list[w.WorkersFound]:
    pages = [w.WorkersFound([], NO_WORKER, has_more=True)]
    while pages[-1].has_more:
        pages.append(find_workers(queue.machine, queue.now, permissions, pages[-1].after, 1_000))
    return pages[1:]


def test_pages_are_bounded_and_list_each_worker_once():
    queue = Measured()
    queue.in_batches([c.Reserve(number, None) for number in range(1_000, 0, -1)], size=100)
    pages = read_pages(queue, EVERYTHING)
    assert [worker.id[2] for page in pages for worker in page.workers] == list(range(1, 1_001))
    hidden = read_pages(queue, Mock(readable=()))
    assert len(hidden) == len(pages) > 1
    assert not any(page.workers for page in hidden)


def test_only_the_oldest_jobs_of_a_worker_are_examined():
    queue, count = Measured(), MAX_WORKER_ITEMS_SCANNED + 1
    queue.in_batches([c.Put(1, 0, 0, 60_000, b"b")] * count)
    queue.in_batches([c.Reserve(2, 0)] * count, size=200)
    for can_read_all, reserved in ((True, count), (False, count - 1)):
        (page,) = read_pages(queue, Mock(readable={"default"}, can_read_all=can_read_all))
        assert (page.workers[0].reserved, page.workers[0].jobs) == (reserved, list(range(1, 11)))
