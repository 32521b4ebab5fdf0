"""The commands for jobs, tubes and schedules, with a real node."""

import json
import os
import pty
from pathlib import Path

import pytest
import yaml
from click.testing import CliRunner

from raftd.cli.main import main
from raftd.client import Client
from raftd.common import exit_signals
from raftd.testing.local_cluster import LocalCluster, free_ports
from tests.clusters.harness import LineClient
from tests.packages.cli.harness import run
from tests.packages.client.harness import url
from tests.support import forks

pytestmark = [pytest.mark.extended, pytest.mark.slow]


@pytest.fixture
def raftd(cluster: LocalCluster, monkeypatch: pytest.MonkeyPatch):
    """Return a function that runs a command, which must succeed, and returns its output."""
    monkeypatch.setenv("RAFTD_URL", url(cluster))

    def raftd(*arguments: object, **options: object) -> str:
        result = run(*map(str, arguments), **options)
        assert (result.returncode, result.stderr) == (0, ""), result
        return result.stdout

    return raftd


def get_error(*arguments: object, status: int = 1, **options: object) -> str:
    result = run(*map(str, arguments), **options)
    assert (result.returncode, result.stdout) == (status, ""), result
    assert "Traceback" not in result.stderr
    return result.stderr


def test_put_reads_bodies_from_arguments_files_and_standard_input(raftd, queue, tube, tmp_path):
    (tmp_path / "body").write_bytes(b"\0\xff\n")
    ids = [
        int(line)
        for line in raftd(
            "put", tube, "a", "b", "--file", tmp_path / "body", "--priority", 3, "--ttr", 9
        ).split()
    ]
    assert ids == list(range(ids[0], ids[0] + 3))
    assert [(job.body, job.priority, job.ttr) for job in map(queue.peek, ids)] == [
        (b"a", 3, 9),
        (b"b", 3, 9),
        (b"\0\xff\n", 3, 9),
    ]
    (id,) = raftd("put", tube, "--delay", 60, input="from a pipe").split()
    assert (queue.peek(int(id)).text, queue.peek(int(id)).state) == ("from a pipe", "delayed")
    (first_id,) = raftd("put", tube, "once", "--key", f"key {tube}").split()
    assert raftd("put", tube, "once", "--key", f"key {tube}").split() == [first_id]
    assert "was already used for different jobs" in get_error(
        "put", tube, "another", "--key", f"key {tube}"
    )


def test_put_lines_creates_a_job_for_each_line(raftd, queue, tube, tmp_path):
    (tmp_path / "lines").write_bytes(
        b"first\r\n\nthird\n"
        + b"".join(b"line %d\n" % number for number in range(3, 1_200))
        + b"last"
    )
    ids = list(map(int, raftd("put", tube, "--lines", tmp_path / "lines").split()))
    assert len(ids) == 1_201
    assert [queue.peek(id).text for id in ids[:3]] == ["first", "", "third"]
    assert queue.peek(ids[-1]).text == "last"
    assert queue.stats(tube).ready == 1_201
    assert len(raftd("put", tube, "--lines", "-", input="x\ny\n").split()) == 2
    assert raftd("put", tube, "--lines", "-", input="") == ""
    lines = b"fine\n" * 700 + b"x" * 1_100_000 + b"\n"
    result = forks.run_bytes("raftd", "put", tube, "--lines", "-", input=lines)
    assert (result.returncode, len(result.stdout.split())) == (1, 700)
    assert b"lines 1 to 700 were put; the remaining lines were not put" in result.stderr


def test_put_lines_names_the_line_that_is_too_large(raftd, tube):
    lines = "\n\n" + "x" * 1_100_000 + "\nb\n"
    assert get_error("put", tube, "--lines", "-", "--skip-blank", input=lines) == (
        "raftd: standard input: line 3 has 1,100,000 bytes: a job exceeds the cluster's limit of "
        "1,048,576 bytes; no line was put\n"
    )


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16"])
def test_put_lines_reads_windows_text_files(raftd, queue, tube, tmp_path, encoding):
    (tmp_path / "lines").write_bytes("größer\r\n2\r\n".encode(encoding))
    ids = map(int, raftd("put", tube, "--lines", tmp_path / "lines").split())
    assert [queue.peek(id).text for id in ids] == ["größer", "2"]


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16", "utf-16-le"])
def test_put_warns_about_json_that_is_not_plain_utf_8(raftd, queue, tube, tmp_path, encoding):
    (tmp_path / "body").write_bytes(body := '{"size": "größer"}'.encode(encoding))
    result = run("put", tube, "--file", str(tmp_path / "body"))
    assert "save it as UTF-8 without a byte order mark" in result.stderr
    assert queue.peek(int(result.stdout)).body == body


