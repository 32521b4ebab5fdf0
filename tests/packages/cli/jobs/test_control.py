"""The commands that find, inspect, cancel and wait for jobs, with a real node."""

import json
import re
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime, timedelta
from unittest.mock import Mock

import pytest

from raftd.cli.support.job_output import format_duration, format_progress
from raftd.client import Client
from raftd.client.errors import NotAuthorized
from raftd.testing.local_cluster import free_ports, wait_for

ESCAPE = "\x1b[2J"


def words(text):
    return " ".join(text.split())


def find_ids(raftd, arguments):
    return [job["id"] for job in json.loads(raftd(f"jobs {arguments} --json-array").stdout)]


def put_failed(queue, tube, body, error, **options):
    id = queue.put(tube, body, **options)
    queue.reserve(tube, timeout=20).fail(error, traceback=f"Traceback:\n  line 1{ESCAPE}\n")
    return id


def test_headers_and_time_limit_are_put_and_shown(raftd, queue, tube):
    options = f"--header tenant=17 --header query=a=b{ESCAPE} --time-limit 600"
    raftd(f"put {tube} a b {options}")
    result = raftd(f"reserve {tube}")
    assert result.stdout == "a"
    assert result.stderr.endswith(", time limit 600 s\nheaders: tenant=17, query=a=b?[2J\n")
    job = json.loads(raftd(f"reserve {tube} --json").stdout)
    assert (job["headers"], job["time_limit_s"]) == ({"tenant": "17", "query": f"a=b{ESCAPE}"}, 600)


def test_schedule_has_headers_a_time_limit_and_a_time_in_a_zone(raftd, queue, tube):
    options = "--at 2100-01-01T09:00 --zone Asia/Tokyo --header tenant=17 --time-limit 5"
    raftd(f"schedule add {tube} {tube} {options}")
    assert queue.schedule(tube).schedule.at == datetime(2100, 1, 1, tzinfo=UTC)
    assert "headers tenant=17" in words(raftd(f"schedule show {tube}").stdout)
    job = queue.peek(queue.run_schedule(tube))
    assert (job.headers, job.time_limit) == ({"tenant": "17"}, 5)


@pytest.mark.parametrize(
    ("command", "problem"),
    [
        ("put t a --header tenant", "expected NAME=VALUE"),
        ("put t a --header a=1 --header a=2", "'a' is specified twice"),
        ("put t a --time-limit 0", "--time-limit"),
        ("put t a --wait 5", "use --wait-timeout"),
        ("put t a --wait --copy-to u", "requires a single job"),
        ("put t a --wait-timeout 5", "requires --wait"),
        ("put t a --zone UTC", "requires --run-at"),
        ("put t a --run-at 2100-01-01T09:00 --zone Mars", "unknown time zone 'Mars'"),
        ("jobs t --cancel", "specify a condition, or --all"),
        ("jobs t --delete --body ''", "--body must not be empty"),
        ("jobs t --all --cancel --delete", "cannot be combined"),
        ("jobs t --to u", "requires --replay"),
        ("kick t --buried --delayed", "cannot be combined"),
        ("put t a --replace", "requires --unique"),
        ("put t a --unique k --max-delay 5", "requires --replace"),
        ("put t a --unique k --parent 1", "cannot be combined"),
        ("peek 1 --unique k", "requires --tube"),
        ("peek --tube t --unique k --state buried", "cannot be combined"),
        ("delete 1 --put t a", "require --token"),
        ("delete 1 --token 1 --group g", "require --put"),
        ("parent open t a --file -", "cannot be combined"),
        ("job 1 --url a:1 --data d", "cannot be combined"),
    ],
)
def test_invalid_usage_is_rejected(raftd, command, problem):
    assert problem in raftd(command, 2).stderr


def test_put_waits_for_the_result(raftd, queue, tube):
    raftd(f"tube set {tube} retain_s=600 time_limit_s=600")
    with ThreadPoolExecutor() as pool:
        worker = pool.submit(lambda: queue.reserve(tube, timeout=20).delete(b"\0\xffresult"))
        result = raftd(f"put {tube} a --wait --wait-timeout 20")
        worker.result()
    assert result.stdout_bytes == b"\0\xffresult"
    id = result.stderr.removeprefix("waiting for job ")
    assert raftd(f"wait {id}").stdout_bytes == b"\0\xffresult"


def test_put_creates_no_job_if_it_could_not_wait(raftd, queue, tube, monkeypatch):
    monkeypatch.setattr(Client, "stats", Mock(side_effect=NotAuthorized("rejected")))
    assert raftd(f"put {tube} a --wait", 1).stderr == "raftd: rejected\n"
    assert queue.peek_next(tube) is None


