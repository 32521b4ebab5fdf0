"""Groups, parent jobs and successors in `raftd work`."""

import json
from contextlib import suppress
from threading import Timer

import pytest

from raftd.client import Successor, TooLarge, TubeFull
from raftd.testing import run_jobs
from raftd.testing.local_cluster import wait_for
from raftd.work.reserving.burst import Burst, DependentJobs

pytestmark = pytest.mark.slow


@pytest.mark.parametrize(
    "arguments", [("tasks:split", "--processes", "2"), ("tasks:split_async", "--concurrency", "1")]
)
def test_function_adds_siblings_and_successors(arguments, queue, workers):
    queue.set_policy(workers.tube, {"retain_s": 600})
    with queue.parent(workers.tube, "parent") as parent:
        parent.put(workers.tube, "first", group="g")
    workers.run_burst(*arguments)
    assert workers.notes() == "3 done: ['g', 'sibling', 'successor']\n"


def test_command_receives_the_group_the_parent_and_the_children(queue, workers):
    with queue.parent(workers.tube, "parent") as parent:
        parent.put(workers.tube, "child", group="g")
    script = 'echo "$RAFTD_GROUP $RAFTD_PARENT $RAFTD_CHILDREN" >> notes'
    workers.run_burst("--exec", f"sh -c '{script}'")
    child, last = workers.notes().splitlines()
    assert child == f"g {parent.id} null"
    assert json.loads(last.removeprefix(" 0 "))["done"] == 1


def test_burst_waits_for_children_in_another_tube(queue, workers):
    with queue.parent(workers.tube, "parent") as parent:
        child = parent.put(f"{workers.tube}.other", "child")
    process = workers.start("tasks:work", "--burst")
    process.read_until(f"waiting for the children of job {parent.id}")
    queue.delete(child)
    assert workers.wait(process)[0] == 0
    assert workers.notes() == "begun parent\ndone parent\n"


def is_expected(queue, tube):
    return bool(DependentJobs(queue, [tube], trusts_others=True).find_expected())


@pytest.mark.parametrize("stop", [lambda job: job.dead_letter(), lambda job: job.fail(delay=600)])
def test_burst_waits_for_a_running_group_but_not_for_a_stopped_one(stop, queue, workers):
    parents, tube = workers.tube, f"{workers.tube}.ordered"
    queue.set_policy(tube, {"ordered": True, "on_dead": "hold"})
    queue.put(tube, "first", group="g")
    with queue.parent(parents, "outer") as outer, outer.parent(f"{tube}.inner", "") as inner:
        inner.put(tube, "second", group="g")
    job = queue.reserve(tube)
    assert (is_expected(queue, tube), is_expected(queue, parents)) == (True, True)
    stop(job)
    assert (is_expected(queue, tube), is_expected(queue, parents)) == (False, False)


def test_burst_does_not_wait_for_an_open_parent_or_an_unavailable_child(queue, workers):
    tube, paused, buried = workers.tube, f"{workers.tube}.paused", f"{workers.tube}.buried"
    queue.open_parent(tube, "open")
    for child_tube, delay in (tube, 600), (paused, 0), (buried, 0):
        with queue.parent(tube, "closed") as parent:
            parent.put(child_tube, "child", delay=delay)
    queue.pause(paused)
    queue.reserve(buried).bury()
    assert not is_expected(queue, tube)


def test_burst_waits_for_the_job_that_replaces_a_reserved_job(queue, workers):
    queue.put_unique(workers.tube, "old", "k")
    job = queue.reserve(workers.tube)
    queue.put_unique(workers.tube, "new", "k", replace=True)
    assert is_expected(queue, workers.tube)
    job.bury()
    assert not is_expected(queue, workers.tube)


def test_run_jobs_does_not_wait_for_other_workers(queue, workers):
    queue.set_policy(workers.tube, {"ordered": True})
    first, _ = queue.put_many(workers.tube, ["a", "b"], group="g")
    with queue.parent(workers.tube, "parent") as parent:
        parent.put(f"{workers.tube}.other", "child")
    runs = run_jobs(workers.url, workers.tube, lambda job: 1 / 0, raise_errors=False)
    assert [(run.id, run.outcome) for run in runs] == [(first, "failed")]


def test_ignored_rejection_of_a_step_fails_the_attempt(queue, workers):
    async def ignore(job):
        with suppress(TooLarge):
            await job.delete(put=[Successor(job.tube, "a"), Successor(job.tube, "b")])

    queue.set_policy(workers.tube, {"max_jobs": 1})
    id = queue.put(workers.tube, "first")
    assert [run.outcome for run in run_jobs(workers.url, workers.tube, ignore)] == ["failed"]
    assert "successors could not be put" in queue.peek(id).error


