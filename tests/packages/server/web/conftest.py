"""Fixtures for the tests of the dashboard's stream."""

from math import inf

import pytest


@pytest.fixture
def ignore_real_time(monkeypatch):
    """Keep a busy machine from delaying summaries: their cost is measured in real CPU time."""
    monkeypatch.setattr("raftd.server.web.dashboard.summary.MAX_PAGE_CPU_SHARE", inf)
