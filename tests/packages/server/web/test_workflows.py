"""`/v1` on simulated nodes: groups, parent jobs, atomic steps, replacing, and stored results."""

from hashlib import sha256

import msgspec
import pytest

from raftd.protocol.schema.operations import NewJob
from raftd.server.web.metrics import NodeCollector
from raftd.server.web.v1 import put as put_api
from tests.packages.server.web.calls import JSON
from tests.packages.server.web.harness import PUT, Listener, create_listener, get, put

RAW = {"Content-Type": "application/octet-stream"}
JOB = {"body": "x"}


@pytest.fixture
def listener() -> Listener:
    return create_listener()[1]


@pytest.fixture(scope="module")
def unchanged() -> Listener:
    """Return a listener for requests that change nothing."""
    return create_listener()[1]


def list_ids(page: dict) -> list[int]:
    return [job["id"] for job in page["jobs"]]


def scrape(listener: Listener) -> dict[str, float]:
    """Return the metrics by their names and label values."""
    return {
        " ".join([sample.name.removeprefix("raftd_"), *sample.labels.values()]): sample.value
        for family in NodeCollector(listener.node, listener.context).collect()
        for sample in family.samples
    }


def test_blocked_jobs_are_listed_but_never_counted_as_ready(listener):
    listener.request("PUT", "/v1/tubes/t/policy", {"ordered": True, "on_dead": "hold"})
    listener.request("POST", PUT, [{**JOB, "group": "ä"}] * 3)
    listener.request("POST", PUT, b"x", {**RAW, "Raftd-Group": "ä".encode().decode("latin-1")})
    (job,) = listener.reserve(count=4)
    assert job["group"] == "ä"
    listener.request("POST", "/v1/jobs/1/bury", {"token": job["token"]})
    listener.cluster.run(2_000)
    assert get(listener, "tubes/t")["oldest_s"] is None
    assert listener.problem("GET", "/v1/tubes/t/next") == (404, "no-such-job")
    other = put(listener, group="b")
    listener.request("POST", "/v1/tubes/u/jobs", [JOB] * 2)

    tube, stats, metrics = get(listener, "tubes/t"), get(listener, "stats"), scrape(listener)
    assert (tube["ready"], tube["blocked"], tube["groups"]) == (1, 3, 2)
    assert (stats["ready"], stats["blocked"]) == (3, 3)
    assert (metrics["tube_jobs t ready"], metrics["tube_jobs t blocked"]) == (1, 3)
    assert 0 < tube["oldest_s"] < 2
    assert metrics["tube_oldest_ready_age_seconds t"] < 2
    assert get(listener, "tubes/t/next")["id"] == other
    for query, first in ("sort=ready", "u"), ("sort=blocked", "t"), ("having=blocked", "t"):
        assert get(listener, f"tubes?{query}")["tubes"][0]["name"] == first
    listed = get(listener, "tubes/t/jobs")["jobs"]
    assert [job["waits_for"] for job in listed] == ["group", "group", "group", ""]
    assert list_ids(get(listener, "tubes/t/search?group=b")) == [other]
    held = {"jobs": 4, "ready": 0, "blocked": 3, "reserved": 0, "blocked_by": "held", "blocker": 1}
    assert get(listener, "tubes/t/groups?limit=1") == {
        "groups": [{"name": "ä", **held}],
        "total": 2,
    }


