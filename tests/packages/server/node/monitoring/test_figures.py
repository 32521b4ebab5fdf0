"""The failures, waiting and running times of tubes, for workloads in which they are known."""

from bisect import bisect_left
from math import ceil
from random import Random

import pytest

from raftd.protocol.schema import commands as c
from raftd.protocol.schema import operations as o
from raftd.protocol.schema.figures import Figures
from raftd.protocol.schema.policy import Policy, PolicyChange
from raftd.protocol.schema.tube_purposes import RECORD_DELAY_S
from raftd.server.node.monitoring.figures import BOUNDS_MS, JobTally
from tests.packages.server.node.monitoring.harness import Queue


def about(milliseconds: float) -> object:
    """The documented precision of a duration, which is in seconds."""
    return pytest.approx(milliseconds / 1000, rel=0.07)


def find_percentile(values: list[int], fraction: float) -> int:
    return sorted(values)[ceil(fraction * len(values)) - 1]


def complete(queue: Queue, tube: str, wait_ms: int = 1, run_ms: int = 1) -> None:
    queue.put(tube, 1)
    queue.finish(o.Delete([(queue.reserve(tube, wait_ms), 0)]), run_ms)


def test_figures_agree_with_a_known_workload():
    queue, random = Queue(), Random(57)
    waits, runs = [], []
    for number in range(600):
        queue.put("mail", 1)
        for is_failure in [True, False] if number % 3 == 0 else [False]:
            waits.append(random.randint(5, 80))
            runs.append(random.randint(900, 1_500) if random.random() < 0.08 else 40)
            job = [(queue.reserve("mail", waits[-1]), 0)]
            queue.finish(o.Fail(job, error="no") if is_failure else o.Delete(job), runs[-1])
        if number % 20 == 19:
            queue.sample()
    expected = Figures(
        *(150, 600, 600, 600, 200, 0, 0.25),
        *(about(find_percentile(times, part)) for times in (waits, runs) for part in (0.5, 0.95)),
    )
    assert queue.observations.recent("mail") == expected
    series = queue.observations.tube_series("mail", "15m")
    assert sum(series.failed) * series.step_s == pytest.approx(200)
    assert queue.observations.recent("other") == Figures(150)


@pytest.mark.parametrize("time_ms", [0, 1, 9, 11, 142, 160, 1_251, 1_411, 59_000, 86_400_000])
def test_durations_have_the_documented_precision(time_ms):
    point = JobTally(runs={bisect_left(BOUNDS_MS, time_ms): 1}).to_point()
    assert point.to_figures(0).run_p50_s == about(time_ms)


def test_wait_starts_when_the_job_becomes_ready():
    queue = Queue()
    queue.run(c.Put(1, 0, 10_000, 60_000, b"x", "mail"))
    id = queue.reserve("mail", 10_200)
    queue.finish(o.Fail([(id, 0)], delay_ms=20_000))
    queue.finish(o.Declare("timer"), 20_000)
    queue.finish(o.Bury([(queue.reserve("mail", 200), 0)]))
    queue.finish(o.KickJobs([id]), 30_000)
    queue.reserve("mail", 200)
    queue.sample()
    figures = queue.observations.recent("mail")
    assert (figures.wait_p50_s, figures.wait_p95_s) == (about(200), about(200))


def test_attempt_that_reaches_a_wait_has_succeeded():
    queue = Queue()
    queue.put("flow", 1)
    queue.finish(o.Fail([(queue.reserve("flow"), 0)], error="no", until=o.Wakeup("error:a", 0)))
    for number in range(3):
        wait = o.Wakeup(f"deadline:{number}", 0)
        queue.finish(o.Release([(queue.reserve("flow"), 0)], until=wait), 40)
    queue.finish(o.Release([(queue.reserve("flow"), 0)]))
    queue.sample()
    figures = queue.observations.recent("flow")
    assert (figures.failed_share, figures.run_p50_s) == (0.25, about(40))


def test_touch_does_not_restart_the_running_time():
    queue = Queue()
    queue.put("mail", 1)
    job = [(queue.reserve("mail"), 0)]
    queue.finish(o.Touch(job), 700)
    queue.finish(o.Delete(job), 300)
    queue.sample()
    assert queue.observations.recent("mail").run_p50_s == about(1_000)


def subscribe(queue: Queue, prefetch: int, concurrency: int) -> None:
    queue.entry(c.Features(9))
    subscription = o.Subscribe(["mail"], prefetch, concurrency)
    queue.run(c.Attach(9, bytes(16), "worker"), c.SessionRequest(9, 1, 0, [], subscription))


def test_running_time_excludes_the_time_in_the_prefetch_buffer():
    queue = Queue()
    queue.put("mail", 20)
    subscribe(queue, prefetch=20, concurrency=2)
    for id in range(1, 21):
        queue.machine.now_ms += 498 if id % 2 else 0
        queue.run(c.SessionRequest(9, id + 1, id, [1], o.Delete([(id, 0)])))
    queue.sample()
    figures = queue.observations.recent("mail")
    assert (figures.completed, figures.run_p50_s, figures.run_p95_s) == (20, about(500), about(500))


def test_prefetched_job_that_times_out_is_no_failure():
    queue = Queue()
    queue.put("mail", 5)
    subscribe(queue, prefetch=5, concurrency=2)
    queue.finish(o.Declare("timer"), 60_000)
    queue.sample()
    assert queue.observations.recent("mail").failed == 2


