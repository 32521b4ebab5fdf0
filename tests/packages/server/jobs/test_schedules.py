"""Schedules in the state machine. Each occurrence is put once, even if proposed repeatedly."""

import pytest
from msgspec.structs import astuple, replace

from raftd.common.limits import MAX_SCHEDULES
from raftd.protocol.schema import commands as c
from raftd.protocol.schema import operations
from raftd.protocol.schema import replies as r
from raftd.protocol.schema.levels import SCHEDULE_UPDATE_LEVEL
from raftd.protocol.schema.policy import Policy, PolicyChange
from raftd.protocol.schema.users import Quota, SetQuota
from raftd.server.jobs.containers.schedule_table import Schedule
from tests.packages.server.jobs.auth.harness import ROOT, Secured
from tests.packages.server.jobs.harness import JOB, Schedules

SCHEDULES_LEVEL = 7


def test_each_occurrence_is_put_once_despite_leader_changes():
    queue = Schedules()
    assert queue.plan() == r.ScheduleSet(1)
    assert queue.tick(0, 1_000) == 0  # now the next occurrence is known
    assert queue.tick(0, 2_000) == 0  # another leader proposed the same
    assert queue.daily.next_ms == 1_000
    assert [queue.tick(1_000, 2_000), queue.tick(1_000, 2_000), queue.tick(1_000, 3_000)] == [
        1,
        0,
        0,
    ]
    queue.restarted()
    assert [queue.tick(1_000, 2_000), queue.tick(3_000, 4_000), queue.tick(2_000, 3_000)] == [
        0,
        0,
        1,
    ]
    assert (queue.daily.last_ms, queue.daily.put, queue.daily.last_job) == (2_000, 2, 2)
    assert queue.tick(3_000, 3_000) == 0  # the next occurrence is later
    assert [(job.tube.name, job.pri, job.body) for job in queue.machine.jobs.values()] == [
        ("mail", 7, b"hello")
    ] * 2


def test_a_tick_of_a_changed_paused_or_removed_schedule_is_ignored():
    queue = Schedules()
    queue.plan()
    queue.tick(0, 1_000)
    assert queue.plan(puts_missed=True) == r.ScheduleSet(2)
    assert queue.tick(0, 1_000) == queue.tick(1_000, 2_000) == 0
    assert queue.tick(0, 1_000, version=2) == 0
    assert queue.change(operations.PauseSchedule("daily", True)) == r.Paused()
    assert queue.tick(1_000, 2_000, version=2) == 0
    queue.change(operations.PauseSchedule("daily", False))
    assert queue.daily.next_ms == 0  # occurrences during the pause are not put
    queue.tick(0, 5_000, version=2)
    assert queue.tick(5_000, 6_000, version=2) == 1
    queue.change(operations.SetSchedule("daily", None))
    assert queue.tick(6_000, 7_000, version=2) == 0
    assert (
        queue.change(operations.PauseSchedule("daily", True))
        == queue.change(operations.RunSchedule("daily"))
        == r.NotFound()
    )


@pytest.mark.parametrize(
    ("level", "every_ms", "proposed_ms", "next_ms"),
    [
        (11, 1_000, 2_400, 2_000),
        (11, 1_000, 7_400, 7_000),
        (11, 1_000, 1_900, 1_900),  # the clock was set back, and 1,000 must not be repeated
        (11, 500, 2_400, 2_400),
        (10, 1_000, 2_400, 2_400),
    ],
)
def test_a_pause_does_not_restart_an_interval(level, every_ms, proposed_ms, next_ms):
    queue = Schedules()
    queue.machine.level = level
    queue.change(operations.SetSchedule("daily", operations.Plan("mail", JOB, every_ms=1_000)))
    queue.tick(0, 1_000)
    queue.tick(1_000, 2_000)
    for is_paused in True, False, True, False:
        queue.change(operations.PauseSchedule("daily", is_paused))
    queue.change(operations.SetSchedule("daily", operations.Plan("other", JOB, every_ms=every_ms)))
    queue.restarted()
    queue.tick(0, proposed_ms, version=2)
    assert queue.daily.next_ms == next_ms
    assert not queue.machine.schedules.paused_next_ms