def test_put_lines_warns_about_blank_lines_at_the_end(raftd, queue, tube):
    result = run("put", tube, "--lines", "-", input="a\n\n \n")
    assert [queue.peek(int(id)).text for id in result.stdout.split()] == ["a", "", " "]
    assert (result.returncode, "use --skip-blank" in result.stderr) == (0, True)


def test_put_lines_can_skip_blank_lines(raftd, queue, tube):
    put = ("put", tube, "--lines", "-", "--skip-blank")
    ids = raftd(*put, input="\na \n\t\nb\r\n\r\n").split()
    assert [queue.peek(int(id)).text for id in ids] == ["a ", "b"]
    assert "lines 1 to 1000 were put" in run(*put, input="\na\n" * 500 + "x" * 1_100_000).stderr
    assert "requires --lines" in get_error("put", tube, "a", "--skip-blank", status=2)


def test_put_lines_puts_other_encodings_unchanged_with_a_warning(raftd, queue, tube, tmp_path):
    lines = [b"1", "größer".encode("latin-1"), b"a\0b"]
    (tmp_path / "lines").write_bytes(b"\n".join(lines))
    result = run("put", tube, "--lines", str(tmp_path / "lines"))
    assert [queue.peek(int(id)).body for id in result.stdout.split()] == lines
    assert (result.returncode, result.stderr.count("WARNING")) == (0, 1)
    assert f"{tmp_path}/lines: line 2 is not UTF-8 text (byte 0xf6)" in result.stderr


def test_reserved_jobs_are_finished_by_other_commands_with_their_token(raftd, queue, tube):
    ids = queue.put_many(tube, ["a", "b", "c", "d"])
    tokens = []
    for id in ids:
        job = json.loads(raftd("reserve", tube, "--wait", 0, "--json"))
        assert (job["id"], job["tube"], job["attempts"]) == (id, tube, 0)
        tokens.append(job["token"])
    assert f"no job is available in {tube}" in get_error("reserve", tube, "--wait", 0.1)
    assert queue.stats(tube).reserved == 4
    raftd("delete", ids[0], "--token", tokens[0])
    raftd("release", ids[1], "--token", tokens[1], "--delay", 60)
    raftd("bury", ids[2], "--token", tokens[2], "--error", "no use")
    assert queue.peek(ids[0]) is None
    assert [queue.peek(id).state for id in ids[1:]] == ["delayed", "buried", "reserved"]
    assert "not reserved with token" in get_error("release", ids[1], "--token", tokens[1])
    assert "reserved by another client" in get_error("delete", ids[3])
    assert run("kick", tube).stdout == "1\n"
    raftd("kick", "--job", ids[1])
    assert [queue.peek(id).state for id in ids[1:3]] == ["ready", "ready"]
    raftd("delete", *ids[1:3])
    result = run("reserve", tube, "--wait", "0")
    assert (result.returncode, result.stdout) == (1, "")


def test_reserve_prints_the_unchanged_body_and_details_on_standard_error(raftd, queue, tube):
    id = queue.put(tube, b"\0\xffbody", ttr=33)
    result = forks.run_bytes("raftd", "reserve", tube)
    assert result.stdout == b"\0\xffbody"
    assert (
        result.stderr == f"job {id} of {tube}, token {queue.peek(id).token}, 33 s to run\n".encode()
    )
    assert json.loads(raftd("peek", id, "--json"))["encoding"] == "base64"


def bury_many(cluster: LocalCluster, tube: str, count: int) -> None:
    """Put and bury jobs in batches of a hundred."""
    client = LineClient(cluster.line_address(1)[1])
    client.send(b"use %b\r\n" % tube.encode())
    client.read_line()
    for _ in range(0, count, 100):
        client.send(b"put 0 0 60 0\r\n\r\n" * 100)
        ids = [int(client.read_line().split()[1]) for _ in range(100)]
        client.send(b"".join(b"reserve-job %d\r\nbury %d 0\r\n" % (id, id) for id in ids))
        for id in ids:
            assert client.read_line() == b"RESERVED %d 0" % id
            assert client.read_body(0) == b""
            assert client.read_line() == b"BURIED"
    client.close()


