"""`/v1` on simulated nodes: checkpoints, signals and the timeline of a job."""

import pytest

from raftd.server.web.v1.types import MAX_U32
from tests.packages.server.web.harness import create_listener, get, put


@pytest.fixture
def listener():
    return create_listener()[1]


def post(listener, path, **fields):
    status, reply = listener.request("POST", f"/v1/jobs/{path}", fields)
    assert status < 300, reply
    return reply


def list_rows(listener, id=1):
    rows = get(listener, f"jobs/{id}/timeline")["rows"]
    return [(row["name"], row["kind"], row["state"], row["value"]) for row in rows]


def test_worker_stores_a_step_puts_a_child_and_waits_for_a_signal(listener):
    put(listener)
    (job,) = listener.reserve()
    held = {"token": job["token"]}
    replies = [post(listener, "1/checkpoints", **held, name="step:a", json=n) for n in (1, 2)]
    assert (job["checkpoints"], [reply["is_stored"] for reply in replies]) == (0, [True, False])
    child = {"tube": "packs", "json": {"item": "tea"}}
    assert post(listener, "1/checkpoints", **held, name="child:b", child=child)["child"] == 2
    assert get(listener, "jobs/2")["parent"] == 1
    post(listener, "1/release", **held, delay_s=MAX_U32, until={"name": "signal:go", "seen": 2})
    view = get(listener, "jobs/1")
    assert (view["awaits"], view["checkpoints"], view["left_s"]) == ("signal:go", 2, None)
    assert get(listener, "tubes/t")["ready"] == 0  # the figure of an autoscaler
    assert list_rows(listener) == [
        ("a", "step", "done", "1"),
        ("b", "child", "started", ""),
        ("go", "wait", "waiting", ""),
    ]

    replies = [post(listener, "1/signal", name="go", json=value) for value in (None, True)]
    assert [reply["is_stored"] for reply in replies] == [True, False]
    assert listener.reserve()[0]["checkpoints"] == 3
    page = get(listener, "jobs/1/checkpoints?after=1")
    found = [(each["name"], each["body"]) for each in page["checkpoints"]]
    assert (found, page["more"]) == ([("child:b", "2"), ("signal:go", "null")], False)


def test_worker_suspends_a_failed_step_and_cleans_up(listener):
    put(listener)
    held = {"token": listener.reserve()[0]["token"]}
    reply = post(listener, "1/checkpoints", **held, name="error/1:a", json={"error": "down"})
    assert (reply["count"], reply["must_pause"]) == (1, False)
    until = {"name": "error/1:a", "seen": 1, "others": ["signal#2:go"]}
    post(listener, "1/fail", **held, error="down", delay_s=60, until=until)
    view = get(listener, "jobs/1")
    assert (view["attempts"], view["error"], view["other_awaits"]) == (0, "down", ["signal#2:go"])
    post(listener, "cancel", ids=[1])
    for is_unfinished in True, False:
        (job,) = listener.reserve()
        assert job["needs_cleanup"]
        post(listener, "1/release", token=job["token"], is_unfinished=is_unfinished)
    assert listener.problem("GET", "/v1/jobs/1") == (404, "no-such-job")


def test_timeline_shows_the_failed_step_and_outlasts_the_job(listener):
    listener.request("PUT", "/v1/tubes/t/policy", {"history": True, "retain_s": 600})
    put(listener)
    held = {"token": listener.reserve()[0]["token"]}
    post(listener, "1/checkpoints", **held, name="step:a", json="x" * 300)
    post(listener, "1/checkpoints", **held, name="deadline:nap", json=5)
    post(listener, "1/signal", name="nap")
    post(listener, "1/checkpoints", **held, name="failure:b", json={"error": "no"})
    post(listener, "1/dead-letter", **held, error='step "c: \\"d\\"": OSError: down')
    assert list_rows(listener) == [
        ("a", "step", "done", f'"{"x" * 199}…'),
        ("nap", "wait", "elapsed", ""),
        ("b", "step", "handled", "no"),
        ('c: "d"', "step", "failed", "OSError: down"),
        ("", "job", "dead", "died in t"),
    ]
    listener.request("DELETE", "/v1/jobs/1")
    assert [row[2:] for row in list_rows(listener)[:2]] == [("done", ""), ("elapsed", "")]
    assert listener.problem("GET", "/v1/jobs/1/checkpoints") == (404, "no-such-job")
    assert post(listener, "1/signal", name="late") == {"is_stored": False}