def test_missed_occurrences_are_counted():
    queue = Schedules()
    queue.plan()
    queue.tick(0, 1_000)
    assert queue.tick(1_000, 90_000, puts=False) == 0
    assert (queue.daily.skipped, queue.daily.put, queue.daily.next_ms) == (1, 0, 90_000)


def test_a_schedule_is_removed_after_its_last_occurrence():
    queue = Schedules()
    queue.change(operations.SetSchedule("daily", operations.Plan("mail", JOB, at_ms=1_000)))
    queue.tick(0, 1_000)
    assert queue.tick(1_000, 0) == 1
    assert not queue.machine.schedules.by_name


def test_overlapping_occurrences_can_be_skipped():
    queue = Schedules()
    queue.plan(skips_overlap=True)
    queue.tick(0, 1_000)
    assert [queue.tick(1_000, 2_000), queue.tick(2_000, 3_000)] == [1, 0]
    queue.take()
    assert queue.tick(3_000, 4_000) == 0
    queue.request(operations.Delete([(1, 0)]))
    assert queue.tick(4_000, 5_000) == 1
    assert queue.change(operations.RunSchedule("daily")) == r.InsertedMany(
        3, 1, False
    )  # except on request


@pytest.mark.parametrize("dead_letter", ["dead", ""])
def test_dead_and_buried_jobs_do_not_count_as_running(dead_letter):
    """A schedule with `--overlap skip` stopped after one of its jobs had died."""
    queue = Schedules(mail=Policy(max_attempts=1, dead_letter=dead_letter))
    queue.plan(skips_overlap=True)
    queue.tick(0, 1_000)
    assert [queue.tick(1_000, 2_000), queue.tick(2_000, 3_000)] == [1, 0]
    [(id, _)] = queue.take()
    queue.fail(id)
    assert queue.where(id) == ((dead_letter, "ready") if dead_letter else ("mail", "buried"))
    assert [queue.tick(3_000, 4_000), queue.tick(4_000, 5_000)] == [1, 0]


def test_a_kicked_job_counts_as_running_again():
    queue = Schedules()
    queue.plan(skips_overlap=True)
    queue.tick(0, 1_000)
    queue.tick(1_000, 2_000)
    [(id, _)] = queue.take()
    queue.request(operations.Bury([(id, queue.machine.jobs[id].token)], 0, ""))
    queue.request(operations.Kick("mail", 1))
    assert queue.tick(2_000, 3_000) == 0
    queue.take()
    queue.request(operations.Bury([(id, queue.machine.jobs[id].token)], 0, ""))
    assert queue.tick(3_000, 4_000) == 1


def test_entries_before_the_feature_level_keep_their_effect():
    queue = Schedules(mail=Policy(max_attempts=1, dead_letter="dead"))
    queue.machine.level = SCHEDULES_LEVEL - 1
    queue.plan(skips_overlap=True)
    queue.tick(0, 1_000)
    assert queue.tick(1_000, 2_000) == 1
    [(id, _)] = queue.take()
    queue.fail(id)
    assert queue.tick(2_000, 3_000) == 0
    queue.tick(3_000, 4_000, puts=False)
    assert queue.daily.last_ms == 3_000


def test_the_next_occurrence_can_move_back_from_the_feature_level():
    queue = Schedules()
    queue.machine.level = SCHEDULES_LEVEL - 1
    queue.plan()
    queue.tick(0, 90_000)
    queue.tick(90_000, 2_000, puts=False)
    assert queue.daily.next_ms == 90_000
    queue.machine.level = SCHEDULES_LEVEL
    assert queue.tick(90_000, 2_000, puts=False) == 0
    assert (queue.daily.next_ms, queue.daily.last_ms, queue.daily.skipped) == (2_000, 0, 0)
    assert queue.tick(2_000, 1_000) == 0  # this tick puts no job
    queue.restarted()
    assert queue.tick(2_000, 3_000) == 1