def test_exit_status_of_wait_gives_the_outcome(raftd, queue, tube):
    done, dead, cancelled, removed = queue.put_many(tube, ["a", "b", "c", "d"])
    queue.reserve(tube).delete()
    queue.reserve(tube).dead_letter(f"no route{ESCAPE}")
    queue.cancel(cancelled)
    queue.delete(removed)
    assert raftd(f"wait {done}").output == f"job {done} is done, and has returned nothing\n"
    assert raftd(f"wait {dead}", 3).stderr.endswith("is dead: no route?[2J\n")
    assert "was cancelled" in raftd(f"wait {cancelled}", 4).stderr
    assert "has expired" in raftd(f"put {tube} e --ttl 0.01 --wait", 5).stderr
    assert "was removed" in raftd(f"wait {removed}", 6).stderr
    assert "timed out" in raftd(f"put {tube} f --wait --wait-timeout 0", 124).stderr
    assert "999999" in raftd("wait 999999", 1).stderr


def test_wait_reports_that_a_result_is_gone(raftd, queue, tube):
    raftd(f"tube set {tube} retain_s=0.05")
    id = queue.put(tube, "a")
    queue.reserve(tube).delete(b"result")
    wait_for(lambda: queue.wait(id).result_gone, 20)
    result = raftd(f"wait {id}", status=7)
    assert result.stdout == ""
    assert result.stderr.startswith(f"raftd: job {id} is done, but the result has expired")


def test_cancel_continues_after_an_unknown_job(raftd, queue, tube):
    running, ready = queue.put_many(tube, ["a", "b"])
    job = queue.reserve(tube)
    assert (
        "999999 has ended or does not exist" in raftd(f"cancel {running} 999999 {ready}", 1).stderr
    )
    assert queue.peek(ready) is None
    assert "cancelled yes" in words(raftd(f"peek {running}").stdout)
    assert "reserved, cancelled" in raftd(f"jobs {tube}").stdout
    job.release()
    text = raftd(f"job {running}").stdout
    assert text.startswith(f"job {running} was cancelled\n")
    assert [line.split()[3] for line in text.splitlines()[2:]] == [
        *("put,", "reserved,", "released,", "cancelled,")
    ]


def test_schedule_in_the_past_causes_a_warning(raftd, queue, tube):
    result = raftd(f"schedule add {tube} {tube} a --at 2020-01-01T09:00")
    assert "in the past" in result.stderr
    assert queue.reserve(tube, timeout=30).text == "a"


def test_peek_shows_the_running_attempt(raftd, queue, tube):
    id = queue.put(tube, "a", headers={"tenant": "17"})
    assert "running for" not in raftd(f"peek {id}").stdout
    job = queue.reserve(tube)
    job.report_progress(0.4, "400 rows")
    wait_for(lambda: queue.peek(id).progress)
    text = words(raftd(f"peek {id}").stdout)
    worker = queue.peek(id).worker
    assert f"headers tenant=17 worker {worker} running for " in text
    assert "progress 40% 400 rows" in text
    assert "reserved, 40%" in raftd(f"jobs {tube}").stdout


def test_jobs_lists_the_matches(raftd, queue, tube):
    failed = put_failed(queue, tube, "to: Ada", "No Route", headers={"tenant": "17"})
    delayed = queue.put(tube, f"to:\n Bob{ESCAPE} [red]".encode() + b"\xff" * 999, delay=600)
    assert find_ids(raftd, tube) == [failed, delayed]
    for condition in ("--body ADA", "--error route", "--header tenant=17", "--limit 1"):
        assert find_ids(raftd, f"{tube} {condition}") == [failed]
    assert find_ids(raftd, f"{tube} --state delayed") == [delayed]
    result = raftd(f"jobs {tube}")
    _, first, second = map(words, result.stdout.splitlines())
    assert first.endswith(" 1 to: Ada No Route")
    assert second.endswith(r" 0 to: Bob?[2J [red]\xff\xff\xff\xff\xff\x…")
    assert not result.stderr
    assert "more jobs match" in raftd(f"jobs {tube} --limit 1").stderr
    assert raftd(f"jobs {tube} --body eve").output == "no jobs match\n"
    assert "at most 256" in raftd(f"jobs {tube} --body {'x' * 257}", 1).stderr


