"""`/v1` on simulated nodes: headers, time limits, cancelling, outcomes, progress and search."""

import gzip
import json
from base64 import b64encode

import pytest

from raftd.common.limits import (
    MAX_HEADERS,
    MAX_PROGRESS_LENGTH,
    MAX_TRACEBACK_LENGTH,
)
from tests.packages.server.node.bodies.harness import BODY_BYTES, body, with_backlog
from tests.packages.server.web.calls import JSON
from tests.packages.server.web.harness import PUT, Listener, create_listener

RAW = {"Content-Type": "application/octet-stream"}
GZIP = {"Content-Encoding": "gzip"}
COMPRESSED = gzip.compress(b'{"body": "x"}')
ALL_HEADERS = {str(number): "" for number in range(MAX_HEADERS)}
OUTCOME = "/v1/jobs/1/outcome"


@pytest.fixture
def listener() -> Listener:
    return create_listener()[1]


@pytest.fixture(scope="module")
def unchanged() -> Listener:
    """Return a listener for requests that change nothing."""
    return create_listener()[1]


def show(listener: Listener, id: int = 1) -> dict:
    status, job = listener.request("GET", f"/v1/jobs/{id}")
    assert status == 200
    return job


def post(listener: Listener, job: dict, action: str, **fields: object) -> tuple[int, object]:
    """Post to an endpoint of a reserved job."""
    body = {"token": job["token"], **fields}
    return listener.request("POST", f"/v1/jobs/{job['id']}/{action}", body)


def search(listener: Listener, query: str, tube: str = "t") -> list[dict]:
    jobs, step = [], {"after": 0, "more": True}
    while step["more"]:
        path = f"/v1/tubes/{tube}/search?{query}&after={step['after']}"
        status, step = listener.request("GET", path)
        assert status == 200
        jobs += step["jobs"]
    return jobs


# -- puts --------------------------------------------------------------------------------------


def test_all_forms_of_put_accept_headers_and_a_time_limit(listener):
    options = {"headers": {"tenant": "größer"}, "time_limit_s": 30}
    raw = {"Raftd-Headers": '{"tenant": "größer"}'.encode().decode("latin-1")}
    listener.request("POST", PUT, {"json": {"to": ["ä", 1.5]}, **options})
    listener.request("POST", PUT, [{"json": None, **options}, {"body": "text", **options}])
    listener.request("POST", PUT, b"raw", {**RAW, **raw, "Raftd-Time-Limit": "30"})
    schedule = {"tube": "t", "every_s": 3600, "json": [1], **options}
    shown = listener.request("PUT", "/v1/schedules/beat", schedule)[1]["schedule"]
    assert options.items() <= shown.items()
    listener.request("POST", "/v1/schedules/beat/run")
    jobs = listener.reserve(count=5)
    assert [job["body"] for job in jobs] == ['{"to":["ä",1.5]}', "null", "text", "raw", "[1]"]
    assert all(options.items() <= job.items() for job in [*jobs, show(listener)])


@pytest.mark.parametrize("jobs", [{"body": "x"}, [{"body": "x"}, {"json": 1, "delay_s": 0}]])
def test_request_headers_apply_to_the_jobs_of_a_json_body(listener, jobs):
    listener.request("POST", PUT, {"body": "parent"}, {**JSON, "Raftd-Open": "60"})
    headers = {"Raftd-Delay": "30", "Raftd-Priority": "5", "Raftd-TTR": "7", "Raftd-TTL": "90"}
    headers |= {"Raftd-Time-Limit": "9", "Raftd-Headers": '{"a": "b"}'}
    headers |= {"Raftd-Group": "g", "Raftd-Parent": "1"}
    expected = {"state": "delayed", "delay_s": 30, "priority": 5, "ttr_s": 7, "time_limit_s": 9}
    expected |= {"headers": {"a": "b"}, "group": "g", "parent": 1}
    status, stored = listener.request("POST", PUT, jobs, JSON | headers)
    assert status == 201
    for id in stored["ids"]:
        assert {name: show(listener, id).get(name) for name in expected} == expected
        assert listener.node.machine.policies.ttls.get(id) == 90_000


