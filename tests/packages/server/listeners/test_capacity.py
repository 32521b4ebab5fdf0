"""The memory limit and quotas, as clients and operators see them."""

import json

import pytest

from raftd.cli.cluster import status
from raftd.common.limits import LIMITS
from raftd.protocol.schema import users as g
from raftd.server.jobs.capacity.memory_estimate import estimate_bytes
from raftd.server.node.bodies.writer import BodyWriter
from tests.packages.server.listeners.harness import change_access, make_users
from tests.packages.server.listeners.limited_nodes import (
    FULL,
    LIMIT,
    TOKEN,
    count_lines,
    fill,
    put,
    show_status,
    start,
)
from tests.packages.server.web.harness import PUT, Listener, scrape

USED_UP = "running tasks cannot finish"


# -- the member whose limit applies ------------------------------------------------------------


def test_unwritten_bodies_of_the_leader_do_not_count_against_a_small_member():
    listeners, _ = start(1 << 30, 1 << 30, 5 * LIMIT)
    cluster = listeners.cluster
    cluster.crash(3)
    assert cluster.run(5_000, lambda: cluster.leader != 0)
    line = listeners.line(cluster.leader)
    assert [put(line, 50_000) for _ in range(20)] == [b"INSERTED"] * 20
    assert cluster[cluster.leader].machine.bodies.resident_bytes > 5 * LIMIT
    assert cluster[cluster.leader].machine.bodies.resident_bytes < LIMITS.resident_body_bytes


@pytest.mark.parametrize("is_down", [False, True])
def test_status_and_log_name_the_member_whose_limit_applies(is_down):
    listeners, log = start(10 * LIMIT, 10 * LIMIT, LIMIT)
    if is_down:
        listeners.cluster.crash(3)
        listeners.cluster.run(2_000)
    assert "memory limit" not in show_status(listeners)
    fill(listeners.line())
    assert f"memory limit of node 3 ({status.format_size(LIMIT)})" in show_status(listeners)
    assert count_lines(log, "rejecting puts: node 3 has reached its memory limit") == 3 - is_down


def test_member_that_cannot_write_its_bodies_names_its_own_limit(monkeypatch):
    monkeypatch.setattr(BodyWriter, "poll", lambda self: None)
    listeners, log = start(2 * LIMIT, 10 * LIMIT, LIMIT, buffer_bytes=1_000)
    line = listeners.line()
    assert any(put(line, 50_000) == FULL for _ in range(10))
    assert count_lines(log, "rejecting puts: node 1 has reached its memory limit") == 1
    assert f"memory limit of node 1 ({status.format_size(2 * LIMIT)})" in show_status(listeners)
    assert put(listeners.line(2)) == b"INSERTED"


# -- the allowance for started work ------------------------------------------------------------


@pytest.mark.parametrize("count", [1, 5])
def test_line_worker_puts_its_next_step_at_the_limit(count):
    listeners, _ = start(LIMIT, LIMIT, LIMIT)
    producer, worker = listeners.line(), listeners.line()
    fill(producer)
    assert put(worker) == FULL
    assert worker.send(b"reserve\r\n", 100).startswith(b"RESERVED 1 ")
    assert put(worker, count=count) == b"INSERTED"
    assert put(producer) == FULL
    assert worker.send(b"delete 1\r\n", 100) == b"DELETED\r\n"
    assert put(worker) == FULL


def test_successors_with_headers_do_not_exceed_the_allowances():
    http = Listener(start(LIMIT)[0].cluster, 1)
    http.request("POST", PUT, [{"body": "x"}] * 60)
    step = {"tube": "next", "body": "x", "headers": {"padding": "x" * 4_000}}
    codes = {
        http.request(
            "POST", f"/v1/jobs/{job['id']}/finish", {"token": job["token"], "put": [step]}
        )[0]
        for job in http.reserve(count=60)
    }
    assert LIMIT < estimate_bytes(http.node.machine) <= 1.5 * LIMIT
    assert 503 in codes


def test_used_up_allowance_is_reported_until_the_queue_shrinks():
    listeners, log = start(LIMIT)
    node, worker = listeners.cluster[1], listeners.line()
    fill(worker)
    assert USED_UP not in show_status(listeners)
    worker.send(b"reserve\r\n")
    for _ in range(3):
        fill(worker)
    assert USED_UP in show_status(listeners)
    assert scrape(node, "allowance_used_up") == {"": 1}
    assert count_lines(log, "have used up their allowance: raise max_memory_bytes") == 1
    worker.send(b"".join(b"delete %d\r\n" % id for id in range(2, 60)), 200)
    assert USED_UP not in show_status(listeners)
    assert scrape(node, "allowance_used_up") == {"": 0}


# -- kept data ---------------------------------------------------------------------------------


