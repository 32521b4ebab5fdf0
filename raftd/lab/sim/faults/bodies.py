"""Faults of body files. Unlike other damage, they can affect any number of nodes."""

from raftd.lab.sim.faults.fault import Fault
from raftd.lab.sim.simulation import Simulation
from raftd.server.jobs.model.job import StoredBody
from raftd.server.storage.bodies import BODIES_SUFFIX, body_path


def damage_file(sim: Simulation, fault: Fault) -> bool:
    """Flip a bit in a body file, cut off its end or remove it. The node may be running."""
    disk, process = sim.disks[fault.node], fault.process
    paths = sorted(path for path in disk.files if path.endswith(BODIES_SUFFIX) and disk.size(path))
    if not paths:
        return False
    path = paths[fault.random_values[2] % len(paths)]
    number = int(path.rpartition("/")[2].removesuffix(BODIES_SUFFIX), 16)
    kind, offset = fault.random_values[1] % 4, fault.random_values[3] % disk.size(path)
    if kind < 2 and (process is None or number in process.store.bodies.closed):
        disk.cut_off(path, offset * kind)
    else:
        disk.flip_bit(path, offset)
    sim.checks.body_file_damaged(number)
    return True


def damage_all_copies(sim: Simulation, fault: Fault) -> bool:
    """Flip a bit in the body of one job on all running nodes, or on all but one."""
    if fault.process is None:
        return False
    jobs = [job for job in fault.process.node.machine.jobs.values() if type(job.body) is StoredBody]
    if not jobs:
        return False
    # The most urgent job is reserved soon, and the least urgent one stays for transfers.
    jobs.sort(key=lambda job: (job.state, job.pri, job.id))
    id = jobs[(0, -1, fault.random_values[2] % len(jobs))[fault.random_values[1] % 3]].id
    spared = sim.nodes[fault.random_values[3] % len(sim.nodes)] * (fault.random_values[0] % 3 == 0)
    for node, process in sorted(sim.running.items()):
        job = process.node.machine.jobs.get(id)
        if node != spared and job is not None and isinstance(body := job.body, StoredBody):
            path = body_path(process.store.bodies.directory, body.file)
            sim.disks[node].flip_bit(path, body.offset + fault.random_values[3] % body.size_bytes)
            sim.checks.body_file_damaged(body.file)
    return True


def damage_on_leader(sim: Simulation) -> None:
    """Flip a bit in the leader's copy of the oldest job, which a full follower gives up first."""
    leader = sim.running.get(sim.leader() or 0)
    if leader is None:
        return
    for _, job in sorted(leader.node.machine.jobs.items()):
        if isinstance(body := job.body, StoredBody):
            path = body_path(leader.store.bodies.directory, body.file)
            sim.disks[leader.node_id].flip_bit(path, body.offset)
            sim.checks.body_file_damaged(body.file)
            return


def fail_reads(sim: Simulation, fault: Fault) -> bool:
    """Make the next few reads of a running node's body files fail with a temporary error."""
    if fault.process is None or not fault.process.store.bodies.size_bytes:
        return False
    sim.disks[fault.node].temporary_errors = 1 + fault.random_values[2] % 8
    return True