def test_kick_all_kicks_all_buried_jobs(cluster, raftd, queue, tube):
    bury_many(cluster, tube, 1_100)
    assert run("kick", tube, "--all").stdout == "1100\n"
    assert run("kick", tube, "--all").stdout == "0\n"
    assert queue.stats(tube).ready == 1_100
    assert "raftd kick --job 17" in get_error("kick", "17")


def test_kick_all_does_not_kick_delayed_jobs_after_another_client_kicked_the_buried_ones(
    cluster, queue, tube, monkeypatch
):
    bury_many(cluster, tube, 1_100)
    queue.put_many(tube, [b"%d" % number for number in range(500)], delay=600)
    kick = Client.kick

    def kick_with_another_client(client: Client, tube: str, count: int, state: str) -> int:
        kicked = kick(client, tube, count, state)
        kick(client, tube, 4_000)
        return kicked

    monkeypatch.setattr(Client, "kick", kick_with_another_client)
    # do not change the signal handlers of the test process
    monkeypatch.setattr(exit_signals, "exit_on_signals", lambda: None)
    result = CliRunner().invoke(main, ["kick", tube, "--all", "--url", url(cluster)])
    assert result.exit_code == 0
    assert 0 < int(result.stdout) < 1_100  # one log entry kicks a limited number of jobs
    assert (queue.stats(tube).ready, queue.stats(tube).delayed) == (1_100, 500)


def test_arguments_can_be_invalid_utf8_only_in_bodies(raftd, queue, tube):
    result = forks.run_bytes("raftd", "put", tube, b"\xff")
    assert queue.peek(int(result.stdout)).body == b"\xff"
    for arguments in (
        ["put", tube, "x", "--key", b"\xff"],
        ["stats", b"\xff"],
        ["peek", "--tube", b"\xff"],
    ):
        result = forks.run_bytes("raftd", *arguments)
        assert result.returncode == 1
        assert result.stderr.startswith(b"raftd: ")
        assert result.stderr.count(b"\n") == 1


def test_tube_policy_can_be_set_shown_and_removed(raftd, queue, tube, tmp_path):
    output = raftd(
        "tube",
        "set",
        tube,
        "max_attempts=3",
        "backoff=[1, 60]",
        f"dead_letter={tube}.dead",
        "--version",
        0,
    )
    version = queue.policy(tube).version
    assert (
        output == f"{tube}:  # version {version}\n  max_attempts: 3\n  backoff: [1.0, 60.0]\n"
        f"  dead_letter: {tube}.dead\n"
    )
    assert raftd("tube", "show", tube) == output
    assert f"is now at version {version}" in get_error(
        "tube", "set", tube, "max_jobs=5", "--version", 0
    )
    assert "unknown field `max_job`" in get_error("tube", "set", tube, "max_job=5")
    assert "expected FIELD=VALUE" in get_error("tube", "set", tube, "max_jobs", status=2)
    assert "has no policy" in get_error("tube", "show", f"{tube}-none")
    assert queue.policy(tube).version == version
    raftd("tube", "unset", tube)
    assert queue.policy(tube) is None
    assert "has no policy" in get_error("tube", "unset", tube)


def test_a_slow_rate_survives_an_update_and_a_file(raftd, queue, tube, tmp_path):
    raftd("tube", "set", tube, "rate=1e-5")
    raftd("tube", "set", tube, "--update", "max_attempts=2")
    (tmp_path / "policies").write_text(raftd("tube", "show", tube))
    assert raftd("tube", "apply", tmp_path / "policies", "--dry-run") == ""
    assert queue.policy(tube).policy.rate == 1e-5
    raftd("tube", "unset", tube)


def test_explicit_burst_of_one_survives_an_update(raftd, tube):
    assert "burst" not in raftd("tube", "set", tube, "rate=50")
    raftd("tube", "set", tube, "burst=1")
    assert "  burst: 1\n" in raftd("tube", "set", tube, "rate=60")
    assert "# removed: burst: 1" in raftd("tube", "set", tube, "burst=")
    raftd("tube", "unset", tube)


