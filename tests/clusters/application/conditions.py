"""The limits and faults under which the shop must work.

Each condition is a context manager. It ends as it would in production, without a repair of jobs.
Combined conditions begin in the order of `CONDITIONS`, because the first need a working cluster.
"""

import os
import shutil
import signal
import subprocess
import time
from contextlib import contextmanager, suppress

from tests.clusters.application.deployment import (
    DISK_BYTES,
    POLICIES,
    QUOTA,
    STOREFRONT,
    TUBES,
    USERS,
    WORKERS,
)
from tests.clusters.application.handlers import read_step
from tests.clusters.application.records import record
from tests.clusters.application.storefront import GONE
from tests.support.paths import ROOT

#: Free space of a low disk. The threshold is at least 128 MiB.
LOW_DISK_BYTES = 110 << 20
#: The limit in trials with `memory-limit`. In other trials, a backlog must not evict results.
LOW_MEMORY_BYTES = 2 << 20
BUSY_PACE_S = 0.1
#: Seconds after which a worker that receives no jobs counts as busy.
BUSY_TIMEOUT_S = 2


@contextmanager
def paused(shop, *tubes):
    for tube in tubes:
        shop.queue.pause(tube)
    yield
    for tube in tubes:
        shop.queue.resume(tube)


def wait_for_job(shop, tube):
    """Return a waiting job of a placed order, the name of the order, and that of the step."""

    def find():
        for job in shop.queue.find(tube, state="ready"):
            order, _, step = read_step(shop.queue.peek(job.id).body).partition("/")
            if "placed" in shop.ledger.orders[order]:
                return job, order, step
        return None

    return shop.wait_for(find, f"a job in {tube}")


def _flip_bit(path, text):
    """Flip a bit of `text` in a file. Return whether the file has the text."""
    with suppress(FileNotFoundError), path.open("r+b") as file:
        if (offset := file.read().find(text)) >= 0:
            file.seek(offset)
            return bool(file.write(bytes([text[0] ^ 1])))
    return False


def damaged_body(shop, random):
    """A bit of one document flips on all nodes."""
    with paused(shop, "documents"):
        job, order, step = wait_for_job(shop, "documents")
        for node in shop.cluster.running:  # the snapshot of a backup moves the bodies to files
            backup = shop.directory / "snapshot"
            shop.cluster.run_command("backup", backup, node=node, statuses=(0, 3))
            backup.unlink()
        flips = sum(
            _flip_bit(path, f"{order}/{step}\n".encode())
            for path in shop.directory.glob("disks/*/data/bodies/*.bodies")
        )
        if flips >= len(shop.cluster.nodes):  # otherwise, a node has an intact copy in memory
            record("given up", order, shop.directory, steps=[step], outcomes=["dead", GONE])
            shop.destroyed_ids.add(job.id)
    yield


def deleted_parent(shop, random):
    with paused(shop, "images"):
        job, order, _ = wait_for_job(shop, "images")
        record("given up", order, shop.directory, steps=["publish"], outcomes=["removed"])
        shop.queue.delete(job.parent)
    yield


def memory_limit(shop, random):
    """Orders rush in while no worker gets any, until the cluster rejects them."""
    shop.ledger.allows_gone_results = True
    shop.ledger.allowed_errors.add("TubeFull")
    since_s, rejections_s = time.time(), shop.ledger.rejections_s["TubeFull"]
    with paused(shop, *TUBES):
        shop.set_pace(0)
        shop.wait_for(lambda: rejections_s and rejections_s[-1] > since_s, "the memory limit")
    yield


@contextmanager
def _shrunk(shop, node):
    def resize(size_bytes):
        subprocess.run(["mount", "-o", f"remount,size={size_bytes}", path], check=True)

    shop.ledger.allowed_errors.add("TubeFull")
    path = shop.cluster.find_disk(node)
    resize(shutil.disk_usage(path).used + LOW_DISK_BYTES)
    yield
    resize(DISK_BYTES)


def low_disk_on_one_node(shop, random):
    with _shrunk(shop, random.choice(shop.cluster.nodes)):
        yield


def low_disk_on_all_nodes(shop, random):
    with _shrunk(shop, 1), _shrunk(shop, 2), _shrunk(shop, 3):
        yield


@contextmanager
def _policies(shop, changes):
    shop.queue.set_policies({tube: POLICIES.get(tube, {}) | new for tube, new in changes.items()})
    yield
    shop.queue.set_policies({tube: POLICIES.get(tube, {}) for tube in changes})


def full_tube(shop, random):
    """The tubes to which running jobs add their next steps have room for one job."""
    shop.ledger.allowed_errors.add("TubeFull")
    tubes = ("mail", "chores", "celery", "dramatiq", "taskiq", "django")
    with _policies(shop, {tube: {"max_jobs": 1} for tube in tubes}):
        yield


def changed_policy(shop, random):
    changes = [{"rate": 5}, {"concurrency": 1}, {"group_concurrency": 1}, {"backoff": [1]}]
    with _policies(shop, {tube: random.choice(changes) for tube in TUBES}):
        yield


def exhausted_quota(shop, random):
    shop.ledger.allowed_errors.add("OverQuota")
    for user in USERS:
        shop.cluster.run_command("user", "quota", user, "--jobs", 5)
    yield
    for user in USERS:
        shop.cluster.run_command("user", "quota", user, "--jobs", QUOTA)


