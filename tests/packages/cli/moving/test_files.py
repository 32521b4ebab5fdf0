"""`raftd export`, and `raftd import` of a file."""

import base64
import codecs
import json
import time
from pathlib import Path

import pytest
from hypothesis import HealthCheck, example, given, settings
from hypothesis import strategies as st

from raftd.cli.moving import checkpoint, file_import
from raftd.cli.moving.checkpoint import Checkpoint
from raftd.cli.moving.file_format import MAX_LINE_BYTES, JobLine, decode_line, encode_line
from raftd.common.errors import RaftdError
from raftd.common.limits import DEFAULT_JOB_BYTES, MAX_JOB_BYTES_CEILING
from raftd.tasks import App, Signal, TaskBody, sleep_sync, step_sync
from raftd.testing import run_tasks
from tests.packages.cli.moving.harness import bodies, empty, failing
from tests.packages.client.harness import url

pytestmark = pytest.mark.slow

TUBES = st.sampled_from(["mail", "007", "a;b/(c)"])
TEXT = st.text(max_size=8)
JOBS = st.fixed_dictionaries(
    {"tube": TUBES, "body": st.binary(max_size=8) | TEXT.map(str.encode)},
    optional={
        "priority": st.sampled_from([0, 7, 2**32 - 1]),
        "ttr": st.sampled_from([31, 90.5, 2**32 - 1]),
        "headers": st.dictionaries(st.text(min_size=1, max_size=4), TEXT, max_size=2),
        "group": TEXT,
        "time_limit": st.sampled_from([600, 900.001]),
    },
)
STATES = st.sampled_from(["ready", "delayed", "buried"])
POLICIES = st.sampled_from(
    [
        {},
        {"max_attempts": 3, "backoff": {"initial_s": 0.5}, "dead_letter": "dead"},
        {"max_jobs": 1, "overflow": "drop_oldest"},
        {"max_bytes": 1, "expires_s": 3600},
        {"time_limit_s": 600, "default_priority": 0, "default_ttr_s": 5},
        {"group_concurrency": 1, "rate": 0.5},
    ]
)


def write(*lines, name="jobs.jsonl"):
    Path(name).write_text("".join(f"{json.dumps(line)}\n" for line in lines))


def numbered(count):
    return [{"tube": "mail", "body": str(number)} for number in range(count)]


def describe(queue):
    """Return all that an export keeps, and the times at which the delayed jobs become ready."""
    tubes, times = {}, []
    declared = {stats.tube for stats in queue.tubes(only_declared=True)}
    for stats in queue.tubes():
        if stats.tube.startswith("import;"):
            continue
        jobs, policy = list(queue.find(stats.tube)), queue.policy(stats.tube)
        fields = ("state", "body", "priority", "ttr", "headers", "group", "time_limit", "waits_for")
        tubes[stats.tube] = (
            [[getattr(job, name) for name in fields] for job in jobs],
            (policy and policy.policy, stats.pause_left, stats.tube in declared),
        )
        times += [time.time() + job.left for job in jobs if job.state == "delayed"]
    return tubes, times


@pytest.mark.extended
@settings(
    max_examples=settings().max_examples // 3,
    suppress_health_check=[HealthCheck.function_scoped_fixture, HealthCheck.too_slow],
)
@given(
    jobs=st.lists(st.tuples(JOBS, STATES), max_size=8),
    policies=st.dictionaries(TUBES, POLICIES, max_size=2),
    declared=st.dictionaries(TUBES, st.booleans(), max_size=2),
)
@example(
    jobs=[({"tube": "mail", "body": b"\xef\xbb\xbf\r\n\0\xe2\x80\xa8"}, "ready")] * 2,
    policies={"mail": {"max_jobs": 1, "overflow": "drop_oldest"}},
    declared={"mail": True},
)
def test_export_followed_by_import_gives_an_equal_queue(raftd, queue, jobs, policies, declared):
    empty(queue)
    for job, state in sorted(jobs, key=lambda pair: pair[1] != "buried"):
        id = queue.put(**job, delay=86_400 * (state == "delayed"))
        if state == "buried":
            queue.reserve(job["tube"]).bury()
        assert queue.peek(id).state == state
    for tube, policy in policies.items():
        queue.set_policy(tube, policy)
    for tube, is_paused in declared.items():
        queue.declare(tube)
        if is_paused:
            queue.pause(tube)
    start_s = time.time()
    tubes, times = describe(queue)
    exported = raftd("export").stdout_bytes
    assert describe(queue)[0] == tubes
    empty(queue)
    raftd("import -", input=exported)
    imported, imported_times = describe(queue)
    assert imported == tubes
    assert imported_times == pytest.approx(times, rel=0, abs=time.time() - start_s + 1)


