"""Incidents and healthy tubes over half an hour, with a real queue and its history."""

from __future__ import annotations

import itertools
import re
from functools import partial
from types import SimpleNamespace

import pytest
from msgspec import msgpack
from msgspec.structs import replace
from twisted.internet.task import Clock

from raftd.node.monitoring.history import NodeHistory, SavedPart
from raftd.node.monitoring.job_events import JobEventBuffer
from raftd.schema import commands as c
from raftd.schema import operations as o
from raftd.schema.levels import FEATURE_LEVEL, downgrade, required_level
from raftd.schema.policy import Policy, PolicyChange
from raftd.server.attention.concerns import Attention
from raftd.server.runtime.deferreds import run_at_once
from raftd.wire.policy_document import parse_document, to_policy
from tests.node.monitoring.harness import Queue

DAY_MS = 86_400_000


class Scene(Queue):
    """The tube `t`, which has completed a job at once."""

    def __init__(self, **policy) -> None:
        super().__init__()
        self.entry(c.Features(FEATURE_LEVEL))
        self.machine.now_ms = 10 * DAY_MS
        if policy:
            self.run(c.SetPolicies(7, [PolicyChange("t", Policy(**policy))]))
        self.add()
        self.complete()
        self.sample()

    def add(self, count: int = 1, pri: int = 5, **options) -> None:
        self.perform(o.Put("t", [o.NewJob(pri, 0, DAY_MS, b"x")] * count, **options))

    def complete(self, report: o.AttemptReport | None = None) -> None:
        id = self.reserve("t")
        self.perform(o.Delete([(id, 0)], reports=report and {id: report}))

    def repeat(self, *steps, minutes: int = 30, every: int = 1) -> None:
        for _ in range(minutes // every):
            self.machine.now_ms += every * 60_000
            self.run()
            for step in steps:
                step()
            self.sample()

    def restart(self) -> None:
        """Keep only the queue and the saved history."""
        parts = [msgpack.encode(part) for part in self.history.save()]
        self.events = JobEventBuffer(self.machine)
        self.history = NodeHistory(
            lambda: self.machine,
            self.events,
            self.commit_s,
            self.fsync_s,
            lambda: self.machine.now_ms,
        )
        for part in parts:
            self.history.load(msgpack.decode(part, type=SavedPart))

    def examine(self) -> list:
        raft = SimpleNamespace(clock_ms=lambda: None)
        node = SimpleNamespace(machine=self.machine, history=self.history, raft=raft)
        clock, viewer = Clock(), SimpleNamespace(now_ms=self.machine.now_ms, can_read_all=True)
        attention = Attention(node, clock)
        attention.refresh(lambda: None)
        clock.advance(0)
        symptoms = attention.find_symptoms("t", viewer)
        assert run_at_once(attention.select_tubes({"t"})) == ["t"] * bool(symptoms)
        return symptoms


def hang_the_worker(scene):
    scene.add(3)
    scene.reserve("t")
    scene.repeat()


def hang_one_of_two_workers(scene):
    scene.add()
    scene.reserve("t")
    scene.repeat(scene.add, scene.complete)


def pause(scene):
    scene.add(3)
    scene.perform(o.Pause("t", 30 * DAY_MS))
    scene.repeat()


def hang_a_group(scene, *steps):
    scene.add(3, group="a")
    scene.reserve("t")
    scene.repeat(*steps)


def hang_one_of_two_groups(scene):
    hang_a_group(scene, lambda: scene.add(group="b"), scene.complete)


def starve(scene):
    scene.add(pri=9)
    scene.repeat(scene.add, scene.complete)


def serve_nothing(scene):
    scene.repeat(scene.add)


def expire_without_a_policy(scene):
    scene.repeat(lambda: scene.add(ttl_ms=1), lambda: scene.finish(o.Pause("t", 0), 10))
    assert "t" not in scene.machine.tubes


def serve_half(scene):
    scene.repeat(lambda: scene.add(2), scene.complete)


def release_forever(scene):
    scene.add()
    scene.repeat(lambda: scene.perform(o.Release([(scene.reserve("t"), 0)], delay_ms=30_000)))


def snooze_every_job(scene):
    def snooze():
        while scene.machine.tubes["t"].unblocked:
            scene.perform(o.Release([(scene.reserve("t"), 0)], delay_ms=30_000))

    scene.repeat(scene.add, snooze, minutes=10)


def retry_a_task_forever(scene, error="E"):
    """Retry as a framework does, with a new job for each attempt, while other tasks complete."""
    job = o.NewJob(5, 60_000, DAY_MS, b"x")
    scene.perform(o.Put("t", [job]))
    attempts = itertools.count(1)

    def retry():
        id = scene.reserve("t")
        scene.perform(o.Put("t", [job]))
        successor = scene.machine.last_id
        report = o.AttemptReport("retried", attempts=next(attempts), error=error, retry=successor)
        scene.perform(o.Delete([(id, 0)], reports={id: report}))

    scene.repeat(retry, lambda: scene.add(9), *[scene.complete] * 9)


def fail_rarely(scene):
    scene.repeat(scene.add, lambda: scene.complete(o.AttemptReport("failed", error="E")), every=4)


def back_off(scene):
    scene.add()
    scene.repeat(lambda: scene.perform(o.Fail([(scene.reserve("t"), 0)], error="E")), minutes=3)
    scene.repeat()


def poll(scene):
    for outcome in ("retried",) * 9 + ("done",):
        scene.add()
        scene.complete(o.AttemptReport(outcome))


def run_long_jobs(scene):
    scene.add(9)
    for _ in range(2):
        id = scene.reserve("t")
        scene.repeat(minutes=20, every=20)
        scene.perform(o.Delete([(id, 0)]))
    scene.reserve("t")
    scene.repeat(minutes=15, every=15)


ORDERED = {"is_ordered": True}
INCIDENTS = [
    (hang_the_worker, {}, "critical stalled", "Job 2 has been running for 30 min."),
    (hang_the_worker, {"max_wait_ms": 600_000}, "critical stalled", "finished for 30 min"),
    (hang_one_of_two_workers, {}, "warning stuck", "Job 2 has been running for 30 min."),
    (pause, {}, "critical stalled", "The tube is paused."),
    (hang_a_group, ORDERED, "critical stalled", "The group “a” waits for job 2."),
    (hang_one_of_two_groups, ORDERED, "warning late", "The group “a” waits for job 2."),
    (starve, {}, "warning late", "the oldest for 30 min"),
    (serve_nothing, {"max_wait_ms": 600_000}, "critical no-workers", "30 waiting"),
    (serve_nothing, {"ttl_ms": 25_000}, "critical lost", "29 jobs expired"),
    (serve_nothing, {"max_jobs": 1, "overflow": "drop_oldest"}, "critical lost", "29 jobs evicted"),
    (expire_without_a_policy, {}, "critical lost", "30 jobs expired"),
    (serve_half, {"ttl_ms": 25_000}, "warning lost", "29 jobs expired"),
    (release_forever, {}, "warning stuck", "after 30 attempts"),
    (snooze_every_job, {}, "warning stuck", "No job has finished for 9 min: 10 unfinished."),
    (retry_a_task_forever, {}, "warning stuck", "after 30 attempts in 29 min. Last error: E"),
    (fail_rarely, {}, "warning failures", "7 of 8 attempts failed"),
    (back_off, {"backoff_ms": (1, 1, DAY_MS)}, "warning stuck", "Last error: E"),
]


@pytest.mark.parametrize(("stage", "policy", "worst", "text"), INCIDENTS)
def test_incident_is_named_also_after_a_restart(stage, policy, worst, text):
    scene = Scene(**policy)
    stage(scene)
    for _ in range(2):
        symptom = scene.examine()[0]
        assert f"{symptom.level} {symptom.kind}" == worst
        assert text in f"{symptom.text} {symptom.detail}"
        scene.restart()


@pytest.mark.parametrize(("stage", "policy", "worst", "text"), INCIDENTS)
def test_advised_max_wait_does_what_the_advice_says(stage, policy, worst, text):
    scene = Scene(**policy)
    stage(scene)
    before = scene.examine()[0]
    is_about_time = before.kind in ("no-workers", "stalled", "late", "stuck")
    assert bool(before.advice) == (is_about_time or worst == "warning lost")
    if before.advice:
        (wait_s,) = re.findall(r"`raftd tube set t --update max_wait_s=(\d+)`", before.advice)
        changed = replace(Policy(**policy), max_wait_ms=int(wait_s) * 1000)
        scene.run(c.SetPolicies(7, [PolicyChange("t", changed)]))
        levels = [symptom.level for symptom in scene.examine() if symptom.kind == before.kind]
        assert levels == ["notice"] * ("notice" in before.advice)


@pytest.mark.parametrize("period_min", [15, 1_440])
def test_digest_is_critical_only_if_its_worker_stays_away(period_min):
    scene, levels = Scene(), set()

    def fill():
        for _ in range(5):
            scene.repeat(scene.add, minutes=period_min // 5, every=period_min // 5)
            levels.update(symptom.level for symptom in scene.examine())

    for _ in range(3):
        levels.clear()
        fill()
        for _ in range(5):
            scene.complete()
        scene.sample()
    assert levels == {"warning"}
    for _ in range(3):
        fill()
    assert "critical" in levels


@pytest.mark.parametrize(
    ("policy", "levels"),
    [
        ({"rate": 17}, {"notice"}),
        ({"rate": 17, "max_wait_ms": 600_000}, {"warning"}),
    ],
    ids=["at the limit", "beyond max_wait_s"],
)
def test_tube_that_obeys_its_rate_limit_raises_no_alarm(policy, levels):
    scene = Scene(**policy)
    scene.add(100)
    scene.repeat(lambda: scene.add(5), scene.complete)
    assert {symptom.level for symptom in scene.examine()} == levels


def test_advised_wait_of_a_rate_limited_tube_covers_its_backlog():
    scene = Scene(rate=20)
    scene.add(2_000)
    scene.repeat(scene.complete)
    advised_s = int(re.search(r"max_wait_s=(\d+)", scene.examine()[0].advice)[1])
    assert advised_s >= 1_900 / 0.02


def test_rate_limit_does_not_excuse_workers_that_are_slower():
    scene = Scene(rate=1_000)
    scene.add(100)
    scene.repeat(scene.complete)
    assert scene.machine.tubes["t"].limited_until_ms
    assert scene.examine()[0].level == "warning"


def test_dead_job_is_not_explained_by_the_error_of_other_jobs():
    scene = Scene()
    scene.add(2)
    scene.perform(o.Bury([(scene.reserve("t"), 0)], error="ValueError: no address"))
    for _ in range(2):
        scene.perform(o.Fail([(scene.reserve("t"), 0)], error="TimeoutError", unless_backoff=True))
    scene.repeat(scene.complete, lambda: scene.add(1), minutes=1)
    (dead,) = (symptom for symptom in scene.examine() if symptom.kind == "dead")
    assert dead.detail.endswith("no address")


def fail_with_a_new_job(scene, attempt, delay_ms):
    id = scene.reserve("t")
    scene.perform(o.Put("t", [o.NewJob(5, delay_ms, DAY_MS, b"x")]))
    report = o.AttemptReport("retried", attempts=attempt, error="E", retry=scene.machine.last_id)
    scene.perform(o.Delete([(id, 0)], reports={id: report}))


def fail_with_the_same_job(scene, attempt, delay_ms):
    scene.perform(o.Fail([(scene.reserve("t"), 0)], error="E", delay_ms=delay_ms))


@pytest.mark.parametrize("fail", [fail_with_a_new_job, fail_with_the_same_job])
def test_attempts_are_timed_from_the_first(fail):
    def find_texts():
        return [symptom.text for symptom in scene.examine() if symptom.kind == "stuck"]

    scene = Scene()
    scene.perform(o.Put("t", [o.NewJob(5, 600_000, DAY_MS, b"x")]))
    scene.repeat(minutes=10)
    for attempt in range(1, 8):  # an exponential backoff, for about two minutes
        fail(scene, attempt, 1000 << attempt - 1)
        scene.machine.now_ms += 1000 << attempt - 1
        scene.run()
    assert find_texts() == []
    scene.restart()
    scene.repeat(minutes=4)
    (text,) = find_texts()
    assert text.endswith("after 7 attempts in 6 min.")


def test_stall_lasts_until_jobs_finish():
    scene = Scene()
    pause(scene)
    scene.repeat(minutes=14_400, every=1_440)
    assert scene.examine()[0].text.startswith("No job has finished for 10 days: 3 waiting")
    scene.perform(o.Pause("t", 0))
    scene.complete()
    assert [symptom.kind for symptom in scene.examine()] == ["late"]
    scene.complete()
    scene.complete()
    assert scene.examine() == []


@pytest.mark.parametrize(
    ("stage", "policy", "levels"),
    [
        (serve_nothing, {}, []),
        (pause, {}, []),
        (starve, {}, []),
        (run_long_jobs, {}, []),
        (hang_a_group, ORDERED, []),
        (release_forever, {}, []),
        (serve_nothing, {"ttl_ms": 25_000}, ["notice"]),
        (serve_nothing, {"max_jobs": 10}, ["warning"]),
    ],
)
def test_declared_wait_raises_no_alarm(stage, policy, levels):
    scene = Scene(max_wait_ms=DAY_MS, **policy)
    stage(scene)
    assert [symptom.level for symptom in scene.examine()] == levels


@pytest.mark.parametrize(("outcome", "level"), [("retried", "warning"), ("failed", "critical")])
def test_lasting_failures_are_tolerated_only_if_most_jobs_succeed(outcome, level):
    scene = Scene(max_wait_ms=DAY_MS)
    fail = partial(scene.complete, o.AttemptReport(outcome, error="E"))
    scene.repeat(lambda: scene.add(4), fail, fail, fail, scene.complete)
    assert [(symptom.level, symptom.kind) for symptom in scene.examine()] == [(level, "failures")]


def test_retry_without_an_error_is_no_failure():
    scene = Scene()
    scene.repeat(lambda: poll(scene), minutes=3)
    assert (scene.history.recent("t").failed, scene.examine()) == (0, [])
    assert scene.history.errors.find("t", scene.machine.now_ms) == []


@pytest.mark.parametrize(
    ("policy", "kinds"),
    [({"ttl_ms": 600_000}, []), ({"max_jobs": 3, "overflow": "drop_oldest"}, ["full"])],
)
def test_discarded_dead_letters_are_not_lost_jobs(policy, kinds):
    scene = Scene(**policy)
    scene.run(c.SetPolicies(7, [PolicyChange("source", Policy(dead_letter="t"))]))
    scene.repeat(
        lambda: scene.put("source", 1),
        lambda: scene.perform(o.DeadLetter([(scene.reserve("source"), 0)])),
    )
    assert 0 < scene.machine.tubes["t"].jobs <= 10
    assert [symptom.kind for symptom in scene.examine()] == kinds


def test_task_that_polls_is_not_stuck_while_others_finish():
    scene = Scene()
    retry_a_task_forever(scene, error="")
    assert scene.examine() == []


def test_replayed_job_waits_from_its_replay():
    scene = Scene(max_wait_ms=600_000)
    scene.add()
    scene.perform(o.Bury([(scene.reserve("t"), 0)]))
    scene.repeat(minutes=120, every=120)
    scene.run(c.KickJob(7, 2))
    scene.repeat(minutes=5)
    assert (scene.machine.tubes["t"].unblocked, scene.examine()) == (1, [])


def test_max_wait_needs_level_10():
    policy = to_policy(parse_document({"max_wait_s": 1.5}))
    assert (policy.max_wait_ms, required_level(policy)) == (1_500, 10)
    assert len(downgrade(Policy(), 9)) == len(Policy.__struct_fields__) - 1
