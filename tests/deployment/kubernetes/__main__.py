"""Follow the Kubernetes guide on a new cluster: `python -m tests.deployment.kubernetes --help`."""

import os
import tempfile
import time
from contextlib import ExitStack, contextmanager
from pathlib import Path
from random import Random
from statistics import median

import click

from tests.deployment.kubernetes.harness import MACHINES, Cluster, Namespace
from tests.deployment.kubernetes.others import upgrade_old_base, upgrade_old_chart, use_cert_manager
from tests.deployment.kubernetes.platforms import follow_values, share_platform
from tests.deployment.kubernetes.release import EVENTS, Release

OTHERS = {
    "values": follow_values,
    "platform": share_platform,
    "cert_manager": use_cert_manager,
    "old_chart": upgrade_old_chart,
    "old_base": upgrade_old_base,
}
#: Minimum seconds between the starts of two events of a soak test.
SOAK_INTERVAL_S = 240
#: The most that the nodes may grow from the first to the last quarter of a soak test.
MAX_GROWTH = 1.1
#: A new process fills its bounded buffers, mostly with recent job events. At this load that takes
#: 40 minutes, so the size of the largest node depends on when an event has last restarted it.
BUFFER_MIB = 25
#: A node grows with its log until it takes a snapshot, which this load would cause only hourly.
SOAK_SETTINGS = {"snapshot_log_bytes": 1 << 20}


@contextmanager
def new_namespace(cluster):
    with tempfile.TemporaryDirectory() as directory:
        namespace = Namespace(cluster, f"queue-{os.urandom(3).hex()}", Path(directory, "home"))
        try:
            yield namespace
        except BaseException:
            namespace.print_state()
            raise
        finally:
            namespace.delete()


def cause(release, event, has_limit):
    with release.ledger.measure(event, has_limit):
        getattr(release, event)()
        release.namespace.wait_for_voters(3)
    assert release.read_authority() == release.authority


def soak(release, minutes, random):
    """Cause the events in a random order. Other tests can share the machine, and prolong pauses."""
    end_s, pending, sizes = time.monotonic() + 60 * minutes, [], []
    while (start_s := time.monotonic()) < end_s:
        pending = pending or random.sample(list(EVENTS), len(EVENTS))
        cause(release, pending.pop(), has_limit=False)
        time.sleep(max(0, min(start_s + SOAK_INTERVAL_S, end_s) - time.monotonic()))
        sizes.append(release.measure_memory())
        print(f"the nodes have {sizes[-1]} MiB", flush=True)
    release.ledger.check()
    check_growth(sizes)


def check_growth(sizes):
    """Compare the first and last quarters. The smallest node is one that has just restarted."""
    quarter = max(1, len(sizes) // 4)
    first, last = sizes[:quarter], sizes[-quarter:]
    assert min(map(min, last)) <= MAX_GROWTH * min(map(min, first))
    assert median(map(max, last)) <= MAX_GROWTH * median(map(max, first)) + BUFFER_MIB


@click.command
@click.argument("directory", type=click.Path(path_type=Path))
@click.argument("images", nargs=-1, type=click.Path(exists=True))
@click.option("--only", type=click.Choice([*EVENTS, *OTHERS]), multiple=True)
@click.option("--soak", "minutes", default=0, help="Minutes of events in a random order.")
@click.option("--seed", default=1)
def main(directory, images, only, minutes, seed):
    """Load IMAGES, which `.ci/run kubernetes` builds, into a cluster in DIRECTORY, and test it.

    A cluster that is already running there is used, and left running. Requires root.
    """
    cluster, random = Cluster(directory.absolute()), Random(seed)
    selected = only or [*EVENTS, *OTHERS]
    with ExitStack() as stack:
        if not (directory / "state").exists():
            stack.callback(cluster, "down")
            cluster("up", len(MACHINES))
        for image in images:
            cluster("load", image)
        if events := [name for name in selected if name in EVENTS]:
            with new_namespace(cluster) as namespace:
                release = Release(namespace, random, SOAK_SETTINGS if minutes else {})
                if minutes:
                    soak(release, minutes, random)
                    return
                for event in events:
                    cause(release, event, EVENTS[event])
                release.ledger.check()
        for name in selected:
            if name in OTHERS:
                with new_namespace(cluster) as namespace:
                    OTHERS[name](namespace)
                print(f"{name}: passed", flush=True)


if __name__ == "__main__":
    main()