def test_occurrences_of_a_full_tube_are_skipped():
    queue = Schedules(mail=Policy(max_jobs=1))
    queue.plan()
    queue.tick(0, 1_000)
    assert [queue.tick(1_000, 2_000), queue.tick(2_000, 3_000)] == [1, 0]
    assert queue.change(operations.RunSchedule("daily")) == r.TubeFull()
    assert queue.daily.skipped == 1


@pytest.mark.parametrize(("level", "next_ms", "skipped"), [(12, 3_000, 1), (13, 2_000, 0)])
def test_a_schedule_that_catches_up_waits_for_room(level, next_ms, skipped):
    queue = Schedules(mail=Policy(max_jobs=1))
    queue.machine.level = level
    queue.plan(puts_missed=True)
    queue.tick(0, 1_000)
    assert [queue.tick(1_000, 2_000), queue.tick(2_000, 3_000)] == [1, 0]
    assert (queue.daily.next_ms, queue.daily.skipped) == (next_ms, skipped)


@pytest.mark.parametrize("over", ["line", "ask"])
def test_versions_prevent_conflicting_changes(over):
    queue = Schedules()
    request = queue.change if over == "line" else queue.request
    plan = operations.Plan("mail", JOB, every_ms=1_000)
    assert request(operations.SetSchedule("daily", plan, 5)) == r.ScheduleRefused("conflict", 0)
    assert request(operations.SetSchedule("daily", plan, 0)) == r.ScheduleSet(1)
    assert request(operations.SetSchedule("daily", None, 0)) == r.ScheduleRefused("conflict", 1)
    assert request(operations.SetSchedule("daily", None, 1)) == r.ScheduleSet(2)
    assert request(operations.SetSchedule("daily", plan, 0)) == r.ScheduleSet(3)


@pytest.mark.parametrize(("level", "limit"), [(11, 1_000), (12, 10_000)])
def test_the_number_of_schedules_is_limited(level, limit):
    queue = Schedules()
    queue.machine.level = level
    for number in range(limit):
        queue.plan(f"s{number}")
    assert queue.plan("more") == r.ScheduleRefused("too-many", 0)
    assert queue.plan("s5", puts_missed=True) == r.ScheduleSet(limit + 1)


def set_once(queue: Schedules, name: str = "daily", **fields: object) -> r.ScheduleReply:
    plan = operations.Plan(**{"tube": "mail", "job": JOB, "at_ms": 1_000} | fields)
    return queue.change(operations.SetSchedule(name, plan))


def run_once(queue: Schedules, name: str = "daily", **fields: object) -> int:
    """Set a one-time schedule, apply its ticks, and return the number of jobs that it puts."""
    version = set_once(queue, name, **fields).version
    queue.tick(0, 1_000, version=version, name=name)
    return queue.tick(1_000, 0, version=version, name=name)


@pytest.mark.parametrize("version", [None, 1])
def test_setting_an_unchanged_schedule_has_no_effect(version):
    queue = Schedules()
    headers = (("a", "1"), ("b", "2"))
    queue.plan(skips_overlap=True, headers=headers)
    queue.tick(0, 1_000)
    assert queue.plan(version=version, skips_overlap=True, headers=headers) == r.ScheduleSet(1)
    assert queue.tick(1_000, 2_000) == 1  # proposed before the schedule was set again
    queue.plan(version=version, skips_overlap=True, headers=headers[::-1])
    assert (queue.tick(2_000, 3_000), queue.daily.skipped) == (0, 1)
    queue.change(operations.PauseSchedule("daily", True))
    before = astuple(queue.daily)
    queue.plan(version=version, skips_overlap=True, headers=headers)
    assert astuple(queue.daily) == before


def test_an_unchanged_schedule_must_still_have_the_expected_version():
    queue = Schedules()
    queue.plan()
    assert queue.plan(version=0) == queue.plan(version=2) == r.ScheduleRefused("conflict", 1)


