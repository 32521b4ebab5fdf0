"""The page of a done job says why its result is missing."""

from concurrent.futures import ThreadPoolExecutor

import pytest

from raftd.client import Client
from raftd.tasks import App
from raftd.testing import run_tasks
from raftd.testing.local_cluster import LocalCluster
from tests.clusters.dashboard.conftest import get_origin
from tests.packages.client.harness import url
from tests.protocols.missing_results import CAUSES, MEMORY_BYTES, declare, lose_result

pytestmark = [pytest.mark.browser, pytest.mark.slow]


def test_page_of_a_job_has_each_cause(tmp_path, open_page):
    cases = [*((cause, False) for cause in CAUSES), ("too large", True), ("not be converted", True)]
    with LocalCluster(tmp_path, 1, max_memory_bytes=MEMORY_BYTES) as cluster:
        cluster.leader()
        with Client.shared(url(cluster)) as queue:
            for number, (cause, is_recorded) in enumerate(cases):
                app = App(f"shop{number}", url=url(cluster), history=is_recorded)
                id = declare(app, cause).put_sync().id
                with ThreadPoolExecutor() as pool:  # Playwright runs an event loop in this thread
                    pool.submit(run_tasks, app.url, app).result()
                lose_result(queue, id, cause)
                page = open_page(get_origin(cluster, 1), f"#/job/{id}", allow_errors=True)
                page.get_by_text("The job is done, but").filter(has_text=cause).wait_for()
                assert ("Run again" in page.inner_text("main")) == is_recorded
