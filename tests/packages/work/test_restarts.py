"""A short run of `restarts.py`."""

import pytest

from tests.packages.client.harness import url
from tests.packages.work.restarts import restart_workers


@pytest.mark.load
@pytest.mark.parametrize("pool", ["threads", "asyncio", "exec", "processes", "django"])
def test_graceful_restarts_run_each_job_once(pool, cluster, tmp_path):
    if pool == "django":
        pytest.importorskip("django", reason="requires pip install '.[django]'")
    figures = restart_workers(pool, 2, tmp_path, url(cluster))
    assert (figures.repeated, figures.lost, figures.failed_exits) == (0, 0, 0)
