"""Check the end of a run with damaged files: only the jobs without a copy are lost (I54, I55, I59).

The requests for jobs follow the check of calls, so they are not recorded.
"""

from raftd.common.errors import CorruptionError
from raftd.lab.sim.checks.bodies import has_intact_copy
from raftd.lab.sim.checks.records import Violation, require
from raftd.lab.sim.clients.users import NODE_LOGIN
from raftd.lab.sim.environment.process import Process
from raftd.lab.sim.simulation import Simulation
from raftd.protocol.schema import commands as c
from raftd.protocol.schema import replies as r
from raftd.server.jobs.model.job import Job, JobState
from raftd.server.storage.inspect import read_log

_TIMEOUT_MS = 60_000
#: Maximum number of jobs with and without a copy that are reserved.
_RESERVED_JOBS = 4


def check_files_replaced(sim: Simulation, process: Process) -> None:
    """Scrub a node whose disk has been damaged, and read its files. Raises Violation."""
    node = process.node_id

    def is_finished() -> bool:
        is_running = process.node.scrub.is_checking_files or process.store.snapshots.is_busy
        return not is_running and not process.node.compaction.damaged.count

    # A pass that is in progress may have read a file before it was damaged.
    for _ in range(2):
        _start_scrubs(sim, [process])
        sim.wait(_TIMEOUT_MS, is_finished, lambda: f"I59: node {node} keeps its damaged files")
    try:
        problems = read_log(sim.disks[node], process.store.directory).problems
    except CorruptionError as error:
        raise Violation(f"I59: node {node} could not start after a scrub: {error}") from None
    require(not problems, "I59", f"a scrub of node {node} has left damage: {problems}")
    sim.count_event("(damaged files replaced)")


def check_damaged_jobs(sim: Simulation, processes: list[Process]) -> None:
    """Scrub all running nodes, and reserve the jobs that were damaged. Raises Violation."""
    damaged = {process: _find_damaged(sim, process) for process in processes}
    lost = set.intersection(*damaged.values())
    _start_scrubs(sim, processes)
    sim.wait(
        _TIMEOUT_MS,
        lambda: all(
            _find_damaged(sim, process) <= lost and not process.node.scrub.is_checking_files
            for process in processes
        ),
        lambda: "I54: a scrub did not repair the jobs of which a running node has an intact copy",
    )
    for process in processes:
        require(
            set(process.node.repair.lost_ids) == _find_damaged(sim, process),
            "I54",
            f"node {process.node_id} reports the wrong jobs as lost",
        )
    # The scrub can save a job with a block that a node had read before the damage.
    lost = set.intersection(*(_find_damaged(sim, process) for process in processes))
    repaired = set.union(*damaged.values()) - lost
    process = processes[sim.options.seed % len(processes)]
    for id in sorted(lost)[:_RESERVED_JOBS] + sorted(repaired)[:_RESERVED_JOBS]:
        _check_reserve(sim, process, id, is_lost=id in lost)


def _start_scrubs(sim: Simulation, processes: list[Process]) -> None:
    """Return when each process has started a scrub. A busy process receives the call later."""
    waiting = set(processes)

    def start(process: Process) -> None:
        process.node.scrub.start()
        waiting.remove(process)

    for process in processes:
        process.call_soon(start, process)
    sim.wait(_TIMEOUT_MS, lambda: not waiting, lambda: "I54: a scrub did not start")


def _find_damaged(sim: Simulation, process: Process) -> set[int]:
    jobs = process.node.machine.jobs.values()
    return {job.id for job in jobs if not has_intact_copy(sim.checks, process, job)}


def _check_reserve(sim: Simulation, process: Process, id: int, is_lost: bool) -> None:
    job = process.node.machine.jobs.get(id)
    if job is None or job.state is JobState.RESERVED or job.is_waiting or type(job) is not Job:
        return
    content, token = sim.checks.find_body(job.body), job.token
    replies: list[object] = []

    def reserve() -> None:
        channel = process.node.open_session(lambda: replies.append(None))
        if process.node.machine.access.is_enabled:
            channel.submit(c.LogIn(channel.number, NODE_LOGIN), lambda reply, index: None)
        channel.submit(c.ReserveJob(channel.number, id), lambda reply, index: replies.append(reply))
        process.node.wake()

    process.call_soon(reserve)
    sim.wait(_TIMEOUT_MS, lambda: bool(replies), lambda: f"I55: no reply to a reserve of job {id}")
    reply = replies[0]
    if job.token == token or process.node.machine.jobs.get(id) is not job:
        return  # it has expired, or the node has installed a snapshot
    if not is_lost:
        is_delivered = isinstance(reply, r.Reserved) and reply.body == content
        require(is_delivered, "I54", f"job {id} has an intact copy, but is not delivered")
        return
    require(reply == r.NotFound(), "I55", f"the reply to a reserve of damaged job {id} is {reply}")
    sim.wait(
        _TIMEOUT_MS,
        lambda: job.state is JobState.BURIED or process.node.machine.jobs.get(id) is not job,
        lambda: f"I55: job {id} was not set aside",
    )
    sim.count_event("(job without an intact copy at the end)")
