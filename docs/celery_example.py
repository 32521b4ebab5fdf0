"""Run Celery tasks on three local nodes, and kill the leader while they are running."""

import os
import subprocess
import sys
import time
from pathlib import Path
from tempfile import TemporaryDirectory

from celery import Celery

import raftd.celery
from raftd.client import Client
from raftd.testing.local_cluster import LocalCluster

app = Celery("example")
raftd.celery.configure(app)


@app.task(name="square")
def square(number: int) -> int:
    time.sleep(0.1)
    return number * number


def run_tasks(cluster: LocalCluster) -> None:
    results = [square.delay(number) for number in range(10)]
    for number, result in enumerate(results):
        print(f"square({number}) = {result.get(timeout=60)}")
        if number == 3:
            leader = cluster.leader()
            cluster.kill(leader)
            print(f"killed the leader, node {leader}")
    print(f"all {len(results)} tasks are done")


def main() -> None:
    with TemporaryDirectory() as directory, LocalCluster(Path(directory), 3) as cluster:
        print(f"started three nodes; node {cluster.leader()} is the leader")
        addresses = [cluster.address(node, "client") for node in cluster.nodes]
        url = "raftd://" + ",".join(f"{host}:{port}" for host, port in addresses)
        os.environ["RAFTD_URL"] = url  # for this process and the worker
        command = "-m celery --quiet --app celery_example worker --pool solo --without-mingle"
        worker = subprocess.Popen([sys.executable, *command.split()], cwd=Path(__file__).parent)
        try:
            with Client.shared(url):  # closes Celery's client before the nodes stop
                run_tasks(cluster)
        finally:
            worker.kill()
            worker.wait()


if __name__ == "__main__":
    main()
