"""Results, tracebacks and log messages of `raftd work`."""

import json

import pytest

from raftd.client import Client
from raftd.testing.local_cluster import LocalCluster
from tests.packages.client.harness import url
from tests.packages.work.harness import Worker, are_deleted, put_failed_job
from tests.support import forks

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("name", ["evaluate", "evaluate_async"])
def test_return_value_is_stored_if_possible(name, queue, workers):
    queue.set_policy(workers.tube, {"retain_s": 600})
    results = {
        r"b'\xff'": b"\xff",
        "'é'": "é".encode(),
        "{'a': [1, None]}": b'{"a":[1,null]}',
        "0": b"0",
        "None": b"",
    }
    *ids, invalid, large = queue.put_many(workers.tube, [*results, "object()", "'x' * (20 << 20)"])
    log = workers.run_burst(f"tasks:{name}")
    found = [queue.result(id) for id in ids]
    assert [(job.body, job.attempts) for job in found] == [(body, 0) for body in results.values()]
    assert "not be converted" in queue.wait(invalid).error
    assert "too large" in queue.wait(large).error
    assert "the return value was not stored: TypeError" in log
    assert "the return value was not stored: TooLarge" in log


def test_failure_has_a_traceback_and_the_name_of_the_worker(function, queue, workers):
    queue.set_policy(workers.tube, {"max_attempts": 2})
    failed, buried = queue.put_many(workers.tube, ["raise it broke", "dead"])
    log = workers.run_burst(function, "--name", "mailer", "--retry-delay", "0")
    for id in (failed, buried):
        lines = queue.peek(id).traceback.splitlines()
        assert lines[0] == "Traceback (most recent call last):"
        assert all("tasks.py" in line for line in lines if line.startswith("  File"))
    assert queue.peek(failed).traceback.endswith("ValueError: it broke")
    assert [attempt.worker for attempt in queue.peek(failed).failed_attempts] == ["mailer"] * 2
    assert log.count(": dead after") == 2
    assert f"job {buried} in tube {workers.tube}: dead after attempt 1 (buried)" in log
    assert f"job {failed} in tube {workers.tube}: dead after attempt 2 (max_attempts is 2)" in log


TRACED = """
from opentelemetry import trace
from opentelemetry.sdk.trace import TracerProvider

trace.set_tracer_provider(TracerProvider())

def find_trace(job):
    span = trace.get_current_span()
    return [span.name, span.get_span_context().trace_id]

async def find_trace_async(job):
    return find_trace(job)
"""


def test_function_runs_in_a_span_of_the_trace_of_its_put(queue, workers):
    pytest.importorskip("opentelemetry.sdk", reason="the extra `test` is not installed")
    (workers.directory / "traced.py").write_text(TRACED)
    tubes = workers.tube, f"{workers.tube}.async"
    queue.set_policies({tube: {"retain_s": 600} for tube in tubes})
    ids = [queue.put(tube, "", headers={"traceparent": f"00-{7:032}-{1:016}-01"}) for tube in tubes]
    workers.run_burst("traced:find_trace", f"{tubes[1]}=traced:find_trace_async")
    assert [queue.result(id).json for id in ids] == [[f"process {tube}", 7] for tube in tubes]


def test_log_suggests_a_limit_once(queue, workers):
    queue.put_many(workers.tube, ["1 / (job.attempts > 4)"] * 2)
    log = workers.run_burst("tasks:evaluate", "--retry-delay", "0")
    (hint,) = [line for line in log.splitlines() if "max_attempts" in line]
    assert "has failed 3 times" in hint
    assert forks.run(*hint.split("`")[1].split(), "--url", workers.url).returncode == 0
    assert queue.policy(workers.tube).policy.max_attempts == 5


def test_command_receives_headers_and_returns_its_output(queue, workers):
    queue.set_policy(workers.tube, {"retain_s": 600})
    headers = {"tenant-id": "17", "odd=\0": "\0"}
    job = queue.put(workers.tube, "", headers=headers)
    workers.run_burst("--exec", "printenv RAFTD_HEADER_TENANT_ID RAFTD_HEADERS")
    tenant, encoded = queue.result(job).text.splitlines()
    assert (tenant, json.loads(encoded)) == ("17", headers)
    assert (workers.directory / "output").read_bytes() == queue.result(job).body