@pytest.mark.extended
@pytest.mark.parametrize("function", ["tasks:step", "tasks:step_async"])
@pytest.mark.parametrize("limit", [{"max_jobs": 3}, {"max_bytes": 20}])
def test_burst_drains_a_pipeline_with_a_bounded_tube(function, limit, queue, workers):
    first, second = workers.tube, f"{workers.tube}.next"
    queue.set_policy(first, {"max_attempts": 2})
    queue.set_policy(second, limit)
    queue.put_many(first, ["first"] * 30)
    workers.run_burst(function, f"{second}=tasks:work")
    assert workers.notes().count("done first+") == workers.notes().count("step first") == 30


@pytest.mark.extended
@pytest.mark.parametrize("options", [[], ["--max-jobs", "1"]], ids=["one process", "replaced"])
def test_burst_awaits_its_postponed_jobs_until_a_round_is_in_vain(options, queue, workers):
    options = [*options, "--retry-delay", "0.5"]
    first, second = workers.tube, f"{workers.tube}.next"
    queue.set_policy(first, {"max_attempts": 2})
    queue.set_policy(second, {"max_jobs": 1})
    blocker = queue.put(second, "blocker", delay=600)
    id = queue.put(first, "first")
    log = workers.run_burst("tasks:step", f"{second}=tasks:work", *options)
    assert log.count(f"job {id} in tube {first}: postponed") >= 2
    assert ("dead" not in log, queue.peek(id).attempts) == (True, 0)
    queue.delete(id)
    queue.kick_job(blocker)
    queue.put(first, "urgent", priority=0)  # it runs before the blocker, and again after it
    workers.run_burst("tasks:step", f"{second}=tasks:work", *options)
    assert workers.notes().endswith("done blocker\nstep urgent\nbegun urgent+\ndone urgent+\n")


@pytest.mark.extended
@pytest.mark.parametrize("steps", [1, 3])
def test_burst_ends_although_its_postponed_jobs_are_always_ready(steps, queue, workers):
    first, second = workers.tube, f"{workers.tube}.next"
    queue.set_policy(second, {"max_jobs": 1})
    queue.put(second, "blocker", delay=600)
    ids = queue.put_many(first, ["step"] * steps, priority=0)
    queue.put(first, "other")
    burst, texts = Burst(queue, [first, second]), []
    while job := burst.reserve():
        texts.append(job.text)
        assert len(texts) < 20 * steps, "the burst does not end"
        if job.text == "other":
            job.delete()
            continue
        with pytest.raises(TubeFull):
            job.delete(put=[Successor(second, "next")])
        job.fail(delay=0.001)
        wait_for(lambda: queue.peek(job.id).state == "ready")
    assert "step" in texts[texts.index("other") :]
    assert [queue.peek(id).attempts for id in ids] == [0] * steps


@pytest.mark.extended
def test_burst_ends_although_a_rate_limit_keeps_its_stuck_steps_ready(queue, workers, monkeypatch):
    monkeypatch.setattr("raftd.work.reserving.burst._STUCK_DELAY_S", 0.01)
    first, second = workers.tube, f"{workers.tube}.next"
    queue.set_policy(first, {"rate": 20, "burst": 1})
    queue.set_policy(second, {"max_jobs": 1})
    queue.put(second, "blocker", delay=600)
    queue.put_many(first, ["step"] * 5)
    burst = Burst(queue, [first, second])
    (deadline := Timer(30, burst.stop)).start()
    while job := burst.reserve():
        with pytest.raises(TubeFull):
            job.delete(put=[Successor(second, "next")])
        job.fail(delay=0.001)
    assert deadline.is_alive(), "the burst does not end"
    deadline.cancel()


def test_async_step_waits_for_room_without_blocking_the_loop(queue, workers):
    queue.set_policy(second := f"{workers.tube}.next", {"max_jobs": 1})
    queue.put(second, "blocker")
    ids = queue.put_many(workers.tube, ["a", "b"])
    workers.start("tasks:step_async", "--concurrency", "2")
    workers.wait_for("step a"), workers.wait_for("step b")
    queue.set_policy(second, None)
    assert [queue.wait(id, 20).outcome for id in ids] == ["done", "done"]
    assert workers.notes() == "step a\nstep b\n"


@pytest.mark.extended
def test_burst_runs_each_waiting_step_once(queue, workers):
    queue.set_policy(workers.tube, {"max_attempts": 1})
    queue.set_policy(second := f"{workers.tube}.next", {"max_jobs": 2})
    queue.put_many(workers.tube, ["first"] * 12)
    process = workers.start("tasks:step", "--burst", "--concurrency", "4")
    for _ in range(12):
        queue.reserve(second, timeout=20).delete()
    assert (workers.wait(process)[0], workers.notes()) == (0, "step first\n" * 12)
