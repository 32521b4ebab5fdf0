"""A machine in a slot. Like `daemon/process.py`, it runs a newcomer and then a node."""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from random import Random
from typing import Protocol

from raftd.common.note import Note
from raftd.lab.sim.environment.disk import Disk, Interrupted
from raftd.lab.sim.environment.process import Process
from raftd.lab.sim.environment.scheduler import US_PER_MS, Scheduler
from raftd.protocol.wire.join import Admitted, Declined, JoinReply, JoinRequest
from raftd.server.node.auto_membership.id_assignment import (
    POLL_S,
    OnReply,
    SlotManager,
    supersedes_predecessors,
)
from raftd.server.node.auto_membership.join_requests import Lookup, SlotConfig
from raftd.server.node.auto_membership.newcomer import RETRY_S, Newcomer
from raftd.server.node.auto_membership.scale_down import ScaleDown
from raftd.server.storage.slot_directories import SlotDirectories
from raftd.server.storage.vote import Identity

_LOOKUP_US = 1_000
#: Time after which a supervisor restarts a process that has exited.
RESTART_MS = 500


class Surroundings(Protocol):
    """The surroundings of a machine."""

    scheduler: Scheduler
    random: Random

    def note(self, text: str) -> None: ...

    def resolve(self, machine: Machine, host: str) -> Lookup: ...

    def carry(self, request: JoinRequest, on_reply: Callable[[JoinReply | None], None]) -> None:
        """Deliver a request, and then its reply."""

    def id_assigned(self, machine: Machine, node: int, is_bootstrap: bool) -> None: ...

    def start_process(self, machine: Machine, identity: Identity) -> Process: ...

    def process_ended(self, process: Process) -> None: ...


class Machine:
    """A machine and its volume. It is the `SlotNetwork` of its own process."""

    def __init__(self, site: Surroundings, config: SlotConfig, disk: Disk) -> None:
        self.config = config
        self.slot = config.slot
        self.disk = disk
        #: Whether the machine exists. A machine that was scaled down has no DNS name.
        self.is_deployed = False
        self.process: Process | None = None
        #: A copy of the volume from the last time that the machine waited for an id, without data.
        self.waiting_image: Disk | None = None
        self._site = site
        self._newcomer: Newcomer | None = None
        self._manager: SlotManager | None = None
        self._was_admitted = False
        #: Incremented to cancel the timers and callbacks of a process that has ended.
        self._generation = 0

    @property
    def is_running(self) -> bool:
        return self.process is not None or self._newcomer is not None

    # -- lifecycle ----------------------------------------------------------------------------

    def start(self) -> None:
        if self.is_running or not self.is_deployed:
            return
        self._directories = SlotDirectories("data", self.slot, self.disk)
        with self._restart_if_interrupted():
            if (identity := self._directories.read_identity()) is not None:
                self._start_node(identity)
                return
            self._was_admitted = False
            self._newcomer = Newcomer(
                self.config, self._directories, self, self._site.random, self._log
            )
            if not self._directories.find_data(self.config.cluster):
                self.waiting_image = self.disk.copy()
            self._repeat(RETRY_S, self._poll_newcomer)

    def stop(self, power: bool, restart_ms: int = RESTART_MS) -> None:
        """End the process, and start another after `restart_ms`."""
        self._generation += 1
        process, self.process, self._newcomer, self._manager = self.process, None, None, None
        if process is not None:
            process.die()
            self._site.process_ended(process)
        self.disk.exit()
        self.disk.clear_faults()
        if power:
            self.disk.crash(lambda path, sector: self._site.random.random() < 0.5)
        self._site.scheduler.after(restart_ms * US_PER_MS, self._guard(self.start))

    @contextmanager
    def _restart_if_interrupted(self) -> Iterator[None]:
        try:
            yield
        except Interrupted as interrupted:
            self.stop(interrupted.power)

    def _poll_newcomer(self, done: Callable[[], None]) -> None:
        def polled(identity: Identity | None) -> None:
            if identity is None:
                done()
                return
            self._newcomer = None
            self._site.id_assigned(self, identity.node, not self._was_admitted)
            with self._restart_if_interrupted():
                self._directories.assign(identity)
                self._start_node(identity)

        assert self._newcomer is not None
        self._newcomer.poll(polled)

    def _start_node(self, identity: Identity) -> None:
        self.process = self._site.start_process(self, identity)
        node = self.process.node
        self._manager = SlotManager(self.config, node, self, self._log)
        scale_down = ScaleDown(self.config, node, self, self._log)
        self._repeat(POLL_S, self._manager.poll)
        self._repeat(scale_down.interval_s, scale_down.poll)
        self._repeat(RETRY_S, self._clean_up)

    def _clean_up(self, done: Callable[[], None]) -> None:
        assert self.process is not None
        raft = self.process.node.raft
        if supersedes_predecessors(raft):
            self._directories.delete_removed(raft.membership.latest.cluster_id)
        else:
            done()

    def _repeat(self, interval_s: float, poll: Callable[[Callable[[], None]], None]) -> None:
        """Call `poll` after `interval_s`, and again each time that it is done."""
        again = partial(self._repeat, interval_s, poll)
        self._site.scheduler.callLater(interval_s, self._guard(poll), again)

    def _guard(self, call: Callable[..., object]) -> Callable[..., None]:
        """Return a function that calls `call` unless the machine has been stopped since."""
        generation = self._generation

        def guarded(*args: object) -> None:
            if generation == self._generation:
                call(*args)

        return guarded

    def _log(self, note: Note) -> None:
        self._site.note(f"slot {self.slot}: {note.text}")

    # -- requests -----------------------------------------------------------------------------

    def handle_join(self, request: JoinRequest, on_reply: OnReply) -> None:
        if self._manager is not None:
            self._manager.handle_join(request, on_reply)
        elif self._newcomer is not None:
            on_reply(self._newcomer.handle_join(request))
        else:
            on_reply(Declined("connection refused"))

    def send(self, request: JoinRequest, on_reply: Callable[[JoinReply | None], None]) -> None:
        def looked_up(result: Lookup) -> None:
            if result is Lookup.FOUND:
                self._site.carry(request, self._guard(reply_received))
            else:
                on_reply(None if result is Lookup.MISSING else Declined("cannot resolve the host"))

        def reply_received(reply: JoinReply) -> None:
            self._was_admitted |= isinstance(reply, Admitted)
            on_reply(reply)

        self.look_up(self.config.addresses[request.to].host, looked_up)

    def look_up(self, host: str, on_result: Callable[[Lookup], None]) -> None:
        result = self._site.resolve(self, host)
        self._site.scheduler.after(_LOOKUP_US, self._guard(on_result), result)