def test_fields_of_a_json_body_take_precedence_over_request_headers(listener):
    headers = {"Raftd-Delay": "30", "Raftd-Priority": "5", "Raftd-Headers": '{"a": "1", "b": "1"}'}
    job = {"body": "x", "priority": 0, "headers": {"a": "2"}}
    jobs = [job | {"delay_s": 10}, job | {"run_at": "2001-01-01T00:00:00Z"}]
    assert listener.request("POST", PUT, jobs, JSON | headers)[0] == 201
    assert [
        (job["delay_s"], job["priority"], job["headers"])
        for job in (show(listener, 1), show(listener, 2))
    ] == [(10, 0, {"a": "2", "b": "1"}), (0, 0, {"a": "2", "b": "1"})]


@pytest.mark.parametrize(
    ("encoding", "given", "stored"),
    [
        ("gzip", {}, GZIP),
        ("gzip, br", {"a": "b"}, {"a": "b", "Content-Encoding": "gzip, br"}),
        ("Identity", {}, {}),
        ("br", GZIP, GZIP),
        ("gzip", ALL_HEADERS, ALL_HEADERS),
    ],
    ids=["gzip", "several", "identity", "explicit header", "no room"],
)
def test_encoded_raw_body_is_stored_as_sent(listener, encoding, given, stored):
    headers = {**RAW, "Content-Encoding": encoding, "Raftd-Headers": json.dumps(given)}
    assert listener.request("POST", PUT, COMPRESSED, headers) == (201, {"ids": [1]})
    (job,) = listener.reserve()
    assert (job["base64"], job.get("headers", {})) == (b64encode(COMPRESSED).decode(), stored)


def test_idempotency_key_does_not_cover_the_encoding(listener):
    key = {**RAW, "Idempotency-Key": "k"}
    for headers in key, key | GZIP:
        assert listener.request("POST", PUT, COMPRESSED, headers) == (201, {"ids": [1]})


def test_encoding_of_a_json_body_is_not_stored(listener):
    assert listener.problem("POST", PUT, COMPRESSED, JSON | GZIP) == (400, "bad-request")
    listener.request("POST", PUT, [{"body": "x"}], {**JSON, "Content-Encoding": "UTF-8"})
    assert not show(listener).get("headers")


@pytest.mark.parametrize("priority", ["3", "3.0"])
def test_numbers_in_a_json_body_keep_their_text(listener, priority):
    numbers = "[1.0,12345678901234567890,19.90,0.123456789012345678901,1E-400,null]"
    request = f'{{"json": {numbers}, "priority": {priority}, "ttr_s": 1.5}}'
    listener.request("POST", PUT, request.encode(), JSON)
    job = show(listener)
    assert (job["body"], job["priority"], job["ttr_s"]) == (numbers, 3, 1.5)


def test_idempotency_key_covers_headers_in_any_order(listener):
    key = {**JSON, "Idempotency-Key": "k"}
    for headers, status in [({"a": "", "b": ""}, 201), ({"b": "", "a": ""}, 201), ({"a": ""}, 422)]:
        assert listener.request("POST", PUT, {"body": "x", "headers": headers}, key)[0] == status
    assert listener.node.machine.last_id == 1


@pytest.mark.parametrize(
    ("call", "status", "detail"),
    [
        (("POST", PUT, {"body": {"to": "ann"}}), 400, "use `json`"),
        (("POST", PUT, {"body": "x", "json": 1}), 400, "cannot be combined"),
        (("POST", PUT, {"body": "x", "headers": {"a": 1}}), 400, "headers"),
        (("POST", PUT, {"body": "x", "headers": {"a": "x" * 4_096}}), 422, "4,096 characters"),
        (("POST", PUT, [{"body": "x", "headers": {"a": ""}}, {"body": "x"}]), 422, "`headers`"),
        (("POST", PUT, [{"body": "x", "time_limit_s": 1}, {"body": "x"}]), 422, "`time_limit_s`"),
        (("POST", PUT, b"x", {**RAW, "Raftd-Headers": "a=b"}), 422, "Raftd-Headers"),
        (("POST", PUT, {"body": "x"}, {**JSON, "Raftd-Delay": "soon"}), 400, "Raftd-Delay"),
        (("PUT", "/v1/schedules/s", {"tube": "t", "every_s": 1, "headers": {"": ""}}), 422, "name"),
        (("POST", "/v1/jobs/1/progress", {"token": 1, "fraction": 1.1}), 400, "fraction"),
        (("POST", "/v1/jobs/cancel", {"ids": list(range(1, 402))}), 400, "400"),
        (("POST", "/v1/tubes/t/replay", {"action": "delete", "ids": []}), 400, "ids"),
        (("POST", "/v1/tubes/t/replay", {"action": "delete", "ids": None}), 400, "ids"),
        (("POST", "/v1/jobs/1/cancel"), 404, ""),
        (("GET", f"{OUTCOME}?timeout_s=55"), 404, "unknown"),
        (("GET", f"{OUTCOME}?timeout_s=56"), 400, "timeout_s"),
        (("GET", "/v1/tubes/t/search?header=a&header=a"), 422, "same name"),
        (("GET", "/v1/tubes/t/search?header=a="), 422, "needs the value"),
        (("GET", f"/v1/tubes/t/search?body={'x' * 257}"), 400, "256"),
    ],
)
def test_rejection_names_its_cause(unchanged, call, status, detail):
    actual_status, problem = unchanged.request(*call)
    assert (actual_status, detail in problem["detail"]) == (status, True), problem
    assert unchanged.node.machine.last_id == 0


