"""Try the shop under single conditions, pairs such as `memory-limit+lost-node`, or a soak test."""

import argparse
import logging
import shutil
import signal
import sys
import time
from collections import defaultdict
from functools import partial
from itertools import combinations
from pathlib import Path
from random import Random, randrange
from tempfile import mkdtemp

from raftd.lab.bench.report import pyplot
from tests.clusters.application.conditions import CONDITIONS, LOW_MEMORY_BYTES
from tests.clusters.application.deployment import Shop
from tests.clusters.application.soak import SETTINGS, Soak
from tests.clusters.application.trials import hold_conditions, run_trial
from tests.releases.versions import RELEASES, find_package
from tests.support.paths import ROOT

#: Number of problems of each kind that are printed.
SHOWN = 4


def parse_arguments():
    parser = argparse.ArgumentParser("python -m tests.clusters.application", description=__doc__)
    parser.add_argument("trials", nargs="*", help=f"default: each of {', '.join(CONDITIONS)}")
    parser.add_argument("--pairs", type=int, default=0, help="number of random pairs to try")
    parser.add_argument("--seconds", type=float, default=5, help="duration of each condition")
    parser.add_argument("--seed", type=int, default=randrange(1 << 32))
    parser.add_argument("--released", action="store_true", help="try the last release instead")
    parser.add_argument("--soak", type=float, metavar="MINUTES", help="run the soak test instead")
    parser.add_argument("--plot", default="soak.svg", help="file for the plot of the soak test")
    arguments = parser.parse_args()
    arguments.trials = [trial.split("+") for trial in arguments.trials]
    if unknown := {name for trial in arguments.trials for name in trial} - CONDITIONS.keys():
        parser.error(f"unknown conditions: {', '.join(unknown)}")
    pairs = list(combinations(CONDITIONS, 2))
    arguments.trials += Random(arguments.seed).sample(pairs, min(arguments.pairs, len(pairs)))
    return arguments


def create_directory():
    return Path(mkdtemp(prefix="raftd-shop-"))


def try_conditions(names, arguments):
    """Run a trial with a new shop, and print the result. Return whether it passed."""
    directory, started_s = create_directory(), time.monotonic()
    # The nodes are upgraded before the programs.
    is_released = arguments.released or "rolling-upgrade" in names
    node_source = program_source = find_package(RELEASES[-1]) if is_released else ROOT
    random = Random(f"{arguments.seed} {names}")
    settings = {"max_memory_bytes": LOW_MEMORY_BYTES} if "memory-limit" in names else {}
    with Shop(directory, node_source, program_source, **settings) as shop:
        problems = run_trial(shop, partial(hold_conditions, shop, names, arguments.seconds, random))
    return report("+".join(names), shop, problems, started_s)


def try_soak(arguments):
    """Run the soak test, and print and plot the result. Return whether it passed."""
    pyplot()  # fail now if it is missing
    started_s = time.monotonic()
    with Shop(create_directory(), **SETTINGS) as shop:
        soak = Soak(shop, arguments.soak, Random(arguments.seed))
        problems = [*run_trial(shop, soak.run), *soak.trends.find_growth()]
    soak.trends.plot(arguments.plot)
    print(*soak.trends.describe(), f"the plot is in {arguments.plot}", sep="\n")
    return report("soak", shop, problems, started_s)


def report(name, shop, problems, started_s):
    """Print the result of a trial, and delete its files if it passed. Return whether it did."""
    placed = sum("placed" in order for order in shop.ledger.orders.values())
    print(
        f"{name}: {len(problems)} problems; {placed} of {len(shop.ledger.orders)} "
        f"orders placed in {time.monotonic() - started_s:.0f} s"
    )
    kinds = defaultdict(list)
    for problem in problems:
        kinds[problem.partition(":")[0]].append(problem)
    for found in kinds.values():
        print(*(f"  {problem}" for problem in found[:SHOWN]), sep="\n")
    if problems:
        print(f"  the records and logs are in {shop.directory}")
    else:
        shutil.rmtree(shop.directory)
    return not problems


def main():
    arguments = parse_arguments()
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(128 + signal.SIGTERM))
    logging.getLogger("raftd.client").setLevel(logging.ERROR)  # outages are expected
    sys.stdout.reconfigure(line_buffering=True)
    print(f"seed {arguments.seed}")
    if arguments.soak:
        sys.exit(0 if try_soak(arguments) else "the soak test failed")
    trials = arguments.trials or [[name] for name in CONDITIONS]
    failures = sum(not try_conditions(list(names), arguments) for names in trials)
    sys.exit(f"{failures} of {len(trials)} trials failed" if failures else 0)


if __name__ == "__main__":
    main()
