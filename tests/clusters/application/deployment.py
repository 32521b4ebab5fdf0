"""Run the shop: three nodes with TLS, users, quotas and policies, the workers and the storefront.

Like a service manager, the deployment restarts a worker that exits, and records the exit.
"""

import json
import os
import signal
import subprocess
import sys
import time
from contextlib import ExitStack, suppress

from raftd.client import Client, RaftdError
from raftd.common.errors import LocalError
from raftd.protocol.connection.admin import AdminConnection
from raftd.protocol.schema.replies import AccessChanged
from raftd.protocol.schema.users import AddGrant, AddUser, Grant, Quota, Right, SetQuota
from raftd.protocol.wire.client import ChangeAccessRequest, MembersRequest
from raftd.server.pki.authority import new_client, save
from raftd.testing.local_cluster import LocalNode, wait_for
from tests.clusters.application import handlers
from tests.clusters.application.records import RecordReader, record
from tests.clusters.application.rules import Ledger, check_log
from tests.clusters.application.storefront import COUNTERS
from tests.clusters.application.tasks import RESULT_TTL_S
from tests.clusters.secure import CLUSTER, SecureCluster
from tests.support.paths import ROOT

APP = "tests.clusters.application.tasks:app"
#: Arguments of Python that start each worker.
WORKERS = {
    "native": "-m raftd work --concurrency 6 "
    + " ".join(f"{tube}={handlers.__name__}:{name}" for tube, name in handlers.TUBES.items()),
    "celery": f"-m celery -A {APP} worker --concurrency 2 --hostname {{name}}@shop",
    "dramatiq": f"-m dramatiq {APP} --processes 1 --threads 2",
    "taskiq": f"-m taskiq worker {APP} --workers 1 --shutdown-timeout 60",
    "django": "-m django raftd_worker --settings tests.clusters.application.django_settings -j 2",
    "http": "-m tests.clusters.application.plain_workers http",
    "beanstalkd": "-m tests.clusters.application.plain_workers beanstalkd",
}
STOREFRONT = "storefront"
TUBES = [*handlers.TUBES, "mail", "webhooks", "celery", "dramatiq", "taskiq", "django"]
POLICIES = {
    "payments": {
        "max_attempts": 4,
        # A worker that is lost with its node keeps a job for a minute. Many payments have already
        # failed once, so the default backoff would then add two minutes.
        "backoff": [0.3],
        "dead_letter": "payments.dead",
        "retain_s": RESULT_TTL_S,
    },
    "ledger": {"ordered": True, "on_dead": "hold", "retain_s": RESULT_TTL_S},
    "images": {"retain_s": RESULT_TTL_S, "concurrency": 4},
    "albums": {"retain_s": RESULT_TTL_S},
    "chores": {"retain_s": RESULT_TTL_S},
    "django": {"retain_s": RESULT_TTL_S},
}
USERS = {STOREFRONT: ("put", "read", "manage"), "worker": ("put", "work", "read", "manage")}
#: Jobs per second that each user may put.
QUOTA = 5_000
MAX_MEMORY_BYTES = 64 << 20
DISK_BYTES = 1 << 30
#: Seconds in which a counter places each of its kinds of orders once.
PACE_S = 1.0
#: Seconds for programs to start or stop, and for the shop to drain.
TIMEOUT_S = 90


class ShopCluster(SecureCluster):
    """Nodes with a small file system each, which run the version of raftd in `source`."""

    def __init__(self, directory, source, **settings):
        super().__init__(directory, 3, **{"max_memory_bytes": MAX_MEMORY_BYTES, **settings})
        self.source = source
        for user in USERS:
            save(self.files, user, new_client(self.authority, CLUSTER, user, 30))

    def find_disk(self, node):
        """Return the mount point of a node's file system. Its data directory is `data` in it."""
        return self.directory / "disks" / str(node)

    def start(self, node, *options):
        environment = os.environ | {"PYTHONPATH": str(self.source)}
        log = self.directory / f"{node}.log"
        self.running[node] = LocalNode(self.find_config(node), node, log, *options, env=environment)

    def stop(self, node):
        self.running.pop(node).stop()

    def request(self, request):
        with AdminConnection(self.address(1, "client"), TIMEOUT_S, self.secured) as connection:
            return connection.send_request(request).reply

    def count_voters(self):
        return len(self.request(MembersRequest(1)).configuration.voters)

    def run_command(self, *arguments, node=None, statuses=(0,)):
        """Run `raftd` as the operator, with the configuration file or the URL of a node."""
        target = ("--url", self.url(node)) if node else ("--config", self.find_config(1))
        if "--directory" in arguments:
            target = ()
        result = subprocess.run(
            [sys.executable, "-m", "raftd", *map(str, arguments), *target],
            cwd=self.directory,
            env=os.environ | {"PYTHONPATH": str(self.source)},
            capture_output=True,
            text=True,
            timeout=TIMEOUT_S,
        )
        if result.returncode not in statuses:
            raise LocalError(f"raftd {arguments[0]} failed: {result.stderr}")


