"""The soak test: the shop runs at a steady rate, with a fault every minute.

A restart would hide a leak. Therefore, only one node is ever killed, and only *visitors*, which are
additional workers, are terminated or killed. All other processes live for the whole test.
"""

import shutil
import signal
import time
from contextlib import contextmanager, suppress
from itertools import cycle
from pathlib import Path
from statistics import median

from tests.clusters.application import conditions
from tests.clusters.application.deployment import WORKERS
from tests.clusters.application.records import record
from tests.clusters.application.trends import Trends

#: Idempotency keys are kept for an hour, so only the memory limit lets them reach a steady state.
SETTINGS = {"max_memory_bytes": 4 << 20, "snapshot_log_bytes": 4 << 20}
KILLED_NODE = 3
#: Seconds between two samples. A visitor stays for two of these steps.
STEP_S = 10
STEPS_PER_FAULT = 6
FAULT_S = 5


@contextmanager
def _suspended(shop, nodes):
    since_s = time.time()
    for node in nodes:
        shop.cluster.signal(node, signal.SIGSTOP)
    yield
    for node in nodes:
        shop.cluster.signal(node, signal.SIGCONT)
    record("suspended", "nodes", shop.directory, since_s=since_s)


#: The functions that return a fault as a context manager.
FAULTS = {
    "killed-node": lambda shop, random: conditions.killed(shop, [KILLED_NODE]),
    "suspended-leader": lambda shop, random: _suspended(shop, [shop.cluster.leader()]),
    "suspended-quorum": lambda shop, random: _suspended(shop, random.sample(shop.cluster.nodes, 2)),
    **{
        name: conditions.CONDITIONS[name]
        for name in (
            *("damaged-body", "deleted-parent", "low-disk-on-one-node", "low-disk-on-all-nodes"),
            *("full-tube", "changed-policy", "exhausted-quota", "drained-node"),
        )
    },
}


class Soak:
    """A soak test of `shop`. After `run`, `trends` has the measurements."""

    def __init__(self, shop, minutes, random):
        self.trends = Trends(minutes * 60)
        self._shop = shop
        self._steps = round(minutes * 60 / STEP_S)
        self._random = random
        self._residents = list(shop.programs)
        self._started_s = 0.0
        shop.ledger.allowed_errors.add("TubeFull")  # because of the limit in `SETTINGS`

    def run(self):
        self._started_s = time.time()
        shop, random, visitor = self._shop, self._random, None
        faults, kinds = cycle(random.sample(list(FAULTS), len(FAULTS))), cycle(WORKERS)
        for step in range(self._steps):
            self._sample()
            if step % 2 == 0:
                self._dismiss(visitor)
                shop.start(visitor := f"{next(kinds)}-visitor")
            if step % STEPS_PER_FAULT == STEPS_PER_FAULT - 1:
                self._delete_damaged_jobs()
                name = next(faults)
                print(f"  minute {step // STEPS_PER_FAULT + 1}: {name}")
                with FAULTS[name](shop, random):
                    shop.run_for(FAULT_S)
            shop.run_for(max(0, self._started_s + (step + 1) * STEP_S - time.time()))
        self._dismiss(visitor)
        self._add_latencies()

    def _dismiss(self, visitor):
        if visitor is not None:
            self._random.choice([self._shop.stop, self._shop.kill])(visitor)

    def _delete_damaged_jobs(self):
        """Like an operator, delete the buried jobs, each of which keeps a damaged file on disk."""
        for job in self._shop.queue.find("documents", state="buried"):
            if job.id in self._shop.destroyed_ids:
                self._shop.queue.delete(job.id)

    def _sample(self):
        shop, time_s = self._shop, time.time() - self._started_s
        nodes = {f"node {node}": local.process for node, local in shop.cluster.running.items()}
        programs = {name: shop.programs[name] for name in self._residents}
        measured = {name: measure_session(each.pid) for name, each in (nodes | programs).items()}
        # Clients move between the nodes, and take their descriptors with them.
        measured["all nodes"] = {"descriptors": sum(measured[n].pop("descriptors") for n in nodes)}
        for name, values in measured.items():
            for quantity, value in values.items():
                self.trends.add(quantity, name, time_s, value)
        for node in shop.cluster.nodes:
            used_bytes = shutil.disk_usage(shop.cluster.find_disk(node)).used
            self.trends.add("disk", f"node {node}", time_s, used_bytes / (1 << 20))
            if stats := shop.cluster.stats(node):
                self.trends.add("tubes", f"node {node}", time_s, int(stats["current-tubes"]))

    def _add_latencies(self):
        """Add the median times from the start of an order to its reply and to its first step."""
        ledger, groups = self._shop.ledger, {}
        for name, order in ledger.orders.items():
            if "placed" not in order:
                continue
            counter, start_s = order["placing"]["counter"], order["placing"]["time_s"]
            steps = (ledger.steps[f"{name}/{step}"] for step in order["placed"]["steps"])
            ends_s = {
                "put": order["placed"]["time_s"],
                "start": min((run["time_s"] for step in steps for run in step.runs), default=None),
            }
            for quantity, end_s in ends_s.items():
                if end_s is not None and start_s >= self._started_s:
                    key = quantity, counter, (start_s - self._started_s) // STEP_S * STEP_S
                    groups.setdefault(key, []).append(1000 * (end_s - start_s))
        for key, times_ms in sorted(groups.items()):
            self.trends.add(*key, median(times_ms))


def measure_session(leader):
    """Return the resources of all processes in the session of the process `leader`."""
    totals = {"memory": 0, "descriptors": 0, "threads": 0}
    for directory in Path("/proc").glob("[0-9]*"):
        with suppress(OSError, KeyError):  # the process has exited
            lines = (directory / "status").read_text().splitlines()
            status = {key: value.split() for key, _, value in (x.partition(":") for x in lines)}
            if int(status["NSsid"][0]) == leader:
                totals["memory"] += int(status["RssAnon"][0]) / 1024
                totals["threads"] += int(status["Threads"][0])
                totals["descriptors"] += len(list((directory / "fd").iterdir()))
    return totals