def test_job_keeps_its_traits(raftd, queue):
    queue.put_many("mail", [TaskBody(b"{}", b"\xff"), "{}"])
    exported = raftd("export").stdout_bytes
    assert exported.count(b"traits") == 1
    empty(queue)
    raftd("import -", input=exported)
    assert [job.traits for job in queue.find("mail")] == [b"\xff", b""]


def test_a_held_group_stays_held(raftd, queue):
    queue.set_policy("mail", {"ordered": True, "on_dead": "hold"})
    queue.put_many("mail", ["first", "second"], group="a")
    queue.reserve("mail").bury()
    raftd("export --out jobs.jsonl")
    empty(queue)
    raftd("import jobs.jsonl")
    assert [group.blocked_by for group in queue.groups("mail")] == ["held"]


def test_a_retry_stays_first_in_its_ordered_group(raftd, queue):
    queue.set_policy("mail", {"ordered": True, "backoff": [600]})
    queue.put_many("mail", ["paid", "shipped"], group="a")
    queue.reserve("mail").fail("the bank is down")
    assert "1 job: waiting for a retry" in raftd("export --out jobs.jsonl").stderr
    empty(queue)
    raftd("import jobs.jsonl")
    assert queue.reserve("mail").text == "paid"


def test_export_reports_jobs_that_have_joined_their_ordered_group_late(raftd, queue):
    queue.set_policy("mail", {"ordered": True, "on_dead": "continue"})
    kicked = queue.put("mail", "kicked", group="a")
    queue.reserve("mail").bury()
    queue.put_many("mail", ["first", "second"], group="a")
    queue.put("mail", "delayed", group="a", delay=0.01)
    queue.put("clock", "due after the delayed job", delay=0.01)
    queue.reserve("clock").delete()
    queue.kick_job(kicked)
    assert "2 jobs: joined an ordered group late" in raftd("export --out jobs.jsonl").stderr


def test_export_reports_losses_and_selects_tubes(raftd, queue):
    queue.put_unique("mail", "unique", "key")
    queue.put("other", "not selected")
    queue.put("mail.eu", "child", parent=queue.open_parent("mail", "parent"))
    job = queue.reserve("mail")
    result = raftd("export 'mail*' --out jobs.jsonl")
    lines = [json.loads(line) for line in Path("jobs.jsonl").read_text().splitlines()]
    assert [(line["body"], "buried" in line) for line in lines] == [
        ("unique", False),
        ("parent", True),
        ("child", False),
    ]
    for loss in ("reserved by a worker", "the unique key", "waiting for other", "the link to"):
        assert f"1 job: {loss}" in result.stderr
    dry = raftd("export 'mail*' --dry-run")
    assert (dry.stdout, dry.stderr) == ("", result.stderr.replace("exported 3", "would export 3"))
    assert "already exists" in raftd("export --out jobs.jsonl", 1).stderr
    assert "matches 'mial'" in raftd("export mail mial --out new.jsonl", 1).stderr
    assert [path.name for path in Path().iterdir()] == ["jobs.jsonl"]
    job.delete()


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
def test_a_file_from_an_editor_is_imported(raftd, queue, encoding):
    text = (
        '{"body": "é", "tube": "mail", "priority": 5.0, "group": null}\r\n\r\n \r\n'
        '{"tube": "mail", "json": {"n": 1.10}, "run_at": "2020-01-01T00:00:00Z"}\r\n'
        '{"tube": "mail", "policy": {"default_priority": 9.0}}'
    )
    Path("jobs.jsonl").write_bytes(codecs.encode(text, encoding))
    assert "would import 2 jobs" in raftd("import jobs.jsonl --dry-run").stderr
    assert queue.stats("mail") is None
    raftd("import jobs.jsonl")
    jobs = [(job.text, job.priority, job.state) for job in queue.find("mail")]
    assert jobs == [("é", 5, "ready"), ('{"n": 1.10}', 9, "ready")]


