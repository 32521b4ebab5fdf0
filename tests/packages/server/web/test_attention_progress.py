"""Incidents and healthy tubes over half an hour, with a real queue and its observations."""

import re
from functools import partial

import pytest
from msgspec.structs import replace

from raftd.protocol.schema import commands as c
from raftd.protocol.schema import operations as o
from raftd.protocol.schema.levels import downgrade, required_level
from raftd.protocol.schema.policy import Policy, PolicyChange
from raftd.protocol.wire.policy_document import parse_document, to_policy
from tests.packages.server.web.incidents import (
    DAY_MS,
    INCIDENTS,
    ORDERED,
    Scene,
    hang_a_group,
    pause,
    poll,
    release_forever,
    retry_a_task_forever,
    run_long_jobs,
    serve_nothing,
    starve,
)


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
        (wait_s,) = re.findall(r"`raftd tube set t max_wait_s=(\d+)`", before.advice)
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
    assert levels - {"notice"} == {"warning"}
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


@pytest.mark.parametrize(("burst", "level"), [(1, "warning"), (10, "notice")])
def test_burst_that_keeps_a_tube_below_its_rate_is_reported(burst, level):
    scene = Scene(rate=100_000, burst=burst)
    scene.add(100)
    scene.repeat(scene.complete)
    scene.machine.tubes["t"].waiters = {"an idle worker": None}
    symptom = scene.examine()[0]
    assert (symptom.level, "burst=`" in symptom.detail) == (level, burst == 1)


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


def test_job_that_waits_between_its_steps_needs_no_attention():
    scene = Scene()
    scene.add(1)
    for number in range(5):
        id = scene.reserve("t")
        scene.perform(o.Release([(id, 0)], 10 * DAY_MS, until=o.Wakeup(f"signal:{number}", number)))
        scene.repeat(minutes=1_440, every=360)
        assert (scene.examine(), scene.machine.tubes["t"].unblocked) == ([], 0)
        scene.perform(o.Signal(id, str(number), b"1"))
        scene.run()
        assert scene.examine() == []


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
    found = [(symptom.level, symptom.kind) for symptom in scene.examine()]
    assert found == [(level, "failures"), ("notice", "most-fail")]


def test_retry_without_an_error_is_no_failure():
    scene = Scene()
    scene.repeat(lambda: poll(scene), minutes=3)
    assert (scene.observations.recent("t").failed, scene.examine()) == (0, [])
    assert scene.observations.errors.find("t", scene.machine.now_ms) == []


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
    assert len(downgrade(Policy(), 9)) == Policy.__struct_fields__.index("max_wait_ms")
