"""`/v1` on simulated nodes: replies, effects, reservations after failures, and invalid requests."""

import base64
import json
from urllib.parse import quote

import msgspec
import pytest

from raftd.common.limits import HTTP_REPLY_TIMEOUT_S, MAX_HTTP_BODY_BYTES, MAX_REPLY_BYTES
from raftd.raft.messages import AppendEntries
from raftd.server.web.v1.jobs import _MAX_JOB_EVENTS
from raftd.server.web.v1.router import OTHER_ROUTES
from tests.packages.server.web.calls import JSON
from tests.packages.server.web.harness import PUT, Listener, create_listener

# -- policies ----------------------------------------------------------------------------------


@pytest.mark.parametrize("name", [".", ".."])
def test_names_of_dots_can_have_a_tilde_in_a_path(name):
    _, listener = create_listener()
    listener.request("PUT", f"/v1/tubes/~{name}/policy", {"max_attempts": 2})
    assert listener.request("GET", f"/v1/tubes/{name}/policy")[1]["tube"] == name
    assert listener.problem("GET", "/v1/tubes/~mail/policy") == (400, "bad-request")


def test_policy_is_set_listed_and_deleted():
    _, listener = create_listener()
    path = "/v1/tubes/mail/policy"
    assert listener.problem("GET", path) == (404, "no-policy")
    policy = {
        "max_attempts": 2,
        "backoff": {"initial_s": 1.0, "factor": 3.0, "max_s": 60.0},
        "dead_letter": "dead",
        "max_jobs": 1,
    }
    status, view = listener.request("PUT", path, policy)
    assert (status, view) == (200, {"tube": "mail", "version": 1, "policy": policy})
    assert listener.request("GET", path) == (200, view)
    assert listener.problem("PUT", f"{path}?version=0", policy) == (409, "policy-changed")
    assert listener.request("PUT", f"{path}?version=1", {"max_jobs": 2})[1]["version"] == 2
    listener.request("PUT", "/v1/tubes/other/policy", {"rate": 0.5})
    assert listener.request("GET", "/v1/policies?limit=1")[1] == {
        "policies": [{"tube": "mail", "version": 2, "policy": {"max_jobs": 2}}],
        "more": True,
    }
    assert listener.request("GET", "/v1/tubes/mail")[1]["policy_version"] == 2
    assert listener.request("DELETE", f"{path}?version=2")[0] == 204
    assert listener.problem("GET", path) == (404, "no-policy")


@pytest.mark.parametrize(
    ("policy", "status", "detail"),
    [
        ({"max_jobs": 0}, 400, "body: Expected `int` >= 1 - at `$.max_jobs`"),
        ({"max_job": 5}, 400, "body: Object contains unknown field `max_job`"),
        ({"burst": 5}, 422, "burst: requires rate"),
        (
            {"dead_letter": "mail"},
            422,
            "dead_letter: the dead letter tubes form a cycle, or their chain is too long",
        ),
    ],
)
def test_invalid_policy_is_rejected(policy, status, detail):
    _, listener = create_listener()
    call = listener.complete("PUT", "/v1/tubes/mail/policy", policy)
    assert (call.response[0], call.response[1]["detail"]) == (status, detail)
    assert listener.request("GET", "/v1/policies")[1] == {"policies": [], "more": False}


@pytest.mark.parametrize(
    ("delay", "low_s", "high_s"),
    [({}, 0.001, 0.2), ({"delay_s": 0}, 0, 0), ({"delay_s": 30}, 29, 30)],
)
def test_failed_job_is_retried_after_a_delay(delay, low_s, high_s):
    _, listener = create_listener()
    listener.request("POST", PUT, {"body": "x"})
    body = {"token": listener.reserve()[0]["token"], "error": "timeout", **delay}
    assert listener.request("POST", "/v1/jobs/1/fail", body) == (204, None)
    job = listener.request("GET", "/v1/jobs/1")[1]
    assert (job["attempts"], job["error"]) == (1, "timeout")
    assert low_s <= (job["left_s"] or 0) <= high_s
    assert listener.problem("POST", "/v1/jobs/1/fail", body) == (409, "stale-token")
    assert listener.problem("POST", "/v1/jobs/2/fail", body) == (404, "no-such-job")


def test_job_is_dead_lettered_immediately():
    _, listener = create_listener()
    policy = {"max_attempts": 5, "dead_letter": "dead", "expires_s": 60}
    assert listener.request("PUT", "/v1/tubes/t/policy", policy)[1]["policy"] == policy
    listener.request("POST", PUT, {"body": "x"})
    body = {"token": listener.reserve()[0]["token"], "error": "invalid"}
    assert listener.request("POST", "/v1/jobs/1/dead-letter", body) == (204, None)
    job = listener.request("GET", "/v1/tubes/dead/next")[1]
    assert (job["dead_reason"], job["source_tube"], job["error"]) == ("rejected", "t", "invalid")


def test_jobs_expire_after_their_own_time_to_live():
    cluster, listener = create_listener()
    listener.request("POST", PUT, {"body": "x"})
    listener.request("POST", PUT, [{"body": "x", "ttl_s": 1}] * 2)
    listener.request(
        "POST", PUT, b"x", {"Content-Type": "application/octet-stream", "Raftd-TTL": "1"}
    )
    mixed = [{"body": "x"}, {"body": "x", "ttl_s": 1}]
    assert listener.problem("POST", PUT, mixed) == (422, "bad-job")
    assert listener.request("GET", "/v1/tubes/t")[1]["ready"] == 4
    cluster.run(1_500)
    assert [job["id"] for job in listener.reserve(count=4)] == [1]


def test_put_with_copies_is_idempotent():
    _, listener = create_listener()
    job, headers = {"body": "x"}, {**JSON, "Idempotency-Key": "k"}
    for _ in range(2):
        reply = listener.request("POST", f"{PUT}?copy_to=a&copy_to=b", job, headers)
        assert reply == (201, {"ids": [1, 2, 3]})
    assert listener.request("GET", "/v1/jobs/3")[1]["tube"] == "b"
    assert listener.problem("POST", f"{PUT}?copy_to=a", job, headers) == (422, "key-reused")
    assert listener.problem("POST", f"{PUT}?copy_to=t", job) == (422, "bad-job")


