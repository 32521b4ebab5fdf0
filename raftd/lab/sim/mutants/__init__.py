"""Deliberate bugs in production code, which the simulator or a test must detect.

A mutant replaces attributes of classes or modules while a simulation runs. If the simulator does
not detect a mutant, its checks are incomplete. A failed assertion in production code also counts as
detection.

Read `registry.py` and `focus.py` first. Each other module contains the mutants for the subject that
it is named after.
"""

from raftd.lab.sim.mutants import (
    access,
    auto_membership,
    bodies,
    capacity,
    clients,
    comparison,
    jobs,
    node,
    policies,
    raft,
    schedules,
    snapshots,
    storage,
    tracking,
    workflows,
)
from raftd.lab.sim.mutants.registry import (
    BY_TESTS,
    FOCUSES,
    LIKELY_SEEDS,
    MUTANTS,
    WITH_SLOTS,
    applied,
)

__all__ = [
    "BY_TESTS",
    "FOCUSES",
    "LIKELY_SEEDS",
    "MUTANTS",
    "WITH_SLOTS",
    "access",
    "applied",
    "auto_membership",
    "bodies",
    "capacity",
    "clients",
    "comparison",
    "jobs",
    "node",
    "policies",
    "raft",
    "schedules",
    "snapshots",
    "storage",
    "tracking",
    "workflows",
]
