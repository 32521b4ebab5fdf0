"""The simulated world with automatic membership: machines, volumes, DNS and the network."""

from collections.abc import Callable, Collection
from random import Random

import msgspec

from raftd.common.addresses import SLOTS
from raftd.common.errors import Retired
from raftd.common.limits import MAX_JOB_BYTES, Limits
from raftd.lab.sim.auto_membership.checks import SlotChecks
from raftd.lab.sim.auto_membership.machine import Machine
from raftd.lab.sim.checks import Violation
from raftd.lab.sim.environment.disk import Disk
from raftd.lab.sim.environment.network import SimNetwork
from raftd.lab.sim.environment.process import Process
from raftd.lab.sim.environment.scheduler import US_PER_MS
from raftd.lab.sim.plan import SimOptions
from raftd.lab.sim.traced import RunTotals, TracedWorld
from raftd.protocol.schema.commands import Put, Settings
from raftd.protocol.schema.replies import Inserted
from raftd.protocol.wire.join import Declined, JoinReply, JoinRequest
from raftd.raft.messages import Configuration, MemberAddress
from raftd.raft.quorum import has_majority
from raftd.server.jobs.work_budget import COSTS
from raftd.server.node.auto_membership.join_requests import Lookup, SlotConfig
from raftd.server.node.config import NodeConfig
from raftd.server.node.peers.dialling import find_peers_to_dial
from raftd.server.storage.slot_directories import mark_removed
from raftd.server.storage.vote import Identity

_WALL_S = 1_700_000_000.0
_REMOVE_AFTER_MS = 2_400
_REQUEST_TIMEOUT_MS = 2_000
_REMOVAL_GRACE_MS = 100


