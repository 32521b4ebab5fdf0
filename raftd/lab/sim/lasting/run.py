"""Run the phase with a lasting fault."""

from raftd.lab.sim.checks.final.convergence import check_calls
from raftd.lab.sim.checks.states import compare_states
from raftd.lab.sim.environment.scheduler import US_PER_MS
from raftd.lab.sim.lasting.checks import LastingFaultCheck
from raftd.lab.sim.lasting.clients import ChoosingClient, ChoosingWorker
from raftd.lab.sim.lasting.faults import begin_fault, set_healthy_speeds
from raftd.lab.sim.lasting.plan import END_MS, SMALL_JOB_BYTES, START_MS
from raftd.lab.sim.plan import Event, LastingFault
from raftd.lab.sim.simulation import Simulation

_START_TIMEOUT_MS = 5_000
_CHECK_INTERVAL_MS = 100
#: The share of the workers that also receive the producers' jobs. The others only touch a job.
_BUSY_SHARE = 0.6


def run_with_lasting_fault(sim: Simulation, fault: LastingFault, events: list[Event]) -> None:
    """Run a producer and a worker at each node through the fault. Raises Violation."""
    _start_cluster(sim)
    producers = [ChoosingClient(sim, node) for node in sim.nodes]
    workers = [ChoosingWorker(sim, node, sim.random.random() < _BUSY_SHARE) for node in sim.nodes]
    clients = producers + workers
    sim.wait(
        _START_TIMEOUT_MS,
        lambda: all(worker.long_job for worker in workers),
        lambda: "a worker received no job",
    )

    def put(producer: int, size_bytes: int) -> None:
        if producer == len(producers):
            producers.append(ChoosingClient(sim, sim.random.choice(sim.nodes)))
            clients.append(producers[producer])
        producers[producer].put(size_bytes)

    for event in events:
        sim.scheduler.after(event.at_ms * US_PER_MS, put, *event.numbers)
    sim.run_for(START_MS)
    submitted_bytes = len(workers) * SMALL_JOB_BYTES + sum(event.numbers[1] for event in events)
    # A low rate delays no request until the first large job, so clients have no reason to leave.
    large_ms = (event.at_ms for event in events if event.numbers[1] > SMALL_JOB_BYTES)
    latent_s = (min(large_ms, default=START_MS) - START_MS) / 1000
    check = LastingFaultCheck(sim, fault, clients, submitted_bytes, latent_s)
    begin_fault(sim, fault)
    for _ in range(START_MS, END_MS, _CHECK_INTERVAL_MS):
        sim.run_for(_CHECK_INTERVAL_MS)
        check.check()
    for worker in workers:
        worker.finish_long_job()
    while any(client.waiting_since_s for client in clients):  # I66 limits this wait
        sim.run_for(_CHECK_INTERVAL_MS)
        check.check()
    compare_states(sim.checks)
    check_calls(sim)


def _start_cluster(sim: Simulation) -> None:
    set_healthy_speeds(sim)
    for node in sim.nodes:
        sim.start(node)
    sim.wait(
        _START_TIMEOUT_MS,
        lambda: all(process.node.is_at_min_level for process in sim.running.values()),
        lambda: "the cluster did not start",
    )