def test_a_changed_schedule_keeps_its_state():
    queue = Schedules()
    queue.plan()
    queue.tick(0, 1_000)
    queue.tick(1_000, 2_000)
    assert queue.plan(skips_overlap=True) == r.ScheduleSet(2)
    assert queue.tick(2_000, 3_000, version=2) == 0
    assert astuple(queue.daily)[3:] == (False, 3_000, 2_000, 1, 1, 1)
    queue.change(operations.SetSchedule("daily", operations.Plan("mail", JOB, every_ms=5)))
    assert astuple(queue.daily)[3:] == (False, 0, 2_000, 1, 1, 1)
    queue.change(operations.PauseSchedule("daily", True))
    queue.plan()
    assert queue.daily.is_paused


def test_a_one_time_schedule_runs_again_only_if_it_has_changed():
    queue = Schedules()
    assert run_once(queue) == 1
    queue.restarted()
    assert set_once(queue) == r.ScheduleSet(1)
    assert not queue.machine.schedules.by_name
    assert [run_once(queue, tube="other"), run_once(queue, tube="other")] == [1, 0]


def test_completed_schedules_of_one_user_do_not_displace_those_of_another():
    queue = Schedules()
    table = queue.machine.schedules
    run_once(queue, "first")
    for number in range(MAX_SCHEDULES + 5):
        schedule = Schedule(f"s{number}", 1, operations.Plan("mail", JOB, at_ms=1))
        table.complete(schedule, "ann", MAX_SCHEDULES)
    names = [name for name, _ in table.completed]
    assert names == ["first", *(f"s{n}" for n in range(6, MAX_SCHEDULES + 5))]
    assert run_once(queue, "first") == 0


def test_users_keep_their_own_completed_schedules_of_the_same_name():
    queue = Schedules()
    table = queue.machine.schedules
    theirs = operations.Plan("other", JOB, at_ms=1)
    table.complete(Schedule("daily", 7, theirs), "ann", MAX_SCHEDULES)
    assert [run_once(queue), run_once(queue)] == [1, 0]
    queue.change(operations.SetSchedule("daily", None))
    queue.plan()
    queue.restarted()
    assert queue.machine.schedules.find_unchanged("daily", theirs, None, "ann") == 7
    assert queue.machine.schedules.find_unchanged("daily", theirs, None, "") == 0


def test_a_completed_schedule_runs_again_after_it_is_removed():
    queue = Schedules()
    run_once(queue)
    queue.change(operations.SetSchedule("daily", None))
    assert run_once(queue) == 1


def test_a_user_can_remove_their_completed_schedule():
    queue = Secured()
    plan = operations.Plan("mail", JOB, at_ms=1_000)
    queue.do(c.ChangeSchedule(ROOT, operations.SetSchedule("once", plan)))
    queue.entry(c.Tick("once", 1, 0, 1_000, False))
    queue.entry(c.Tick("once", 1, 1_000, 0, True))
    queue.as_user(2, queue.user("ann"))
    removal = operations.SetSchedule("once", None)
    assert queue.do(c.ChangeSchedule(2, removal)) == [(2, r.NotFound())]
    assert queue.do(c.ChangeSchedule(ROOT, removal)) == [(ROOT, r.ScheduleSet(2))]
    assert not queue.machine.schedules.completed


def test_a_schedule_forgets_its_job_in_another_tube():
    queue = Schedules()
    queue.plan(skips_overlap=True)
    queue.tick(0, 1_000)
    queue.tick(1_000, 2_000)
    queue.change(operations.SetSchedule("daily", replace(queue.daily.plan, tube="other"), 1))
    assert [queue.tick(2_000, 3_000, version=2), queue.tick(3_000, 4_000, version=2)] == [1, 0]


@pytest.mark.parametrize("level", [12, 13])
def test_the_name_of_a_schedule_is_not_taken_by_another_tube(level):
    queue = Schedules()
    queue.machine.level = level
    queue.plan()
    reply = queue.change(operations.SetSchedule("daily", replace(queue.daily.plan, tube="other")))
    expected = {12: (r.ScheduleSet(2), "other"), 13: (r.ScheduleRefused("conflict", 1), "mail")}
    assert (reply, queue.daily.plan.tube) == expected[level]


