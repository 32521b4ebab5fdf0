"""Faults of machines, volumes and DNS. At most a minority of the volumes is lost at any time."""

from collections.abc import Callable
from functools import partial
from typing import NamedTuple

from raftd.lab.sim.auto_membership.machine import Machine
from raftd.lab.sim.auto_membership.world import SlotWorld
from raftd.lab.sim.checks.records import require
from raftd.lab.sim.environment.disk import Disk
from raftd.lab.sim.environment.process import Process
from raftd.lab.sim.environment.scheduler import US_PER_MS
from raftd.lab.sim.plan import Event
from raftd.protocol.wire.join import Admitted, JoinReply, JoinRequest
from raftd.server.node.auto_membership.join_requests import Lookup

#: Time for which a node must be connected until its peers have stored its position.
_WITNESS_MS = 1_200
_POLL_MS = 100
#: Maximum delay of late DNS records. A slot whose name is missing for longer counts as absent.
_MAX_LATE_MS = 2_000
_MIN_DNS_RECOVERY_MS = 1_000
#: Time for a put to be acknowledged, and for an election.
_PUT_MS = 400
_ELECTION_MS = 3_000


class _Fault(NamedTuple):
    machine: Machine
    duration_ms: int
    #: A random value for any further choice.
    choice: int


