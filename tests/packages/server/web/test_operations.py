"""`/v1` submits operations, or older commands with the same effect at lower feature levels."""

import msgspec
import pytest

from raftd.common.limits import MAX_DELIVERED_BYTES
from raftd.common.passwords import hash_token
from raftd.lab.sim.cluster import SimCluster
from raftd.protocol.schema import commands as c
from raftd.protocol.schema import users as g
from raftd.protocol.schema.levels import FEATURE_LEVEL, MIN_LEVEL
from tests.packages.server.listeners.harness import Listeners, change_access, make_users
from tests.packages.server.web.calls import JSON
from tests.packages.server.web.harness import PUT, Listener


def start(level: int = FEATURE_LEVEL) -> tuple[Listener, set[type]]:
    """Return a listener in a cluster at this level, and the types of the commands it submits."""
    cluster = SimCluster(1)
    cluster.config = msgspec.structs.replace(cluster.config, level=level)
    cluster.start()
    assert cluster.run(5_000, lambda: cluster[1].machine.level == level)
    submitted: set[type] = set()
    gateway = cluster[1].gateway
    enqueue = gateway.enqueue

    def record(channel) -> None:
        submitted.update(type(command) for command, _ in channel.queued)
        enqueue(channel)

    gateway.enqueue = record
    return Listener(cluster, 1), submitted


@pytest.mark.parametrize("level", [MIN_LEVEL, FEATURE_LEVEL])
def test_requests_have_the_same_effect_at_each_level(level):
    listener, submitted = start(level)
    request, key = listener.request, {"Content-Type": "application/json", "Idempotency-Key": "k"}
    assert request("PUT", "/v1/tubes/t")[1]["is_topic"]
    assert request("PUT", "/v1/tubes/t/policy", {"default_priority": 7})[0] == 200
    assert request("POST", PUT, {"body": "a"}) == (201, {"ids": [1]})
    for _ in range(2):
        assert request("POST", PUT, [{"body": "b"}, {"body": "c"}], key) == (201, {"ids": [2, 3]})
    unique = {"body": "d", "unique": {"key": "u"}}
    assert [request("POST", PUT, unique)[0] for _ in range(2)] == [201, 200]
    request("POST", "/v1/tubes/default/jobs", {"body": "other tube", "priority": 0})

    jobs = listener.reserve(count=9)
    assert [(job["id"], job["priority"]) for job in jobs] == [(1, 7), (2, 7), (3, 7), (4, 7)]
    a, b, d, e = ({"token": job["token"]} for job in jobs)
    assert listener.problem("POST", "/v1/jobs/1/touch", b) == (409, "stale-token")
    assert request("POST", "/v1/jobs/1/touch", a)[0] == 200
    assert listener.problem("DELETE", "/v1/jobs/1") == (409, "reserved")
    assert request("DELETE", f"/v1/jobs/1?token={a['token']}")[0] == 204
    assert request("POST", "/v1/jobs/2/release", b | {"priority": 3, "delay_s": 900})[0] == 204
    assert request("POST", "/v1/jobs/3/bury", d | {"priority": 4})[0] == 204
    assert request("POST", "/v1/jobs/4/bury", e)[0] == 204
    assert request("POST", "/v1/tubes/t/pause", {"seconds": 1})[1]["pause_left_s"] > 0
    assert request("POST", "/v1/tubes/t/kick") == (200, {"kicked": 1})
    assert request("POST", "/v1/jobs/2/kick")[0] == 204
    assert listener.problem("POST", "/v1/jobs/2/kick") == (409, "not-kickable")
    assert listener.reserve() == []
    waited = listener.reserve(count=9, timeout_s=5)
    assert [(job["id"], job["priority"]) for job in waited] == [(2, 3), (3, 4)]
    assert listener.reserve(timeout_s=0.1) == []
    assert request("POST", "/v1/tubes/t/replay", {"action": "delete"})[1]["done"] == 1
    assert listener.problem("DELETE", "/v1/tubes/t") == (409, "tube-not-empty")
    assert request("PUT", "/v1/schedules/s", {"tube": "t", "every_s": 900})[0] == 200

    submitted -= {c.Put, c.CloseSession, c.Leave}
    assert submitted == {c.Perform}


