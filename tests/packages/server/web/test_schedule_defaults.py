"""Scheduled jobs take the priority and the time to run that their schedule omits from the tube."""

import msgspec
import pytest

from raftd.client.calls import schedules as schedule_calls
from raftd.protocol.schema import commands as c
from raftd.protocol.schema.levels import FEATURE_LEVEL, downgrade, required_level
from raftd.protocol.schema.policy import Policy
from raftd.protocol.wire.schedule_document import (
    ScheduleDocument,
    parse_document,
    to_document,
    to_plan,
)
from raftd.server.jobs.snapshot.read import load
from raftd.server.jobs.snapshot.write import dump
from tests.packages.server.jobs.harness import Schedules
from tests.packages.server.web.harness import create_listener
from tests.support.levels import POLICIES_LEVEL

POLICY = Policy(default_ttr_ms=90_000, default_pri=0)
SCHEDULE = {"tube": "mail", "every_s": 1}

cases = pytest.mark.parametrize(
    ("fields", "expected"),
    [
        ({}, (0, 90_000)),
        ({"priority": 65_536}, (65_536, 90_000)),
        ({"ttr_s": 60}, (0, 60_000)),
        ({"priority": 7, "ttr_s": 2}, (7, 2_000)),
    ],
)


def set_schedule(fields: dict) -> c.ChangeSchedule:
    """Return the command that the Python clients and `raftd schedule add` send."""
    return c.ChangeSchedule(
        1, schedule_calls.set_schedule("daily", SCHEDULE | fields, None).operation
    )


def run_occurrence(queue: Schedules) -> tuple[int, int]:
    """Apply the next occurrence, and return the priority and the time to run of its job."""
    queue.tick(0, 1_000)
    assert queue.tick(queue.daily.next_ms, queue.daily.next_ms + 1_000) == 1
    job = queue.machine.jobs[queue.daily.last_job]
    return job.pri, job.ttr_ms


@cases
def test_schedule_of_a_client(fields, expected):
    queue = Schedules(mail=POLICY)
    queue.do(set_schedule(fields))
    queue.machine = load(dump(queue.machine), FEATURE_LEVEL)
    assert run_occurrence(queue) == expected


@cases
def test_schedule_of_the_http_api(fields, expected):
    cluster, listener = create_listener()
    listener.request("PUT", "/v1/tubes/mail/policy", {"default_ttr_s": 90, "default_priority": 0})
    _, shown = listener.request("PUT", "/v1/schedules/daily", SCHEDULE | fields)
    assert (shown["schedule"]["priority"], shown["schedule"]["ttr_s"] * 1_000) == expected
    assert listener.request("POST", "/v1/schedules/daily/run") == (201, {"ids": [1]})
    job = cluster[1].machine.jobs[1]
    assert (job.pri, job.ttr_ms) == expected


@cases
def test_a_document_and_a_mapping_give_the_same_plan(fields, expected):
    assert to_plan(ScheduleDocument(**SCHEDULE, **fields)) == set_schedule(fields).what.plan


def test_each_occurrence_uses_the_current_policy():
    queue = Schedules()
    queue.do(set_schedule({}))
    assert run_occurrence(queue) == (65_536, 60_000)
    queue.set(mail=POLICY)
    assert run_occurrence(queue) == (0, 90_000)
    queue.set(mail=Policy(max_attempts=1))
    assert run_occurrence(queue) == (65_536, 60_000)


def test_a_schedule_set_before_level_8_keeps_its_values():
    command = set_schedule({})
    assert required_level(command) == POLICIES_LEVEL
    older = downgrade(command, 7)
    assert len(older[2][2]) == 8  # the number of fields of a plan at level 7
    queue = Schedules(mail=POLICY)
    queue.do(msgspec.convert(older, c.ChangeSchedule))
    assert run_occurrence(queue) == (65_536, 60_000)


def test_one_time_schedule_that_has_run_can_be_set_again():
    cluster, listener = create_listener()
    schedule, replies = {"tube": "mail", "at": "2001-01-01T00:00:00Z"}, []
    for _ in range(2):
        status, shown = listener.request("PUT", "/v1/schedules/launch", schedule)
        replies.append((status, shown["version"]))
        cluster.run(2_000)
    assert replies == [(200, 1)] * 2
    assert len(cluster[1].machine.jobs) == 1


@pytest.mark.parametrize(
    ("fields", "catch_up"),
    [
        ({"cron": "@daily"}, "one"),
        ({"every_s": 5}, "one"),
        ({"every_s": 5, "catch_up": "none"}, "none"),
        ({"at": "2027-01-01T00:00:00Z"}, "none"),  # with another plan, it would run again
    ],
)
def test_recurring_schedule_catches_up_by_default(fields, catch_up):
    plan = to_plan(parse_document({"tube": "mail", **fields}))
    assert to_document(plan).catch_up == catch_up
    assert to_plan(to_document(plan)).puts_missed == plan.puts_missed