def test_jobs_cancels_and_deletes_the_matches(raftd, queue, tube):
    running, *_ = queue.put_many(tube, ["a"] * 250 + ["b"] * 5)
    job = queue.reserve(tube)
    assert raftd(f"jobs {tube} --body a --delete --dry-run").stdout == "249\n"
    assert raftd(f"jobs {tube} --body a --delete").stdout == "249\n"
    assert raftd(f"jobs {tube} --body b --cancel --limit 2").stdout == "2\n"
    assert raftd(f"jobs {tube} --all --cancel").stdout == "4\n"
    assert (find_ids(raftd, tube), queue.peek(job.id).cancelled) == ([running], True)


def test_matches_and_single_jobs_are_replayed(raftd, queue, tube):
    dead, full = f"{tube}.dead", f"{tube}.full"
    queue.set_policies({tube: {"max_attempts": 1, "dead_letter": dead}, full: {"max_jobs": 1}})
    first, second, third, fourth = (put_failed(queue, tube, body, "error") for body in "abcd")
    buried = queue.put(tube, "e")
    queue.reserve(tube).bury()
    assert f"dead in {dead}" in raftd(f"jobs {tube} --state dead").stdout
    assert "state dead, and ready in this tube" in words(raftd(f"job {first}").stdout)
    assert "--state dead searches" in raftd(f"jobs {tube} --body a").stderr
    assert "empty or does not exist" in raftd(f"jobs {tube}x --state dead").stderr
    assert raftd(f"jobs {tube} --replay --dry-run").stdout == "5\n"
    assert raftd(f"jobs {tube} --body a --replay").stdout == "1\n"
    assert raftd(f"jobs {tube} --body e --replay").stdout == "1\n"
    raftd(f"replay {second}")
    assert find_ids(raftd, f"{tube} --state ready") == [first, second, buried]
    assert "is ready: only dead or buried" in raftd(f"replay {second}", 1).stderr
    result = raftd(f"jobs {dead} --origin {tube} --replay --to {full}", 1)
    assert (result.stdout, "jobs skipped: 1." in result.stderr) == ("1\n", True)
    assert queue.peek(third).tube == full
    assert "was not replayed" in raftd(f"replay {fourth} --to {full}", 1).stderr


def test_job_shows_attempts_traceback_and_history(raftd, queue, tube):
    id = put_failed(queue, tube, "a", f"first{ESCAPE}")
    job = queue.reserve(tube, timeout=20)
    job.touch()
    job.touch()
    text = raftd(f"job {id}").stdout
    assert f"ago {queue.peek(id).worker} first?[2J" in words(text)
    assert "\nTraceback:\n  line 1?[2J\n" in text
    assert f"touched, in '{tube}' (2 times)" in text
    events = json.loads(raftd(f"job {id} --json-array").stdout)
    assert [*events[0]] == ["entry", "time", "what"]
    assert len(events) == 6
    (attempt,) = json.loads(raftd(f"peek {id} --json").stdout)["failed_attempts"]
    assert attempt["error"] == f"first{ESCAPE}"
    assert "has no recent events" in raftd("job 999999", 1).stderr


def test_job_reads_the_local_log_if_no_node_is_reachable(raftd, cluster, queue, tube, tmp_path):
    id = put_failed(queue, tube, "a", "no route", headers={"a": ESCAPE}, time_limit=600)
    address = f"127.0.0.1:{free_ports(1)[0]}"
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("RAFTD_URL", f"raftd://{address}")
        assert "no node is reachable" in raftd(f"job {id}", 1).stderr
        (tmp_path / "raftd-data").symlink_to(cluster.config.parent / "data")
        text = raftd(f"job {id}").stdout
        assert "no node is reachable" in raftd(f"job {id} --url {address}", 1).stderr
    assert text.startswith("Traceback:\n")
    assert "; time limit 600 s; headers a=?[2J\n" in text
    assert "; error 'no route' in worker " in text


def test_job_asks_the_cluster_of_a_configuration_without_local_data(
    raftd, cluster, queue, tube, tmp_path
):
    id = queue.put(tube, "a")
    (tmp_path / "copy.yaml").write_text(cluster.config.read_text())
    assert "state ready" in words(raftd(f"job {id} --config copy.yaml").stdout)
    assert "put by client" in raftd(f"job {id} --config {cluster.config}").stdout


def test_kick_says_which_kind_of_jobs_it_has_kicked(raftd, queue, tube):
    queue.put_many(tube, ["a", "b"], priority=0)
    queue.put_many(tube, ["c", "d", "e"], delay=600)
    for job in queue.reserve_many(tube, count=2):
        job.bury()
    assert raftd(f"kick {tube} --delayed").stderr == "kicked 1 delayed job\n"
    assert raftd(f"kick {tube} --all").stderr == "kicked 2 buried jobs\n"
    result = raftd(f"kick {tube} --buried --count 9")
    assert (result.stdout, result.stderr) == ("0\n", "no job is buried\n")
    assert "kicked 2 delayed jobs, because none was buried" in raftd(f"kick {tube} --all").stderr