class SlotFaults:
    """The fault injector of one run. Each injector returns whether the fault has started."""

    def __init__(self, world: SlotWorld) -> None:
        self._world = world
        self._is_healed = False
        self._dns_busy_until_us = 0
        #: The volume of each slot, while all volumes are attached to other slots.
        self._displaced: dict[Machine, Disk] = {}
        self._injectors: dict[str, Callable[[_Fault], bool]] = {
            "power loss": self._power_off,
            "power loss in a write": self._power_off_during_write,
            "power loss everywhere": self._power_off_all,
            "partition": self._partition,
            "scale up": self._scale_up,
            "scale down": self._scale_down,
            "empty volume": self._empty_volume,
            "old volume": self._take_image,
            "cloned volume": self._clone,
            "swapped volumes": self._swap_volumes,
            "late DNS": partial(self._break_dns, Lookup.MISSING, Lookup.FOUND),
            "absent DNS": partial(self._break_dns, Lookup.MISSING, Lookup.MISSING),
            "failing DNS": partial(self._break_dns, Lookup.FAILED, Lookup.FAILED),
        }

    def inject(self, event: Event) -> None:
        world, (target, duration, choice, _) = self._world, event.numbers
        machine = world.deployed[target % len(world.deployed)]
        fault = _Fault(machine, 10 + duration % world.options.max_fault_ms, choice)
        if not self._is_healed and self._injectors[event.kind](fault):
            world.count_event(event.kind)
            world.note(f"fault: {event.kind}, slot {machine.slot}, {fault.duration_ms} ms")

    def heal(self) -> None:
        """End all faults. Lost volumes stay lost."""
        world, self._is_healed = self._world, True
        self._return_volumes()
        world.isolate(())
        world.dns_faults.clear()
        for machine in world.deployed:
            machine.disk.clear_faults()
            machine.start()

    def _later(self, ms: int, call: Callable[..., object], *args: object) -> None:
        self._world.scheduler.after(ms * US_PER_MS, lambda: self._is_healed or call(*args))

    # -- machines, links and DNS --------------------------------------------------------------

    def _power_off(self, fault: _Fault) -> bool:
        fault.machine.stop(True, fault.duration_ms)
        return True

    def _power_off_during_write(self, fault: _Fault) -> bool:
        fault.machine.disk.interrupt_in(1 + fault.choice % 12, power=True)
        return True

    def _power_off_all(self, fault: _Fault) -> bool:
        for machine in self._world.deployed:
            machine.stop(True, self._world.random.randrange(fault.duration_ms))
        return True

    def _partition(self, fault: _Fault) -> bool:
        self._world.isolate({fault.machine.slot, 1 + fault.choice % len(self._world.machines)})
        self._later(fault.duration_ms, self._world.isolate, ())
        return True

    def _scale_up(self, fault: _Fault) -> bool:
        spares = [machine for machine in self._world.machines.values() if not machine.is_deployed]
        for machine in spares[:2]:
            machine.is_deployed = True
            machine.start()
        return bool(spares)

    def _scale_down(self, fault: _Fault) -> bool:
        """Delete the highest machine. Its volume is kept for a later scale-up."""
        machine = self._world.deployed[-1]
        if machine.slot in machine.config.initial_voters or not self._can_lose(machine):
            return False
        machine.stop(False)
        machine.is_deployed = False
        return True

    def _break_dns(self, other_names: Lookup, own_name: Lookup, fault: _Fault) -> bool:
        """Break the resolver of one machine or of all. The lowest slot may be replaced too."""
        world = self._world
        if world.scheduler.now_us < self._dns_busy_until_us:
            return False
        ms = (
            min(fault.duration_ms, _MAX_LATE_MS)
            if own_name is Lookup.FOUND
            else 2 * fault.duration_ms
        )
        self._dns_busy_until_us = world.scheduler.now_us + (ms + _MIN_DNS_RECOVERY_MS) * US_PER_MS
        slots = world.machines if fault.choice % 3 else [fault.machine.slot]
        world.dns_faults = dict.fromkeys(slots, (other_names, own_name))
        self._later(ms, world.dns_faults.clear)
        if fault.choice % 2:
            self._empty_volume(_Fault(world.machines[1], 10, fault.choice))
        return True

    # -- volumes ------------------------------------------------------------------------------

    def _can_lose(self, *machines: Machine) -> bool:
        slots = [machine.slot for machine in machines]
        return not self._displaced and self._world.has_quorum(without=slots)

    def _attach(self, machine: Machine, disk: Disk, restart_ms: int) -> None:
        machine.stop(True, restart_ms)
        machine.disk = disk

    def _empty_volume(self, fault: _Fault) -> bool:
        """Attach a new volume, or an image that was taken while the machine waited for its id."""
        machine, world = fault.machine, self._world
        if not self._can_lose(machine):
            return False
        image = machine.waiting_image if fault.choice % 4 < 2 else None
        disk = image.copy() if image else Disk(world.options.sector_bytes)
        world.witnesses[disk] = ()
        self._attach(machine, disk, fault.duration_ms)
        return True

    def _swap_volumes(self, fault: _Fault) -> bool:
        """Swap two volumes permanently, or attach all volumes to other slots for a while."""
        machines = self._world.deployed
        if len(machines) < 2 or self._displaced or not self._world.has_quorum():
            return False
        if self._can_lose(*machines[-2:]) and fault.choice % 2:
            machines = machines[-2:]
        else:
            self._displaced = {machine: machine.disk for machine in machines}
            self._later(fault.duration_ms, self._return_volumes)
        disks = [machine.disk for machine in machines]
        for machine, disk in zip(machines, disks[1:] + disks[:1], strict=True):
            self._attach(machine, disk, 10)
        return True

    def _return_volumes(self) -> None:
        displaced, self._displaced = self._displaced, {}
        for machine, disk in displaced.items():
            self._attach(machine, disk, 10)

    def _take_image(self, fault: _Fault) -> bool:
        """Copy the volume of a node, which is running or restarts, and roll back to it later."""
        machine, process = fault.machine, fault.machine.process
        if process is None or not self._world.is_intact(process.node_id):
            return False
        raft = process.node.raft
        if not self._is_settled(process) or raft.log.durable_index != raft.log.last_index:
            return False
        image, index = machine.disk.copy(), raft.log.last_index + 1
        image.crash()
        if fault.choice % 2:
            machine.stop(False, 10)
            index = 0  # the next incarnation is the only difference that is required
        self._when_witnessed(
            machine, process.node_id, index, partial(self._roll_back, fault, image)
        )
        return True

    def _roll_back(self, fault: _Fault, image: Disk, peers: list[Process]) -> None:
        """Acknowledge a job on a bare majority. Then roll back one of its volumes, and leave the
        election to that node and the nodes that lack the job."""
        world, machine = self._world, fault.machine
        world.witnesses[image] = [peer.node_id for peer in peers]
        others = [other for other in world.deployed if other is not machine]
        others.sort(key=lambda other: bool(other.process and other.process.node.raft.is_leader))
        lagging, current = others[: len(others) // 2], others[len(others) // 2 :]
        disk = machine.disk

        def roll_back() -> None:
            if machine.disk is disk and self._can_lose(machine):
                world.count_event("old volume: rolled back")
                world.note(f"fault: the volume of slot {machine.slot} is rolled back")
                self._attach(machine, image, 10)
                for other in current if fault.choice % 3 else ():
                    other.stop(True, _ELECTION_MS)

        for other in lagging if fault.choice % 3 else ():
            other.stop(True, _PUT_MS)
        world.put(peers[0] if machine.process is None else machine.process)
        self._later(_PUT_MS, roll_back)

    def _clone(self, fault: _Fault) -> bool:
        process = fault.machine.process
        if process is None or not self._world.is_intact(process.node_id):
            return False
        self._when_witnessed(fault.machine, process.node_id, 0, partial(self._start_clone, fault))
        return True

    def _start_clone(self, fault: _Fault, peers: list[Process]) -> None:
        """Introduce a clone to the original's peers. Once refused, it asks for the slot."""
        world, machine = self._world, fault.machine
        assert machine.process is not None
        clone = world.create_process(machine.process.store.identity, machine.disk.copy())
        clone.die()
        for peer in peers:
            refusal = peer.node.handle_hello(clone.node.hello(), lambda: None)
            text = f"node {peer.node_id} accepted a clone of node {clone.node_id}"
            require(refusal is not None, "I40", text)
        world.count_event("cloned volume: refused")

        def reply_received(reply: JoinReply | None) -> None:
            if isinstance(reply, Admitted):
                world.checks.id_assigned(reply.node, is_bootstrap=False)

        config = machine.config
        for slot in config.other_slots if self._can_lose(machine) else ():
            request = JoinRequest(config.cluster, config.slot, slot, config.address, b"clone")
            world.carry(request, reply_received)

    def _is_settled(self, process: Process) -> bool:
        """Return whether the node is one of several voters, and no change is in progress."""
        latest = process.node.raft.membership.latest
        is_stable = latest == self._world.checks.configuration and not latest.outgoing
        return is_stable and process.node_id in latest.voters and len(latest.voters) > 1

    def _when_witnessed(
        self, machine: Machine, node: int, index: int, call: Callable[[list[Process]], None]
    ) -> None:
        """Call `call` with the other members once they have all been connected to `node` for
        `_WITNESS_MS`, while it had committed the entry at `index`."""
        world = self._world

        def poll(seen: list[Process], for_ms: int) -> None:
            process, members = machine.process, world.checks.configuration.states
            peers = [
                peer
                for peer in world.processes
                if peer.node_id in members and world.network.is_connected(node, peer.node_id)
            ]
            if (
                process is None
                or process.node_id != node
                or not world.is_intact(node)
                or not self._is_settled(process)
                or len(peers) < len(members) - 1
                or world.network.cut
                or not process.store.identity.reports_position
                or min(process.node.raft.log.commit_index, process.node.raft.log.durable_index)
                < index
            ):
                self._later(_POLL_MS, poll, [], 0)
            elif seen != [process, *peers]:
                self._later(_POLL_MS, poll, [process, *peers], _POLL_MS)
            elif for_ms < _WITNESS_MS:
                self._later(_POLL_MS, poll, seen, for_ms + _POLL_MS)
            else:
                call(peers)

        poll([], 0)
