"""Try the shop under conditions, and judge it."""

from contextlib import ExitStack

from raftd.common.errors import RaftdError
from raftd.lab.chaos.run import stop_nodes
from tests.clusters.application.conditions import CONDITIONS


def hold_conditions(shop, names, seconds, random):
    with ExitStack() as stack:
        for name in sorted(names, key=list(CONDITIONS).index):
            stack.enter_context(CONDITIONS[name](shop, random))
        shop.run_for(seconds)


def run_trial(shop, disturb):
    """Open the shop, call `disturb`, let the shop recover, and return all its problems."""
    problems = []
    try:
        shop.open()
        shop.drain()  # now each worker has run a job
        shop.open()
        disturb()
        shop.open()
        shop.drain()
    except RaftdError as error:
        problems = [f"stalled: {error}", *(f"stalled: job {job}" for job in shop.find_jobs())]
    return [*problems, *stop_nodes(shop.cluster), *shop.find_problems()]