def test_parent_runs_after_it_is_closed_and_its_children_have_ended(listener):
    listener.request("PUT", "/v1/tubes/t/policy", {"retain_s": 60})
    parent = put(listener, "p", open_s=60)
    done = put(listener, parent=parent)
    listener.request("POST", PUT, b"x", {**RAW, "Raftd-Parent": str(parent)})
    first, second = listener.reserve(count=2)
    assert first["parent"] == parent
    listener.request("DELETE", f"/v1/jobs/{done}?token={first['token']}", {"result": "7"})
    listener.request("POST", f"/v1/jobs/{second['id']}/bury", {"token": second["token"]})
    assert listener.request("POST", "/v1/jobs/1/close") == (204, None)

    shown = get(listener, "jobs/1")
    assert (shown["state"], shown["waits_for"], shown["left_s"]) == ("delayed", "children", 0)
    counts = {"is_open": False, "total": 2, "pending": 1, "buried": 1, "done": 1}
    assert counts.items() <= shown["children"].items()
    assert get(listener, "jobs/1/history")["events"][0]["until"] is None
    for path in "jobs/1/children", "jobs/1/children?state=buried", "tubes/t/search?parent=1":
        assert list_ids(get(listener, path)) == [second["id"]]
    assert get(listener, "jobs/1/children?state=ready") == {"jobs": [], "after": 2, "more": False}
    assert listener.problem("POST", "/v1/jobs/1/kick") == (409, "not-kickable")
    assert listener.problem("POST", f"/v1/jobs/{second['id']}/close") == (409, "not-a-parent")
    assert listener.problem("GET", f"/v1/jobs/{second['id']}/children") == (409, "not-a-parent")

    listener.request("DELETE", f"/v1/jobs/{second['id']}")
    (job,) = listener.reserve(tubes=["p"], timeout_s=5)
    assert (job["children"]["done"], job["children"]["removed"]) == (1, 1)
    assert listener.problem("GET", "/v1/jobs/1/children/results") == (410, "results-gone")
    partial = get(listener, "jobs/1/children/results?partial=true")
    assert partial["results"] == [get(listener, "jobs/2/result")]
    assert listener.problem("POST", PUT, {**JOB, "parent": parent}) == (409, "no-waiting-parent")


def test_finish_deletes_a_job_and_puts_its_successors_or_does_neither(listener):
    listener.request("PUT", "/v1/tubes/u/policy", {"max_jobs": 1, "default_priority": 5})
    put(listener)
    token, path = listener.reserve()[0]["token"], "/v1/jobs/1/finish"
    successor = {"tube": "u", "json": [1], "group": "g"}
    for body, problem in (
        ({"token": token + 1, "put": [successor]}, (409, "stale-token")),
        ({"token": token, "put": [successor] * 2}, (413, "job-too-large")),
        ({"token": token, "put": [{**successor, "parent": 9}]}, (409, "no-waiting-parent")),
        ({"token": token, "put": [{**successor, "open_s": 9}]}, (400, "bad-request")),
    ):
        assert listener.problem("POST", path, body) == problem
    assert list(listener.node.machine.jobs) == [1]
    body = {"token": token, "put": [successor, {"tube": "t", **JOB}]}
    assert listener.request("POST", path, body) == (201, {"ids": [2, 3]})
    assert listener.problem("POST", path, body) == (404, "no-such-job")
    assert list(listener.node.machine.jobs) == [2, 3]
    assert {"body": "[1]", "group": "g", "priority": 5}.items() <= get(listener, "jobs/2").items()


def test_successor_takes_over_the_unique_key_of_its_job_only(listener):
    own, other = ({**JOB, "unique": {"key": key}} for key in ("own", "other"))
    for job in own, other:
        listener.request("POST", "/v1/tubes/t/jobs", job)
    token, path = listener.reserve()[0]["token"], "/v1/jobs/1/finish"
    body = {"token": token, "put": [{"tube": "t", **other}]}
    assert listener.problem("POST", path, body) == (409, "key-held")
    body = {"token": token, "put": [{"tube": "t", **own}]}
    assert listener.request("POST", path, body) == (201, {"ids": [3]})
    assert get(listener, "tubes/t/unique?key=own")["id"] == 3


def test_replaced_job_is_found_by_its_unique_key(listener):
    unique, path = {"key": "a/b", "replace": True, "max_delay_s": 30}, "tubes/t/unique?key=a%2Fb"
    assert listener.problem("GET", f"/v1/{path}") == (404, "no-such-job")
    put(listener, unique=unique)
    new = {"body": "new", "delay_s": 600, "unique": unique}
    assert listener.request("POST", PUT, new) == (200, {"ids": [1], "exists": True})
    found = get(listener, path)
    assert (found["id"], found["body"], found["unique"]) == (1, "new", "a/b")
    assert 0 < found["left_s"] <= 30
    assert get(listener, "jobs/1/history")["events"][-1]["what"] == "replaced"