# -- attempts ----------------------------------------------------------------------------------


def test_time_limit_ends_an_attempt_that_is_touched(listener):
    listener.request("PUT", "/v1/tubes/t/policy", {"time_limit_s": 2})
    listener.request("POST", PUT, {"body": "x"})
    (job,) = listener.reserve()
    listener.cluster.run(1_000)
    assert post(listener, job, "touch")[0] == 200
    assert show(listener)["running_for_s"] > 1
    listener.cluster.run(1_500)
    assert post(listener, job, "touch")[0] == 409
    assert show(listener)["error"] == "the time limit of 2 s was exceeded"


def test_worker_learns_of_a_cancel_from_a_touch_or_a_progress_report(listener):
    listener.request("POST", PUT, {"body": "x"})
    (job,) = listener.reserve()
    reply = post(listener, job, "progress", fraction=0.4, text="x" * 1_000)
    assert reply == (200, {"deadline": job["deadline"], "cancelled": False})
    assert listener.request("POST", "/v1/jobs/1/cancel") == (204, None)
    shown = show(listener)
    assert (shown["cancelled"], shown["progress"]) == (True, 0.4)
    assert shown["progress_text"] == "x" * MAX_PROGRESS_LENGTH
    assert post(listener, job, "touch")[1]["cancelled"]
    assert post(listener, job, "progress", fraction=1)[1]["cancelled"]
    post(listener, job, "release")
    events = listener.request("GET", "/v1/jobs/1/history")[1]["events"]
    assert events[-1]["what"] == listener.request("GET", OUTCOME)[1]["outcome"] == "cancelled"


@pytest.mark.parametrize("action", ["fail", "bury", "dead-letter"])
def test_failure_keeps_the_end_of_its_traceback(listener, action):
    listener.request("POST", PUT, {"body": "x"})
    end = "y" * MAX_TRACEBACK_LENGTH
    post(listener, listener.reserve()[0], action, error="KeyError", traceback=f"x{end}")
    shown = show(listener)
    assert shown["traceback"] == end
    assert [failure["error"] for failure in shown["failed_attempts"]] == ["KeyError"]


# -- outcomes ----------------------------------------------------------------------------------


def test_long_poll_returns_a_result_as_large_as_a_job(listener):
    listener.request("PUT", "/v1/tubes/t/policy", {"retain_s": 60})
    listener.request("POST", PUT, {"body": "x"})
    assert listener.request("GET", f"{OUTCOME}?timeout_s=0.5")[1]["outcome"] == "pending"
    waiting = listener.begin("GET", f"{OUTCOME}?timeout_s=55")
    path = f"/v1/jobs/1?token={listener.reserve()[0]['token']}"
    result = "r" * listener.node.max_job_size
    assert listener.problem("DELETE", path, {"result": f"{result}r"}) == (413, "too-large")
    assert waiting.response is None
    listener.request("DELETE", path, {"result": result})
    assert listener.cluster.run(1_000, lambda: waiting.response is not None)
    done = {"id": 1, "outcome": "done", "tube": "t", "attempts": 0, "error": None, "body": result}
    done["result_gone"] = False
    assert waiting.response == listener.request("GET", OUTCOME) == (200, done)


def test_outcome_reports_that_a_result_is_gone(listener):
    listener.request("PUT", "/v1/tubes/t/policy", {"retain_s": 1})
    listener.request("POST", PUT, [{"body": "x"}] * 2)
    for job, completion in zip(listener.reserve(count=2), [{"result": "r"}, {}], strict=True):
        listener.request("DELETE", f"/v1/jobs/{job['id']}?token={job['token']}", completion)
    listener.cluster.run(1_500)
    gone, empty = (listener.request("GET", f"/v1/jobs/{id}/outcome")[1] for id in (1, 2))
    assert (gone["outcome"], "body" in gone) == ("done", False)
    assert gone["error"].startswith("the result has expired")
    assert (empty["outcome"], empty["error"]) == ("done", None)


