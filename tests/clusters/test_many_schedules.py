"""Three real nodes with the maximum number of schedules."""

import asyncio
import http.client
import json
import time
from datetime import UTC, datetime, timedelta
from pathlib import Path

import pytest

from raftd.client import AsyncClient, Client
from raftd.common.limits import MAX_SCHEDULES
from raftd.protocol.connection.admin import AdminConnection
from raftd.protocol.wire.client import StatusRequest
from raftd.testing.local_cluster import wait_for
from tests.clusters.harness import ProcessCluster
from tests.clusters.speed import slowness
from tests.clusters.web.harness import get, get_metrics
from tests.packages.client.harness import url
from tests.support import forks

pytestmark = pytest.mark.load

#: The period includes several samples for the history and for the attention list.
IDLE_S = 15
MAX_IDLE_CPU_SHARE = 0.03
MAX_WORK_MS = 100


def read_statuses(cluster):
    statuses = []
    for node in cluster.nodes:
        with AdminConnection(cluster.address(node, "client"), 20) as connection:
            statuses.append(connection.send_request(StatusRequest(1)).reply)
    return statuses


def read_equal_statuses(cluster):
    """Return None until the followers have received the last entry."""
    statuses = read_statuses(cluster)
    return statuses if len({status.last_index for status in statuses}) == 1 else None


def read_cpu_s(status):
    return int(Path(f"/proc/{status.pid}/schedstat").read_text().split()[0]) / 1e9


def set_schedules(cluster, queue, due):
    """Set all schedules to the second `due` of each day, and wait for the leader to plan them."""
    schedule = {"tube": "reports", "cron": f"{due.second} {due.minute} {due.hour} * * *"}

    async def set_all():
        async with AsyncClient(url(cluster), timeout=60) as writer:
            for start in range(0, MAX_SCHEDULES, 500):
                names = (f"customer-{number}" for number in range(start, start + 500))
                await asyncio.gather(*(writer.set_schedule(name, schedule) for name in names))

    asyncio.run(set_all())
    wait_for(lambda: all(found.next for found in queue.schedules()), 60)


def read_dashboard(cluster, node):
    connection = http.client.HTTPConnection(*cluster.address(node, "http"), timeout=20)
    connection.request("GET", "/summary")
    with connection.getresponse() as events:
        assert next(line for line in events if line.startswith(b"data:"))
    connection.close()


def test_cluster_stays_idle_and_no_listing_stalls_a_node(tmp_path):
    # The client stays connected, because an entry would follow the reply to its last request.
    with ProcessCluster(tmp_path, 3) as cluster, Client(url(cluster), timeout=20) as queue:
        leader = cluster.wait_for_followers()
        set_schedules(cluster, queue, datetime.now(UTC) + timedelta(hours=12))
        before = wait_for(lambda: read_equal_statuses(cluster))
        before_s = [read_cpu_s(status) for status in before]
        time.sleep(IDLE_S)
        shares = [
            (read_cpu_s(s) - cpu_s) / IDLE_S for s, cpu_s in zip(before, before_s, strict=True)
        ]
        idle = read_statuses(cluster)
        assert [status.last_index for status in idle] == [status.last_index for status in before]
        assert max(shares) < MAX_IDLE_CPU_SHARE * slowness()

        def run(*arguments):
            result = forks.run("raftd", *arguments, "--url", url(cluster, leader))
            assert result.returncode == 0, result
            return result.stdout

        assert run("schedule", "list").count("customer-") == MAX_SCHEDULES
        assert "customer-" not in run("attention")
        run("backup", tmp_path / "backup")
        assert json.loads(get(cluster, leader, "/v1/schedules?limit=1000")[2])["more"]
        get_metrics(cluster, leader)
        read_dashboard(cluster, leader)
        after = read_statuses(cluster)
        assert max(status.longest_work_ms for status in after) < MAX_WORK_MS * slowness()
        assert [status.term for status in after] == [status.term for status in before]


def test_schedules_that_are_due_together_all_put_their_jobs(tmp_path):
    with ProcessCluster(tmp_path, 3) as cluster, Client(url(cluster), timeout=20) as queue:
        due = datetime.now(UTC) + timedelta(seconds=45)
        set_schedules(cluster, queue, due)
        assert datetime.now(UTC) < due
        wait_for(lambda: (stats := queue.stats("reports")) and stats.ready == MAX_SCHEDULES, 120)
        assert max(s.longest_work_ms for s in read_statuses(cluster)) < MAX_WORK_MS * slowness()