def test_policy_limits_jobs_and_attempts():
    cluster, listener = create_listener()
    listener.request(
        "PUT", "/v1/tubes/t/policy", {"max_jobs": 1, "max_attempts": 1, "dead_letter": "dead"}
    )
    id = listener.request("POST", PUT, {"body": "a", "ttr_s": 1})[1]["ids"][0]
    assert listener.problem("POST", PUT, {"body": "b"}) == (429, "tube-full")
    listener.reserve()
    cluster.run(1_500)
    job = listener.request("GET", f"/v1/jobs/{id}")[1]
    assert (job["tube"], job["state"], job["attempts"], job["timeouts"]) == ("dead", "ready", 0, 1)
    assert (job["death"]["reason"], job["death"]["tube"], job["death"]["attempts"]) == (
        "attempts",
        "t",
        1,
    )
    assert [
        event["what"] for event in listener.request("GET", f"/v1/jobs/{id}/history")[1]["events"]
    ] == [
        "put",
        "reserved",
        "timed-out",
        "dead",
    ]


def test_unique_job_has_policy_defaults_and_result():
    _, listener = create_listener()
    listener.request(
        "PUT", "/v1/tubes/t/policy", {"default_ttr_s": 90, "default_priority": 5, "retain_s": 60}
    )
    unique_job = {"body": "a", "unique": {"key": "report", "until": "deleted", "for_s": 3_600}}
    assert listener.request("POST", PUT, unique_job) == (201, {"ids": [1]})
    assert listener.request("POST", PUT, unique_job) == (200, {"ids": [1], "exists": True})
    assert listener.problem("POST", PUT, [unique_job, {"body": "b"}]) == (422, "bad-job")
    job = listener.request("GET", "/v1/jobs/1")[1]
    assert (job["ttr_s"], job["priority"]) == (90, 5)
    (reserved,) = listener.reserve()
    assert listener.problem("GET", "/v1/jobs/1/result") == (404, "no-result")
    listener.request("DELETE", f"/v1/jobs/1?token={reserved['token']}")
    result = listener.request("GET", "/v1/jobs/1/result")[1]
    assert (result["id"], result["tube"], result["attempts"], result["body"]) == (1, "t", 0, "")
    assert listener.request("POST", PUT, {"body": "b", "run_at": "2100-01-01T00:00:00Z"})[0] == 201
    assert listener.request("GET", "/v1/jobs/2")[1]["state"] == "delayed"
    assert (
        listener.request("POST", PUT, {"body": "b", "run_at": "2000-01-01T00:00:00+02:00"})[0]
        == 201
    )
    assert listener.request("GET", "/v1/jobs/3")[1]["state"] == "ready"
    assert listener.problem("POST", PUT, {"body": "b", "run_at": "2000-01-01T00:00:00"}) == (
        400,
        "bad-request",
    )
    assert listener.problem(
        "POST", PUT, {"body": "b", "run_at": "2100-01-01T00:00:00Z", "delay_s": 5}
    ) == (422, "bad-job")


def test_dead_letters_are_counted_and_replayed():
    _, listener = create_listener()
    listener.request(
        "PUT",
        "/v1/tubes/t/policy",
        {"max_attempts": 1, "dead_letter": "dead", "ttl_s": 0.5, "on_expire": "dead_letter"},
    )
    ids = listener.request("POST", PUT, [{"body": "a"}, {"body": "b"}])[1]["ids"]
    listener.cluster.run(1_000)
    path = "/v1/tubes/dead/replay"
    count = listener.request("GET", "/v1/tubes/dead/dead?origin=t")[1]
    assert count["buried"] == 0
    assert (count["count"], count["up_to"], count["more"]) == (2, ids[1], False)
    assert listener.problem("GET", "/v1/tubes/dead/dead?before=0.5") == (400, "bad-request")
    assert listener.request("GET", "/v1/tubes/dead/dead?from=9999-01-01T00:00:00Z")[1]["count"] == 0
    assert (
        listener.request("GET", "/v1/tubes/dead/dead?before=9999-12-31T23:59:59-12:00")[1]["count"]
        == 2
    )
    assert (
        listener.request("GET", f"/v1/tubes/dead/dead?up_to={ids[0]}&before={count['before']}")[1][
            "count"
        ]
        == 1
    )
    assert listener.request("POST", path, {"origin": "other"})[1] == {
        "done": 0,
        "skipped": 0,
        "after": ids[1],
        "more": False,
    }
    assert listener.request("POST", path, {"up_to": ids[0], "to": "again"})[1]["done"] == 1
    assert listener.request("GET", f"/v1/jobs/{ids[0]}")[1]["tube"] == "again"
    assert (
        listener.request("POST", path, {"before": "2000-01-01T00:00:00Z", "action": "delete"})[1][
            "done"
        ]
        == 0
    )
    assert listener.request("POST", path)[1]["done"] == 1
    job = listener.request("GET", f"/v1/jobs/{ids[1]}")[1]
    assert (job["tube"], job["death"]) == ("t", None)
    assert listener.problem("POST", path, {"action": "burn"}) == (400, "bad-request")


def test_jobs_in_one_state_are_deleted_in_steps():
    _, listener = create_listener()
    for _ in range(3):
        listener.request("POST", PUT, [{"body": "a"}] * 100)
    path, after, done = "/v1/tubes/t/clear", 0, []
    while after is not None:
        step = listener.request("POST", path, {"state": "ready", "after": after})[1]
        done.append(step["done"])
        after = step["after"] if step["more"] else None
    assert (sum(done), len(done)) == (300, 2)
    assert listener.problem("POST", path, {"state": "reserved"}) == (400, "bad-request")
    assert listener.problem("POST", path, {}) == (400, "bad-request")


def test_replay_ignores_jobs_buried_after_count():
    _, listener = create_listener()
    listener.request("POST", PUT, [{"body": "a"}, {"body": "b"}])
    for buried_before in (0, 1):
        (job,) = listener.reserve()
        listener.cluster.run(1_000)
        count = listener.request("GET", "/v1/tubes/t/dead")[1]
        assert (count["count"], count["up_to"]) == (buried_before, 2)
        listener.request("POST", f"/v1/jobs/{job['id']}/bury", {"token": job["token"]})
    assert (
        listener.request("GET", "/v1/tubes/t/dead?before=9999-01-01T00:00:00Z")[1]["before"]
        < "9999"
    )
    selection = {"action": "kick", "before": count["before"], "up_to": count["up_to"]}
    assert listener.request("POST", "/v1/tubes/t/replay", selection)[1]["done"] == 1
    assert [listener.request("GET", f"/v1/jobs/{id}")[1]["state"] for id in (1, 2)] == [
        "ready",
        "buried",
    ]


