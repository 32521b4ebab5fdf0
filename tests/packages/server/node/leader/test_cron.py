"""Occurrences of schedules, including both daylight saving transitions."""

from datetime import UTC, datetime
from zoneinfo import ZoneInfo

import pytest

from raftd.protocol.schema.levels import required_level
from raftd.protocol.schema.operations import NewJob, Plan
from raftd.server.node.leader.cron import after_jump, find_time_problem, first, next_occurrence

JOB = NewJob(1, 0, 1_000, b"")
BERLIN = ZoneInfo("Europe/Berlin")


def ms(*moment: int, zone: ZoneInfo = BERLIN) -> int:
    return int(datetime(*moment, tzinfo=zone).timestamp() * 1000)


def times(plan: Plan, after_ms: int, count: int) -> list[str]:
    found = []
    for _ in range(count):
        after_ms = next_occurrence(plan, after_ms, after_ms)
        found.append(datetime.fromtimestamp(after_ms / 1000, BERLIN).isoformat())
    return found


def test_cron_expression_in_time_zone():
    plan = Plan("t", JOB, cron="30 6 * * 1-5", zone="Europe/Berlin")
    assert first(plan, ms(2026, 11, 27, 6, 29)) == ms(2026, 11, 27, 6, 30)
    assert first(plan, ms(2026, 11, 27, 6, 30)) == ms(2026, 11, 30, 6, 30)  # a Monday


def test_occurrence_skipped_by_daylight_saving_time_is_due_immediately():
    plan = Plan("t", JOB, cron="30 2 * * *", zone="Europe/Berlin")
    assert times(plan, ms(2026, 3, 28, 12), 2) == [
        "2026-03-29T03:00:00+02:00",
        "2026-03-30T02:30:00+02:00",
    ]


def test_repeated_hour_counts_once_and_interval_continues():
    daily = Plan("t", JOB, cron="30 2 * * *", zone="Europe/Berlin")
    assert times(daily, ms(2026, 10, 24, 12), 2) == [
        "2026-10-25T02:30:00+02:00",
        "2026-10-26T02:30:00+01:00",
    ]
    often = Plan("t", JOB, cron="*/30 * * * *", zone="Europe/Berlin")
    assert times(often, ms(2026, 10, 25, 1, 30), 5) == [
        "2026-10-25T02:00:00+02:00",
        "2026-10-25T02:30:00+02:00",
        "2026-10-25T02:00:00+01:00",
        "2026-10-25T02:30:00+01:00",
        "2026-10-25T03:00:00+01:00",
    ]


@pytest.mark.parametrize("hours", ["*/2", "0,2,4,6,8,10,12,14,16,18,20,22"])
def test_two_hourly_cron_expression_follows_local_time(hours):
    plan = Plan("t", JOB, cron=f"0 {hours} * * *", zone="Europe/Berlin")
    assert times(plan, ms(2026, 3, 29, 0), 2) == [
        "2026-03-29T03:00:00+02:00",
        "2026-03-29T04:00:00+02:00",
    ]
    assert times(plan, ms(2026, 10, 25, 0), 2) == [
        "2026-10-25T02:00:00+02:00",
        "2026-10-25T04:00:00+01:00",
    ]


@pytest.mark.parametrize("hours", ["*", "*/1", "0-23"])
def test_hourly_times_are_regular_when_clocks_change(hours):
    plan = Plan("t", JOB, cron=f"15 {hours} * * *", zone="Europe/Berlin")
    for start_ms in (ms(2026, 3, 29, 0), ms(2026, 10, 25, 0)):
        due_ms = start_ms + 15 * 60_000
        for _ in range(5):
            assert first(plan, due_ms) == due_ms + 3_600_000
            due_ms += 3_600_000


def test_skipped_times_are_due_once_and_a_repeated_hour_has_no_times():
    plan = Plan("t", JOB, cron="*/20 2,3 * * *", zone="Europe/Berlin")
    assert times(plan, ms(2026, 3, 29, 0), 2) == [
        "2026-03-29T03:00:00+02:00",
        "2026-03-29T03:20:00+02:00",
    ]
    second_2_10_ms = ms(2026, 10, 25, 2, 10) + 3_600_000
    assert times(plan, second_2_10_ms, 1) == ["2026-10-25T03:00:00+01:00"]