def test_old_fingerprint_covers_the_new_fields_and_is_unchanged_without_them(listener, monkeypatch):
    monkeypatch.setattr(put_api, "_fingerprint", put_api._old_fingerprint)
    parent, headers = put(listener, "p", open_s=60), {**JSON, "Idempotency-Key": "k"}
    listener.request("POST", PUT, JOB, headers)
    released = sha256(msgspec.msgpack.encode(("t", [NewJob(65_536, 0, 60_000, b"x")]))).digest()
    assert listener.node.machine.keys.used["k"].fingerprint == released[:16]
    replacing = {"key": "u", "replace": True}
    for fields in {"group": "g"}, {"parent": parent}, {"open_s": 1}, {"unique": replacing}:
        assert listener.problem("POST", PUT, {**JOB, **fields}, headers) == (422, "key-reused")


@pytest.mark.parametrize(
    ("request_", "status", "cause"),
    [
        (("POST", PUT, {**JOB, "group": "g" * 256}), 400, "group"),
        (("POST", PUT, b"x", {**RAW, "Raftd-Group": "g" * 256}), 422, "group"),
        (("POST", PUT, b"x", {**RAW, "Raftd-Group": "\xff"}), 422, "UTF-8"),
        (("POST", PUT, [JOB, {**JOB, "group": "g"}]), 422, "same `group`"),
        (("POST", PUT, [JOB, {**JOB, "parent": 1}]), 422, "same `parent`"),
        (("POST", PUT, [JOB, {**JOB, "open_s": 1}]), 422, "only one"),
        (("POST", f"{PUT}?copy_to=u", {**JOB, "open_s": 1}), 422, "single job"),
        (("POST", PUT, {**JOB, "parent": 1, "unique": {"key": "k"}}), 422, "unique"),
        (("POST", PUT, {**JOB, "unique": {"key": "k", "max_delay_s": 1}}), 422, "replace"),
        (("GET", "/v1/tubes/t/unique"), 400, "key"),
    ],
)
def test_invalid_request_is_rejected_with_its_cause(unchanged, request_, status, cause):
    found, problem = unchanged.request(*request_)
    assert found == status
    assert cause in problem["detail"]


def test_stored_results_are_not_a_backlog(listener):
    put(listener, "results;celery", delay_s=1e9)
    put(listener, delay_s=60)
    listener.request("PUT", "/v1/tubes/kombu;a;b;c")
    metrics = scrape(listener)
    assert (metrics["queue_jobs delayed"], metrics["stored_results"]) == (1, 1)
    assert not any("results;celery" in name for name in metrics)
    for purpose, names in (
        ("jobs", ["t", "default"]),
        ("results", ["results;celery"]),
        ("bindings", ["kombu;a;b;c"]),
    ):
        tubes = get(listener, f"tubes?sort=delayed&purpose={purpose}")["tubes"]
        assert [tube["name"] for tube in tubes] == names


def test_failure_after_a_step_without_room_only_postpones_the_job(listener):
    listener.request("PUT", "/v1/tubes/u/policy", {"max_jobs": 1})
    put(listener)
    listener.request("POST", "/v1/tubes/u/jobs", JOB)
    held = {"token": listener.reserve()[0]["token"]}
    step = {**held, "put": [{"tube": "u", **JOB}]}
    assert listener.problem("POST", "/v1/jobs/1/finish", step) == (429, "tube-full")
    listener.request("POST", "/v1/jobs/1/fail", {**held, "error": "full"})
    assert {"state": "delayed", "attempts": 0}.items() <= get(listener, "jobs/1").items()


def test_reserve_takes_turns_on_request(listener):
    for tube in "ttuu":
        listener.request("POST", f"/v1/tubes/{tube}/jobs", JOB)
    jobs = listener.reserve(tubes=["t", "u"], count=4, takes_turns=True)
    assert [job["tube"] for job in jobs] == list("tutu")