class Shop(ExitStack):
    """The running shop. The sources are directories with the package `raftd`."""

    def __init__(self, directory, node_source=ROOT, program_source=ROOT, **settings):
        super().__init__()
        self.directory = directory
        self.cluster = ShopCluster(directory, node_source, **settings)
        self.ledger = Ledger()
        self.programs = {}
        self.pace_s = None
        #: The ids of jobs that may remain in the queue, because a condition has destroyed them.
        self.destroyed_ids = set()
        self._program_source = program_source
        self._exiting = []
        #: The time at which each program last started, and the size of its log at that time.
        self._starts = {}
        self._records = RecordReader(directory)

    def __enter__(self):
        try:
            self._start_cluster()
            self.set_pace(None)
            self.callback(lambda: [self.kill(name) for name in list(self.programs)])
            self.start(*WORKERS, STOREFRONT)
        except BaseException:
            self.close()
            raise
        return self

    def _start_cluster(self):
        cluster = self.cluster
        (self.directory / "data").mkdir()
        for node in cluster.nodes:
            (disk := cluster.find_disk(node)).mkdir(parents=True)
            mount = ["mount", "-t", "tmpfs", "-o", f"size={DISK_BYTES}", "none", disk]
            subprocess.run(mount, check=True)
            self.callback(subprocess.run, ["umount", "--lazy", disk], check=True)
            (disk / "data").mkdir(mode=0o700)
            (self.directory / "data" / str(node)).symlink_to(disk / "data")
        self.enter_context(cluster).wait_for_followers()
        cluster.run_command("init", "tester")
        changes = []
        for user, rights in USERS.items():
            changes += [AddUser(user), SetQuota(user, Quota(QUOTA))]
            changes += [AddGrant(user, Grant(Right(right), "*")) for right in rights]
        assert cluster.request(ChangeAccessRequest(1, changes)) == AccessChanged()
        #: The client of the operator.
        self.queue = self.enter_context(Client(cluster.url(), timeout=30))
        self.queue.set_policies(POLICIES)
        # Only an existing tube can be paused, and the HTTP worker watches none between requests.
        self.queue.declare("webhooks")
        cluster.run_command("schedule", "add", "report", "reports", "report", "--every", 1)

    def start(self, *names):
        """Start programs. Further workers of a kind have names such as `celery-visitor`."""
        ports = {
            protocol: [self.cluster.address(node, listener)[1] for node in self.cluster.nodes]
            for protocol, listener in (("http", "http"), ("beanstalkd", "line"))
        }
        for name in names:
            kind = name.partition("-")[0]
            environment = os.environ | {
                "PYTHONPATH": os.pathsep.join(map(str, (self._program_source, ROOT))),
                "RAFTD_URL": self.cluster.url(certificate="worker" if kind in WORKERS else name),
                "SHOP_PORTS": json.dumps(ports),
                "SHOP_WORKER": name,
            }
            arguments = (
                WORKERS.get(kind, "-m tests.clusters.application.storefront")
                .format(name=name)
                .split()
            )
            with (self.directory / f"{name}.log").open("ab") as log:
                self._starts[name] = time.time(), log.tell()
                self.programs[name] = subprocess.Popen(
                    [sys.executable, *arguments],
                    cwd=self.directory,
                    env=environment,
                    stdin=subprocess.DEVNULL,
                    stdout=log,
                    stderr=log,
                    start_new_session=True,
                )

    def terminate(self, *names):
        """Send SIGTERM to programs. They must exit before the shop has drained."""
        for name in names:
            self._exiting.append(self.programs[name])
            record("terminated", name, self.directory, pid=self.programs[name].pid)
            self.programs[name].terminate()

    def stop(self, *names):
        """Send SIGTERM to programs, and wait for them to exit. They are not restarted."""
        self.terminate(*names)
        with ExitStack() as stack:
            for name in names:
                stack.callback(_kill_group, self.programs.pop(name))
            self._wait_for_exits()

    def _wait_for_exits(self):
        exiting, self._exiting = self._exiting, []
        description = "the workers to exit after SIGTERM"
        self.wait_for(lambda: all(each.poll() is not None for each in exiting), description)

    def kill(self, name):
        _kill_group(self.programs.pop(name))
        record("killed", name, self.directory)

    def set_pace(self, pace_s):
        """Set the pace of the storefront, or close it with None."""
        self.pace_s = pace_s
        (self.directory / "pace.new").write_text("" if pace_s is None else str(pace_s))
        (self.directory / "pace.new").replace(self.directory / "pace")

    def wait_for(self, condition, description, timeout_s=TIMEOUT_S, interval_s=0.1):
        """Supervise the shop until `condition` returns a true value. Raises LocalError."""

        def check():
            self.cluster.check()
            for name, process in list(self.programs.items()):
                if process.poll() is not None:
                    self._record_exit(name, process)
                    _kill_group(self.programs.pop(name))
                    self.start(name)
            self.ledger.add(self._records.read())
            return condition()

        return wait_for(check, timeout_s, description, interval_s)

    def _record_exit(self, name, process):
        since_s, offset = self._starts[name]
        lines = (self.directory / f"{name}.log").read_bytes()[offset:].splitlines()
        error = b" ".join(line for line in lines if line.startswith(b"raftd: "))
        details = {"pid": process.pid, "status": process.returncode, "since_s": since_s}
        record("exited", name, self.directory, error=error.decode(errors="replace"), **details)

    def run_for(self, seconds):
        end_s = time.monotonic() + seconds
        self.wait_for(lambda: time.monotonic() >= end_s, "the time to pass", seconds + TIMEOUT_S)

    def open(self):
        """Open the storefront, and wait until each counter has placed an order."""
        self.set_pace(PACE_S)
        since_s, last_s = time.time(), self.ledger.last_placed_s
        self.wait_for(
            lambda: all(last_s.get(counter, 0) >= since_s for counter in COUNTERS),
            "an order at each counter",
        )

    def close_storefront(self):
        self.set_pace(None)
        self.run_for(0.2)  # a counter may just have read the pace
        orders = self.ledger.orders
        self.wait_for(
            lambda: all(orders[name].keys() - {"placing"} for name in self.ledger.open_orders),
            "the replies to the last puts",
        )

    def drain(self):
        """Close the storefront, and wait until all orders have ended and the tubes are empty.

        A large backlog takes long on a busy machine, so each timeout must clear only a quarter.
        """
        self._wait_for_exits()
        self.close_storefront()
        while self.ledger.open_orders:
            goal = len(self.ledger.open_orders) * 3 // 4
            self.wait_for(lambda goal=goal: len(self.ledger.open_orders) <= goal, "the drain")
        self.wait_for(lambda: not self.find_jobs(), "the drain")

    def find_jobs(self):
        """Return the jobs that remain, other than new reports and destroyed jobs."""
        with suppress(RaftdError):
            return [
                f"{job.id} in {tube} is {job.state}: {job.error}"
                for tube in TUBES
                for job in self.queue.find(tube)
                if job.id not in self.destroyed_ids and not (tube == "reports" and job.age < 5)
            ]
        return ["the cluster does not answer"]

    def find_problems(self):
        self.ledger.add(self._records.read())
        yield from self.ledger.find_problems()
        for path in sorted(self.directory.glob("*.log")):
            text = path.read_text(errors="replace")
            yield from check_log(path.name, text, was_revoked=bool(self.ledger.revocations))


def _kill_group(process):
    with suppress(ProcessLookupError):
        os.killpg(process.pid, signal.SIGKILL)
    process.wait()