def test_tube_set_changes_only_the_named_fields_unless_it_replaces(raftd, queue, tube):
    raftd("tube", "set", tube, "max_attempts=5", "ttl_s=60", "dead_letter=mail.dead", "rate=9")
    output = raftd("tube", "set", tube, "max_attempts=7", "rate=")
    assert output.splitlines()[1:] == [
        "  max_attempts: 7",
        "  dead_letter: mail.dead",
        "  ttl_s: 60.0",
        "  # removed: rate: 9.0",
    ]
    before = queue.policy(tube)
    assert "on_expire: invalid" in get_error("tube", "set", tube, "--update", "on_expire=1")
    assert "unknown field" in get_error("tube", "set", tube, "--update", "ttl=")
    assert queue.policy(tube) == before
    output = raftd("tube", "set", tube, "--replace", "max_attempts=7", "rate=")
    assert output.splitlines()[1:] == [
        "  max_attempts: 7",
        "  # removed: dead_letter: mail.dead",
        "  # removed: ttl_s: 60.0",
    ]
    assert yaml.safe_load(output) == {tube: {"max_attempts": 7}}
    raftd("tube", "unset", tube)
    raftd("tube", "set", tube, "--update", "concurrency=3")
    assert queue.policy(tube).policy.concurrency == 3
    queue.set_policy(tube, None)


def test_put_with_a_unique_key_and_at_a_scheduled_time(raftd, queue, tube):
    (first_id,) = raftd("put", tube, "a", "--unique", "report").split()
    assert raftd(
        "put", tube, "b", "--unique", "report", "--until", "reserved", "--unique-for", 60
    ).split() == [first_id]
    (delayed,) = raftd("put", tube, "c", "--run-at", "2100-01-01T00:00:00+01:00").split()
    assert queue.peek(int(delayed)).state == "delayed"
    assert "cannot be used with multiple jobs" in get_error(
        "put", tube, "d", "e", "--unique", "report", status=2
    )
    assert "invalid time 'tomorrow'" in get_error(
        "put", tube, "d", "--run-at", "tomorrow", status=2
    )


def test_tube_replay_selects_dead_jobs(raftd, queue, tube):
    dead = f"{tube}.dead"
    queue.set_policies(
        {tube: {"max_attempts": 1, "dead_letter": dead}, f"{tube}.full": {"max_jobs": 1}}
    )
    for number in range(3):
        queue.put(tube, str(number))
        queue.reserve(tube, timeout=5).fail(f"error {number}")
    assert raftd("tube", "replay", dead, "--error", "error 1", "--dry-run") == "1\n"
    assert raftd("tube", "replay", dead, "--error", "error 1") == "1\n"
    assert raftd("tube", "replay", dead, "--older", 1_000) == "0\n"
    result = run("tube", "replay", dead, "--to", f"{tube}.full")
    assert (result.returncode, result.stdout, "jobs skipped: 1." in result.stderr) == (
        1,
        "1\n",
        True,
    )
    result = run("tube", "replay", dead, "--kick")
    assert (result.returncode, result.stdout, "already ready" in result.stderr) == (1, "0\n", True)
    assert raftd("tube", "replay", dead, "--delete") == "1\n"
    assert (queue.stats(tube).ready, queue.stats(f"{tube}.full").ready, queue.stats(dead)) == (
        1,
        1,
        None,
    )
    assert "cannot be combined" in get_error(
        "tube", "replay", dead, "--to", tube, "--kick", status=2
    )
    queue.set_policies({tube: None, f"{tube}.full": None})


def test_tube_clear_deletes_jobs_in_one_state(raftd, queue, tube):
    queue.put_many(tube, ["a", "b"])
    queue.put(tube, "c", delay=1_000)
    assert raftd("tube", "clear", tube, "ready") == "2\n"
    assert (queue.stats(tube).ready, queue.stats(tube).delayed) == (0, 1)


def test_tube_can_be_declared_paused_and_undeclared(raftd, queue, tube):
    raftd("tube", "declare", tube)
    raftd("tube", "pause", tube, 900)
    assert queue.stats(tube).pause_left > 0
    raftd("tube", "pause", tube, 0)
    (id,) = raftd("put", f"{tube}.absent", "a", "--copy-to", tube, "--only-existing").split()
    assert queue.peek(int(id)).tube == tube
    queue.delete(int(id))
    raftd("tube", "undeclare", tube)
    assert queue.stats(tube) is None