def test_long_poll_survives_a_failover_and_reports_a_dead_job(listener):
    listener.request("POST", PUT, {"body": "x"})
    waiting = listener.begin("GET", f"{OUTCOME}?timeout_s=55")
    (job,) = listener.reserve()
    listener.cluster.crash(listener.cluster.leader)
    post(listener, job, "dead-letter", error="no route")
    assert listener.cluster.run(1_000, lambda: waiting.response is not None)
    assert (waiting.response[1]["outcome"], waiting.response[1]["error"]) == ("dead", "no route")


def test_long_poll_ends_when_its_client_disconnects_or_is_logged_out(listener):
    listener.request("POST", PUT, {"body": "x"})
    gone, logged_out = (listener.begin("GET", f"{OUTCOME}?timeout_s=55") for _ in range(2))
    listener.cluster.run(200)
    assert len(listener.node.job_waits.by_job[1]) == 2
    gone.hang_up()
    logged_out.on_login_ended()
    assert logged_out.problem_name == "not-authenticated"
    assert not listener.node.job_waits.by_job


# -- lists of jobs -----------------------------------------------------------------------------


def test_search_combines_its_conditions_and_continues_after_empty_steps(listener, monkeypatch):
    monkeypatch.setattr("raftd.server.jobs.tracking.search.MAX_SEARCHED_JOBS", 2)
    listener.request("PUT", "/v1/tubes/t/policy", {"dead_letter": "dead"})
    listener.request("POST", PUT, [{"body": "Ann"}, {"body": "Bob"}, {"body": "Joanna"}])
    listener.request("POST", PUT, {"body": "Hanna", "headers": {"tenant": "A=17"}, "delay_s": 99})
    post(listener, listener.reserve()[0], "dead-letter", error="KeyError")
    for tube, query, bodies in [
        ("t", "body=ANN", ["Joanna", "Hanna"]),
        ("t", "body=ann&state=ready", ["Joanna"]),
        ("t", "header=tenant=A=17&body_bytes=3", ["Han"]),
        ("t", "header=tenant=A=17&body_bytes=0", [None]),
        ("t", "header=tenant=a=17", []),
        ("t", "state=dead&error=keyerror", ["Ann"]),
        ("dead", "origin=t", ["Ann"]),
        ("missing", "body=", []),
    ]:
        assert [job.get("body") for job in search(listener, query, tube)] == bodies, query


def test_start_of_a_body_ends_with_a_whole_character(listener):
    listener.request("POST", PUT, [{"body": "größer"}, {"base64": "/////w=="}])
    listed = listener.request("GET", f"{PUT}?body_bytes=3")[1]["jobs"]
    for text, binary in listed, search(listener, "body_bytes=3"):
        assert (text["body"], text["size_bytes"], binary["base64"]) == ("gr", 8, "////")


def test_list_reads_a_bounded_number_of_bodies_from_disk(monkeypatch):
    monkeypatch.setattr("raftd.server.web.v1.search.MAX_SEARCHED_BYTES", 2 * BODY_BYTES)
    listener = Listener(with_backlog(7, nodes=1), 1)
    starts = [b64encode(body(id)[:100]).decode() for id in (1, 2)]
    listed = listener.request("GET", "/v1/tubes/default/jobs?body_bytes=100&limit=3")[1]["jobs"]
    assert [job.get("base64") for job in listed] == [*starts, None]
    assert [job["base64"] for job in search(listener, "body_bytes=100", "default")][:2] == starts


def test_page_of_jobs_with_large_headers_ends_early(listener, monkeypatch):
    monkeypatch.setattr("raftd.server.web.v1.search.MAX_SEARCHED_BYTES", 6_000)
    listener.request("POST", PUT, [{"body": "x", "headers": {"a": "x" * 4_000}}] * 3)
    first = listener.request("GET", PUT)[1]
    second = listener.request("GET", f"{PUT}?after={first['after']}")[1]
    assert [[job["id"] for job in page["jobs"]] for page in (first, second)] == [[1, 2], [3]]


