"""Mutants for `raftd.server.node`: sessions, gateways, reads and leader proposals."""

from typing import Any

import msgspec

from raftd.lab.sim.mutants.focus import Focus, LastingFocus
from raftd.lab.sim.mutants.registry import mutant
from raftd.protocol.schema import commands as c
from raftd.protocol.wire.peer import Refusal
from raftd.raft.messages import Entry, EntryKind
from raftd.raft.ready import Ready
from raftd.server.jobs.machine import StateMachine
from raftd.server.node.gateway.batches import Gateway
from raftd.server.node.gateway.ordered_channel import OrderedChannel, Read
from raftd.server.node.leader.forwards import ForwardProposals
from raftd.server.node.leader.proposals import LeaderProposals
from raftd.server.node.leader.schedules import ScheduleProposals
from raftd.server.node.linearizable_reads import Reads
from raftd.server.node.monitoring.job_events import JobEventBuffer
from raftd.server.node.monitoring.lag import LagMonitor
from raftd.server.node.node import Node
from raftd.server.node.peers.admission import Admission
from raftd.server.node.peers.rollback_detection import Positions
from raftd.server.node.peers.slow_links import SlowLinks
from raftd.server.node.replica import Replica
from raftd.server.node.wall_clock import SystemClocks


@mutant(
    "incarnation used before it is durable", Replica, "_reopen_gateway", detected_by_simulator=False
)
def _incarnation_used_early(original: Any) -> Any:
    def reopen(self: Replica) -> None:
        original(self)
        if self._node.gateway.is_closed:
            self._node.raft.incarnation = self._node.gateway.incarnation + 1

    return reopen


@mutant(
    "log time follows the wall clock after a restart",
    SystemClocks,
    "log_ms",
    focus=Focus({"clock at a restart": 6}),
)
def _log_time_follows_wall_clock(original: Any) -> Any:
    return property(lambda self: self.wall_ms)


@mutant("wiped disk accepted", Admission, "check", detected_by_simulator=False)
def _wiped_disk_accepted(original: Any) -> Any:
    def check(self: Admission, hello: Any, machine: StateMachine) -> Refusal | None:
        known = machine.directories.get(hello.node) or self._store.identity.peers.get(
            hello.node, hello.directory_id
        )
        refusal: Refusal | None = original(
            self, msgspec.structs.replace(hello, directory_id=known), machine
        )
        return refusal

    return check


@mutant(
    "directory ids not replicated",
    LeaderProposals,
    "_propose_directories",
    detected_by_simulator=False,
)
def _directory_ids_not_replicated(original: Any) -> Any:
    return lambda self, machine: None


@mutant("gateway of a failed node never closed", LeaderProposals, "_propose_once")
def _gateway_never_closed(original: Any) -> Any:
    return lambda self, payload: (
        False if isinstance(payload, c.CloseGateway) else original(self, payload)
    )


@mutant("close command lost", Gateway, "forget")
def _close_command_lost(original: Any) -> Any:
    def forget(self: Gateway, session: OrderedChannel, close_command: Any) -> None:
        original(self, session, None)

    return forget


@mutant("read overtakes earlier commands", OrderedChannel, "_start_requests")
def _read_overtakes_commands(original: Any) -> Any:
    def start_requests(self: OrderedChannel) -> None:
        if (
            self._requests
            and self._requests[0].start is OrderedChannel._start_read
            and self._awaiting_reply
            and not self._is_blocked
        ):
            step = self._requests.popleft()
            step.start(self, step.argument, step.done)
        original(self)

    return start_requests


@mutant("commands overtake a waiting reserve", OrderedChannel, "_start_command")
def _commands_overtake_reserve(original: Any) -> Any:
    def start(self: OrderedChannel, command: Any, done: Any) -> None:
        original(self, command, done)
        self._is_blocked = False

    return start


@mutant("memory of completed commands not released", OrderedChannel, "reply_received")
def _memory_not_released(original: Any) -> Any:
    def reply_received(self: OrderedChannel, reply: Any, index: int) -> None:
        self._gateway.pending_bytes += 1
        original(self, reply, index)

    return reply_received


@mutant("read one entry too early", Reads, "run", detected_by_simulator=False)
def _read_one_entry_early(original: Any) -> Any:
    def run(self: Reads, machine: StateMachine, is_open: bool) -> None:
        """Run a read one entry early, and report the later index."""
        for place, (index, number, clock_ms, reads) in enumerate(self.confirmed_rounds):
            if index == machine.applied_index + 1:
                queued = [read._replace(done=_report_index(read.done, index)) for read in reads]
                self.confirmed_rounds[place] = (index - 1, number, clock_ms, queued)
        self.confirmed_rounds.sort(key=lambda ready: ready[:2])
        original(self, machine, is_open)

    return run


def _report_index(done: Any, index: int) -> Any:
    return lambda result, at_index: done(result, max(index, at_index))


@mutant(
    "read at the local applied index",
    Reads,
    "confirmed",
    focus=Focus({"client put": 200, "client read": 200}),
)
def _read_at_applied_index(original: Any) -> Any:
    return lambda self, state: original(
        self, msgspec.structs.replace(state, index=self._raft.log.applied_index)
    )


@mutant("read shares a round that began before it", Reads, "_share_latest")
def _read_shares_earlier_round(original: Any) -> Any:
    return lambda self, read: original(
        self, read._replace(earlier_rounds=max(0, read.earlier_rounds - 1))
    )


