"""The decisions of a running task: how long its requests wait, and the verdict on its job."""

from math import inf

import pytest

from raftd.client import OverQuota, TooLarge, TubeFull, Unreachable
from raftd.client.calls.attempts import RequestWait, TaskAttempt, Verdict

pytestmark = pytest.mark.slow

FULL, QUOTA, OUTAGE, LARGE = TubeFull("x"), OverQuota("x"), Unreachable("x"), TooLarge("x")
REJECTION = Verdict("bury", "unknown task")


@pytest.mark.parametrize(
    ("error", "state", "waited_s"),
    [
        (LARGE, {}, 0),
        (FULL, {}, 10),
        (QUOTA, {}, 10),
        (FULL, {"limit_s": 6}, 3),
        (FULL, {"has_stored_result": True}, 10),
        (QUOTA, {"has_stored_result": True}, inf),
        (QUOTA, {"can_postpone": False}, inf),
        (FULL, {"can_repeat": False, "limit_s": 6}, inf),
        (OUTAGE, {"limit_s": 6}, inf),
    ],
)
def test_duration_of_a_wait(error, state, waited_s):
    wait, now_s = RequestWait(TaskAttempt(**state)), 0
    while now_s < 60 and (delay_s := wait.find_delay_s(error, now_s)) is not None:
        now_s += delay_s
    assert (now_s if now_s < 60 else inf) == pytest.approx(waited_s)


@pytest.mark.parametrize(
    ("state", "ending", "action"),
    [
        ({}, {}, None),
        ({}, {"rejection": REJECTION}, "bury"),
        ({}, {"crash": OSError()}, "fail"),
        ({"retry_id": 7}, {"crash": OSError()}, None),
        ({"error": FULL}, {}, "postpone"),
        ({"error": FULL, "can_postpone": False}, {}, "fail"),
        ({"error": OUTAGE}, {}, "fail"),
        ({"error": LARGE}, {}, "bury"),
        ({"error": FULL, "retry_id": 7}, {}, "bury"),
        ({"error": FULL}, {"rejection": REJECTION}, "bury"),
    ],
)
def test_verdict(state, ending, action):
    verdict = TaskAttempt(**state).judge(**ending)
    assert (verdict and verdict.action) == action
