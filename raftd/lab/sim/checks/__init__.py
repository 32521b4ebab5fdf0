"""Check the invariants in `docs/reference/rules.md` during a simulation.

The checker independently tracks each node's durable data, the committed entries, and their effects
according to the model. Most checks run after every process step. Full state comparisons are
expensive, so they run less often.

Read `records.py`, `by_index.py` and `steps.py` first. `leaders.py`, `logs.py`, `durability.py` and
`log_time.py` check consensus, and `states.py`, `compare.py`, `bodies.py`, `waits.py`,
`workers/`, `comparison.py` and `access.py` check the queue. `final/` and
`recorded_calls.py` run at the end.

The invariants are checked in these modules, and in those that they call:

- `__init__.py`: I1-I14, I20-I22, I34-I37, I42, I52, I53, I61-I63, I65
- `recorded_calls.py`: I13, I14, I16, I46, I47, I57
- `final/convergence.py`: I15, and recovery from faults
- `compare.py`: I17-I19, I21-I33, I45, I48-I51, I71, I72, I75, I76, I87, I88
- `raftd/lab/sim/auto_membership/`: I38-I41
- `bodies.py`: I43, I44, I54, I60
- `final/damaged_jobs.py`: I54, I55, I59
- `final/full_disks.py`: I56
- `final/altered_state.py`: I58
- `final/keys.py`: I78, I82
- `final/turns.py`: I53, I64
- `final/rates.py`: I79, I80
- `final/declarations.py`: I81
- `final/workflows.py`: I85, I86, I89
- `waits.py`: I46
- `workers/checkpoints.py`: I73, I74
- `workers/stop_time.py`: I77
- `workers/successions.py`: I83, I84
- `raftd/lab/sim/lasting/`: I66-I70
"""

from raftd.lab.sim.checks.bodies import watch_bodies
from raftd.lab.sim.checks.comparison import watch_verdicts
from raftd.lab.sim.checks.durability import check_recovery
from raftd.lab.sim.checks.leaders import watch_messages
from raftd.lab.sim.checks.logs import init_from_snapshot
from raftd.lab.sim.checks.records import ProcessRecord, RunRecord, Violation, require
from raftd.lab.sim.checks.states import check_restored_state, watch_apply, watch_snapshots
from raftd.lab.sim.checks.waits import watch_waits
from raftd.lab.sim.environment.process import Process

__all__ = ["Checks", "Violation"]


class Checks(RunRecord):
    """The invariant checker for one run."""

    def started(self, process: Process) -> None:
        """Check the state that a process loaded at startup, and start monitoring the process."""
        self.nodes[process.node_id].configuration_index = 0
        record = self.processes[process] = ProcessRecord()
        init_from_snapshot(self, record, process.node_id, process.opened.base)
        if process.node_id == self.altered_node:
            record.is_altered = process.node.machine.digest() in self.altered_digests
        if process.opened.base.index and not record.is_altered:
            check_restored_state(self, process)
        check_recovery(self, process, record)
        watch_apply(self, process)
        watch_messages(self, process)
        watch_snapshots(self, process)
        watch_bodies(self, process)
        watch_waits(process)
        watch_verdicts(self, process)

    def ended(self, process: Process) -> None:
        record = self.processes.pop(process, None)
        if record is not None:
            self.nodes[process.node_id].configuration_index = record.configurations[-1].entry_index

    def check_reply(self, index: int, is_read: bool, acknowledged_index: int) -> None:
        """Check the log index in a reply: a read must not be stale, and a write must be committed.

        `acknowledged_index` is the highest acknowledged index at the time of the request.
        """
        if is_read:
            self.new_reads += 1
            require(
                index >= acknowledged_index,
                "I13",
                f"stale read at index {index}: entry {acknowledged_index} was already acknowledged",
            )
        else:
            require(
                index <= self.committed.last_index,
                "I14",
                f"entry {index} is acknowledged but not committed",
            )
            self.acknowledged = max(self.acknowledged, index)