def test_jobs_are_replayed_cancelled_and_deleted_by_their_ids(listener):
    listener.request("PUT", "/v1/tubes/t/policy", {"dead_letter": "dead"})
    listener.request("POST", PUT, [{"body": "x"}] * 5)
    for job in listener.reserve(count=3)[:2]:
        post(listener, job, "dead-letter")
    assert listener.request("POST", "/v1/tubes/dead/replay", {"ids": [2, 4]})[1]["done"] == 1
    assert [show(listener, id)["tube"] for id in (1, 2)] == ["dead", "t"]
    deleted = listener.request("POST", "/v1/jobs/delete", {"ids": [3, 4, 4, 9]})
    assert deleted == (200, {"done": 1, "unchanged": [3, 9]})
    cancelled = listener.request("POST", "/v1/jobs/cancel", {"ids": [3, 4, 5]})
    assert cancelled == (200, {"done": 2, "unchanged": [4]})
    assert [(job["id"], job["cancelled"]) for job in search(listener, "body=")] == [
        (2, False),
        (3, True),
    ]


def test_reservation_has_the_number_of_its_attempt(listener):
    listener.request("POST", PUT, {"body": "x"})
    attempts = []
    for action in ("release", "fail", "fail", "release"):
        (job,) = listener.reserve()
        attempts.append(job["attempt"])
        post(listener, job, action, delay_s=0)
    assert attempts == [1, 1, 2, 3]


def test_reserve_that_has_waited_describes_the_attempt(listener):
    waiting = listener.begin("POST", "/v1/reserve", {"tubes": ["t"], "timeout_s": 5})
    listener.cluster.run(100)
    listener.request("POST", PUT, {"body": "x"})
    assert listener.cluster.run(1_000, lambda: waiting.response is not None)
    (job,) = waiting.response[1]["jobs"]
    expected = show(listener)["created_at"], False, 0
    assert (job["created_at"], job["is_last_attempt"], job["checkpoints"]) == expected


def test_reservation_has_the_time_of_the_put_and_marks_the_last_attempt(listener):
    listener.request("PUT", PUT.replace("/jobs", "/policy"), {"max_attempts": 2})
    listener.request("POST", PUT, {"body": "x"})
    created_at = show(listener)["created_at"]
    for is_last in (False, True):
        (job,) = listener.reserve()
        assert (job["created_at"], job["is_last_attempt"]) == (created_at, is_last)
        post(listener, job, "fail", delay_s=0)
    assert show(listener)["outcome"] == "dead"


@pytest.mark.parametrize("ending", ["fail", "bury", "time to run"])
def test_name_of_a_worker_is_shown_with_its_job_and_its_failure(listener, ending):
    listener.request("POST", PUT, {"body": "x", "ttr_s": 2})
    (job,) = listener.reserve(worker="mailer-1")
    listener.cluster.run(1_000)  # the session of the request has ended
    assert show(listener)["worker"] == "mailer-1"
    if ending == "time to run":
        listener.cluster.run(2_000)
    else:
        post(listener, job, ending, error="no route")
    assert [failure["worker"] for failure in show(listener)["failed_attempts"]] == ["mailer-1"]
    listener.request("POST", "/v1/jobs/1/kick")
    listener.reserve()
    assert show(listener)["worker"] == ""


def test_batch_is_finished_in_one_entry_with_the_result_of_each_job(listener):
    listener.request("PUT", "/v1/tubes/t/policy", {"retain_s": 60})
    listener.request("POST", PUT, [{"body": "x"}] * 5)
    jobs = [{"id": job["id"], "token": job["token"]} for job in listener.reserve(count=5)]
    post(listener, jobs[3], "release")
    jobs[0]["result"], jobs[1]["result_base64"] = "first", "/w=="
    listener.cluster.run(1_000)
    log = listener.cluster[1].raft.log
    index = log.last_index
    finished = listener.request("POST", "/v1/jobs/finish", {"jobs": jobs})
    assert (finished, log.last_index) == ((200, {"done": 4, "unchanged": [4]}), index + 1)
    results = [listener.request("GET", f"/v1/jobs/{id}/result")[1] for id in (1, 2, 3)]
    assert [each.get("body", each.get("base64")) for each in results] == ["first", "/w==", ""]
    assert show(listener, 4)["state"] == "ready"
    (again,) = listener.reserve()
    jobs.insert(0, {"id": 4, "token": again["token"]})
    repeated = listener.request("POST", "/v1/jobs/finish", {"jobs": jobs})
    assert repeated == (200, {"done": 1, "unchanged": [1, 2, 3, 5]})


