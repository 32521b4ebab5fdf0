"""`/v1` on simulated nodes: figures, series, errors, and the lists of retrying and ended jobs."""

import json

from raftd.common.passwords import hash_token
from raftd.protocol.schema import users as g
from raftd.server.jobs.tracking.departures import Departure
from tests.packages.server.listeners.harness import Listeners, change_access, make_users
from tests.packages.server.web.harness import Listener, create_listener, scrape

TUBE = "/v1/tubes/t"


def attempt(listener: Listener, action: str, tube: str = "t", **fields: object) -> int:
    """Put a job, and end its first attempt with `action`. Return its id."""
    listener.request("POST", f"/v1/tubes/{tube}/jobs", {"body": "x"})
    (job,) = listener.reserve(tubes=[tube])
    path, token = f"/v1/jobs/{job['id']}", job["token"]
    if action == "finish":
        status, _ = listener.request("DELETE", f"{path}?token={token}")
    else:
        status, _ = listener.request("POST", f"{path}/{action}", {"token": token, **fields})
    assert status == 204
    return job["id"]


def get(listener: Listener, path: str) -> dict:
    status, reply = listener.request("GET", path)
    assert status == 200, reply
    return reply


def test_figures_are_in_the_list_the_series_and_the_metrics():
    _, listener = create_listener()
    attempt(listener, "finish", "healthy")
    for action in ("finish", "finish", "finish", "bury"):
        attempt(listener, action)
    listener.request("PUT", "/v1/tubes/healthy")
    list(listener.node.observations.sample())
    tubes = get(listener, "/v1/tubes?sort=failed")["tubes"]
    shares = [(tube["name"], tube["recent"]["failed_share"]) for tube in tubes]
    assert shares == [("t", 0.25), ("healthy", 0), ("default", None)]
    assert get(listener, f"{TUBE}/series?span=1w")["failed_share"] == [0.25]
    assert get(listener, "/v1/series")["failed"] == [0.2]
    assert scrape(listener.node, "tube_failed_ratio") == {"t": 0.25, "healthy": 0}
    assert 0.19 < scrape(listener.node, "tube_run_seconds")["t 0.95"] < 0.25


def test_metrics_cover_a_tube_without_workers():
    cluster, listener = create_listener()
    listener.request("POST", f"{TUBE}/jobs", {"body": "x"})
    assert scrape(listener.node, "tube_jobs_added_total") == {"t": 1}
    assert scrape(listener.node, "tube_stalled")["t"] == 0
    listener.request("PUT", f"{TUBE}/policy", {"max_wait_s": 0.1})
    cluster.run(200)
    assert scrape(listener.node, "tube_max_wait_seconds") == {"t": 0.1}
    assert scrape(listener.node, "tube_stalled")["t"] == 1


def test_metrics_count_each_departure():
    _, listener = create_listener()
    attempt(listener, "finish")
    counts = dict.fromkeys(Departure, 0) | {"completed": 1}
    assert scrape(listener.node, "job_departures_total") == counts


def test_retrying_and_ended_jobs_are_listed():
    _, listener = create_listener()
    listener.request("POST", f"{TUBE}/jobs", {"body": "later", "delay_s": 50})
    late = attempt(listener, "fail", error="late", delay_s=90)
    soon = attempt(listener, "fail", error="soon", delay_s=30)
    done, buried = attempt(listener, "finish"), attempt(listener, "bury", error="no")
    jobs = get(listener, f"{TUBE}/jobs?state=retrying")["jobs"]
    assert [(job["id"], job["error"], job["left_s"] // 10) for job in jobs] == [
        (soon, "soon", 2),
        (late, "late", 8),
    ]
    jobs = get(listener, f"{TUBE}/ended")["jobs"]
    assert [(job["id"], job["outcome"], job["attempts"], job["error"]) for job in jobs] == [
        (buried, "buried", 1, "no"),
        (done, "done", 1, ""),
    ]
    assert get(listener, f"{TUBE}/ended?outcome=done")["jobs"] == jobs[1:]


def test_search_finds_the_dead_and_buried_jobs_of_a_kind():
    _, listener = create_listener()
    listener.request("PUT", f"{TUBE}/policy", {"max_attempts": 5, "dead_letter": "dead"})
    dead = attempt(listener, "dead-letter", error="no order 1")
    attempt(listener, "dead-letter", error="no customer 2")
    buried = attempt(listener, "bury", error="no order 3")
    attempt(listener, "fail", error="no order 4", delay_s=90)
    kind, other = get(listener, f"{TUBE}/errors")["errors"]
    assert (kind["title"], kind["count"], other["count"]) == ("no order <n>", 3, 1)
    found = get(listener, f"{TUBE}/search?state=failed&error_kind={kind['id']}")["jobs"]
    assert [(job["id"], job["tube"]) for job in found] == [(dead, "dead"), (buried, "t")]


def test_user_gets_the_history_of_readable_tubes_only():
    listeners = Listeners()
    listener = Listener(listeners.cluster, 1)
    for tube in ("ann-1", "ann-2", "bob", "bob"):
        attempt(listener, "bury", tube, error=f"secret of {tube}")
    list(listener.node.observations.sample())
    make_users(listeners, "root")
    grant = g.AddGrant("ann", g.Grant(g.Right.READ, "ann-*"))
    change_access(
        listeners, "root", g.AddUser("ann"), g.AddToken("ann", "t", hash_token("a")), grant
    )
    http = listeners.http()
    series = json.loads(http.request("GET", "/v1/series", "a")[1])
    assert (series["put"], series["failed"], series["commit_p50_s"]) == ([0.4], [0.4], [None])
    for path in ("series", "errors", "ended"):
        statuses = [http.get(f"/v1/tubes/{tube}/{path}", "a") for tube in ("ann-1", "bob")]
        assert statuses == [200, 403]


def test_scrape_of_many_tubes_is_complete(monkeypatch):
    monkeypatch.setattr("raftd.server.web.metrics._MAX_TUBES_AT_ONCE", 0)
    reply = Listeners().http().connect().send(b"GET /metrics HTTP/1.1\r\nHost: a\r\n\r\n")
    assert reply.startswith(b"HTTP/1.1 200")
    assert b"raftd_info{" in reply
    assert b"python_gc_collections_total{" in reply