@pytest.mark.parametrize(
    ("path", "fields", "problem"),
    [
        ("1/checkpoints", {"token": 9, "name": "step:a"}, (409, "stale-token")),
        ("1/checkpoints", {"token": 1, "name": "a"}, (400, "bad-request")),
        (
            "1/checkpoints",
            {"token": 1, "name": "child:a", "json": 1, "child": {"tube": "t", "body": ""}},
            (400, "bad-request"),
        ),
        ("9/checkpoints", {"token": 1, "name": "step:a"}, (404, "no-such-job")),
        ("9/signal", {"name": "a"}, (404, "no-such-job")),
        ("1/signal", {"name": "a", "json": "x" * 1_100_000}, (413, "job-too-large")),
    ],
)
def test_invalid_request_names_its_problem(listener, path, fields, problem):
    put(listener)
    listener.reserve()
    assert listener.problem("POST", f"/v1/jobs/{path}", fields) == problem


def test_mailbox_passes_to_a_successor_and_a_stopped_job_has_its_signal_replaced(listener):
    put(listener, unique={"key": "cart"})
    token = listener.reserve()[0]["token"]
    for value in 1, 1, 2:
        assert post(listener, "1/signal", name="m", json=value, repeats=True, key=f"k{value}")[
            "is_stored"
        ]
    again = {"name": "m", "json": 3, "key": "k1"}
    assert listener.problem("POST", "/v1/jobs/1/signal", again) == (422, "key-reused")
    heir = {"tube": "t", "body": "x", "unique": {"key": "cart"}}
    post(listener, "1/finish", token=token, put=[heir], read_signals={"m": 1})
    fix = {"name": "m", "json": "two", "replace": 1}
    assert listener.problem("POST", "/v1/jobs/2/signal", fix) == (404, "no-such-job")
    post(listener, "2/bury", token=listener.reserve()[0]["token"])
    post(listener, "2/signal", **fix)
    stored = {
        each["name"]: each["body"] for each in get(listener, "jobs/2/checkpoints")["checkpoints"]
    }
    assert (stored["signal:m"], "signal#2:m" in stored) == ('"two"', False)


def test_run_with_a_lasting_key_is_read_while_it_runs_and_after_its_end(listener):
    job = {"body": "x", "unique": {"key": "order", "until": "forgotten"}}
    status, problem = listener.request("POST", "/v1/tubes/t/jobs", job)
    assert (status, "retain_s" in problem["detail"]) == (422, True)
    listener.request("PUT", "/v1/tubes/t/policy", {"retain_s": 600})
    put(listener, **job)
    token = listener.reserve()[0]["token"]
    assert get(listener, "jobs/1/step?name=s&timeout_s=0.1")["values"] == []
    poll = listener.begin("GET", "/v1/jobs/1/step?name=s&timeout_s=50")
    post(listener, "1/checkpoints", token=token, name="step:other", json=0)
    assert not listener.cluster.run(300, lambda: poll.response is not None)
    post(listener, "1/checkpoints", token=token, name="step:s", json=1, is_kept=True)
    assert listener.cluster.run(300, lambda: poll.response is not None)
    assert poll.response[1] == {
        "values": [{"body": "1"}],
        "after": 1,
        "more": False,
        "has_ended": False,
    }
    poll = listener.begin("GET", "/v1/jobs/1/step?name=s&after=1&timeout_s=50")
    listener.request("DELETE", f"/v1/jobs/1?token={token}")
    assert listener.cluster.run(300, lambda: poll.response is not None)
    assert (poll.response[1]["values"], poll.response[1]["has_ended"]) == ([], True)
    assert get(listener, "jobs/1/step?name=s&after=-1")["values"] == [{"body": "1"}]
    assert listener.request("POST", "/v1/tubes/t/jobs", job) == (200, {"ids": [1], "exists": True})
    assert get(listener, "tubes/t/unique?key=order&history=true")["outcome"] == "done"
    assert listener.problem("GET", "/v1/jobs/9/step?name=s") == (404, "no-such-job")
