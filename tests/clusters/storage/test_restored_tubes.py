"""A restored cluster keeps its expiring tubes, and running producers declare their routes again."""

import shutil

import pytest

from raftd.client import Client, Unreachable
from tests.clusters.skewed_cluster import SkewedCluster
from tests.packages.server.backups.harness import invoke

kombu = pytest.importorskip("kombu", reason="requires kombu: pip install '.[celery]'")

#: Less than the time by which the clock of a skewed node is ahead.
PERIOD_S = 60


@pytest.mark.load
@pytest.mark.parametrize("command", ["restore", "recover"])
def test_no_job_is_lost_after_a_restore(tmp_path, command):
    backup, data = tmp_path / "backup", tmp_path / "data/1"
    queue = kombu.Queue("orders", kombu.Exchange("shop", "topic"), "order.#")

    def run(*arguments):
        result = invoke(*arguments, "--config", cluster.config)
        assert result.exit_code == 0, result.output

    with SkewedCluster(tmp_path, 1) as cluster:
        cluster.leader()
        url = "raftd://{}:{}".format(*cluster.address(1, "client"))
        with Client(url) as client:
            client.set_policy("busy", {"expires_s": PERIOD_S})
            client.put_many("busy", ["job"] * 20)
            parent = client.open_parent("parents", "sum", timeout=PERIOD_S)
            run("backup", backup)
            shutil.copytree(data, tmp_path / "survivor")
        with kombu.Connection(url) as connection, connection.Consumer([kombu.Queue("idle")]):
            producer = connection.Producer(exchange=queue.exchange)
            producer.publish("old", routing_key="order.new", declare=[queue])
            session = connection.transport.raftd.session
            cluster.running.pop(1).stop()
            shutil.rmtree(data)
            if command == "restore":
                run("restore", backup)
            else:
                (tmp_path / "survivor").rename(data)
                run("recover", "--new-cluster")
            cluster.skewed_node = 1  # the outage is longer than the periods
            cluster.start(1)
            cluster.leader()  # on a busy machine, a start takes longer than a publish waits
            producer.publish("new", routing_key="order.new", declare=[queue])
            assert connection.transport.raftd.session == session  # the number is issued again
            with pytest.raises(Unreachable, match="session"):
                connection.drain_events(timeout=5)
        with Client(url) as client:
            counts = {stats.tube: stats.ready for stats in client.tubes()}
            assert (counts.get("busy"), counts.get("orders")) == (20, 1)
            client.close_parent(parent)
            assert client.reserve("parents", timeout=5).id == parent
