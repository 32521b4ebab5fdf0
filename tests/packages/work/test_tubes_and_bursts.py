"""`raftd work` with several tubes, and with --burst."""

import pytest

from raftd.testing.local_cluster import wait_for
from raftd.work.reserving.burst import Burst
from tests.packages.work.harness import are_deleted

pytestmark = pytest.mark.slow


def test_each_tube_has_its_own_function(queue, workers):
    other = f"{workers.tube}.other"
    queue.set_policy(other, {"retain_s": 600})
    plain, evaluated = queue.put(workers.tube, "plain"), queue.put(other, "6 * 7")
    workers.start("tasks:work", f"{other}=tasks:evaluate")
    assert (queue.wait(plain, 20).outcome, queue.wait(evaluated, 20).json) == ("done", 42)
    assert workers.notes() == "begun plain\ndone plain\n"


def test_ordinary_and_async_functions_share_a_worker(queue, workers):
    other = f"{workers.tube}.other"
    ids = [queue.put(workers.tube, "plain"), *queue.put_many(other, ["delete", "abort"])]
    process = workers.start("tasks:work", f"{other}=tasks:work_async", "--stop-timeout", "600")
    workers.wait_for("begun abort")
    queue.cancel(ids[2])
    assert [queue.wait(id, 20).outcome for id in ids] == ["done", "done", "cancelled"]
    assert workers.stop(process)[0] == 0


@pytest.mark.extended
@pytest.mark.parametrize(
    "arguments",
    [
        ("tasks:put_next", "--concurrency", "2"),
        ("tasks:put_next_async", "--concurrency", "2"),
        ("tasks:put_next", "--processes", "2"),
    ],
)
def test_burst_runs_the_jobs_that_its_jobs_put(arguments, queue, workers):
    delayed = queue.put(workers.tube, "0", delay=600)
    queue.put(workers.tube, "2", headers={"url": workers.url})
    workers.run_burst(*arguments)
    assert sorted(workers.notes().splitlines()) == ["done 0", "done 1", "done 2"]
    assert queue.peek(delayed).state == "delayed"


def test_burst_waits_for_a_rate_limit_but_not_for_a_pause(queue, workers):
    paused = f"{workers.tube}.paused"
    queue.set_policies({workers.tube: {"rate": 20}, paused: {"rate": 20}})
    queue.pause(paused)
    waiting, ids = queue.put(paused, "a"), queue.put_many(workers.tube, ["a", "b", "c"])
    workers.run_burst("tasks:work", "--tube", paused)
    assert are_deleted(queue, *ids)
    assert queue.peek(waiting).state == "ready"


def test_burst_does_not_restart_a_failed_process(workers):
    (workers.directory / "broken.py").write_text("print(undefined)")
    status, log = workers.wait(workers.start("broken:work", "--processes", "2", "--burst"))
    assert (status, log.count("exited with status 1\n")) == (1, 2)


def test_worker_processes_run_their_exit_handlers(workers):
    (workers.directory / "hooked.py").write_text(
        "import atexit\nfrom tasks import note, work\natexit.register(note, 'exited')\n"
    )
    workers.run_burst("hooked:work", "--processes", "2")
    assert workers.notes() == "exited\nexited\n"


@pytest.mark.extended
@pytest.mark.parametrize("options", [("--burst",), ("--prefetch", "1"), ("--max-jobs", "1")])
def test_tubes_take_turns_within_a_priority(options, queue, workers):
    other = f"{workers.tube}.other"
    queue.put_many(workers.tube, ["a"] * 3)
    queue.put_many(other, ["b"] * 2)
    queue.put(other, "urgent", priority=0)
    workers.start("tasks:work", f"{other}=tasks:work", *options)
    workers.wait_for("done a", 3)
    assert workers.notes().split()[1::4] == ["urgent", "a", "b", "a", "b", "a"]


@pytest.mark.extended
def test_burst_finishes_the_jobs_that_ask_for_no_delay(queue, workers):
    ids = queue.put_many(workers.tube, ["retry", "snooze"])
    process = workers.start_after("pass", "tasks:repeat", "--burst")  # without --retry-delay
    assert workers.wait(process)[0] == 0
    assert are_deleted(queue, *ids)


@pytest.mark.extended
def test_slow_failing_jobs_do_not_starve_a_healthy_job(queue, workers):
    queue.put_many(workers.tube, ["hang", "hang", "hang", "healthy"])
    workers.start("tasks:repeat", "--prefetch", "1")
    workers.wait_for("done healthy")
    assert workers.notes().partition("healthy")[0].count("hang") <= 4 * 3 + 1  # rules.md: Order


@pytest.mark.extended
def test_worker_leaves_the_backoff_to_the_cluster(queue, workers):
    id = queue.put(workers.tube, "hang")
    workers.start_after("pass", "tasks:repeat").read_until("attempt 2")
    assert 0.35 < queue.peek(id).delay != 1


def test_burst_keeps_the_order_if_its_running_job_ends_during_a_delivery(queue, workers):
    first, _ = queue.put_many(workers.tube, ["first", "second"])
    burst = Burst(queue, [workers.tube])
    burst._has_running_jobs = iter([True, False]).__next__
    assert burst.reserve().id == first


@pytest.mark.extended
@pytest.mark.parametrize("flags", [["--burst"], ["--max-jobs", "1"]])
def test_busy_worker_keeps_its_other_tubes_from_expiring(queue, workers, flags):
    other, unwatched = f"{workers.tube}.other", f"{workers.tube}.unwatched"
    queue.put(workers.tube, "wait a")
    workers.start("tasks:work", "--tube", other, *flags)
    workers.wait_for("begun wait a")
    queue.set_policy(other, {"expires_s": 1})
    queue.set_policy(unwatched, {"expires_s": 1.5})
    wait_for(lambda: queue.stats(unwatched) is None)
    assert queue.stats(other).watching == 1
    workers.note("go a")
