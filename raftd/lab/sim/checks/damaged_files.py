"""Check that a scrub leaves a running node with an intact snapshot and log (I60)."""

from __future__ import annotations

from raftd.errors import CorruptionError
from raftd.lab.sim.checks.records import Violation, require
from raftd.lab.sim.environment.process import Process
from raftd.lab.sim.simulation import Simulation
from raftd.storage.inspect import read_log

_TIMEOUT_MS = 60_000


def check_files_replaced(sim: Simulation, process: Process) -> None:
    """Scrub a node whose disk has been damaged, and read its files. Raises Violation."""
    node, has_started = process.node_id, False

    def start() -> None:
        nonlocal has_started
        process.node.scrub.start()
        has_started = True

    def is_finished() -> bool:
        is_running = process.node.scrub.report().is_running or process.store.snapshots.is_busy
        return has_started and not is_running and not process.node.compaction.damaged.count

    # A pass that is in progress may have read a file before it was damaged.
    for _ in range(2):
        has_started = False
        process.call_soon(start)
        sim.wait(_TIMEOUT_MS, is_finished, lambda: f"I60: node {node} keeps its damaged files")
    try:
        problems = read_log(sim.disks[node], process.store.directory).problems
    except CorruptionError as error:
        raise Violation(f"I60: node {node} could not start after a scrub: {error}") from None
    require(not problems, "I60", f"a scrub of node {node} has left damage: {problems}")
    sim.count_event("(damaged files replaced)")