def test_command_receives_the_time_of_the_put_and_knows_its_last_attempt(queue, workers):
    queue.set_policy(workers.tube, {"max_attempts": 2})
    job = queue.put(workers.tube, 'echo "$RAFTD_IS_LAST_ATTEMPT $RAFTD_CREATED_AT" >> notes; false')
    workers.run_burst("--exec", "sh", "--retry-delay", "0")
    time = queue.peek(job).created_at.isoformat(timespec="milliseconds")
    assert workers.notes() == f"false {time}\ntrue {time}\n"


def test_failure_of_a_command_has_the_end_of_standard_error(queue, workers):
    queue.set_policy(workers.tube, {"max_attempts": 1})
    job = queue.put(workers.tube, "seq 2000 >&2; echo no such file >&2; exit 3")
    log = workers.run_burst("--exec", "sh")
    assert "\n1\n2\n" in log
    assert queue.peek(job).error == "CommandFailed: sh: exited with status 3: no such file"
    assert queue.peek(job).traceback.endswith("\n1999\n2000\nno such file")


def test_background_process_of_a_command_does_not_delay_its_job(queue, workers):
    script = "for _ in $(seq 600); do grep -qs end notes && break; sleep 0.1; done &"
    job = queue.put(workers.tube, script)
    workers.start("--exec", "sh")
    try:
        assert queue.wait(job, 20).outcome == "done"
    finally:
        workers.note("end")
    assert are_deleted(queue, job)


@pytest.mark.load
def test_worker_with_only_the_work_right(tmp_path, workers):
    def run(*arguments):
        result = forks.run("raftd", *arguments, "--url", admin_url, cwd=tmp_path)
        assert result.returncode == 0, result.stderr

    with LocalCluster(tmp_path, 1) as cluster:
        cluster.leader()
        admin_url = f"{url(cluster)}?token={tmp_path / 'admin.token'}"
        forks.run(
            "raftd", "init", "admin", "--config", cluster.config, "--out", tmp_path / "admin.token"
        ).check_returncode()
        run("user", "add", "worker")
        run("grant", "worker", "work", workers.tube)
        run("token", "create", "worker", "test", "--out", "worker.token")
        workers.url = f"{url(cluster)}?token=worker.token"
        with Client(admin_url) as queue:
            queue.set_policy(workers.tube, {"max_attempts": 5, "retain_s": 600})
            done, dead = queue.put_many(workers.tube, ["echo result", "exit 1"])
            log = workers.run_burst("--exec", "sh", "--retry-delay", "0")
            assert (queue.result(done).text, queue.peek(dead).state) == ("result\n", "buried")
        assert log.count("without the read right") == 1
        assert cluster.log(1).count("not authorized") == 1


@pytest.mark.extended
@pytest.mark.parametrize(
    ("options", "policy", "delays"),
    [
        ((), {}, None),
        (("--retry-delay", "1"), {}, [1] * 5),
        ((), {"backoff": [50]}, [pytest.approx(50, rel=0.11)] * 5),
    ],
)
def test_default_retry_delay_grows(options, policy, delays, queue, workers):
    # A job that is retried before the test has read its delay is buried, which keeps the delay.
    ids = [
        put_failed_job(queue, workers.tube, f"1 / 0 if job.attempts == {n} else job.bury()", n)
        for n in (12, 10, 3, 2, 0)
    ]
    queue.kick(workers.tube, len(ids))
    queue.set_policy(workers.tube, policy or None)
    place = "--tube", workers.tube, "--url", workers.url
    worker = Worker("tasks:evaluate", *place, *options, cwd=workers.directory)
    workers.processes.append(worker)
    for _ in ids:  # retries can yield to later jobs
        worker.read_until(f" in tube {workers.tube}: failed")
    found = [queue.peek(id).delay for id in ids]
    if delays is None:  # the default backoff, which is longer after a slow attempt
        assert all(found[at] >= 0.089 * 2**n for at, n in enumerate((12, 10, 3, 2)))
        assert found[-1] == pytest.approx(0.1, rel=0.11)
    else:
        assert found == delays