@pytest.mark.parametrize(
    ("line", "problem"),
    [
        ('{"tube": "mail", "body": "cut', "one JSON object"),
        ("[1]", "one JSON object"),
        ('{"tube": "mail"}', "exactly one of body"),
        ('{"tube": "mail", "body": "", "pri": 1}', "unknown field `pri`"),
        ('{"tube": "no spaces", "body": ""}', "tube: must be"),
        ('{"tube": "import;beanstalkd;x", "body": ""}', "reserved"),
        ('{"tube": "mail", "base64": "?"}', "base64"),
        ('{"tube": "mail", "body": "", "buried": true, "delay_s": 1}', "a buried job cannot"),
        ('{"tube": "mail", "body": "", "run_at": "2030-01-01T00:00:00"}', "timezone"),
        ('{"tube": "mail", "body": "", "headers": {"": ""}}', "headers: each name"),
        ('{"tube": "mail", "policy": {"burst": 2}}', "burst: requires rate"),
        ('{"tube": "mail", "pause_s": 1}', "an earlier line has other settings"),
        pytest.param(
            json.dumps({"tube": "mail", "body": "x" * (DEFAULT_JOB_BYTES + 1)}),
            "max_job_size",
            id="large job",
        ),
    ],
)
def test_a_bad_line_is_reported_with_its_number_and_changes_nothing(raftd, queue, line, problem):
    text = f'{{"tube": "mail", "policy": {{}}}}\n{{"tube": "mail", "body": ""}}\n\n{line}\n'
    error = raftd("import -", 1, text).stderr
    assert error.startswith("raftd: standard input: line 4: ")
    assert problem in error
    assert queue.stats("mail") is None


def test_an_empty_file_causes_a_warning(raftd):
    assert "standard input is empty" in raftd("import -", input="\n").stderr


def test_a_long_line_is_reported_with_its_number(raftd, monkeypatch):
    monkeypatch.setattr(file_import, "MAX_LINE_BYTES", 100)
    write(*numbered(1), {"tube": "mail", "body": "x" * 100})
    assert "line 2 is too long: the maximum is 100 bytes" in raftd("import jobs.jsonl", 1).stderr


@pytest.mark.extended
def test_the_largest_job_fits_in_a_line_even_if_its_text_needs_escapes():
    body = b'"' * MAX_JOB_BYTES_CEILING
    line = encode_line(JobLine("mail", base64=body))
    assert len(line) <= MAX_LINE_BYTES
    assert decode_line(line.decode()).data == body


def test_jobs_of_the_largest_size_are_stored_with_their_checkpoint(raftd, queue):
    expected = ["a", "b" * DEFAULT_JOB_BYTES, "c" * DEFAULT_JOB_BYTES, "d"]
    write(*({"tube": "mail", "body": body, "headers": {"n": "v"}} for body in expected))
    raftd("import jobs.jsonl")
    assert bodies(queue, "mail") == [body.encode() for body in expected]


def test_an_interrupted_import_continues_although_its_jobs_are_done(raftd, queue, monkeypatch):
    monkeypatch.setattr(checkpoint, "BATCH_JOBS", 2)
    write(*numbered(7))
    with failing(Checkpoint, "store", lambda jobs, note: note == b"6"):
        assert "imported 4 jobs" in raftd("import jobs.jsonl", 1).stderr
    assert queue.clear("mail", "ready") == 4
    assert "would import 3 jobs" in raftd("import jobs.jsonl --dry-run").stderr
    assert "continuing after 4 jobs" in raftd("import jobs.jsonl").stderr
    repeated = raftd("import jobs.jsonl").stderr
    assert bodies(queue, "mail") == [b"4", b"5", b"6"]
    raftd(repeated.split("`")[1].removeprefix("raftd "))
    assert "imported 7 jobs" in raftd("import jobs.jsonl").stderr


def move(raftd, queue):
    """Replace the jobs with their import. Return the warnings of the export."""
    warnings = raftd("export --out jobs.jsonl").stderr
    empty(queue)
    raftd("import jobs.jsonl")
    return warnings


