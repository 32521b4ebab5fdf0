"""The soak test distinguishes growth from a warm-up, from noise and from the cycle of snapshots."""

import os
import threading

import pytest

from tests.clusters.application.soak import measure_session
from tests.clusters.application.trends import Trends


@pytest.mark.parametrize(
    ("quantity", "value_at", "is_flat"),
    [
        ("memory", lambda minute: 50 + min(minute, 14), True),
        ("memory", lambda minute: 90 if minute % 10 == 0 else 50, True),
        ("memory", lambda minute: 50 + minute / 10, False),
        ("descriptors", lambda minute: 20 + minute // 10, False),
        ("disk", lambda minute: 10 + minute % 7, True),
        ("disk", lambda minute: 10 + minute % 7 + minute / 5, False),
        ("put", lambda minute: 5 + minute**2 / 100, False),
    ],
)
def test_growth_is_found(quantity, value_at, is_flat):
    trends = Trends(3_600)
    for minute in range(60):
        trends.add(quantity, "celery", 60 * minute, value_at(minute))
    assert (not list(trends.find_growth())) == is_flat


@pytest.mark.parametrize(("late", "is_flat"), [(60, True), (64, True), (65, False)])
def test_node_may_grow_only_a_little_beyond_the_largest(late, is_flat):
    trends = Trends(3_600)
    for minute in range(60):
        trends.add("memory", "node 1", 60 * minute, 60)
        trends.add("memory", "node 2", 60 * minute, 50 if minute < 40 else late)
        trends.add("memory", "celery", 60 * minute, 100)
    assert (not list(trends.find_growth())) == is_flat


def test_session_includes_this_process():
    found = measure_session(os.getsid(0))
    assert found["threads"] >= threading.active_count()
    assert found["memory"] > 10
    assert found["descriptors"] >= 3