def test_delete_stores_a_result(raftd, queue, tube):
    queue.set_policy(tube, {"retain_s": 60})
    queue.put(tube, "a")
    job = json.loads(raftd("reserve", tube, "--json"))
    raftd("delete", job["id"], "--token", job["token"], "--result", "done")
    assert queue.result(job["id"]).body == b"done"
    queue.set_policy(tube, None)


def test_schedule_uses_and_shows_the_defaults_of_its_tube(raftd, queue, tube):
    queue.set_policy(tube, {"default_ttr_s": 90, "default_priority": 5})
    raftd("schedule", "add", tube, tube, "--every", 3_600, "--priority", 65_536)
    shown = queue.schedule(tube).schedule
    job = queue.peek(queue.run_schedule(tube))
    assert (shown.priority, shown.ttr_s) == (job.priority, job.ttr) == (65_536, 90)
    queue.set_schedule(tube, None)
    queue.set_policy(tube, None)


def test_schedule_can_be_added_run_paused_and_removed(raftd, queue, tube, tmp_path):
    (tmp_path / "body").write_bytes(b"\0\xff")
    raftd(
        "schedule",
        "add",
        tube,
        tube,
        "hello",
        "--cron",
        "30 6 * * 1-5",
        "--zone",
        "Europe/Berlin",
        "--overlap",
        "skip",
    )
    output = raftd("schedule", "show", tube)
    for line in (
        "cron        30 6 * * 1-5",
        "zone        Europe/Berlin",
        "overlap     skip",
        "priority    65536",
    ):
        assert f"\n{line}\n" in output
    raftd(
        "schedule",
        "add",
        f"{tube}.raw",
        tube,
        "--every",
        3_600,
        "--file",
        tmp_path / "body",
        "--ttr",
        5,
        "--priority",
        3,
    )
    (id,) = raftd("schedule", "run", f"{tube}.raw").split()
    assert (queue.peek(int(id)).body, queue.peek(int(id)).ttr) == (b"\0\xff", 5)
    rows = {
        line.split()[0]: line for line in raftd("schedule", "list").splitlines() if line.strip()
    }
    assert "30 6 * * 1-5" in rows[tube]
    assert "every 3600 s" in rows[f"{tube}.raw"]
    raftd("schedule", "pause", tube)
    assert "paused" in raftd("schedule", "list")
    assert json.loads(raftd("schedule", "show", tube, "--json"))["is_paused"] is True
    raftd("schedule", "resume", tube)
    assert "version" in get_error("schedule", "add", tube, tube, "--every", 5, "--version", 0)
    assert "cron: bad minute" in get_error(
        "schedule", "add", f"{tube}.bad", tube, "--cron", "61 * * * *"
    )
    raftd("schedule", "remove", tube)
    raftd("schedule", "remove", f"{tube}.raw")
    assert f"schedule '{tube}' does not exist" in get_error("schedule", "show", tube)


def test_schedule_remove_lets_a_completed_schedule_run_again(raftd, queue, tube):
    for _ in range(2):
        queue.set_schedule(tube, {"tube": tube, "at": "2020-01-01T09:00:00+00:00"})
        queue.reserve(tube, timeout=10).delete()
        assert "does not exist" in get_error("schedule", "remove", tube)