def test_schedule_is_set_paused_run_and_deleted():
    cluster, listener = create_listener()
    path = "/v1/schedules/beat"
    assert listener.problem("GET", path) == (404, "no-schedule")
    plan = {"tube": "t", "body": "tick", "every_s": 0.5}
    status, view = listener.request("PUT", path, plan)
    assert (status, view["version"], view["schedule"], view["is_paused"]) == (
        200,
        1,
        plan | {"priority": 65_536, "ttr_s": 60.0, "catch_up": "one"},
        False,
    )
    cluster.run(2_300)
    view = listener.request("GET", path)[1]
    assert (view["put"], view["skipped"]) == (4, 0)
    assert view["next"] > view["last"] > "2023"
    # A list has no bodies, because together they could exceed the maximum size of a reply.
    view["schedule"]["body"], view["body_omitted"] = "", True
    assert listener.request("GET", "/v1/schedules")[1] == {"schedules": [view], "more": False}
    assert listener.request("POST", f"{path}/pause")[1]["is_paused"] is True
    assert listener.request("POST", f"{path}/run")[0] == 201
    assert listener.request("POST", f"{path}/pause", {"paused": False})[1]["is_paused"] is False
    assert listener.problem("PUT", f"{path}?version=7", plan) == (409, "schedule-changed")
    status, problem = listener.request("PUT", path, plan | {"tube": "other"})
    assert (status, "pass version=1 to replace" in problem["detail"]) == (409, True)
    assert listener.problem("PUT", path, {"tube": "t", "cron": "* * *"}) == (422, "bad-schedule")
    assert listener.problem(
        "PUT", path, {"tube": "t", "every_s": 1, "at": "2100-01-01T00:00:00Z"}
    ) == (422, "bad-schedule")
    assert listener.problem("PUT", path, {"tube": "t", "at": "2100-01-01T00:00:00"}) == (
        400,
        "bad-request",
    )
    assert listener.request("DELETE", path)[0] == 204
    assert listener.problem("POST", f"{path}/run") == (404, "no-schedule")


# -- jobs and tubes ----------------------------------------------------------------------------


def test_reserved_job_is_touched_and_deleted_by_its_token():
    cluster, listener = create_listener()
    assert listener.request("POST", PUT, {"body": "Grüße", "priority": 7, "ttr_s": 30}) == (
        201,
        {"ids": [1]},
    )
    (job,) = listener.reserve()
    assert (job["id"], job["tube"], job["body"], job["priority"], job["ttr_s"]) == (
        1,
        "t",
        "Grüße",
        7,
        30,
    )
    assert listener.request("GET", "/v1/jobs/1")[1]["state"] == "reserved"
    cluster.run(2_000)
    status, touched = listener.request("POST", "/v1/jobs/1/touch", {"token": job["token"]})
    assert (status, touched["deadline"] > job["deadline"]) == (200, True)
    assert listener.problem("DELETE", "/v1/jobs/1") == (409, "reserved")
    assert listener.problem("DELETE", f"/v1/jobs/1?token={job['token'] + 1}") == (
        409,
        "stale-token",
    )
    assert listener.request("DELETE", f"/v1/jobs/1?token={job['token']}") == (204, None)
    assert listener.problem("DELETE", f"/v1/jobs/1?token={job['token']}") == (404, "no-such-job")
    assert listener.problem("GET", "/v1/jobs/1") == (404, "no-such-job")


def test_history_has_releases_buries_and_kicks():
    _cluster, listener = create_listener()
    listener.request("POST", PUT, {"body": "x"})
    (job,) = listener.reserve()
    assert listener.request(
        "POST", "/v1/jobs/1/release", {"token": job["token"], "delay_s": 60}
    ) == (
        204,
        None,
    )
    view = listener.request("GET", "/v1/jobs/1")[1]
    assert (view["state"], view["priority"], 59 < view["left_s"] <= 60) == ("delayed", 65_536, True)
    assert listener.request("POST", "/v1/jobs/1/kick") == (204, None)
    (job,) = listener.reserve()
    assert listener.request("POST", "/v1/jobs/1/bury", {"token": job["token"], "priority": 3}) == (
        204,
        None,
    )
    assert listener.problem("POST", "/v1/jobs/1/bury", {"token": job["token"]}) == (
        409,
        "stale-token",
    )
    buried = listener.request("GET", "/v1/tubes/t/next?state=buried")[1]
    assert (buried["priority"], buried["buried_at"] > "2023", view["buried_at"]) == (3, True, None)
    assert listener.request("POST", "/v1/tubes/t/kick", {"count": 10}) == (200, {"kicked": 1})
    assert listener.problem("POST", "/v1/jobs/1/kick") == (409, "not-kickable")
    history = listener.request("GET", "/v1/jobs/1/history")[1]
    assert [event["what"] for event in history["events"]] == [
        "put",
        "reserved",
        "released",
        "kicked",
        "reserved",
        "buried",
        "kicked",
    ]
    assert history["now"]["state"] == "ready"
    assert [event["token"] for event in history["events"]] == [None, 1, 1, 1, 2, 2, 2]


def test_binary_bodies_are_accepted_raw_or_in_base64_and_returned_in_base64():
    _cluster, listener = create_listener()
    headers = {
        "Content-Type": "application/octet-stream",
        "Raftd-Priority": "9",
        "Raftd-Delay": "0",
        "Raftd-TTR": "2.5",
    }
    assert listener.request("POST", PUT, b"\xff\x00raw", headers) == (201, {"ids": [1]})
    assert listener.request(
        "POST", PUT, [{"base64": base64.b64encode(b"\xfe").decode()}, {"body": ""}]
    ) == (201, {"ids": [2, 3]})
    first, second, third = listener.reserve(count=5)
    assert (first["base64"], first["priority"], first["ttr_s"]) == (
        base64.b64encode(b"\xff\x00raw").decode(),
        9,
        2.5,
    )
    assert base64.b64decode(second["base64"]) == b"\xfe"
    assert third["body"] == ""


