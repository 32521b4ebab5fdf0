"""Check that a node answers a wait once its job has ended or its result record exists (I46)."""

from raftd.lab.sim.checks.records import require
from raftd.lab.sim.environment.process import Process
from raftd.protocol.schema.users import ALL_TUBES, Grant, Right
from raftd.server.jobs.auth.grants import Tubes
from raftd.server.node.gateway.job_waits import find_outcome

EVERY_TUBE = Tubes([Grant(Right.READ, ALL_TUBES)], Right.READ)


def watch_waits(process: Process) -> None:
    node, poll = process.node, process.node.job_waits.poll

    def checked() -> None:
        poll()
        for id in {wait.job for waits in node.job_waits.by_job.values() for wait in waits}:
            outcome = find_outcome(node.machine, id, node.machine.now_ms, EVERY_TUBE).outcome
            text = f"node {process.node_id} still waits for {id}, which is {outcome}"
            # A result record that is evicted as soon as it is stored leaves no key for the node to
            # match.
            is_evicted = isinstance(id, tuple) and outcome == "removed"
            require(outcome == "pending" or is_evicted, "I46", text)

    # Patch the instance, so that production code needs no hooks for the simulator.
    node.job_waits.poll = checked  # type: ignore[method-assign]
