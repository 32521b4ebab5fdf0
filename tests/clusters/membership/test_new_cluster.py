"""A new cluster whose last member has never been started."""

import pytest

from raftd.client import Client
from raftd.tasks import App, Signal, step_sync
from raftd.testing import run_tasks
from tests.clusters.harness import ProcessCluster
from tests.packages.client.harness import url

pytestmark = [pytest.mark.slow, pytest.mark.extended]


class IncompleteCluster(ProcessCluster):
    def start(self, node):
        if node != 3:
            super().start(node)


def test_two_of_three_nodes_serve_the_client_and_a_workflow(tmp_path):
    with IncompleteCluster(tmp_path, 3) as cluster, Client(url(cluster)) as queue:
        id = queue.put("mail", "hello")
        assert queue.reserve("mail").id == id
        app, approval = App("shop", url=url(cluster)), Signal("approval", str)

        @app.task
        def order() -> str:
            return step_sync("charge", lambda: "paid, ") + approval.wait_sync()

        job = order.put_sync()
        run_tasks(app.url, app)
        approval.send_sync(job, "approved")
        run_tasks(app.url, app)
        assert job.result_sync(10) == "paid, approved"
        assert list(cluster.running) == [1, 2]