def test_evictions_are_counted_and_logged_once_per_minute():
    listeners, log = start(LIMIT)
    http = Listener(listeners.cluster, 1)
    http.request("PUT", "/v1/tubes/t/policy", {"retain_s": 3_600})
    http.request("POST", PUT, [{"body": "x"}] * 10)
    for job in http.reserve(count=10):
        path = f"/v1/jobs/{job['id']}?token={job['token']}"
        assert http.request("DELETE", path, {"result": "r" * (LIMIT // 10)})[0] == 204
        listeners.cluster.run(200)
    evictions = {"key": 0, "result": 6, "value": 0, "set": 0, "traceback": 0, "error": 0}
    assert scrape(http.node, "evictions_total") == evictions
    assert http.request("GET", "/v1/jobs/1/outcome")[1]["error"].startswith(
        "the result was evicted"
    )
    assert (count_lines(log, "evicted "), count_lines(log, "evicted 1 results")) == (1, 1)
    listeners.cluster.run(61_000)
    assert (count_lines(log, "evicted "), count_lines(log, "evicted 5 results")) == (2, 1)


# -- rejections over HTTP ----------------------------------------------------------------------


def create_request(action, job, result):
    """Return the method, path and body of a request that ends `job` with a result."""
    if action == "delete":
        return "DELETE", f"/v1/jobs/{job['id']}?token={job['token']}", {"result": result}
    body = {"token": job["token"], "result": result, "put": [{"tube": "t", "body": "x"}]}
    return "POST", f"/v1/jobs/{job['id']}/finish", body


def start_with_quota():
    """Return a function that sends requests as a user with a small quota."""
    listeners, _ = start(1 << 30)
    make_users(listeners, TOKEN)
    change_access(listeners, TOKEN, g.SetQuota("root", g.Quota(bytes_per_s=100)))
    http = listeners.http()

    def request(method, path, body=None):
        code, text = http.request(method, path, TOKEN, body)
        return code, json.loads(text or "null")

    return request


def test_result_over_quota_delays_the_next_put():
    request = start_with_quota()
    request("PUT", "/v1/tubes/t/policy", {"retain_s": 60})
    request("POST", PUT, [{"body": "x"}] * 2)
    for job in request("POST", "/v1/reserve", {"tubes": ["t"], "count": 2})[1]["jobs"]:
        assert request(*create_request("delete", job, "r" * 10_000))[0] == 204
    assert request("POST", PUT, {"body": "x"})[0] == 429


def test_schedule_over_quota_is_rejected():
    request = start_with_quota()
    schedule = {"tube": "t", "body": "x" * 10_000, "cron": "0 0 1 1 *"}
    assert request("PUT", "/v1/schedules/a", schedule)[0] == 200
    assert request("PUT", "/v1/schedules/b", schedule)[0] == 429
    assert request("GET", "/v1/schedules/b")[0] == 404
    assert request("POST", "/v1/schedules/a/run")[0] == 429
    assert request("DELETE", "/v1/schedules/a")[0] == 204


def reserve_child_at_the_limit():
    listeners, _ = start(LIMIT // 2)
    http = Listener(listeners.cluster, 1)
    http.request("PUT", "/v1/tubes/t/policy", {"retain_s": 60})
    http.request("POST", "/v1/tubes/parents/jobs", {"body": "x", "open_s": 600})
    http.request("POST", PUT, {"body": "x", "parent": 1})
    (job,) = http.reserve()
    fill(listeners.line())
    return http, job


@pytest.mark.parametrize(("path", "field"), [("", "jobs"), ("/results", "results")])
def test_pages_skip_no_child_if_the_parent_forgets_an_earlier_one(monkeypatch, path, field):
    monkeypatch.setattr("raftd.server.listeners.native.workflows.MAX_CHILDREN_SCANNED", 1)
    monkeypatch.setattr("raftd.server.web.v1.workflows.MAX_SEARCHED_JOBS", 1)
    listeners, _ = start(LIMIT // 2)
    http = Listener(listeners.cluster, 1)
    http.request("PUT", "/v1/tubes/kept/policy", {"retain_s": 60})
    http.request("POST", "/v1/tubes/parents/jobs", {"body": "x", "open_s": 600})
    for tube in "t", "kept":
        http.request("POST", f"/v1/tubes/{tube}/jobs", {"body": "x", "parent": 1})
    (first,), (second,) = http.reserve(), http.reserve(tubes=["kept"])
    if field == "results":
        http.request("DELETE", f"/v1/jobs/3?token={second['token']}", {"result": "7"})
    fill(listeners.line())
    after = http.request("GET", f"/v1/jobs/1/children{path}")[1]["after"]
    step = {"token": first["token"], "put": [{"tube": "t", "body": "x", "parent": 1}]}
    assert http.request("POST", "/v1/jobs/2/finish", step)[0] == 201
    assert http.node.machine.workflows.parents[1].forgotten == 1
    _, page = http.request("GET", f"/v1/jobs/1/children{path}?after={after}")
    assert [child["id"] for child in page[field]] == [3]


@pytest.mark.parametrize("action", ["delete", "finish"])
def test_result_that_does_not_fit_fails_only_the_parent(action):
    http, job = reserve_child_at_the_limit()
    assert http.request(*create_request(action, job, "r" * 60_000))[0] < 300
    assert http.problem("GET", "/v1/jobs/1/children/results") == (410, "results-gone")


def test_schedule_needs_room():
    listeners, _ = start(LIMIT // 2)
    http, schedule = Listener(listeners.cluster, 1), {"tube": "t", "cron": "0 0 1 1 *"}
    large, small = ({**schedule, "body": "x" * size} for size in (60_000, 1))
    assert http.problem("PUT", "/v1/schedules/a", large) == (413, "too-large")
    fill(listeners.line())
    assert http.problem("PUT", "/v1/schedules/a", small) == (503, "overloaded")


def test_specification_lists_the_rejections():
    paths = Listener(start(LIMIT)[0].cluster, 1).request("GET", "/v1/openapi.json")[1]["paths"]
    for operation in (
        paths["/v1/jobs/{id}"]["delete"],
        paths["/v1/jobs/{id}/finish"]["post"],
        paths["/v1/schedules/{name}"]["put"],
    ):
        for code, name in ("413", "too-large"), ("429", "over-quota"), ("503", "overloaded"):
            assert f"#{name}`" in operation["responses"][code]["description"]