def test_reserve_returns_most_urgent_jobs_of_all_tubes_first():
    cluster, listener = create_listener()
    listener.request("POST", "/v1/tubes/a/jobs", {"body": "later", "priority": 5})
    listener.request(
        "POST",
        "/v1/tubes/b/jobs",
        [{"body": "first", "priority": 1}, {"body": "second", "priority": 2}],
    )
    assert [job["body"] for job in listener.reserve(tubes=["a", "b"], count=10)] == [
        "first",
        "second",
        "later",
    ]
    waiting = listener.begin("POST", "/v1/reserve", {"tubes": ["b"], "count": 2, "timeout_s": 5})
    cluster.run(1_000)
    assert waiting.response is None
    listener.request("POST", "/v1/tubes/b/jobs", [{"body": "new"}, {"body": "newer"}])
    assert cluster.run(1_000, lambda: waiting.response is not None)
    assert [job["body"] for job in waiting.response[1]["jobs"]] == ["new", "newer"]
    assert listener.reserve(tubes=["b"], timeout_s=1) == []


def all_jobs(listener: Listener, state: str, limit: int) -> list[int]:
    ids, after, more = [], "", True
    while more:
        status, page = listener.request(
            "GET", f"/v1/tubes/t/jobs?state={state}&limit={limit}&after={after}"
        )
        assert status == 200
        assert len(page["jobs"]) <= limit
        assert all("body" not in job and job["state"] == state for job in page["jobs"])
        ids += [job["id"] for job in page["jobs"]]
        after, more = page["after"], page["more"]
    return ids


@pytest.mark.parametrize("limit", [1, 2, 100])
def test_jobs_of_tube_are_listed_by_state_in_pages(limit):
    _cluster, listener = create_listener()
    for priority in (5, 1, 3, 1, 9):
        listener.request("POST", PUT, {"body": "x", "priority": priority})
    for delay_s in (300, 100, 200):
        listener.request("POST", PUT, {"body": "x", "delay_s": delay_s})
    listener.request("POST", "/v1/tubes/other/jobs", {"body": "x"})
    assert all_jobs(listener, "ready", limit) == [2, 4, 3, 1, 5]
    assert all_jobs(listener, "delayed", limit) == [7, 8, 6]
    first, second = listener.reserve(count=2)
    assert all_jobs(listener, "reserved", limit) == [2, 4]
    for job in (second, first):
        listener.request("POST", f"/v1/jobs/{job['id']}/bury", {"token": job["token"]})
    assert all_jobs(listener, "buried", limit) == [4, 2]
    assert all_jobs(listener, "reserved", limit) == []


def test_list_of_reserved_jobs_ends_with_the_last_of_them(monkeypatch):
    """An empty list has no next page, even if the queue has many jobs."""
    monkeypatch.setattr("raftd.server.web.v1.search.MAX_COUNTED_JOBS", 3)
    _cluster, listener = create_listener()
    for _ in range(5):
        listener.request("POST", PUT, {"body": "x"})
    path = "/v1/tubes/t/jobs?state=reserved"
    assert listener.request("GET", path)[1] == {"jobs": [], "after": "", "more": False}
    listener.reserve()
    page = listener.request("GET", path)[1]
    assert ([job["id"] for job in page["jobs"]], page["more"]) == ([1], False)


@pytest.mark.parametrize("after", ["x", "1", "1.-2", "1.2.3", "١.2", "1.2\n"])
def test_invalid_cursor_of_job_list_is_rejected(after):
    _cluster, listener = create_listener()
    listener.request("POST", PUT, {"body": "x"})
    assert listener.problem("GET", f"/v1/tubes/t/jobs?after={quote(after)}") == (400, "bad-request")
    assert listener.problem("GET", "/v1/tubes/none/jobs") == (404, "no-such-tube")


def test_tubes_are_sorted_filtered_and_paged():
    _, listener = create_listener()
    for tube, count in (("a", 1), ("b", 3), ("c", 2)):
        listener.request("POST", f"/v1/tubes/{tube}/jobs", [{"body": "x"}] * count)
    found = listener.request("GET", "/v1/tubes?sort=ready&limit=2")[1]
    assert [tube["name"] for tube in found["tubes"]] == ["b", "c"]
    assert found["more"]
    rest = listener.request("GET", f"/v1/tubes?sort=ready&limit=2&after={found['after']}")[1]
    assert ([tube["name"] for tube in rest["tubes"]], rest["more"]) == (["a", "default"], False)
    for cursor in ("a", "nan/a", "inf/a", "1e999/x", "/", "-"):
        assert listener.problem("GET", f"/v1/tubes?sort=ready&after={cursor}") == (422, "bad-place")
    assert [
        tube["name"]
        for tube in listener.request("GET", "/v1/tubes?having=ready&contains=c")[1]["tubes"]
    ] == ["c"]
    assert rest["tubes"][1]["oldest_s"] is None


def test_tube_reports_the_age_of_its_oldest_ready_job():
    cluster, listener = create_listener()
    for wait_ms in (5_000, 3_000):
        listener.request("POST", PUT, {"body": "x"})
        cluster.run(wait_ms)
    (tube,) = listener.request("GET", "/v1/tubes?having=ready")[1]["tubes"]
    assert tube["oldest_s"] == pytest.approx(8, abs=0.2)


def test_reserved_job_names_node_of_its_client():
    _, listener = create_listener()
    listener.request("POST", PUT, {"body": "x"})
    assert listener.request("GET", "/v1/jobs/1")[1]["held_by"] is None
    listener.reserve()
    assert listener.request("GET", "/v1/jobs/1")[1]["held_by"]["node"] == listener.node.config.node