def test_a_manual_run_does_not_hide_the_unfinished_job():
    queue = Schedules()
    queue.plan(skips_overlap=True)
    queue.tick(0, 1_000)
    queue.tick(1_000, 2_000)
    assert queue.change(operations.RunSchedule("daily")) == r.InsertedMany(2, 1, False)
    queue.request(operations.Delete([(2, 0)]))
    assert queue.tick(2_000, 3_000) == 0
    queue.request(operations.Delete([(1, 0)]))
    queue.change(operations.RunSchedule("daily"))
    assert (queue.tick(3_000, 4_000), queue.daily.last_job) == (0, 3)


@pytest.mark.parametrize(
    ("restriction", "remedy"),
    [
        (c.DiskSpace(True), c.DiskSpace(False)),
        (c.MemoryLimit(1_000, 1), c.MemoryLimit(10_000_000, 1)),
        (
            c.Batch(1, 1, 4, [c.SetPolicies(1, [PolicyChange("mail", Policy(max_jobs=1))])]),
            c.Batch(1, 1, 5, [c.SetPolicies(1, [PolicyChange("mail", None)])]),
        ),
    ],
    ids=["disk", "memory", "tube"],
)
def test_a_one_time_schedule_waits_for_room(restriction, remedy):
    queue = Schedules()
    queue.do(*(c.Put(1, 0, 0, 60_000, bytes(400), "mail") for _ in range(30)))
    set_once(queue)
    queue.tick(0, 1_000)
    queue.entry(restriction)
    assert [queue.tick(1_000, 0), queue.tick(1_000, 0)] == [0, 0]
    queue.restarted()
    queue.entry(remedy)
    assert [queue.tick(1_000, 0), queue.tick(1_000, 0)] == [1, 0]


@pytest.mark.parametrize("body_bytes", [5, 20_000])
def test_one_time_schedules_run_although_they_have_filled_the_memory(body_bytes):
    queue = Schedules()
    queue.entry(c.MemoryLimit(200_000, 1))
    job, versions = replace(JOB, body=bytes(body_bytes)), {}
    while type(reply := set_once(queue, name := f"s{len(versions)}", job=job)) is r.ScheduleSet:
        versions[name] = reply.version
    assert queue.machine.is_memory_low
    for name, version in versions.items():
        queue.tick(0, 1_000, version=version, name=name)
        assert queue.tick(1_000, 0, version=version, name=name) == 1
    assert not queue.machine.is_memory_low


def test_a_one_time_schedule_waits_for_the_quota_of_its_owner():
    queue = Secured()
    queue.change(SetQuota("root", Quota(bytes_per_s=1)))
    plan = operations.Plan("mail", JOB, at_ms=1_000)
    queue.do(c.ChangeSchedule(ROOT, operations.SetSchedule("once", plan)))  # uses up the quota
    queue.entry(c.Tick("once", 1, 0, 1_000, False))
    for later_ms, jobs in [(0, 0), (10_000, 1)]:
        queue.entry(c.Tick("once", 1, 1_000, 0, True), later_ms)
        assert len(queue.machine.jobs) == jobs


def test_a_one_time_schedule_with_an_oversized_job_is_paused():
    queue = Schedules()
    set_once(queue)
    queue.tick(0, 1_000)
    queue.entry(replace(queue.machine.settings, max_job_size=1))
    assert queue.tick(1_000, 0) == 0
    assert queue.daily.is_paused


def test_schedules_start_over_and_vanish_before_the_update_level():
    queue = Schedules(mail=Policy(max_jobs=2))
    queue.machine.level = SCHEDULE_UPDATE_LEVEL - 1
    queue.plan(skips_overlap=True)
    queue.tick(0, 1_000)
    queue.tick(1_000, 2_000)
    queue.change(operations.RunSchedule("daily"))
    assert queue.daily.last_job == 2
    assert queue.plan(skips_overlap=True) == r.ScheduleSet(2)
    assert astuple(queue.daily)[3:] == (False, 0, 0, 0, 0, 0)
    assert run_once(queue) == 0
    assert not queue.machine.schedules.by_name
    assert set_once(queue) == r.ScheduleSet(4)
