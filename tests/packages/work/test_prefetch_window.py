"""Test how many jobs a worker prefetches, and when it hands them back."""

import pytest

from raftd.client import PolicyDocument
from raftd.work.reserving.prefetch import MAX_PREFETCHED, MAX_WAIT_S, Window, allows_prefetching

pytestmark = pytest.mark.slow


def measure(window, now_s, jobs, duration_s, has_group=False):
    for _ in range(jobs):
        window.job_ended(duration_s, has_group)
    return window.measure(now_s)


@pytest.mark.parametrize(
    ("concurrency", "jobs", "duration_s", "expected"),
    [
        pytest.param(1, 0, 0, 0, id="idle"),
        pytest.param(1, 3, 0.0001, 0, id="few jobs"),
        pytest.param(1, 40, 0.0001, 10, id="limited by the throughput"),
        pytest.param(1, 60, 0.003, 6, id="limited by the duration"),
        pytest.param(4, 240, 0.003, 26, id="several threads"),
        pytest.param(100, 800, 0.025, 0, id="many long jobs"),
        pytest.param(1, 4_000, 0, MAX_PREFETCHED, id="empty jobs"),
        pytest.param(990, 4_000, 0.001, 10, id="limited by the protocol"),
    ],
)
def test_number_of_prefetched_jobs(concurrency, jobs, duration_s, expected):
    assert measure(Window(concurrency, 0), 0.2, jobs, duration_s) == expected


def test_only_recent_jobs_count():
    window = Window(1, 0)
    window.job_ended(10, has_group=False)
    assert measure(window, 0.2, 100, 0.001) == 0
    assert measure(window, 0.4, 100, 0.001) > 0
    assert window.measure(0.6) == 0


def test_job_with_a_group_pauses_prefetching():
    window = Window(1, 0)
    window.job_ended(0, has_group=True)
    assert measure(window, 1, 10_000, 0) == 0
    assert measure(window, 60, 10_000, 0) == 0
    assert measure(window, 62, 10_000, 0) > 0


def test_waiting_jobs_are_handed_back_only_after_prefetching():
    window = Window(2, 0)
    assert not window.must_hand_back(600, 0)
    assert window.resize(10, False, 0) == 12
    assert not window.must_hand_back(MAX_WAIT_S / 2, 0.1)
    assert window.resize(0, True, 0.1) == 2
    assert window.must_hand_back(MAX_WAIT_S, 0.1)
    window.close()
    assert not window.must_hand_back(600, 600)


@pytest.mark.parametrize("has_unused_credit", [False, True])
def test_idle_worker_gives_up_unused_credit(has_unused_credit):
    window = Window(1, 0)
    window.resize(10, False, 0)
    window.resize(0, has_unused_credit, 0.5)
    assert (window.is_open, window.must_hand_back(0, 0.5)) == (True, False)
    window.resize(0, has_unused_credit, 1)
    assert window.must_hand_back(0, 1) == window.is_open == has_unused_credit


@pytest.mark.parametrize(
    "field", ["rate", "concurrency", "group_concurrency", "ordered", "max_attempts"]
)
def test_policies_that_rule_out_prefetching(field):
    assert not allows_prefetching(PolicyDocument(**{field: 1}))
    assert allows_prefetching(PolicyDocument(max_attempts=2, time_limit_s=1, retain_s=1))