def test_tube_apply_applies_all_policies_or_none(raftd, queue, tube, tmp_path):
    queue.set_policies(
        {f"{tube}1": {"max_jobs": 1}, f"{tube}2": {"max_jobs": 2}, f"{tube}3": {"max_jobs": 3}}
    )
    file = tmp_path / "policies.yaml"
    file.write_text(f"{tube}1: {{max_jobs: 9, ttl_s: 60}}\n{tube}2: null\n{tube}4:\n  rate: 2.5\n")
    difference = (
        f"{tube}1:\n  -max_jobs: 1\n  +ttl_s: 60.0\n  +max_jobs: 9\n{tube}2:\n  -max_jobs: 2\n"
        f"{tube}4:\n  +rate: 2.5\n"
    )
    result = run("tube", "apply", file, "--dry-run")
    assert (result.returncode, result.stdout, result.stderr) == (2, difference, "")
    assert queue.policy(f"{tube}1").policy.max_jobs == 1
    assert raftd("tube", "apply", file) == difference
    assert [policy.tube for policy in queue.policies() if policy.tube.startswith(tube)] == [
        f"{tube}1",
        f"{tube}3",
        f"{tube}4",
    ]
    assert (queue.policy(f"{tube}1").policy.ttl_s, queue.policy(f"{tube}4").policy.rate) == (
        60,
        2.5,
    )
    assert raftd("tube", "apply", file, "--dry-run") == ""
    output = tmp_path / "shown.yaml"
    output.write_text(raftd("tube", "show"))
    # the output of `tube show` can be applied
    assert raftd("tube", "apply", output, "--prune") == ""
    assert raftd("tube", "apply", file, "--prune") == f"{tube}3:\n  -max_jobs: 3\n"
    for text, message in (
        (
            "a: {max_jobs: 5}\nb: {max_jobs: many}\n",
            "tube 'b': max_jobs: expected an integer, got a string",
        ),
        ("a: {max_jobs: 5}\na: {max_jobs: 6}\n", "duplicate key 'a'"),
        ("- a\n", "expected a mapping of tube names to policies"),
        ("a: {dead_letter: b}\nb: {dead_letter: a}\n", "would contain a cycle"),
    ):
        file.write_text(text)
        for options in ([], ["--dry-run"]):
            result = run("tube", "apply", file, *options)
            assert (result.returncode, result.stdout, message in result.stderr) == (1, "", True), (
                result
            )
    assert "a" not in [policy.tube for policy in queue.policies()]


def test_output_of_tube_show_applies_without_changes(raftd, queue, tmp_path):
    names = ["007", "on", "1.10", "null", "1e3", "0x10"]
    for name in names:
        raftd("tube", "set", name, "max_attempts=010", f"dead_letter='{name}.dead'")
    assert queue.policy("on").policy.max_attempts == 10
    raftd("tube", "set", "on", "dead_letter=007")
    assert queue.policy("on").policy.dead_letter == "007"
    before = list(queue.policies())
    (tmp_path / "f").write_text(raftd("tube", "show"))
    assert raftd("tube", "apply", tmp_path / "f", "--prune") == ""
    assert list(queue.policies()) == before
    assert "null is ambiguous" in get_error("tube", "set", "on", "dead_letter=null", status=2)
    assert "got a string '1:30'" in get_error("tube", "set", "on", "ttl_s=1:30")
    for name in names:
        queue.set_policy(name, None)


@pytest.mark.parametrize("options", [(), ("--dry-run",)])
def test_tube_apply_names_an_invalid_tube(raftd, tmp_path, options):
    (tmp_path / "f").write_text("12:30: {max_jobs: 1}\n")
    assert "invalid tube name '12:30'" in get_error("tube", "apply", tmp_path / "f", *options)


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16"])
def test_tube_apply_reads_windows_text_files(raftd, queue, tube, tmp_path, encoding):
    (tmp_path / "f").write_bytes(f"{tube}:\r\n  max_jobs: 2\r\n".encode(encoding))
    raftd("tube", "apply", tmp_path / "f")
    assert queue.policy(tube).policy.max_jobs == 2
    queue.set_policy(tube, None)


def test_peek_tubes_and_stats(raftd, queue, tube):
    id = queue.put(tube, "hello\nworld", priority=7)
    output = raftd("peek", id)
    assert f"id        {id}\n" in output
    assert "priority  7\n" in output
    assert output.endswith("\n\nhello\nworld\n")
    assert json.loads(raftd("peek", "--tube", tube, "--json"))["body"] == "hello\nworld"
    assert f"job {1 << 40} does not exist" in get_error("peek", 1 << 40)
    assert "no buried job" in get_error("peek", "--tube", tube, "--state", "buried")
    rows = {
        line.split()[0]: line.split()[1:]
        for line in raftd("tubes").splitlines()
        if line.strip() and "─" not in line
    }
    assert rows[tube][:-1] == ["1", "0", "0", "0", "0", "0"]
    assert tube in [json.loads(line)["name"] for line in raftd("tubes", "--json").splitlines()]
    assert "ready           1\n" in raftd("stats", tube)
    assert "tube 'no-such-tube' does not exist" in get_error("stats", "no-such-tube")
    totals = json.loads(raftd("stats", "--json"))
    assert totals["tubes"] == len(list(queue.tubes()))
    assert totals["ready"] == sum(stats.ready for stats in queue.tubes())


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        (["put"], "Missing argument 'TUBE'"),
        (["put", "t", "x", "--lines", "-"], "cannot be combined with BODY"),
        (["put", "t", "--file", "/no/such/file"], "does not exist"),
        (["put", "t", "x", "--ttr", "-1"], "Invalid value"),
        (["delete", "1", "2", "--token", "3"], "requires a single ID"),
        (["release", "1"], "Missing option '--token'"),
        (["kick"], "specify either TUBE or --job"),
        (["kick", "t", "--job", "1"], "specify either TUBE or --job"),
        (["peek"], "specify either ID or --tube"),
        (["tubes", "--url", "raftd://x:0"], "port must be between 1 and 65535"),
    ],
)
def test_invalid_command_line_is_rejected(arguments, message):
    assert message in get_error(*arguments, status=2)


