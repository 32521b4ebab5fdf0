"""Workers on another machine, which reach three nodes with TLS only through `conf/haproxy.cfg`.

The workers' machine is a network namespace, in which a firewall drops the packets for the members.
The trial runs in namespaces of its own, and its processes end with them.
"""

import json
import os
import re
import subprocess
import sys
import time
from collections import Counter
from contextlib import ExitStack, contextmanager
from pathlib import Path

import pytest

from raftd.testing.local_cluster import free_ports
from tests.clusters.membership.statefulset import run
from tests.clusters.workers.unresponsive.harness import isolate
from tests.protocols.languages.harness import HOSTS, Deployment, require, wait_until
from tests.support.paths import ROOT

pytestmark = [pytest.mark.load, pytest.mark.long]

PROXY_HOST, WORKER_HOST = "192.0.2.1", "192.0.2.2"
NODE_CLIENT = ROOT / "clients/node/dist/index.js"
#: Seconds after an event in which a worker that has lost its job would start it again.
SETTLING_S = 15

HANDLERS = """
import os, time
import celery, raftd.celery

app = celery.Celery("handlers")
app.conf.task_default_queue = "mill.celery"
raftd.celery.configure(app, namespace="mill")

def record(name):
    with open("starts", "a") as file:
        print(name, file=file)
    time.sleep(3600)

@app.task(ignore_result=True)
def task():
    record("celery")

def run(job):
    record("work")
"""
NODE_WORKER = f"""
const {{ Client }} = require({json.dumps(str(NODE_CLIENT))});
new Client().work("mill.node", async () => {{
  require("fs").appendFileSync("starts", "node\\n");
  await new Promise((resolve) => setTimeout(resolve, 3600000));
}}, {{ concurrency: 2 }});
"""
#: Each worker has room for a second start of its job.
WORKERS = {
    "celery": "celery -A handlers worker --concurrency 2 --without-mingle --without-gossip",
    "work": "raftd work mill.work=handlers:run --concurrency 2",
    "node": "node worker.cjs",
}


class Site(Deployment):
    def _configure(self, stack):
        for node, host in HOSTS.items():
            self.cluster.certify(node, hosts=[host, PROXY_HOST])


class Trial:
    def __init__(self, directory, stack):
        self._stack, self._starts = stack, directory / "starts"
        self._machine = subprocess.Popen(["unshare", "--net", "sleep", "3600"]).pid
        namespace = os.readlink("/proc/self/ns/net")
        wait_until(lambda: os.readlink(f"/proc/{self._machine}/ns/net") != namespace, "unshare")
        self._enter = f"nsenter --target {self._machine} --net"
        run(f"ip link add proxy type veth peer name workers netns {self._machine}")
        for prefix, device, host in (
            ("", "proxy", PROXY_HOST),
            (self._enter, "workers", WORKER_HOST),
        ):
            run(f"{prefix} ip address add {host}/24 dev {device}")
            run(f"{prefix} ip link set {device} up")
        run(f"{self._enter} ip link set lo up")
        run(f"{self._enter} nft", _drop_all("lo"))
        self._site = site = Site(directory, stack)
        address = f"{PROXY_HOST}:{free_ports(1)[0]}"
        self._config = site.configure_proxy(site.line_port, site.http_port, client=address)
        url = site.add_user("raftd user add mill --role celery --out mill/")
        self._url = re.sub(r"//[^?]*", f"//{address}", url)
        site.url = url
        self._proxy = stack.enter_context(ExitStack())
        self._start_proxy()

    def _start_proxy(self):
        self._proxy.enter_context(self._site.start(f"exec haproxy -db -f {self._config}"))

    def begin(self):
        site = self._site
        site.save("handlers.py", HANDLERS)
        site.save("worker.cjs", NODE_WORKER)
        self._starts.touch()
        site.complete("python -c 'import handlers; handlers.task.delay()'")
        for name in ("work", "node"):
            site.queue.put(f"mill.{name}", "", ttr=3_600)
        for command in WORKERS.values():
            self._stack.enter_context(site.start(f"{self._enter} {command}", RAFTD_URL=self._url))
        wait_until(lambda: len(self._count_starts()) == len(WORKERS), "the first starts")

    def restart_proxy(self):
        self._proxy.close()
        time.sleep(2)
        self._start_proxy()

    def cut_off_workers(self):
        with self._outage():
            time.sleep(30)

    def lose_node(self):
        """Kill each node in turn, so that each worker loses its own node and the leader."""
        cluster = self._site.cluster
        for node in cluster.nodes:
            cluster.kill(node)
            time.sleep(SETTLING_S)
            cluster.start(node)
            cluster.wait_for_followers()

    def observe(self):
        """Return how often each job has started, and has been reserved."""
        time.sleep(SETTLING_S)
        starts = self._count_starts()
        return {name: [starts[name], self._find_job(name).reserves] for name in WORKERS}

    def lose_machine(self):
        """Return the seconds after which each job is no longer reserved."""
        began_s, losses_s = time.monotonic(), {}
        with self._outage():
            while len(losses_s) < len(WORKERS) and time.monotonic() < began_s + 180:
                time.sleep(1)
                for name in WORKERS:
                    if self._find_job(name).state != "reserved":
                        losses_s.setdefault(name, round(time.monotonic() - began_s))
        return losses_s

    @contextmanager
    def _outage(self):
        run("nft", _drop_all("proxy"))
        run(f"{self._enter} nft", _drop_all("workers"))
        yield
        run("nft delete table ip proxy")
        run(f"{self._enter} nft delete table ip workers")

    def _count_starts(self):
        return Counter(self._starts.read_text().split())

    def _find_job(self, name):
        (job,) = self._site.queue.find(f"mill.{name}")
        return job


def _drop_all(device):
    """Return the rules that silently drop the packets that arrive at a device."""
    chain = f'type filter hook input priority 0; iifname "{device}" drop;'
    return f"table ip {device} {{ chain input {{ {chain} }}; }}"


def main(directory):
    assert os.getpid() == 1, "not in separate namespaces"
    run("ip link set lo up")
    with ExitStack() as stack:
        trial, seen = Trial(directory, stack), {}
        trial.begin()
        for event in (trial.restart_proxy, trial.cut_off_workers, trial.lose_node):
            event()
            seen[event.__name__] = trial.observe()
        seen["lose_machine"] = trial.lose_machine()
    (directory / "observations.json").write_text(json.dumps(seen))


@pytest.fixture(scope="module")
def seen(tmp_path_factory):
    require("haproxy", "nft", "node")
    if not NODE_CLIENT.exists():
        pytest.skip("needs `npm run build` in clients/node")
    return isolate(__name__, tmp_path_factory.mktemp("proxy"))


@pytest.mark.parametrize("event", ["restart_proxy", "cut_off_workers", "lose_node"])
def test_no_job_is_repeated(seen, event):
    assert seen[event] == {name: [1, 1] for name in WORKERS}


@pytest.mark.parametrize("name", WORKERS)
def test_jobs_of_a_lost_machine_return_after_one_to_two_minutes(seen, name):
    assert 60 < seen["lose_machine"][name] < 120


if __name__ == "__main__":
    main(Path(sys.argv[1]))