@mutant("interrupted read reports its first index", Reads, "run")
def _interrupted_read_reports_first_index(original: Any) -> Any:
    def run(self: Reads, machine: StateMachine, is_open: bool) -> None:
        self.confirmed_rounds[:] = [
            (
                index,
                number,
                clock_ms,
                [
                    read
                    if hasattr(read.done, "is_first")
                    else read._replace(done=_FirstIndex(read.done, index))
                    for read in reads
                ],
            )
            for index, number, clock_ms, reads in self.confirmed_rounds
        ]
        original(self, machine, is_open)

    return run


class _FirstIndex:
    """A read callback that always reports the index at which the read was first confirmed."""

    is_first = True

    def __init__(self, done: Any, index: int) -> None:
        self._done = done
        self._index = index

    def __call__(self, result: object, at_index: int) -> None:
        self._done(result, self._index)


@mutant("read without a session", Reads, "run", seed=908)
def _read_without_session(original: Any) -> Any:
    return lambda self, machine, is_open: original(self, machine, False)


@mutant("expiry by local clock", Node, "_process")
def _expiry_by_local_clock(original: Any) -> Any:
    def process(self: Node, ready: Ready) -> None:
        now_ms = max(int(self.environment.wall_s() * 1000), self.machine.now_ms)
        ready.apply = [
            msgspec.structs.replace(entry, time_ms=max(entry.time_ms, now_ms))
            for entry in ready.apply
        ]
        original(self, ready)

    return process


@mutant("unlimited batch", Gateway, "_make_batch")
def _unlimited_batch(original: Any) -> Any:
    def make_batch(self: Gateway, now_ms: int) -> None:
        self._batch_units = 1 << 62
        original(self, now_ms)

    return make_batch


@mutant("unlimited loop iteration", Replica, "apply", detected_by_simulator=False)
def _unlimited_iteration(original: Any) -> Any:
    def apply(self: Replica, entries: list[Entry]) -> list[Entry]:
        share = self._node.budgets.entries
        budget, share.remaining = share.remaining, 1 << 62
        applied: list[Entry] = original(self, entries)
        share.remaining -= (1 << 62) - budget
        return applied

    return apply


@mutant("reads without a cost", Read, "count_units", seed=20)
def _reads_without_cost(original: Any) -> Any:
    return lambda self, machine, result: 0


@mutant("closed gateway accepts commands", Gateway, "enqueue", detected_by_simulator=False)
def _closed_gateway_accepts_commands(original: Any) -> Any:
    def enqueue(self: Gateway, session: OrderedChannel) -> None:
        self._sessions_with_commands[session] = None

    return enqueue


@mutant(
    "clients not notified after a snapshot",
    Gateway,
    "snapshot_installed",
    detected_by_simulator=False,
)
def _clients_not_notified(original: Any) -> Any:
    return Gateway.applied


@mutant("job events numbered by the process", JobEventBuffer, "_add")
def _job_events_numbered_by_process(original: Any) -> Any:
    def add(self: JobEventBuffer, *fields: Any) -> None:
        self._entry = type(self._entry)(self._machine.applied_index, 1, self._machine.now_ms)
        original(self, *fields)

    return add


@mutant(
    "schedule ignores a clock that was set back",
    ScheduleProposals,
    "_recalculate",
    focus=Focus({"session schedule": 20, "wall clock": 12}),
)
def _schedule_ignores_clock(original: Any) -> Any:
    return lambda self, machine, budget: None


@mutant("feature level raised too early", LeaderProposals, "_propose_level", seed=4)
def _feature_level_raised_early(original: Any) -> Any:
    def poll(self: LeaderProposals, machine: StateMachine) -> None:
        if self._config.level > machine.level:
            self._propose_once(c.Features(self._config.level))

    return poll


@mutant(
    "memory limits of followers ignored",
    Positions,
    "find_memory_limit",
    focus=Focus({"transfer": 2}, {"max_memory_bytes": 20_000, "nodes": 2}),
)
def _memory_limits_of_followers_ignored(original: Any) -> Any:
    return lambda self: c.MemoryLimit(self._node.config.max_memory_bytes, self._node.config.node)


@mutant("slow batches copied", Gateway, "_is_overdue", focus=LastingFocus("all links slow"))
def _resend_ignores_size(original: Any) -> Any:
    return lambda self, now_ms: now_ms >= self._resend_at_ms


@mutant("slow batches copied", ForwardProposals, "_append_once")
def _copies_appended(original: Any) -> Any:
    return lambda self, sender, payload: self._raft.propose([(EntryKind.BATCH, payload)])


@mutant("lagging node keeps its clients", LagMonitor, "poll", focus=LastingFocus("hung disk"))
def _lag_not_noticed(original: Any) -> Any:
    return lambda self: None


@mutant(
    "node lags although all disks are slow",
    LagMonitor,
    "poll",
    focus=LastingFocus("all disks slow"),
)
def _lag_is_absolute(original: Any) -> Any:
    def poll(self: LagMonitor) -> None:
        self.is_lagging = self._node.raft.is_disk_stalled

    return poll


@mutant(
    "leader with slow links stays",
    SlowLinks,
    "is_contact",
    focus=LastingFocus("slow links of one node"),
)
def _slow_message_is_contact(original: Any) -> Any:
    return lambda self, peer, size_bytes, now_ms: True
