"""Checks on the conclusions that nodes draw from comparing their states (I58)."""

from raftd.lab.sim.checks.records import RunRecord, require
from raftd.lab.sim.environment.process import Process
from raftd.server.node.peers.comparison.verdict import StateVerdict
from raftd.server.storage.inspect import find_snapshots
from raftd.server.storage.vote import VoteFile


def watch_verdicts(run: RunRecord, process: Process) -> None:
    """Check that the process finds a difference only after a state has been changed by force."""
    comparison, node = process.node.comparison, process.node_id
    judge = comparison.judge

    def checked() -> tuple[StateVerdict, StateVerdict]:
        verdicts = judge()
        for verdict in verdicts:
            require(
                not verdict.differing or run.altered_node in {node, *verdict.differing},
                "I58",
                f"node {node} raised a false alarm at entry {verdict.at_index}",
            )
            require(
                not verdict.has_diverged or run.processes[process].is_altered,
                "I58",
                f"node {node} gives up a correct state",
            )
        return verdicts

    # Patch the instance, so that production code needs no hooks for the simulator.
    comparison.judge = checked  # type: ignore[method-assign]


def check_directory_kept(run: RunRecord, process: Process) -> None:
    """Check that a diverged node has a durable copy of its directory."""
    disk = run.disks[process.node_id].after_power_loss()
    copy = f"{process.store.directory}/diverged-{process.node.raft.diverged_index}"
    identity = VoteFile(disk, copy).read()
    snapshots = find_snapshots(disk, copy, verify=False)
    indexes = [found.meta.index for found in snapshots if found.meta is not None]
    require(
        identity is not None and max(indexes, default=0) >= identity.snapshot_index,
        "I58",
        f"node {process.node_id} was rebuilt without a copy of its directory",
    )