def test_dead_letter_counts_in_its_source_tube_and_moves_between_backlogs():
    queue = Queue()
    queue.perform(o.SetPolicies([PolicyChange("mail", Policy(max_attempts=1, dead_letter="dead"))]))
    queue.put("mail", 1)
    queue.finish(o.Fail([(queue.reserve("mail"), 0)], error="no"), 50)
    queue.sample()
    queue.perform(o.Replay(o.Selection("dead"), "move"))
    queue.sample()
    mail, dead = queue.observations.recent("mail"), queue.observations.recent("dead")
    assert (mail.added, mail.removed, mail.failed, mail.died) == (2, 1, 1, 1)
    assert (dead.added, dead.removed, dead.failed, dead.died) == (1, 1, 0, 0)
    assert queue.observations.tube_series("dead", "15m").ready == [1, 0]
    assert queue.observations.series[0].points("put") == [0.2, 0]
    (ended,) = queue.observations.ended("mail")
    assert (ended.outcome, ended.run_ms, ended.attempts, ended.error) == ("dead", 50, 1, "no")


@pytest.mark.parametrize("level", [8, 9])
def test_stored_results_do_not_count_in_rates(level):
    queue = Queue()
    queue.entry(c.Features(level))
    value = o.NewJob(0, RECORD_DELAY_S * 1_000, 1_000, b"result")
    queue.perform(o.Put("results;celery", [value], unique=o.Unique("task"), ttl_ms=1_000))
    complete(queue, "mail")
    queue.finish(o.Declare("timer"), 2_000)
    assert (queue.machine.total_jobs, len(queue.machine.jobs)) == (2, 0)
    queue.sample()
    assert (queue.observations.newest["put"], queue.observations.newest["gone"]) == (0.2, 0.2)
    assert queue.events.observer.outcomes.total.put == 1


def test_recent_figures_end_after_five_minutes_and_become_the_baseline():
    queue = Queue()
    complete(queue, "mail", run_ms=100)
    queue.sample(59)
    assert queue.observations.recent("mail").completed == 1
    queue.sample()
    assert (queue.observations.recent("mail").completed, queue.observations.active_tubes()) == (
        0,
        [],
    )
    complete(queue, "mail", run_ms=3_000)
    queue.sample(2)
    assert queue.observations.recent("mail").run_p50_s == about(3_000)
    assert queue.observations.between("mail", 60).run_p50_s == about(3_000)
    before = queue.observations.between("mail", 3_600, 300)
    assert (before.seconds, before.completed, before.run_p50_s) == (10, 1, about(100))


@pytest.mark.extended
@pytest.mark.parametrize(
    ("max_detailed", "steps_s"), [(1, [5, 60, 600, 3_600]), (0, [60, 600, 3_600, 43_200])]
)
def test_each_span_is_complete_after_a_week(monkeypatch, max_detailed, steps_s):
    monkeypatch.setattr(
        "raftd.server.node.monitoring.observations.MAX_DETAILED_TUBES", max_detailed
    )
    queue = Queue()
    for seconds in [3_600] * 180 + [600] * 30 + [60] * 30 + [5] * 30:
        complete(queue, "mail", run_ms=250)
        queue.wait(seconds)
    spans = {"15m": 900, "3h": 10_800, "1d": 86_400, "1w": 604_800}
    for (span, span_s), step_s in zip(spans.items(), steps_s, strict=True):
        series = queue.observations.tube_series("mail", span)
        assert series.step_s == step_s
        assert span_s <= len(series.completed) * step_s <= span_s + step_s
        # The node was running for one sample for each job, and is unknown in between.
        assert set(series.completed) - {None} == {0.2}
        assert {rate is None for rate in series.completed[: 3_600 // step_s or 1]} != {True}
        assert [*set(series.run_p95_s) - {None}] == [about(250)]


def test_ended_jobs_keep_failures_among_many_done_jobs():
    queue = Queue()
    queue.run(c.Put(1, 0, 0, 60_000, b'{"task_id":"7","task_name":"shop:charge"}', "mail"))
    queue.finish(o.Bury([(queue.reserve("mail"), 0)], error="no"), 30)
    for number in range(160):
        complete(queue, "mail", run_ms=20)
        if number == 140:
            queue.sample()
    *done, buried = queue.observations.ended("mail")
    assert [(job.id, job.run_ms, job.attempts) for job in done] == [
        (id, 20, 1) for id in range(161, 111, -1)
    ]
    assert (buried.id, buried.outcome, buried.task, buried.run_ms) == (
        1,
        "buried",
        "shop:charge",
        30,
    )


@pytest.mark.parametrize(("level", "counts"), [(8, (2, 0)), (9, (0, 1))])
def test_reports_replace_the_success_of_a_delete_once_all_nodes_support_them(level, counts):
    queue = Queue()
    queue.entry(c.Features(level))
    queue.put("mail", 2)
    for report in (o.AttemptReport("started"), o.AttemptReport("failed", run_ms=1 << 41)):
        id = queue.reserve("mail")
        for _ in range(2):  # the second delete finds no job
            queue.perform(o.Delete([(id, 0)], reports={id: report}))
    queue.sample()
    figures = queue.observations.recent("mail")
    assert (figures.removed, (figures.completed, figures.failed)) == (2, counts)
