"""The checks that run after each step of a process."""

from raftd.lab.sim.checks.durability import check_recovered_tail
from raftd.lab.sim.checks.leaders import check_leader
from raftd.lab.sim.checks.logs import commit_advanced, log_changed
from raftd.lab.sim.checks.records import (
    RunRecord,
    Violation,
    require,
)
from raftd.lab.sim.environment.process import Process
from raftd.server.jobs.work_budget import READ_UNITS

#: Maximum cost of a loop iteration: a multiple of the per-entry budget, plus slack (in budget
#: units) for one read and one reply that overrun their budgets.
_ITERATION_ENTRIES = 3
_ITERATION_SLACK = 1_000


def check_step(run: RunRecord, process: Process) -> None:
    """Check the cost of the last process step, and any change to the log or the role."""
    record = run.processes[process]
    raft = process.node.raft
    iteration_units = process.node.budgets.used
    used, record.total_units = iteration_units - record.total_units, iteration_units
    if run.new_reads:
        used, run.new_reads = max(used, run.new_reads * READ_UNITS), 0
    if used:
        require(
            process.node.machine.level < 2
            or used
            <= _ITERATION_ENTRIES * run.costs.entry + _ITERATION_SLACK + record.allowed_extra_units,
            "cost",
            f"a loop iteration on node {process.node_id} exceeded the work limit: {used} units",
        )
        record.allowed_extra_units = 0
    log = raft.log
    entries, last_index, commit_index = record.entries, log.last_index, log.commit_index
    if entries.last_index != last_index or (
        last_index > log.evicted_index and log.entry(last_index) is not entries.last
    ):
        log_changed(run, process, record)
    if commit_index > run.committed.last_index:
        commit_advanced(run, process, record)
    record.commit_index = commit_index
    node, durable_index = run.nodes[process.node_id], log.durable_index
    if durable_index > node.acknowledged_index:
        node.acknowledged_index = durable_index
    if node.uncertain_entry is not None and not raft.uncertain:
        check_recovered_tail(run, process, node, *node.uncertain_entry)
    if not run.has_lacked_space:
        _check_cause_of_low_disk(run, process)
    if raft.is_leader:
        check_leader(run, process, record)
    elif record.leader_since is not None:
        record.leader_since = None
        record.matches.clear()
        record.unreported.clear()


def _check_cause_of_low_disk(run: RunRecord, process: Process) -> None:
    """Check that the cluster is not low on disk space before any node is."""
    raft = process.node.raft
    if process.node.machine.is_disk_space_low:
        raise Violation(
            "I65: the cluster rejects puts for lack of disk space, but no node lacks it"
        )
    run.has_lacked_space = (
        raft.is_low_on_disk or raft.is_low_on_memory or raft.room.refused_bytes > 0
    )
