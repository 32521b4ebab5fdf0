"""The invariants of automatic membership (I38 to I41 in `docs/reference/rules.md`)."""

from raftd.lab.sim.checks.records import require
from raftd.lab.sim.environment.process import Process
from raftd.raft.messages import Configuration


class SlotChecks:
    """The ids, configurations and acknowledged jobs of a run."""

    def __init__(self, initial_voters: tuple[int, ...]) -> None:
        #: The newest committed configuration.
        self.configuration = Configuration(b"", initial_voters)
        self.commit_index = 0
        #: The log index and the body of each acknowledged job, by job id.
        self.jobs: dict[int, tuple[int, bytes]] = {}
        self._commit_term = 0
        self._issued: set[int] = set()
        self._has_had_leader = False

    def id_assigned(self, node: int, is_bootstrap: bool) -> None:
        if is_bootstrap:
            require(not self._has_had_leader, "I38", f"node {node} bootstrapped a second cluster")
            self._issued.clear()  # an earlier bootstrap has failed without using its ids
        require(node not in self._issued, "I39", f"node id {node} was issued twice")
        self._issued.add(node)

    def elected(self, process: Process) -> None:
        """Check that a new leader's log is long enough for the jobs of earlier terms."""
        self._has_had_leader = True
        raft = process.node.raft
        for id, (index, _) in self.jobs.items() if raft.term > self._commit_term else ():
            require(
                index <= raft.log.last_index,
                "I41",
                f"node {process.node_id} became leader without acknowledged job {id}",
            )

    def step_completed(self, process: Process) -> None:
        """Record the commit index and the committed configuration."""
        raft = process.node.raft
        if raft.log.commit_index > self.commit_index:
            self.commit_index, self._commit_term = raft.log.commit_index, raft.term
            self.configuration = raft.membership.configuration_at(self.commit_index)

    def put_acknowledged(self, id: int, index: int, body: bytes) -> None:
        require(id not in self.jobs, "I41", f"job {id} was lost, and its id was used again")
        self.jobs[id] = (index, body)

    def check_jobs(self, process: Process) -> None:
        """Check that a node has the acknowledged jobs up to its applied index."""
        machine = process.node.machine
        for id, (index, body) in self.jobs.items():
            job = machine.jobs.get(id)
            require(
                index > machine.applied_index or (job is not None and job.body == body),
                "I41",
                f"node {process.node_id} has lost acknowledged job {id}",
            )