def test_jobs_keep_their_time_to_live(raftd, queue):
    queue.put("mail", "buried", ttl=900)
    queue.reserve("mail").bury()
    queue.put("mail", "ready", ttl=600)
    queue.put("mail", "delayed", ttl=700, delay=60)
    queue.put("mail", "lasting")
    move(raftd, queue)
    queue.kick("mail", state="buried")
    found = {job.body: job.ttl for job in queue.find("mail")}
    expected = {b"buried": 900, b"ready": 600, b"delayed": 700, b"lasting": None}
    assert found == pytest.approx(expected, abs=45)


@pytest.mark.parametrize("steps", [{}, {"step:a": "MQ=="}])
def test_job_that_has_expired_since_its_export_does_not_run(raftd, queue, steps):
    queue.set_policy("mail", {"on_expire": "dead_letter", "dead_letter": "late"})
    write({"tube": "mail", "body": "", "expires_at": "2001-01-01T00:00:00Z", "checkpoints": steps})
    raftd("import jobs.jsonl")
    job = queue.reserve("mail", "late", timeout=30)
    assert job.tube == "late"
    job.delete()


@pytest.fixture
def shop(cluster):
    """An application whose `runs` lists the steps that have run."""
    app = App("shop", url=url(cluster))
    app.runs = []
    pack = app.task(name="pack")(lambda: None)

    @app.task(max_attempts=1)
    def order(wait: str) -> None:
        step_sync("charge", app.runs.append, "charge")
        if wait == "child":
            pack.spawn_sync("pack").result_sync()
        if wait == "sleep":
            sleep_sync("nap", 600)
        count = Signal("count", str).wait_sync()
        step_sync("ship", lambda: app.runs.append(int(count)))

    return app


def test_jobs_continue_after_their_stored_steps(raftd, queue, shop):
    *_, failing_job = (shop.tasks["order"].put_sync(wait) for wait in ("sleep", "signal", "signal"))
    Signal("count", str).send_sync(failing_job, "many")
    run_tasks(shop.url, shop, raise_errors=False)
    time.sleep(0.2)  # a part of the sleep
    left_s = next(queue.find("shop.order", state="delayed")).left
    assert "(2 ready, 0 delayed, 1 buried)" in move(raftd, queue)
    run_tasks(shop.url, shop)
    sleeping, waiting, failed = sorted(queue.find("shop.order"), key=lambda job: job.id)
    assert (sleeping.awaits, failed.state, failed.checkpoints) == ("deadline:nap", "buried", 3)
    assert left_s - 60 < sleeping.left < left_s + 0.1
    Signal("count", str).send_sync(shop.tasks["order"].job(waiting.id), "7")
    run_tasks(shop.url, shop)
    assert shop.runs == ["charge"] * 3 + [7]


def test_checkpoints_keep_their_traits(raftd, queue):
    line = {"checkpoints": {"step:a": "MQ==", "step:b": "Mg=="}}
    write({"tube": "mail", "body": "", **line, "checkpoint_traits": {"step:b": "e30="}})
    raftd("import jobs.jsonl")
    stored = queue.checkpoints(next(queue.find("mail")).id)
    assert [each.traits for each in stored] == [b"", b"{}"]
    assert decode_line(raftd("export mail").stdout).checkpoint_traits == {"step:b": b"{}"}


def test_repeated_sleep_keeps_its_deadline(raftd, queue):
    deadline = base64.b64encode(b"%d" % (time.time() * 1000 + 600_000)).decode()
    write({"tube": "mail", "body": "", "checkpoints": {"deadline#2:nap": deadline}})
    raftd("import jobs.jsonl")
    (stored,) = queue.checkpoints(next(queue.find("mail")).id)
    assert 540_000 < int(stored.body) <= 600_000
    exported = decode_line(raftd("export mail").stdout).checkpoints["deadline#2:nap"]
    assert int(exported) == pytest.approx(int(base64.b64decode(deadline)), abs=60_000)


def test_mailbox_and_kept_step_continue_after_the_import(raftd, queue, shop):
    inbox = Signal("inbox", int, repeats=True)

    def double(number: int) -> int:
        shop.runs.append(number)
        return 2 * number

    @shop.task
    def tally() -> list[int]:
        return [step_sync.using(keep=True)("double", double, inbox.wait_sync()) for _ in range(3)]

    job = tally.put_sync()
    inbox.send_sync(job, 1)
    run_tasks(shop.url, shop)
    inbox.send_sync(job, 2)
    move(raftd, queue)
    job = tally.job(next(queue.find("shop.tally")).id)
    queue.send_signal(job.id, "inbox", json=3)
    run_tasks(shop.url, shop)
    assert (job.result_sync(), job.read_sync("double", int)) == ([2, 4, 6], [6])
    assert shop.runs == [1, 2, 3]