def test_errors_have_one_line(raftd):
    assert get_error("put", "*bad", "x").count("\n") == 1
    (port,) = free_ports(1)
    message = get_error("put", "t", "x", "--url", f"raftd://127.0.0.1:{port}", "--timeout", "0.3")
    assert (
        message
        == f"raftd: no node is reachable: 127.0.0.1:{port}: Connection refused. Start the nodes, "
        "or specify their client listeners with --url or $RAFTD_URL\n"
    )


def test_put_does_not_read_a_body_from_a_terminal(raftd, tmp_path: Path):
    terminal, terminal_of_command = pty.openpty()
    try:
        assert "specify BODY, --file or --lines" in get_error(
            "put", "t", status=2, stdin=terminal_of_command
        )
    finally:
        os.close(terminal)
        os.close(terminal_of_command)


def test_timeout_limits_a_reserve_in_a_terminal(raftd, tube, monkeypatch, capsys):
    monkeypatch.setattr(exit_signals, "exit_on_signals", lambda: None)
    monkeypatch.setattr("sys.stdout.isatty", lambda: True)
    raftd("put", tube, "late", "--delay", 20)
    with pytest.raises(SystemExit, match="1"):
        main(["reserve", tube, "--timeout", "0.5"])
    assert "no job is available" in capsys.readouterr().err


def test_timeout_does_not_limit_a_reserve_in_a_script(raftd, tube):
    raftd("put", tube, "late", "--delay", 1.5)
    assert run("reserve", tube, "--timeout", "0.5").stdout == "late"


def test_copy_to_ttl_and_dead_letter_take_effect(raftd, queue, tube):
    expired = int(raftd("put", tube, "a", "--ttl", 0.001))
    id, copy = map(int, raftd("put", tube, "b", "--copy-to", f"{tube}.copy").split())
    assert (queue.peek(expired), queue.peek(copy).tube) == (None, f"{tube}.copy")
    raftd("dead-letter", id, "--token", queue.reserve(tube).token, "--error", "bad")
    job = json.loads(raftd("peek", id, "--json"))
    assert (job["dead_reason"], job["source_tube"], job["error"]) == ("rejected", tube, "bad")


def test_tables_do_not_truncate_long_names(raftd, queue, tube):
    name = tube.ljust(200, "x")
    queue.put(name, "body")
    rows = (line.split()[:-1] for line in raftd("tubes").splitlines())
    assert [name, "1", "0", "0", "0", "0", "0"] in rows


def test_schedule_show_separates_names_from_values_and_replaces_control_characters(
    raftd, queue, tube
):
    queue.set_schedule(tube, {"tube": tube, "every_s": 3600, "body": "a\ab"})
    lines = [line.split() for line in raftd("schedule", "show", tube).splitlines()]
    queue.set_schedule(tube, None)
    assert ["body", "a?b"] in lines
    assert ["body", "omittedFalse"] not in lines


@pytest.mark.parametrize("verb", ["delete", "cancel"])
def test_removal_of_all_jobs_has_one_audit_record_with_their_number(raftd, queue, tube, verb):
    queue.put_many(tube, ["x"] * 401)  # the last request names a single job
    assert raftd("jobs", tube, f"--{verb}", "--all") == "401\n"
    records = map(json.loads, raftd("audit", "--json").splitlines())
    found = [(record["what"], record["jobs"]) for record in records if record["to"] == tube]
    assert found == [(f"{verb}-jobs", 401)]
    assert raftd("audit", "--limit", 1).split()[-1] == "401"
