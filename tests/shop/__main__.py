"""Try the shop under single conditions, or under pairs such as `memory-limit+lost-node`."""

from __future__ import annotations

import argparse
import logging
import shutil
import signal
import sys
import time
from collections import defaultdict
from itertools import combinations
from pathlib import Path
from random import Random, randrange
from tempfile import mkdtemp

from tests.paths import ROOT
from tests.released.versions import RELEASED, extract_source
from tests.shop.conditions import CONDITIONS
from tests.shop.deployment import Shop
from tests.shop.trials import run_trial

#: Number of problems of each kind that are printed.
SHOWN = 4


def parse_arguments():
    parser = argparse.ArgumentParser("python -m tests.shop", description=__doc__)
    parser.add_argument("trials", nargs="*", help=f"default: each of {', '.join(CONDITIONS)}")
    parser.add_argument("--pairs", type=int, default=0, help="number of random pairs to try")
    parser.add_argument("--seconds", type=float, default=5, help="duration of each condition")
    parser.add_argument("--seed", type=int, default=randrange(1 << 32))
    parser.add_argument("--released", action="store_true", help="try the last release instead")
    arguments = parser.parse_args()
    arguments.trials = [trial.split("+") for trial in arguments.trials]
    if unknown := {name for trial in arguments.trials for name in trial} - CONDITIONS.keys():
        parser.error(f"unknown conditions: {', '.join(unknown)}")
    pairs = list(combinations(CONDITIONS, 2))
    arguments.trials += Random(arguments.seed).sample(pairs, min(arguments.pairs, len(pairs)))
    return arguments


def try_shop(names, arguments):
    """Run a trial with a new shop, and print the result. Return whether it passed."""
    directory, started_s = Path(mkdtemp(prefix="raftd-shop-")), time.monotonic()
    (directory / "released").mkdir()
    released = extract_source(max(RELEASED), directory / "released")
    node_source = released if arguments.released or "rolling-upgrade" in names else ROOT
    with Shop(directory, node_source, released if arguments.released else ROOT) as shop:
        problems = run_trial(shop, names, arguments.seconds, Random(f"{arguments.seed} {names}"))
    placed = sum("placed" in order for order in shop.ledger.orders.values())
    print(
        f"{'+'.join(names)}: {len(problems)} problems; {placed} of {len(shop.ledger.orders)} "
        f"orders placed in {time.monotonic() - started_s:.0f} s"
    )
    kinds = defaultdict(list)
    for problem in problems:
        kinds[problem.partition(":")[0]].append(problem)
    for found in kinds.values():
        print(*(f"  {problem}" for problem in found[:SHOWN]), sep="\n")
    if problems:
        print(f"  the records and logs are in {directory}")
    else:
        shutil.rmtree(directory)
    return not problems


def main():
    arguments = parse_arguments()
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(128 + signal.SIGTERM))
    logging.getLogger("raftd.client").setLevel(logging.ERROR)  # outages are expected
    sys.stdout.reconfigure(line_buffering=True)
    print(f"seed {arguments.seed}")
    trials = arguments.trials or [[name] for name in CONDITIONS]
    failures = sum(not try_shop(list(names), arguments) for names in trials)
    sys.exit(f"{failures} of {len(trials)} trials failed" if failures else 0)


if __name__ == "__main__":
    main()