def test_cancelled_job_still_cleans_up_after_its_import(raftd, queue, shop):
    job = shop.tasks["order"].put_sync("signal")
    run_tasks(shop.url, shop)
    queue.cancel(job.id)
    move(raftd, queue)
    (imported,) = queue.find("shop.order")
    assert (imported.state, imported.cancelled) == ("ready", True)


def test_jobs_that_would_continue_too_early_are_exported_as_buried(raftd, queue, shop):
    queue.declare("shop.pack")
    queue.pause("shop.pack", 600)
    shop.tasks["order"].put_sync("child")
    Signal("count", str).send_sync(shop.tasks["order"].using(delay=600).put_sync("signal"), "7")
    run_tasks(shop.url, shop)
    warnings = move(raftd, queue)
    assert "spawns them again" in warnings
    assert "delayed with a signal" in warnings
    jobs = list(queue.find("shop.order", state="buried"))
    names = {stored.name for job in jobs for stored in queue.checkpoints(job.id)}
    assert (len(jobs), names) == (2, {"step:charge", "signal:count"})


def test_job_does_not_run_before_an_interrupted_import_has_stored_its_steps(raftd, queue):
    steps = {"tube": "mail", "body": "steps", "checkpoints": {"step:a": "MQ==", "step:b": "Mg=="}}
    write(*numbered(2), steps, *numbered(2))
    with failing(file_import.FileImport, "_restore_steps", lambda _, job: job.checkpoints):
        raftd("import jobs.jsonl", 1)
    assert [job.body for job in queue.find("mail", state="buried")] == [b"steps"]
    raftd("import jobs.jsonl")
    jobs = list(queue.find("mail", state="ready"))
    assert [job.checkpoints for job in jobs] == [0, 0, 2, 0, 0]


def test_a_full_tube_stops_the_import_after_the_jobs_that_fit(raftd, queue):
    queue.set_policy("mail", {"max_jobs": 5})
    write(*numbered(8))
    with failing(Checkpoint, "_wait_for_room", lambda error: "'mail' is full" in str(error)):
        raftd("import jobs.jsonl", 1)
    assert len(bodies(queue, "mail")) == 5
    queue.set_policy("mail", None)
    raftd("import jobs.jsonl")
    assert bodies(queue, "mail") == [b"%d" % number for number in range(8)]


def test_the_waits_for_room_and_for_another_import_end(queue):
    queue.set_policy("mail", {"max_bytes": 1})
    first, second = Checkpoint(queue, "test", 0), Checkpoint(queue, "test", 0)
    first.take()
    with pytest.raises(RaftdError, match="another import"):
        second.take()
    with pytest.raises(RaftdError, match=r"no room .* 'mail' is full"):
        first.store([JobLine("mail", body="too large")], b"1")
    first.remove()


def test_a_second_first_checkpoint_is_discarded(queue):
    queue.put("import;test", "", priority=1)
    queue.put("import;test", "note", priority=2)
    taken = Checkpoint(queue, "test", 0)
    assert taken.take() == b"note"
    assert bodies(queue, "import;test") == [b"note"]
    taken.remove()


def test_an_export_escapes_control_characters(raftd, queue):
    text = "é\x1b\x7f\x9b\u202e\U000e0001"
    queue.put("mail", text, headers={"name": text})
    line = raftd("export mail").stdout.removesuffix("\n")
    assert line.isprintable()
    job = decode_line(line)
    assert (job.body, job.headers) == (text, {"name": text})


def test_similar_jobs_share_a_put_and_keep_their_order():
    tubes = "mail", "mail", "other", "mail"
    puts = [checkpoint.to_put(JobLine(tube, body=str(n))) for n, tube in enumerate(tubes)]
    merged = [(put.tube, [job.body for job in put.jobs]) for put in checkpoint._merge_runs(puts)]
    assert merged == [("mail", [b"0", b"1"]), ("other", [b"2"]), ("mail", [b"3"])]