def _when_busy(shop, random, act):
    """Give the workers a backlog, and call `act` for each as soon as it has started a few steps.

    The workers are suspended while the orders rush in, because the cluster may be down.
    """
    pace_s, starts = shop.pace_s, shop.ledger.starts
    for name in WORKERS:
        os.killpg(shop.programs[name].pid, signal.SIGSTOP)
    shop.set_pace(min(pace_s, BUSY_PACE_S))
    shop.run_for(2)
    shop.set_pace(pace_s)
    goals = {name: starts[name] + random.randint(1, 5) for name in WORKERS}
    for name in WORKERS:
        os.killpg(shop.programs[name].pid, signal.SIGCONT)
    end_s = time.monotonic() + BUSY_TIMEOUT_S

    def act_on_busy_workers():
        for name, goal in list(goals.items()):
            if starts[name] >= goal or time.monotonic() >= end_s:
                act(name)
                del goals[name]
        return not goals

    shop.wait_for(act_on_busy_workers, "busy workers", interval_s=0.002)


def revoked_right(shop, random):
    """The workers may not work, and the storefront may not put, or may not read."""
    right, since_s = random.choice(["put", "read"]), time.time()
    shop.ledger.allowed_errors.add("NotAuthorized")
    pace_s = shop.pace_s
    shop.set_pace(min(pace_s, BUSY_PACE_S))
    shop.cluster.run_command("revoke", "worker", "work", "*")
    shop.set_pace(pace_s)
    shop.ledger.allows_gone_results |= right == "read"  # a hidden job is reported as not found
    shop.cluster.run_command("revoke", STOREFRONT, right, "*")
    yield
    shop.cluster.run_command("grant", STOREFRONT, right, "*")
    shop.cluster.run_command("grant", "worker", "work", "*")
    record("revoked", "workers", shop.directory, since_s=since_s)


def rolling_upgrade(shop, random):
    """The nodes restart one at a time with this version. They start with the last release."""
    shop.ledger.allowed_errors.add("Draining")
    cluster = shop.cluster
    cluster.source = ROOT
    for node in random.sample(cluster.nodes, len(cluster.nodes)):
        cluster.stop(node)
        cluster.start(node)
        cluster.wait_for_followers()
        shop.run_for(1)
    yield


def backup_and_restore(shop, random):
    """The cluster moves with its backlog, while the storefront is closed and no worker runs."""
    cluster, backup, pace_s = shop.cluster, shop.directory / "backup", shop.pace_s
    shop.stop(*WORKERS)
    shop.run_for(1)
    shop.close_storefront()
    leader, disks = cluster.leader(), map(cluster.find_disk, cluster.nodes)
    if all(shutil.disk_usage(disk).total < DISK_BYTES for disk in disks):  # none serves a backup
        cluster.close()
        data = cluster.find_disk(leader) / "data"
        cluster.run_command("backup", backup, "--directory", data, "--drop-damaged-jobs")
    else:
        cluster.run_command("backup", backup, statuses=(0, 3))
        cluster.close()
    for node in cluster.nodes:
        for path in cluster.find_disk(node).glob("data/*"):
            shutil.rmtree(path) if path.is_dir() else path.unlink()
    cluster.run_command("restore", backup, "--node", 1)
    backup.unlink()
    cluster.start(1)
    cluster.wait_for_followers()
    for node in cluster.nodes[1:]:
        cluster.start(node, "--join", "{}:{}".format(*cluster.address(1, "client")))
    shop.wait_for(lambda: cluster.count_voters() == len(cluster.nodes), "the new members")
    shop.start(*WORKERS)
    shop.set_pace(pace_s)
    yield


def drained_node(shop, random):
    shop.ledger.allowed_errors.add("Draining")
    process = shop.cluster.running[random.choice(shop.cluster.nodes)].process
    process.send_signal(signal.SIGUSR1)
    yield
    process.send_signal(signal.SIGUSR1)  # this does nothing if the node has been killed


@contextmanager
def killed(shop, nodes):
    for node in nodes:
        shop.cluster.kill(node)
    yield
    for node in nodes:
        shop.cluster.start(node)


def lost_node(shop, random):
    with killed(shop, [shop.cluster.leader()]):
        yield
    shop.cluster.wait_for_followers()


def lost_quorum(shop, random):
    running = sorted(shop.cluster.running)
    with killed(shop, random.sample(running, len(running) - 1)):
        yield
    shop.cluster.wait_for_followers()


def terminated_workers(shop, random):
    """Busy workers receive SIGTERM, and are restarted when they have exited."""
    _when_busy(shop, random, shop.terminate)
    yield


def killed_workers(shop, random):
    _when_busy(shop, random, shop.kill)
    shop.start(*WORKERS)
    yield


CONDITIONS = {
    function.__name__.replace("_", "-"): contextmanager(function)
    for function in (
        damaged_body,
        deleted_parent,
        memory_limit,
        low_disk_on_one_node,
        low_disk_on_all_nodes,
        full_tube,
        changed_policy,
        exhausted_quota,
        revoked_right,
        rolling_upgrade,
        backup_and_restore,
        drained_node,
        lost_node,
        lost_quorum,
        terminated_workers,
        killed_workers,
    )
}