def test_tubes_are_declared_listed_paused_and_deleted():
    _cluster, listener = create_listener()
    assert listener.request("PUT", "/v1/tubes/t")[1]["is_topic"] is True
    listener.request("PUT", "/v1/tubes/s")
    listed = listener.request("GET", "/v1/tubes?limit=2")[1]
    assert ([tube["name"] for tube in listed["tubes"]], listed["more"]) == (["default", "s"], True)
    listed = listener.request("GET", "/v1/tubes?limit=2&after=s")[1]
    assert ([tube["name"] for tube in listed["tubes"]], listed["more"]) == (["t"], False)
    listener.request("POST", PUT, {"body": "x"})
    assert listener.request("POST", "/v1/tubes/t/pause", {"seconds": 30})[1]["pause_left_s"] == 30
    assert listener.reserve() == []
    assert listener.problem("DELETE", "/v1/tubes/t") == (409, "tube-not-empty")
    listener.request("POST", "/v1/tubes/t/pause", {"seconds": 0})
    (job,) = listener.reserve()
    listener.request("DELETE", f"/v1/jobs/1?token={job['token']}")
    assert listener.request("DELETE", "/v1/tubes/t") == (204, None)
    assert listener.problem("DELETE", "/v1/tubes/t") == (404, "no-such-tube")
    assert listener.problem("GET", "/v1/tubes/t") == (404, "no-such-tube")
    listener.request("POST", "/v1/tubes/u/jobs", {"body": "x"})
    assert listener.problem("DELETE", "/v1/tubes/u") == (409, "not-declared")
    for path in ("pause", "kick"):
        assert listener.problem(
            "POST", f"/v1/tubes/t/{path}", {"seconds": 1} if path == "pause" else {}
        ) == (404, "no-such-tube")
    assert listener.problem("GET", "/v1/tubes/t/next") == (404, "no-such-tube")
    assert listener.problem("GET", "/v1/tubes/s/next") == (404, "no-such-job")


@pytest.mark.parametrize("body", [{"body": "text"}, {"base64": "AP+A"}])
def test_next_job_has_its_body(body):
    listener = create_listener()[1]
    listener.request("POST", PUT, body)
    job = listener.request("GET", "/v1/tubes/t/next")[1]
    assert {name: job[name] for name in ("body", "base64") if name in job} == body


# -- idempotency keys --------------------------------------------------------------------------


def test_put_with_run_at_is_idempotent(monkeypatch):
    _, listener = create_listener()
    headers = {**JSON, "Idempotency-Key": "order-17"}
    job = {"body": "x", "run_at": "2030-01-01T00:00:00Z"}
    for now_s in (1_800_000_000, 1_800_000_010):
        monkeypatch.setattr("raftd.server.web.v1.put.time", lambda now_s=now_s: now_s)
        assert listener.complete("POST", PUT, job, headers).response == (201, {"ids": [1]})
    later = {**job, "run_at": "2030-01-01T00:00:10Z"}
    assert listener.problem("POST", PUT, later, headers) == (422, "key-reused")


def test_repeated_put_at_another_node_creates_no_jobs():
    cluster, listener = create_listener()
    headers = {**JSON, "Idempotency-Key": "order-17"}
    jobs = [{"body": "one"}, {"body": "two"}]
    first = listener.complete("POST", PUT, jobs, headers)
    assert first.response == (201, {"ids": [1, 2]})
    assert first.response_headers == {}
    cluster.crash(cluster.leader)
    assert cluster.run(5_000, lambda: cluster.leader)
    again = Listener(cluster, cluster.leader).complete("POST", PUT, jobs, headers)
    assert again.response == (201, {"ids": [1, 2]})
    assert again.response_headers == {"Idempotency-Replayed": "true"}
    assert len(cluster[cluster.leader].machine.jobs) == 2
    other = Listener(cluster, cluster.leader)
    assert other.problem("POST", PUT, [{"body": "one"}], headers) == (422, "key-reused")
    assert other.problem("POST", "/v1/tubes/s/jobs", jobs, headers) == (422, "key-reused")


def test_put_with_lost_reply_is_applied_once_when_repeated():
    cluster, listener = create_listener()
    node = listener.node.config.node
    cluster.network.count_copies = lambda sender, to, message: (
        0 if to == node and isinstance(message, AppendEntries) else 1
    )
    headers = {**JSON, "Idempotency-Key": "k"}
    assert listener.problem("POST", PUT, {"body": "x"}, headers) == (503, "outcome-unknown")
    cluster.network.count_copies = None
    cluster.run(3_000)
    assert listener.request("POST", PUT, {"body": "x"}, headers) == (201, {"ids": [1]})
    assert len(cluster[cluster.leader].machine.jobs) == 1


# -- reservations after failures ---------------------------------------------------------------


def test_disconnected_waiting_client_reserves_no_job():
    cluster, listener = create_listener()
    waiting = listener.begin("POST", "/v1/reserve", {"tubes": ["t"], "timeout_s": 30})
    cluster.run(500)
    waiting.hang_up()
    cluster.run(200)
    listener.request("POST", PUT, {"body": "x"})
    assert [job["body"] for job in listener.reserve()] == ["x"]


def test_jobs_of_unsent_reply_are_released_immediately():
    _cluster, listener = create_listener()
    listener.request("POST", PUT, {"body": "x"})
    assert len(listener.reserve(is_sent=False)) == 1
    (job,) = listener.reserve()
    assert job["token"] == 2
    assert not listener.node.gateway.sessions


def test_reservation_survives_crash_of_its_node():
    cluster, listener = create_listener()
    listener.request("POST", PUT, {"body": "x", "ttr_s": 12})
    (job,) = listener.reserve()
    cluster.crash(listener.node.config.node)
    cluster.run(8_000)  # long enough to close its gateway
    other = Listener(cluster, cluster.leader)
    assert other.reserve() == []
    assert other.request("POST", "/v1/jobs/1/touch", {"token": job["token"]})[0] == 200
    cluster.run(11_000)
    assert other.reserve() == []
    cluster.run(2_000)
    (again,) = other.reserve()
    assert other.problem("DELETE", f"/v1/jobs/1?token={job['token']}") == (409, "stale-token")
    assert other.request("DELETE", f"/v1/jobs/1?token={again['token']}") == (204, None)


# -- rejected and failed requests --------------------------------------------------------------


def test_requests_without_leader_fail_in_time():
    cluster, listener = create_listener()
    node = listener.node.config.node
    cluster.partition({node}, set(cluster.config.voters) - {node})
    cluster.run(2_000)
    calls = [
        listener.begin("POST", PUT, {"body": "x"}),
        listener.begin("GET", "/v1/jobs/1"),
        listener.begin("PUT", "/v1/tubes/t"),
        listener.begin("POST", "/v1/reserve", {}),
    ]
    assert cluster.run(
        HTTP_REPLY_TIMEOUT_S * 1_000 + 100, lambda: all(call.response for call in calls)
    )
    assert {
        (call.response[0], call.problem_name, call.response_headers["Retry-After"])
        for call in calls
    } == {(503, "not-committed", "1")}
    assert listener.request("GET", "/v1/stats")[0] == 200
    assert listener.request("GET", "/v1/cluster")[1]["leader"] == 0
    cluster.heal()
    cluster.run(5_000)
    assert not cluster[cluster.leader].machine.jobs
    assert "t" not in cluster[cluster.leader].machine.tubes


