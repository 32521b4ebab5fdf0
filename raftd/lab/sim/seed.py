"""Run one seed: a simulated cluster with production code, faults and clients.

For twenty simulated seconds, the seed's plan injects faults and sends requests, and invariants are
checked after every step. The faults then stop, and the cluster must recover
(`checks/final/convergence.py`). Some seeds end with a phase in which one fault lasts (`lasting/`).
"""

from collections import Counter
from traceback import format_exception

import msgspec

from raftd.lab.sim.auto_membership.run import run_with_slots
from raftd.lab.sim.auto_membership.world import SlotWorld
from raftd.lab.sim.checks import Violation
from raftd.lab.sim.checks.final.convergence import ConvergenceCheck
from raftd.lab.sim.environment.scheduler import US_PER_MS
from raftd.lab.sim.faults import inject
from raftd.lab.sim.lasting import plan as lasting
from raftd.lab.sim.lasting.run import run_with_lasting_fault
from raftd.lab.sim.plan import FAULT_MS, Event, SimOptions
from raftd.lab.sim.simulation import Simulation


class SeedOutcome(msgspec.Struct):
    """The result of running a seed. `violation` is empty if all checks passed.

    `unknown` is the number of unanswered calls. If it exceeds 20% of all calls, the check of calls
    is inconclusive, but the other checks are still valid.
    """

    seed: int
    violation: str = ""
    trace_hash: str = ""
    simulated_ms: int = 0
    steps: int = 0
    operations: int = 0
    unknown: int = 0
    elections: int = 0
    entries: int = 0
    faults: dict[str, int] = {}


class SeedRun:
    """A simulation and its plan. If `keep_trace` is set, `trace` has one line per event."""

    def __init__(self, options: SimOptions, events: list[Event], keep_trace: bool = False) -> None:
        self._simulation: Simulation | SlotWorld = (
            SlotWorld(options, keep_trace) if options.has_slots else Simulation(options, keep_trace)
        )
        self._options = options
        self._events = events
        self._keep_trace = keep_trace

    @property
    def trace(self) -> list[str]:
        return self._simulation.trace

    def run(self) -> SeedOutcome:
        """Run the simulation. Return its outcome, even after an error."""
        outcome = self._run_cluster()
        if self._options.ends_with_lasting_fault and not outcome.violation:
            self._add_last_phase(outcome)
        return outcome

    def _add_last_phase(self, outcome: SeedOutcome) -> None:
        """Run the phase with a lasting fault. The totals and the hash remain those of the plan."""
        plan = lasting.create_plan(self._options.seed)
        run = SeedRun(plan.options, plan.events, self._keep_trace)
        last = run.run()
        self._simulation.note("starting a new cluster for the lasting fault")
        self.trace.extend(run.trace)
        outcome.violation = last.violation
        outcome.faults = dict(Counter(outcome.faults) + Counter(last.faults))

    def _run_cluster(self) -> SeedOutcome:
        simulation, violation = self._simulation, ""
        try:
            if isinstance(simulation, SlotWorld):
                run_with_slots(simulation, self._events)
            elif self._options.lasting_fault is not None:
                run_with_lasting_fault(simulation, self._options.lasting_fault, self._events)
            else:
                _run(simulation, self._events)
        except Violation as error:
            violation = str(error)
        except Exception as error:  # a bug in the simulator or an unexpected exception
            violation = f"bug: {error!r}"
            simulation.trace += format_exception(error)
        if violation:
            simulation.note(f"VIOLATION {violation}")
        totals = simulation.totals
        return SeedOutcome(
            self._options.seed,
            violation,
            simulation.trace_hash(),
            simulation.scheduler.now_us // US_PER_MS,
            simulation.scheduler.steps,
            totals.operations,
            totals.unknown,
            simulation.elections,
            totals.entries,
            dict(sorted(simulation.counts.items())),
        )


def _run(simulation: Simulation, events: list[Event]) -> None:
    for node in simulation.nodes:
        simulation.start(node)
    for event in events:
        simulation.scheduler.after(event.at_ms * US_PER_MS, _run_event, simulation, event)
    simulation.run_for(FAULT_MS)
    check = ConvergenceCheck(simulation)
    check.heal()
    check.converge()
    check.check_final_state()


def _run_event(simulation: Simulation, event: Event) -> None:
    clients = simulation.clients
    if event.kind == "client read at once":
        for client in clients:  # all clients at the same time
            client.do("read", (event.numbers[0], event.numbers[1], 0, event.numbers[3]))
    elif event.kind.startswith("client "):
        # Omit the administrator, and the clients of the final checks: a late event can block them.
        clients[event.numbers[0] % simulation.options.clients].do(
            event.kind.removeprefix("client "), event.numbers
        )
    elif event.kind.startswith("session "):
        sessions = simulation.sessions
        sessions[event.numbers[0] % len(sessions)].do(
            event.kind.removeprefix("session "), event.numbers
        )
    elif event.kind == "change users":
        simulation.administrator.change_users(event.numbers)
    elif not simulation.healed:
        inject(simulation, event)
