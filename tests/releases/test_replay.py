"""Random logs have the same replies and states in the current code and in the releases.

`REPLAY_LOGS` and `REPLAY_START` set the number of logs of each test and the first seed.
"""

import os
from random import Random

import pytest

from raftd.protocol.schema.levels import FEATURE_LEVEL
from raftd.server.jobs.snapshot import format as p
from raftd.server.jobs.snapshot.hashes import compute_digest, is_comparable, summarize
from raftd.server.jobs.snapshot.read import load
from raftd.server.jobs.snapshot.write import dump
from tests.releases.random_logs import RandomLog
from tests.releases.replica import Replica
from tests.releases.structs import is_compatible
from tests.releases.versions import RELEASED, RELEASES, find_package
from tests.support.levels import KEPT_DATA_LEVEL
from tests.support.paths import ROOT

pytestmark = pytest.mark.load

START = int(os.environ.get("REPLAY_START", "0"))
SEEDS = range(START, START + int(os.environ.get("REPLAY_LOGS", "4")))
#: The states are compared after each part of a log.
PARTS = 4
PART_ENTRIES = 40


@pytest.fixture(scope="module")
def replicas():
    """The state machine of each release, and the current one."""
    sources = {release: find_package(release) for release in RELEASES}
    replicas = {release: Replica(source) for release, source in sources.items()}
    replicas["current"] = Replica(ROOT)
    yield replicas
    for replica in replicas.values():
        replica.close()


def choose_levels(seed, last):
    """Return the level of each part of a log that ends at the level `last`."""
    random = Random(seed)
    earlier = [level for level in RELEASED if level < last and random.random() < 0.4]
    return [*earlier, *[last] * PARTS]


def read_state(snapshot):
    """Return the state that the current code loads from a snapshot, as nodes compare it."""
    machine = load(snapshot)
    pieces = [p.decode(piece) for piece in dump(machine, omit_locations=True)]
    # At level 8, versions order these differently, and disagree on a job that has been put back.
    endings = [piece for piece in pieces if type(piece) is p.EndingsPiece]
    outcomes = [(*row, piece.outcome) for piece in endings for row in piece.rows]
    return [
        *(piece for piece in pieces if type(piece) is not p.EndingsPiece),
        sorted(row for row in outcomes if row[0] not in machine.jobs),
        is_comparable(machine) and [summarize(machine), *compute_digest(machine)],
    ]


def check_results(current, released, parts, description):
    for (effects, state), (old_effects, old_state), part in zip(
        current, released, parts, strict=True
    ):
        for entry, new, old in zip(part, effects, old_effects, strict=True):
            assert is_compatible(new, old), f"{description}: entry {entry[0]}: {new}, was {old}"
        if state != old_state:
            assert read_state(state) == read_state(old_state), f"{description}: entry {part[-1][0]}"


def check_upgrade(current, log, snapshots, description):
    """Check that nodes with these snapshots agree at the current level, also after restarts."""
    parts = [log.generate(FEATURE_LEVEL, count) for count in (0, PART_ENTRIES, PART_ENTRIES)]
    expected = current.run(snapshots[0], parts, log.step_limits)
    snapshot = snapshots[1]
    for part, result in zip(parts, expected, strict=True):
        restarted = current.run(snapshot, [part], log.step_limits)
        check_results(restarted, [result], [part], f"{description}, after the upgrade")
        snapshot = restarted[0][1]


@pytest.mark.parametrize("level", RELEASED)
def test_entries_apply_as_in_the_release_of_their_level(replicas, level):
    current = replicas["current"]
    for seed in SEEDS:
        log, levels = RandomLog(seed), choose_levels(seed, level)
        parts = [log.generate(each, PART_ENTRIES) for each in levels]
        limits, first = log.step_limits, levels.index(level)
        expected, snapshot = [], []
        for each, part in zip(levels[:first], parts, strict=False):
            expected += replicas[RELEASED[each]].run(snapshot, [part], limits)
            snapshot = expected[-1][1]
        expected += replicas[RELEASED[level]].run(snapshot, parts[first:], limits)
        results = current.run([], parts, limits)
        check_results(results, expected, parts, f"seed {seed}")

        for cut in range(1, len(parts)):
            rest = parts[cut:]
            resumed = current.run(expected[cut - 1][1], rest, limits)
            check_results(resumed, expected[cut:], rest, f"seed {seed}, from a released snapshot")
            resumed = current.run(results[cut - 1][1], rest, limits)
            assert resumed == results[cut:], f"seed {seed}, after a restart"
            if cut >= first:
                resumed = replicas[RELEASED[level]].run(results[cut - 1][1], rest, limits)
                check_results(results[cut:], resumed, rest, f"seed {seed}, from a current snapshot")
        check_upgrade(current, log, [results[-1][1], expected[-1][1]], f"seed {seed}")


@pytest.mark.parametrize("release", RELEASES[1:], ids=str)
def test_nodes_agree_after_an_upgrade_whichever_release_applied_an_entry(replicas, release):
    """During a rolling upgrade, a release applies the entries of earlier levels.

    The logs omit level 9, at which nodes with different keys can admit different puts.
    """
    levels = [level for level in RELEASED if level <= release.level and level != KEPT_DATA_LEVEL]
    for seed in SEEDS:
        log, last = RandomLog(seed), levels[-1 - seed % len(levels)]
        parts = [log.generate(each, PART_ENTRIES) for each in choose_levels(seed, last)]
        runs = [replicas[name].run([], parts, log.step_limits) for name in ("current", release)]
        snapshots = [results[-1][1] for results in runs]
        check_upgrade(replicas["current"], log, snapshots, f"seed {seed}")
