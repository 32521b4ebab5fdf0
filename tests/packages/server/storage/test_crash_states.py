"""Power failures at every point of short scenarios, with every subset of the unsynced sectors.

After each one, all data that was reported as durable is still there, in order, and no data that was
never written. No term or vote is lost, and no incarnation is used twice. The state is not mistaken
for damage or an uncertain log tail, and the node can continue.
"""

from itertools import chain
from random import Random

import pytest

from raftd.common.errors import CorruptionError
from raftd.common.limits import Limits
from raftd.lab.sim import mutants
from raftd.lab.sim.environment.disk import MemoryFileSystem
from tests.packages.server.storage.crashes import (
    SCENARIOS,
    CrashPoint,
    TrackingMachine,
    batches,
    check_all,
    compacted,
    crash_points,
    first_start,
    group_commit,
    replaced,
    snapshot_received,
    subsets,
    votes,
)


@pytest.mark.extended
@pytest.mark.parametrize("sector", [512, 4096])
@pytest.mark.parametrize("scenario", SCENARIOS, ids=lambda scenario: scenario.__name__)
def test_every_crash_state_recovers(scenario, sector):
    assert check_all(crash_points(scenario, MemoryFileSystem(sector)), Random(1)) >= 15


@pytest.mark.extended
@pytest.mark.parametrize(
    "scenario",
    [batches, replaced, compacted, snapshot_received],
    ids=lambda scenario: scenario.__name__,
)
def test_every_crash_state_recovers_with_a_segment_per_batch(scenario):
    assert check_all(crash_points(scenario, limits=Limits(segment_bytes=100)), Random(1)) > 50


@pytest.mark.parametrize(
    ("name", "scenario"),
    [
        ("ack before fsync", group_commit),
        ("vote not persisted", votes),
        ("term and vote written separately", votes),
        ("missing directory fsync", first_start),
    ],
)
def test_check_of_crash_states_detects_mutants(name, scenario):
    with mutants.applied(name), pytest.raises((AssertionError, CorruptionError)):
        check_all(crash_points(scenario), Random(1))


@pytest.mark.load
def test_crash_during_recovery_recovers():
    """A second power failure interrupts the recovery."""
    random = Random(1)
    crashes = 0
    for point in crash_points(batches):
        losses = point.losses()
        if len(losses) < 3:
            continue

        def recover(machine: TrackingMachine, point: CrashPoint = point) -> None:
            machine.logs, machine.states, machine.incarnation = (
                point.logs,
                point.states,
                point.incarnation,
            )
            machine.starts = point.incarnation
            machine.start()

        disks = [point.crashed(kept) for kept in list(subsets(losses, random))[::9]]
        crashes += check_all(
            chain.from_iterable(crash_points(recover, disk) for disk in disks), random
        )
    assert crashes > 10_000