class SlotWorld(TracedWorld):
    """The simulated world for one seed."""

    def __init__(self, options: SimOptions, keep_trace: bool = False) -> None:
        super().__init__(options, keep_trace)
        self.costs = COSTS
        self.network = SimNetwork(self.scheduler, self.random, options.conditions, self)
        self.network.can_connect = self._can_connect
        slots = range(1, options.nodes + options.spares + 1)
        self._addresses = {slot: MemberAddress(f"host{slot}", 1) for slot in slots}
        voters = tuple(slots[: options.nodes])
        self.machines = {
            slot: Machine(
                self,
                SlotConfig("sim", slot, self._addresses, voters, _REMOVE_AFTER_MS),
                Disk(options.sector_bytes),
            )
            for slot in slots
        }
        self.checks = SlotChecks(voters)
        #: The volume that has the current data of each node. Any other volume has a copy.
        self.volumes: dict[int, Disk] = {}
        #: For each rolled-back volume, the nodes that have seen a later state of it.
        self.witnesses: dict[Disk, Collection[int]] = {}
        #: The result that a slot's resolver returns for other names, and for the slot's own name.
        self.dns_faults: dict[int, tuple[Lookup, Lookup]] = {}
        self._isolated: Collection[int] = ()
        #: The last configuration in the log of each node, and its index.
        self._configurations: dict[int, tuple[int, Configuration]] = {}
        self.puts = 0

    # -- state --------------------------------------------------------------------------------

    @property
    def deployed(self) -> list[Machine]:
        return [machine for machine in self.machines.values() if machine.is_deployed]

    @property
    def processes(self) -> list[Process]:
        return [machine.process for machine in self.machines.values() if machine.process]

    @property
    def totals(self) -> RunTotals:
        return RunTotals(self.puts, self.puts - len(self.checks.jobs), self.checks.commit_index)

    def is_intact(self, node: int) -> bool:
        """Return whether the node's slot exists and has the node's current data."""
        machine = self.machines[node % SLOTS]
        is_attached = machine.is_deployed and machine.disk is self.volumes.get(node)
        return is_attached and machine.disk.exists(f"data/{node}")

    def has_quorum(self, without: Collection[int] = ()) -> bool:
        """Return whether the intact nodes outside the slots `without` can keep the cluster running.

        They must be a majority in each configuration that may take effect.
        """
        intact = [id for id in self.volumes if self.is_intact(id) and id % SLOTS not in without]
        for process in self.processes:
            self._record_configuration(process)
        pending = [
            configuration
            for index, configuration in self._configurations.values()
            if index > self.checks.commit_index
        ]
        for configuration in (self.checks.configuration, *pending):
            voters = configuration.voters
            sets = [voters, configuration.outgoing or voters]
            if without:
                sets += [(*voters, learner) for learner in configuration.learners]
            if not has_majority(sets, intact):
                return False
        return True

    def _record_configuration(self, process: Process) -> None:
        membership = process.node.raft.membership
        self._configurations[process.node_id] = (membership.index, membership.latest)

    def put(self, process: Process) -> None:
        """Put a job through a node, and record the acknowledgement."""
        self.puts += 1
        body, session = b"%d" % self.puts, process.node.open_session(lambda: None)

        def replied(reply: object, index: int) -> None:
            if isinstance(reply, Inserted):
                self.checks.put_acknowledged(reply.id, index, body)
            session.close()

        session.submit(Put(session.number, 0, 0, 60_000, body, ""), replied)
        process.node.wake()

    # -- network and DNS ----------------------------------------------------------------------

    def isolate(self, slots: Collection[int]) -> None:
        """Cut the links between these slots and the others, and restore all other links."""
        self._isolated = slots
        nodes = self.volumes.keys()
        self.network.cut_off({(a, b) for a in nodes for b in nodes if self._is_cut(a, b)})

    def _is_cut(self, node: int, other: int) -> bool:
        return (node % SLOTS in self._isolated) != (other % SLOTS in self._isolated)

    def resolve(self, machine: Machine, host: str) -> Lookup:
        target = self.machines[int(host.removeprefix("host"))]
        result = self.dns_faults.get(machine.slot, (Lookup.FOUND,) * 2)[target is machine]
        return Lookup.MISSING if result is Lookup.FOUND and not target.is_deployed else result

    def _can_connect(self, lower: int, higher: int) -> bool:
        """Return whether the node with the higher id dials the other node and reaches it."""
        machine = self.machines[higher % SLOTS]
        assert machine.process is not None
        peers = find_peers_to_dial(machine.process.node.config, machine.process.configuration)
        if lower not in peers or self.resolve(machine, peers[lower].host) is not Lookup.FOUND:
            return False
        # No protocol can detect a rollback among nodes that have seen nothing later (R36).
        return all(
            self.is_intact(node)
            or (self.is_intact(other) and other in self.witnesses[self.machines[node % SLOTS].disk])
            for node, other in ((lower, higher), (higher, lower))
        )

    def carry(self, request: JoinRequest, on_reply: Callable[[JoinReply | None], None]) -> None:
        timeout = self.scheduler.after(
            _REQUEST_TIMEOUT_MS * US_PER_MS, on_reply, Declined("the connection timed out")
        )

        def transmit(call: Callable[..., None], *args: object) -> None:
            if not self._is_cut(request.slot, request.to):
                delay_us = self.random.randrange(*self.options.conditions.delay_us)
                self.scheduler.after(delay_us, call, *args)

        def reply_arrived(reply: JoinReply) -> None:
            if timeout.active():
                timeout.cancel()
                on_reply(reply)

        handle = self.machines[request.to].handle_join
        transmit(handle, request, lambda reply: transmit(reply_arrived, reply))

    # -- processes ----------------------------------------------------------------------------

    def id_assigned(self, machine: Machine, node: int, is_bootstrap: bool) -> None:
        self.record_event("assigned", machine.slot, node)
        self.count_event("(bootstrap)" if is_bootstrap else "(id issued)")
        self.checks.id_assigned(node, is_bootstrap)
        self.volumes[node] = machine.disk
        self.isolate(self._isolated)

    def create_process(self, identity: Identity, disk: Disk) -> Process:
        """Return a process that is not connected to the network."""
        options, node = self.options, identity.node
        config = NodeConfig(
            node,
            identity.voters,
            "sim",
            options.election_timeout_ms,
            options.heartbeat_ms,
            Settings(MAX_JOB_BYTES, options.session_timeout_ms),
            options.snapshot_log_bytes,
            {id: self._addresses[id % SLOTS] for id in (*identity.voters, node)},
            limits=msgspec.convert(options.limits, Limits),
            has_slots=True,
        )
        return Process(self, config, disk, Random(self.random.random()), 1.0)

    def start_process(self, machine: Machine, identity: Identity) -> Process:
        process = machine.process = self.create_process(identity, machine.disk)
        self.note(f"node {identity.node} started")
        self.network.started(process)
        return process

    def process_ended(self, process: Process) -> None:
        self._record_configuration(process)
        self.network.ended(process.node_id)

    def _stop(self, process: Process, power: bool = False) -> None:
        machine = self.machines[process.node_id % SLOTS]
        if machine.process is process:
            machine.stop(power)

    # -- World --------------------------------------------------------------------------------

    def disk_us(self, node: int) -> int:
        return self.random.randrange(*self.options.disk_us)

    def wall_s(self, node: int) -> float:
        return _WALL_S + self.scheduler.seconds()

    def step_completed(self, process: Process) -> None:
        self.checks.step_completed(process)

    def elected(self, process: Process) -> None:
        self.elections += 1
        self.checks.elected(process)

    def interrupted(self, process: Process, power: bool) -> None:
        self._stop(process, power)

    def was_removed(self, process: Process) -> None:
        self.count_event("(node exited after its removal)")
        mark_removed(self.machines[process.node_id % SLOTS].disk, process.store.directory)
        self.scheduler.after(_REMOVAL_GRACE_MS * US_PER_MS, self._stop, process)

    def process_failed(self, process: Process, error: BaseException) -> None:
        node = process.node_id
        if isinstance(error, Violation):
            raise error
        if not isinstance(error, Retired):
            raise Violation(f"R35: node {node} stopped because of a bug: {error!r}") from error
        self.note(f"node {node} stopped: {error}")
        if not self.is_intact(node):
            self.count_event("(outdated copy refused)")
        elif not process.node.raft.log.last_index:
            self.count_event("(unused id given up)")
            del self.volumes[node]
        else:
            raise Violation(f"I40: node {node} was refused although its data is current: {error}")
        self._stop(process)