@pytest.mark.parametrize(
    ("cron", "expected"),
    [
        ("@hourly", (2026, 11, 25, 7)),
        ("@daily", (2026, 11, 26)),
        ("@midnight", (2026, 11, 26)),
        ("@weekly", (2026, 11, 29)),
        ("@monthly", (2026, 12, 1)),
        ("@yearly", (2027, 1, 1)),
        ("@annually", (2027, 1, 1)),
        ("*/10 * * * * *", (2026, 11, 25, 6, 29, 10)),
        ("15 30 6 * * 4", (2026, 11, 26, 6, 30, 15)),
    ],
)
def test_names_and_seconds(cron, expected):
    plan = Plan("t", JOB, cron=cron, zone="Europe/Berlin")
    assert find_time_problem(plan) == ""
    assert first(plan, ms(2026, 11, 25, 6, 29)) == ms(*expected)
    assert (required_level(plan), required_level(Plan("t", JOB, cron="0 0 * * *"))) == (12, 0)


def test_seconds_follow_the_rules_for_daylight_saving_time():
    daily = Plan("t", JOB, cron="15 30 2 * * *", zone="Europe/Berlin")
    assert times(daily, ms(2026, 3, 28, 12), 2) == [
        "2026-03-29T03:00:00+02:00",
        "2026-03-30T02:30:15+02:00",
    ]
    assert times(daily, ms(2026, 10, 25, 2, 30, 15), 1) == ["2026-10-26T02:30:15+01:00"]
    hourly = Plan("t", JOB, cron="15 30 * * * *", zone="Europe/Berlin")
    assert times(hourly, ms(2026, 10, 25, 2, 30, 15), 1) == ["2026-10-25T02:30:15+01:00"]


def test_interval_is_regular():
    plan = Plan("t", JOB, every_ms=1_000)
    assert first(plan, 500) == 1_500
    assert next_occurrence(plan, 1_500, 1_500) == 2_500
    assert next_occurrence(plan, 1_500, 7_600) == 8_500
    assert next_occurrence(plan, 1_500, 8_500) == 9_500


def test_fixed_time_in_past_is_due_once():
    plan = Plan("t", JOB, at_ms=1_000)
    assert first(plan, 5_000) == 1_000
    assert next_occurrence(plan, 1_000, 5_000) == 0


@pytest.mark.parametrize(
    ("plan", "wrong"),
    [
        (Plan("t", JOB), "exactly one is required"),
        (Plan("t", JOB, cron="* * * * *", every_ms=5), "exactly one is required"),
        (Plan("t", JOB, cron="61 * * * *"), "cron: bad minute"),
        (Plan("t", JOB, cron="* * *"), "has 3 fields"),
        (Plan("t", JOB, cron="* * * * * * *"), "has 7 fields"),
        (Plan("t", JOB, cron="60 * * * * *"), "cron: bad second"),
        (Plan("t", JOB, cron="@reboot"), "must be one of @hourly, @daily"),
        (Plan("t", JOB, cron="* * * * *", zone="localtime"), "unknown time zone"),
        (Plan("t", JOB, cron="0 0 30 2 *"), "cron"),
        (
            Plan("t", JOB, cron="* * * * *", zone="Europe/Atlantis"),
            "unknown time zone 'Europe/Atlantis'",
        ),
        (Plan("t", JOB, cron="* * * * *", zone="../../etc/passwd"), "unknown time zone"),
        (Plan("t", JOB, cron="* * * * *", zone="Europe"), "unknown time zone"),
        (Plan("t", JOB, at_ms=1 << 60), "before the year 10000"),
    ],
)
def test_invalid_plans(plan, wrong):
    assert wrong in find_time_problem(plan)


def test_valid_plans():
    for plan in (
        Plan("t", JOB, cron="0 0 29 2 *"),
        Plan("t", JOB, every_ms=100),
        Plan("t", JOB, at_ms=ms(2026, 1, 1, zone=UTC)),
    ):
        assert find_time_problem(plan) == ""


def test_clock_jump_does_not_repeat_or_lose_occurrences():
    daily = Plan("t", JOB, cron="30 6 * * *", zone="Europe/Berlin")
    yesterday, today, tomorrow = (ms(2026, 11, day, 6, 30) for day in (24, 25, 26))
    now_ms = ms(2026, 11, 25, 5, 30)
    assert after_jump(daily, tomorrow, yesterday, now_ms) == today
    assert after_jump(daily, tomorrow, today, now_ms) == tomorrow
    every_minute = Plan("t", JOB, cron="* * * * *")
    # The clock was an hour ahead, so some occurrences were put too early.
    for last_ms in (yesterday, ms(2026, 11, 25, 6, 29)):
        next_ms = after_jump(every_minute, today, last_ms, now_ms)
        assert next_ms == ms(2026, 11, 25, 5, 31)
    assert after_jump(Plan("t", JOB, at_ms=today), today, 0, now_ms) == today


def test_clock_jump_does_not_change_interval():
    plan = Plan("t", JOB, every_ms=1_000)
    assert after_jump(plan, 60_250, 0, 7_000) == 7_250
    assert after_jump(plan, 60_250, 0, 7_250) == 8_250
    assert after_jump(plan, 60_250, 7_250, 7_000) == 8_250