def test_consecutive_puts_share_a_session_and_need_one_entry_each():
    cluster, listener = create_listener()
    machine = listener.node.machine
    listener.request("POST", PUT, {"body": "x"})
    before = machine.applied_index
    listener.request("POST", PUT, {"body": "x"})
    assert machine.applied_index == before + 1
    assert (
        len(
            {
                event.session
                for id in (1, 2)
                for event in listener.node.job_events.find_job_events(id)
            }
        )
        == 1
    )
    cluster.run(200)
    assert not listener.node.gateway.sessions
    assert machine.default.using == 0


def test_abandoned_session_is_not_reused():
    _, listener = create_listener()
    listener.request("POST", PUT, {"body": "x"})
    (session,) = listener.node.gateway.sessions.values()
    listener.node.gateway.forget(session, session.close_command)
    assert listener.request("POST", PUT, {"body": "x"}) == (201, {"ids": [2]})


@pytest.mark.parametrize("problem", ["outcome-unknown", "not-committed"])
def test_timeout_in_a_reused_session_reports_whether_the_put_was_sent(problem, monkeypatch):
    monkeypatch.setattr("raftd.server.web.http.exchange.IDLE_SESSION_S", 60)
    cluster, listener = create_listener()
    listener.request("POST", PUT, {"body": "x"})
    node = listener.node.config.node
    cluster.partition({node}, set(cluster.config.voters) - {node})
    if problem == "not-committed":
        assert cluster.run(2_000, lambda: not listener.node.raft.leader)
    assert listener.problem("POST", PUT, {"body": "x"}) == (503, problem)
    assert not listener.node.gateway.sessions


def test_job_reserved_after_timeout_of_request_is_released():
    cluster, listener = create_listener()
    listener.request("POST", PUT, {"body": "x"})
    node = listener.node.config.node
    cluster.network.count_copies = lambda sender, to, message: (
        0 if to == node and isinstance(message, AppendEntries) else 1
    )
    assert listener.problem("POST", "/v1/reserve", {"tubes": ["t"]}) == (503, "not-committed")
    cluster.network.count_copies = None
    cluster.run(5_000)
    assert [job["body"] for job in listener.reserve()] == ["x"]


def test_draining_node_and_full_disk_reject_puts():
    _cluster, listener = create_listener()
    listener.node.machine.is_disk_space_low = True
    assert listener.problem("POST", PUT, {"body": "x"}) == (503, "overloaded")
    listener.node.machine.is_disk_space_low = False
    listener.context.draining = True
    assert listener.problem("POST", PUT, {"body": "x"}) == (503, "draining")


def test_repeated_put_succeeds_on_node_that_rejects_new_jobs():
    _, listener = create_listener()
    headers = {**JSON, "Idempotency-Key": "k"}
    assert listener.request("POST", PUT, {"body": "x"}, headers) == (201, {"ids": [1]})
    for reason in ("space", "draining"):
        listener.node.machine.is_disk_space_low = reason == "space"
        listener.context.draining = reason == "draining"
        assert listener.request("POST", PUT, {"body": "x"}, headers) == (201, {"ids": [1]})
        assert listener.problem("POST", PUT, {"body": "y"}, headers) == (422, "key-reused")
    assert listener.problem("POST", PUT, {"body": "y"}, {**JSON, "Idempotency-Key": "new"}) == (
        503,
        "draining",
    )


def test_size_of_reserve_reply_is_limited():
    _, listener = create_listener()
    listener.request("POST", PUT, [{"body": f"{number}"} for number in range(1_000)])
    assert len(listener.reserve(count=1_000)) == 1_000
    for _ in range(5):
        listener.request("POST", PUT, [{"body": "x" * 65_000} for _ in range(16)])
    first, rest = listener.reserve(count=100), listener.reserve(count=100, timeout_s=1)
    assert len(first) == MAX_REPLY_BYTES // 65_000 + 1
    assert len(first) + len(rest) == 80


def test_reads_append_no_log_entries():
    cluster, listener = create_listener()
    listener.request("PUT", "/v1/tubes/t")
    assert cluster.run(2_000, lambda: not listener.node.gateway.sessions)
    cluster.run(200)
    before = listener.node.machine.applied_index
    for path in (
        "/v1/tubes",
        "/v1/tubes/t",
        "/v1/jobs/1",
        "/v1/jobs/1/history",
        "/v1/stats",
        "/v1/cluster",
    ):
        listener.request("GET", path)
    cluster.run(200)
    assert listener.node.machine.applied_index == before


def test_kick_with_a_state_leaves_other_jobs_unchanged():
    _, listener = create_listener()
    listener.request("POST", PUT, [{"body": "x"}, *[{"body": "x", "delay_s": 60}] * 3])
    listener.request("POST", "/v1/jobs/1/bury", {"token": listener.reserve()[0]["token"]})
    for state, kicked in [("delayed", 2), ("buried", 1), ("buried", 0), ("delayed", 1)]:
        reply = listener.request("POST", "/v1/tubes/t/kick", {"count": 2, "state": state})
        assert reply == (200, {"kicked": kicked})


@pytest.mark.extended
def test_long_history_is_truncated_to_the_newest_events():
    _, listener = create_listener()
    listener.request("POST", PUT, {"body": "x"})
    (job,) = listener.reserve()
    for _ in range(_MAX_JOB_EVENTS):
        listener.request("POST", "/v1/jobs/1/touch", {"token": job["token"]})
    history = listener.request("GET", "/v1/jobs/1/history")[1]
    assert {event["what"] for event in history["events"]} == {"touched"}
    assert len(history["events"]) == _MAX_JOB_EVENTS
    assert history["known_from"] <= history["events"][0]["entry"]


def test_uncommitted_membership_change_fails_in_time():
    cluster, _ = create_listener()
    leader = cluster.leader
    listener = Listener(cluster, leader)
    cluster.partition({leader}, set(cluster.config.voters) - {leader})
    call = listener.begin("POST", "/v1/cluster/members", {"node": 9, "host": "sim", "peer": 9})
    assert cluster.run(HTTP_REPLY_TIMEOUT_S * 1_000 + 100, lambda: call.response is not None)
    assert (call.response[0], call.problem_name) == (503, "not-committed")
    cluster.heal()
    cluster.run(5_000)
    assert 9 not in cluster[leader].raft.membership.members


