"""A producer and two workers in pods, and the count of their jobs."""

import time
from collections import Counter
from contextlib import contextmanager
from itertools import pairwise
from pathlib import Path

import yaml

from tests.deployment.kubernetes.harness import MACHINES, find_yaml, wait_until
from tests.deployment.kubernetes.load import PAUSE, TUBE

#: No event touches this machine, because the logs of its pods are the record.
LOAD_MACHINE = MACHINES[-1]
MAX_PLANNED_PAUSE_S = 2
_WORK = ["raftd", "work", f"{TUBE}=load:work"]
_PODS = {"producer": ["python3", "load.py"], "worker-1": _WORK, "worker-2": _WORK}


class Ledger:
    """The pods are like the guide's worker, with the Secret `raftd-user-shop`."""

    def __init__(self, namespace):
        self._namespace = namespace
        files, deployment = yaml.safe_load_all(find_yaml("Run a Celery task"))
        files["metadata"]["name"] = "load"
        files["data"] = {"load.py": Path(__file__).with_name("load.py").read_text()}
        spec = deployment["spec"]["template"]["spec"]
        spec |= {"restartPolicy": "Never", "nodeName": LOAD_MACHINE}
        # Without a request, a node that starts on the same busy machine starves these pods.
        spec["containers"][0]["resources"] = {"requests": {"cpu": "300m"}}
        spec["volumes"][1]["configMap"]["name"] = "load"
        namespace.apply(files)
        for name, command in _PODS.items():
            spec["containers"][0]["command"] = command
            namespace.apply(
                {"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name}, "spec": spec}
            )
        namespace.run(f"kubectl wait pod {' '.join(_PODS)} --for condition=Ready --timeout 3m")
        self.wait_for_work()

    def read(self, kind, since_s=0):
        """Return the number and the time of each line of this kind: put, failed or ran."""
        recent = time.strftime("--since-time %FT%TZ", time.gmtime(since_s))
        pods = [name for name in _PODS if (name == "producer") != (kind == "ran")]
        text = self._namespace.run("\n".join(f"kubectl logs {pod} {recent}" for pod in pods))
        rows = (line.split() for line in text.splitlines() if line.startswith(f"{kind} "))
        return [(int(row[1]), float(row[2])) for row in rows if float(row[2]) >= since_s]

    def wait_for_work(self):
        now_s = time.time()
        wait_until(lambda: self.read("put", now_s) and self.read("ran", now_s), "a job has run")

    def find_pause(self, start_s, end_s):
        """Return the longest time without an acknowledged put or a job that ran, and its start."""
        pauses = []
        for kind in ("put", "ran"):
            times = [at_s for _, at_s in self.read(kind, start_s) if at_s < end_s]
            pauses += [(b - a, a) for a, b in pairwise(sorted([start_s, *times, end_s]))]
        return max(pauses)

    @contextmanager
    def measure(self, name, has_limit):
        """Print the pause of the queue during the block. With `has_limit`, no put may fail."""
        start_s = time.time()
        yield
        end_s = time.time()
        self.wait_for_work()
        (pause_s, at_s), failures = self.find_pause(start_s, end_s), self.read("failed", start_s)
        pause = f"pause {pause_s:.1f} s at {time.strftime('%T', time.gmtime(at_s))}"
        report = f"{name}: {end_s - start_s:.0f} s, {pause}, {len(failures)} failed puts"
        print(report, flush=True)
        assert not has_limit or (pause_s < MAX_PLANNED_PAUSE_S and not failures), report

    @contextmanager
    def stopped_producer(self):
        self._namespace.run(f"kubectl exec producer -- touch {PAUSE}")
        wait_until(lambda: not self.read("put", time.time() - 2), "the producer waits")
        yield
        self._namespace.run(f"kubectl exec producer -- rm {PAUSE}")

    def check(self):
        """Check that every acknowledged job has run, and that no pod has ended."""
        acknowledged = {number for number, _ in self.read("put")}

        def count_runs():
            runs = Counter(number for number, _ in self.read("ran"))
            return acknowledged <= runs.keys() and runs

        runs = wait_until(count_runs, "all acknowledged jobs have run", 60)
        for pod in self._namespace.get(f"pod {' '.join(_PODS)}")["items"]:
            assert pod["status"]["phase"] == "Running", pod["metadata"]["name"]
        repeated = sum(count > 1 for count in runs.values())
        print(f"{len(acknowledged):,} jobs were acknowledged; none is lost, {repeated} ran twice")