def test_reserve_returns_more_bytes_than_one_operation_delivers():
    listener, _ = start()
    count = MAX_DELIVERED_BYTES // 60_000 + 3
    for _ in range(count):
        listener.request("POST", PUT, {"body": "x" * 60_000})
    assert len(listener.reserve(count=1_000)) == count


def test_touch_of_another_users_reservation_is_not_authorized():
    listeners = Listeners()
    make_users(listeners, "root-token")
    grants = [g.AddGrant("ann", g.Grant(right, "t")) for right in (g.Right.WORK, g.Right.READ)]
    token = g.AddToken("ann", "t", hash_token("ann-token"))
    change_access(listeners, "root-token", g.AddUser("ann"), token, *grants)
    line = listeners.line()
    line.send(b"auth root root-token\r\n", 200)
    request = listeners.http().request
    request("POST", PUT, "root-token", {"body": "a"})
    assert b"RESERVED" in line.send(b"reserve-job 1\r\n", 200)
    assert request("POST", "/v1/jobs/1/touch", "ann-token", {"token": 1})[0] == 403
    assert request("POST", "/v1/jobs/1/touch", "ann-token", {"token": 2})[0] == 409


@pytest.mark.parametrize(
    ("body", "stored"),
    [({"result": "é"}, {"body": "é"}), ({"result_base64": "/w=="}, {"base64": "/w=="})],
)
def test_delete_stores_a_result(body, stored):
    listener, _ = start()
    listener.request("PUT", "/v1/tubes/t/policy", {"retain_s": 60})
    listener.request("POST", PUT, {"body": "a"})
    path = f"/v1/jobs/1?token={listener.reserve()[0]['token']}"
    too_large = {"result": "é" * (listener.node.max_result_size // 2 + 1)}
    assert listener.problem("DELETE", path, too_large) == (413, "too-large")
    both = {"result": "a", "result_base64": "/w=="}
    assert listener.problem("DELETE", path, both) == (400, "bad-request")
    assert listener.request("DELETE", path, body)[0] == 204
    assert listener.request("GET", "/v1/jobs/1/result")[1].items() >= stored.items()


def test_delete_without_a_body_can_have_a_content_type():
    listener, _ = start()
    listener.request("POST", PUT, {"body": "a"})
    assert listener.request("DELETE", "/v1/jobs/1", None, JSON)[0] == 204


def test_bury_stores_an_error():
    listener, _ = start()
    listener.request("POST", PUT, {"body": "a"})
    body = {"token": listener.reserve()[0]["token"], "error": "no route"}
    assert listener.request("POST", "/v1/jobs/1/bury", body)[0] == 204
    assert listener.request("GET", "/v1/jobs/1")[1]["error"] == "no route"


def test_backoff_of_the_tube_can_override_the_delay_of_a_failure():
    listener, _ = start()
    listener.request("PUT", "/v1/tubes/t/policy", {"backoff": [900]})
    listener.request("POST", PUT, {"body": "a"})
    body = {"token": listener.reserve()[0]["token"], "delay_s": 1, "unless_backoff": True}
    listener.request("POST", "/v1/jobs/1/fail", body)
    assert listener.request("GET", "/v1/jobs/1")[1]["left_s"] > 100


def test_put_can_skip_tubes_that_do_not_exist():
    listener, _ = start()
    path = f"{PUT}?only_existing=true"
    assert listener.problem("POST", path, {"body": "a"}) == (404, "no-such-tube")
    assert listener.request("POST", f"{path}&copy_to=default", {"body": "a"}) == (201, {"ids": [1]})