def test_membership_change_interrupted_by_partition_has_unknown_outcome():
    cluster, _ = create_listener()
    leader = cluster.leader
    listener = Listener(cluster, leader)
    call = listener.begin("POST", "/v1/cluster/members", {"node": 9, "host": "sim", "peer": 9})
    assert cluster.run(1_000, lambda: bool(cluster[leader].machine.access.records))
    cluster.partition({leader}, set(cluster.config.voters) - {leader})
    assert cluster.run(HTTP_REPLY_TIMEOUT_S * 1_000 + 100, lambda: call.response is not None)
    assert (call.response[0], call.problem_name) == (503, "outcome-unknown")


# -- invalid input -----------------------------------------------------------------------------

INVALID_PUTS = [
    (b"", JSON, "bad-request"),
    (b"{", JSON, "bad-request"),
    (b"[]", JSON, "bad-request"),
    (b"null", JSON, "bad-request"),
    (b'"x"', JSON, "bad-request"),
    (b"{}", JSON, "bad-request"),
    (b'{"body": 1}', JSON, "bad-request"),
    (b'{"body": null}', JSON, "bad-request"),
    (b'{"body": "x", "base64": "eA=="}', JSON, "bad-request"),
    (b'{"base64": "!!!!"}', JSON, "bad-request"),
    (b'{"base64": "eA"}', JSON, "bad-request"),
    (b'{"body": "x", "unknown": 1}', JSON, "bad-request"),
    (b'{"body": "x", "priority": -1}', JSON, "bad-request"),
    (b'{"body": "x", "priority": 4294967296}', JSON, "bad-request"),
    (b'{"body": "x", "priority": 1.5}', JSON, "bad-request"),
    (b'{"body": "x", "priority": "1"}', JSON, "bad-request"),
    (b'{"body": "x", "delay_s": -0.1}', JSON, "bad-request"),
    (b'{"body": "x", "delay_s": 1e300}', JSON, "bad-request"),
    (b'{"body": "x", "ttr_s": 0.9}', JSON, "bad-request"),
    (b'{"body": "\\ud800"}', JSON, "bad-request"),
    (b'{"body": "\xff"}', JSON, "bad-request"),
    (b"[" * 100_000, JSON, "bad-request"),
    (b'[{"body": "x"}, {"body": 1}]', JSON, "bad-request"),
    (b'{"body": "x"}', {}, "unsupported-media-type"),
    (b'{"body": "x"}', {"Content-Type": "text/plain"}, "unsupported-media-type"),
    (b"body=x", {"Content-Type": "application/x-www-form-urlencoded"}, "unsupported-media-type"),
    (b'{"body": "x"}', {**JSON, "Idempotency-Key": ""}, "bad-request"),
    (b'{"body": "x"}', {**JSON, "Idempotency-Key": "a b"}, "bad-request"),
    (b'{"body": "x"}', {**JSON, "Idempotency-Key": "k" * 256}, "bad-request"),
    (b'{"body": "x"}', {**JSON, "Idempotency-Key": "\xff"}, "bad-request"),
    (b"x", {"Content-Type": "application/octet-stream", "Raftd-Priority": "x"}, "bad-request"),
    (b"x", {"Content-Type": "application/octet-stream", "Raftd-TTR": "0"}, "bad-request"),
    (b"x", {"Content-Type": "application/octet-stream", "Raftd-Delay": "nan"}, "bad-request"),
    (json.dumps({"body": "x" * 65_536}).encode(), JSON, "job-too-large"),
    (
        json.dumps([{"body": "x" * 60_000}] * (MAX_HTTP_BODY_BYTES // 60_000 + 1)).encode(),
        JSON,
        "too-large",
    ),
    (json.dumps([{"body": ""}] * 1_001).encode(), JSON, "bad-request"),
]


@pytest.fixture(scope="module")
def listener() -> Listener:
    """A listener that is shared by tests that create no job."""
    return create_listener()[1]


@pytest.mark.parametrize(
    ("body", "headers", "problem"),
    INVALID_PUTS,
    ids=[f"{body[:40]!r} {headers} {problem}" for body, headers, problem in INVALID_PUTS],
)
def test_invalid_put_creates_no_job(listener, body, headers, problem):
    assert listener.problem("POST", PUT, body, headers)[1] == problem
    assert listener.node.machine.last_id == 0


@pytest.mark.parametrize(
    ("method", "path", "body", "problem"),
    [
        ("GET", "/v1", None, "no-such-path"),
        ("GET", "/v1/", None, "no-such-path"),
        ("GET", "/v1/jobs/1/2/3", None, "no-such-path"),
        ("PATCH", "/v1/jobs/1", None, "no-such-method"),
        ("GET", "/v1/reserve", None, "no-such-method"),
        ("GET", "/v1/jobs/0", None, "bad-request"),
        ("GET", "/v1/jobs/-1", None, "bad-request"),
        ("GET", "/v1/jobs/x", None, "bad-request"),
        ("GET", "/v1/jobs/9223372036854775808", None, "bad-request"),
        ("GET", "/v1/jobs/1?token=1", None, "bad-request"),
        ("DELETE", "/v1/jobs/1?token=x", None, "bad-request"),
        ("DELETE", "/v1/jobs/1?token=1&token=2", None, "bad-request"),
        ("DELETE", "/v1/jobs/1?tokens=1", None, "bad-request"),
        ("DELETE", "/v1/jobs/1?%ff=1", None, "bad-request"),
        ("DELETE", "/v1/jobs/1?token=0", None, "bad-request"),
        ("DELETE", "/v1/jobs/1?token=null", None, "bad-request"),
        ("DELETE", "/v1/jobs/1", {"token": 1}, "bad-request"),
        ("GET", "/v1/tubes?limit=0", None, "bad-request"),
        ("GET", "/v1/tubes?limit=1001", None, "bad-request"),
        (
            "GET",
            "/v1/tubes?limit=1&" + "&".join(f"a{n}=1" for n in range(200)),
            None,
            "bad-request",
        ),
        ("PUT", "/v1/tubes/a b", None, "bad-request"),
        ("PUT", "/v1/tubes/-a", None, "bad-request"),
        ("PUT", "/v1/tubes/" + "a" * 201, None, "bad-request"),
        ("PUT", "/v1/tubes/", None, "bad-request"),
        ("PUT", "/v1/tubes/a\n", None, "bad-request"),
        ("GET", "/v1/tubes/t/next?state=reserved", None, "bad-request"),
        ("POST", "/v1/tubes/t/pause", {"seconds": -1}, "bad-request"),
        ("POST", "/v1/tubes/t/kick", {"count": 0}, "bad-request"),
        # A request without a body must not reserve jobs.
        (
            "POST",
            "/v1/reserve",
            None,
            "unsupported-media-type",
        ),
        ("POST", "/v1/reserve", {"tubes": []}, "bad-request"),
        ("POST", "/v1/reserve", {"tubes": ["a b"]}, "bad-request"),
        ("POST", "/v1/reserve", {"tubes": [f"t{n}" for n in range(101)]}, "bad-request"),
        ("POST", "/v1/reserve", {"timeout_s": 56}, "bad-request"),
        ("POST", "/v1/reserve", {"timeout_s": -1}, "bad-request"),
        ("POST", "/v1/reserve", {"count": 0}, "bad-request"),
        ("POST", "/v1/reserve", {"tube": "t"}, "bad-request"),
        ("POST", "/v1/jobs/1/touch", {}, "bad-request"),
        ("POST", "/v1/jobs/1/touch", {"token": 0}, "bad-request"),
        ("POST", "/v1/jobs/1/release", {"token": 1, "priority": -1}, "bad-request"),
        ("POST", "/v1/jobs/1/touch", {"token": 1}, "no-such-job"),
        ("GET", "/v1/jobs/1/history", None, "no-such-job"),
        ("POST", "/v1/cluster/transfer", {"node": 99}, "refused"),
        ("POST", "/v1/cluster/transfer", {"node": 0}, "bad-request"),
        ("POST", "/v1/cluster/members", {"node": 4, "host": "", "peer": 1}, "bad-request"),
        ("DELETE", "/v1/cluster/members/99", None, "refused"),
        ("POST", "/v1/cluster/members/99/promote", None, "refused"),
    ],
)
def test_invalid_request_is_rejected(listener, method, path, body, problem):
    assert listener.problem(method, path, body)[1] == problem


def test_integers_with_decimal_point_are_accepted():
    _cluster, listener = create_listener()
    assert listener.request(
        "POST", PUT, b'{"body": "x", "priority": 3.0, "delay_s": 0.0}', JSON
    ) == (
        201,
        {"ids": [1]},
    )
    assert listener.request("GET", "/v1/jobs/1")[1]["priority"] == 3


def test_cross_site_requests_are_rejected(listener):
    own = {"Host": "localhost:11303"}
    calls = [
        ("POST", PUT, {"body": "x"}),
        ("PUT", "/v1/tubes/t", None),
        ("DELETE", "/v1/jobs/1", None),
        ("POST", "/v1/reserve", {}),
    ]
    for foreign in (
        {"Sec-Fetch-Site": "cross-site"},
        {"Sec-Fetch-Site": "same-site"},
        {"Origin": "http://evil.example"},
        {"Origin": "null"},
        {"Origin": "http://localhost:11304"},
        {"Origin": "http://[::1"},
        {"Referer": "http://evil.example/"},
    ):
        for method, path, body in calls:
            assert listener.problem(method, path, body, {**JSON, **own, **foreign}) == (
                403,
                "cross-site",
            ), foreign
    # The browser hides the response from that page.
    assert (
        listener.request("GET", "/v1/tubes", None, {**own, "Sec-Fetch-Site": "cross-site"})[0]
        == 200
    )
    for host in ("localhost:11303", "127.0.0.1:11303", "[::1]:11303", "queue.example:11303"):
        own_headers = {
            **JSON,
            "Host": host,
            "Origin": f"http://{host}",
            "User-Agent": "Mozilla/5.0",
            "Sec-Fetch-Site": "same-origin",
        }
        assert listener.request("POST", "/v1/reserve", {}, own_headers)[0] == 200
    # An attacker can resolve other host names to this node.
    for host in (
        {"Host": "evil.example:11303"},
        {},
        {"Host": "["},
    ):
        foreign_headers = {
            **JSON,
            **host,
            "Origin": "http://evil.example:11303",
            "Sec-Fetch-Site": "same-origin",
        }
        assert listener.problem("POST", "/v1/reserve", {}, foreign_headers) == (403, "cross-site")
    assert listener.problem("POST", "/v1/reserve", {}, {**JSON, "Origin": "null"}) == (
        403,
        "cross-site",
    )


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16", "utf-16-le", "utf-32"])
def test_json_body_can_have_a_byte_order_mark(encoding):
    _, listener = create_listener()
    body = '{\r\n"body": "größer"\r\n}\r\n'.encode(encoding)
    status, stored = listener.request("POST", PUT, body, JSON)
    assert status == 201
    assert listener.request("GET", f"/v1/jobs/{stored['ids'][0]}")[1]["body"] == "größer"
    assert listener.problem("POST", PUT, body[:-5], JSON) == (400, "bad-request")


# -- cluster and specification -----------------------------------------------------------------


def test_cluster_is_shown_and_leadership_transferred():
    cluster, listener = create_listener()
    shown = listener.request("GET", "/v1/cluster")[1]
    assert (
        [member["node"] for member in shown["members"]],
        shown["leader"],
        shown["is_settled"],
    ) == ([1, 2, 3], cluster.leader, True)
    target = listener.node.config.node
    status, shown = listener.request("POST", "/v1/cluster/transfer", {"node": target})
    assert (status, shown["leader"]) == (200, target)


def test_specification_documents_all_problems_and_routes(listener):
    document = json.loads(msgspec.json.encode(listener.request("GET", "/v1/openapi.json")[1]))
    assert document["openapi"] == "3.1.0"
    problems = {
        problem["type"] for problem in listener.request("GET", "/v1/problems")[1]["problems"]
    }
    text = json.dumps(document)
    for kind in problems:
        others = {"no-such-path", "no-such-method"}
        assert kind.partition("#")[2] in others or f"`{kind}`" in text
    operations = [name for methods in document["paths"].values() for name in methods]
    assert len(operations) == len(listener.router.routes) + len(OTHER_ROUTES)
    names = {
        operation["operationId"]
        for methods in document["paths"].values()
        for operation in methods.values()
    }
    for methods in document["paths"].values():
        for operation in methods.values():
            for response in operation["responses"].values():
                assert response["description"]
                for link in response.get("links", {}).values():
                    assert link["operationId"] in names