@pytest.mark.parametrize("other", [{"id": 2}, {"id": 2, "token": 2, "result": "x" * 2_000_000}])
def test_invalid_batch_finishes_no_job(listener, other):
    listener.request("POST", PUT, {"body": "x"})
    (job,) = listener.reserve()
    jobs = [{"id": 1, "token": job["token"]}, other]
    assert listener.request("POST", "/v1/jobs/finish", {"jobs": jobs})[0] in (400, 413)
    assert show(listener)["state"] == "reserved"


def test_pause_without_an_end_lasts_until_the_tube_is_resumed(listener):
    listener.request("POST", PUT, {"body": "x"})
    assert not listener.request("POST", "/v1/tubes/t/pause", {"seconds": 9})[1]["is_pause_endless"]
    assert listener.request("POST", "/v1/tubes/t/pause")[1]["is_pause_endless"]
    assert listener.reserve() == []
    assert listener.request("POST", "/v1/tubes/t/resume")[1]["pause_left_s"] == 0
    assert len(listener.reserve()) == 1


def test_pause_outlasts_the_last_job_of_its_tube(listener):
    listener.request("POST", PUT, {"body": "x"})
    listener.request("POST", "/v1/tubes/t/pause")
    listener.request("DELETE", "/v1/jobs/1")
    status, tube = listener.request("GET", "/v1/tubes/t")
    assert (status, tube["is_pause_endless"]) == (200, True)
    status, tube = listener.request("POST", "/v1/tubes/t/resume")
    assert (status, tube["pause_left_s"]) == (200, 0)
    assert listener.request("GET", "/v1/tubes/t")[0] == 404


def test_tube_that_does_not_exist_can_be_resumed_but_not_paused(listener):
    for call in ("/v1/tubes/t/resume",), ("/v1/tubes/t/pause", {"seconds": 0}):
        status, tube = listener.request("POST", *call)
        assert (status, tube.get("pause_left_s")) == (200, 0)
    assert listener.problem("POST", "/v1/tubes/t/pause") == (404, "no-such-tube")


def test_a_delay_of_0_applies_to_repeated_failures(listener):
    listener.request("POST", PUT, {"body": "x"})
    for _ in range(3):
        (job,) = listener.reserve()
        post(listener, job, "fail", delay_s=0)
        assert show(listener)["state"] == "ready"


# -- texts that workers report ------------------------------------------------------------------

INVALID_TEXTS = [
    (rb"\ud83d\udc4d \ud83d", "👍 \ufffd"),
    (rb"\udc4d \\ud83d \u0000", "\ufffd \\ud83d \0"),
    ("größ".encode()[:-1], "grö\ufffd"),
]


@pytest.mark.parametrize("action", ["fail", "dead-letter", "bury"])
@pytest.mark.parametrize(("text", "stored"), INVALID_TEXTS)
def test_invalid_unicode_in_an_error_is_replaced(listener, action, text, stored):
    listener.request("POST", PUT, {"body": "x"})
    (job,) = listener.reserve()
    report = b'{"token": %d, "error": "%b", "traceback": "%b"}' % (job["token"], text, text)
    assert listener.request("POST", f"/v1/jobs/1/{action}", report, JSON)[0] == 204
    assert (show(listener)["error"], show(listener)["traceback"]) == (stored, stored)


@pytest.mark.parametrize(("text", "stored"), INVALID_TEXTS)
def test_invalid_unicode_in_progress_is_replaced(listener, text, stored):
    listener.request("POST", PUT, {"body": "x"})
    (job,) = listener.reserve()
    report = b'{"token": %d, "fraction": 0.5, "text": "%b"}' % (job["token"], text)
    assert listener.request("POST", "/v1/jobs/1/progress", report, JSON)[0] == 200
    assert listener.node.machine.tracking.attempts[1].progress_text == stored


@pytest.mark.parametrize(
    ("path", "body"),
    [
        (PUT, rb'{"body": "\ud83d"}'),
        ("/v1/jobs/1/fail", rb'{"error": "\ud83d"}'),
        ("/v1/jobs/1/fail", rb'{"token": 1, "error": "\ud83d'),
        ("/v1/jobs/1/fail", b"[" * 100_000),
    ],
    ids=["job", "no token", "incomplete", "nested"],
)
def test_other_invalid_bodies_are_rejected(unchanged, path, body):
    assert unchanged.request("POST", path, body, JSON)[0] == 400