def test_dead_job_is_not_also_buried_for_people(raftd, queue, tube):
    queue.set_policy(tube, {"max_attempts": 1})
    dead, *_ = queue.put_many(tube, ["a", "b", "c"])
    first, second, third = queue.reserve_many(tube, count=3)
    first.dead_letter()
    second.dead_letter()
    third.bury()
    text = words(raftd(f"peek {dead}").stdout)
    assert ("state dead priority" in text, "buried" in text) == (True, False)
    assert re.search("buried 1 .* dead 2$", words(raftd(f"stats {tube}").stdout))
    assert re.search(f"buried dead waiting .* {tube} 0 (0 )+1 2 0", words(raftd("tubes").stdout))
    assert json.loads(raftd(f"stats {tube} --json").stdout)["buried"] == 3
    (node,) = json.loads(raftd("status --json").stdout)
    assert node["status"]["dead_buried_jobs"] >= 2
    assert raftd(f"kick {tube} --all").stderr == "kicked 3 dead or buried jobs\n"


def test_kick_says_why_a_job_does_not_run(raftd, queue, tube):
    parent = queue.open_parent(tube, "a")
    child = queue.put(f"{tube}.children", "b", parent=parent)
    assert f"`raftd parent close {parent}`" in raftd(f"kick --job {parent}", 1).stderr
    queue.close_parent(parent)
    reason = f"job {parent} cannot be kicked: it waits for its children"
    assert reason in raftd(f"kick --job {parent}", 1).stderr
    result = raftd(f"kick {tube}")
    assert (result.stdout, result.stderr.startswith(reason)) == ("0\n", True)
    assert "runs at" not in raftd(f"peek {parent}").stdout
    assert "it is already ready" in raftd(f"kick --job {child}", 1).stderr


def test_delayed_job_shows_when_it_runs(raftd, queue, tube):
    due = datetime.now(UTC) + timedelta(seconds=2_320_780)
    id = queue.put(tube, "a", delay=2_320_780, ttr=90)
    text = words(raftd(f"job {id}").stdout)
    time = re.search(r"delay 26 d 20 h 39 min 40 s ttr 90 s runs at (.+) \(in 26 d\)", text)[1]
    assert abs(datetime.fromisoformat(time) - due) < timedelta(minutes=1)
    assert "delayed, runs in 26 d" in raftd(f"jobs {tube}").stdout
    raftd(f"tube pause {tube} 2320780")
    assert "pause left 26 d 20 h" in words(raftd(f"stats {tube}").stdout)
    queue.resume(tube)


def test_tube_is_paused_until_it_is_resumed(raftd, queue, tube):
    queue.put(tube, "a")
    raftd(f"tube pause {tube}")
    assert queue.reserve(tube, timeout=0) is None
    assert "pause left until resumed" in words(raftd(f"stats {tube}").stdout)
    assert re.search(rf"{tube} 1 0 0 0 0 0 \S+s until resumed", words(raftd("tubes").stdout))
    stats = json.loads(raftd(f"stats {tube} --json").stdout)
    assert (stats["is_pause_endless"], stats["pause_left_s"] > 0) == (True, True)
    raftd(f"tube resume {tube}")
    assert queue.reserve(tube, timeout=20) is not None


def test_resume_can_be_repeated(raftd, queue, tube):
    id = queue.put(tube, "a")
    raftd(f"tube pause {tube}")
    queue.cancel(id)
    assert raftd(f"tube resume {tube}").stderr == ""
    assert "does not exist" in raftd(f"tube resume {tube}").stderr
    raftd(f"tube pause {tube} 0")
    queue.resume(tube)
    assert queue.stats(tube) is None


def test_resume_needs_no_right_to_read(raftd, queue, tube, monkeypatch):
    queue.put(tube, "a")
    queue.pause(tube)
    monkeypatch.setattr(Client, "stats", Mock(side_effect=NotAuthorized("no right to read")))
    raftd(f"tube resume {tube}")
    assert Client.stats.called
    assert queue.reserve(tube, timeout=20) is not None


def test_durations_and_progress_are_rounded_down():
    durations = [format_duration(seconds) for seconds in (0.9, 119, 120, 7_200, 259_199)]
    assert durations == ["0 s", "119 s", "2 min", "2 h", "2 d"]
    assert [format_progress(done) for done in (0, 0.29, 0.999, 1)] == ["0%", "29%", "99%", "100%"]
