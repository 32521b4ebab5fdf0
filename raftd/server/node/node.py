"""The main loop of a node, which connects Raft, storage, messages, the state machine and replies.

After each reactor iteration with input, `Node` runs one iteration of its own. It proposes the
received commands in batches, persists them in one write, sends one message to each peer, then
applies the committed commands and sends their replies. Most of the cost is therefore per iteration
and not per command. This module has no reactor and no sockets: the clock, transport, store and
source of random numbers are arguments, real or simulated.
"""

from collections import deque
from collections.abc import Callable
from functools import partial, wraps
from math import inf
from typing import cast

from raftd.common.errors import Retired
from raftd.common.limits import MAX_APPLY_BYTES
from raftd.protocol.schema.replies import OutOfMemory
from raftd.protocol.wire.client import NoSpace
from raftd.protocol.wire.peer import (
    BodyReply,
    BodyRequest,
    ClockReply,
    ClockRequest,
    FileCheckReply,
    FileCheckRequest,
    Forward,
    ForwardRefused,
    Hello,
    PeerMessage,
    PeerStatusReply,
    PeerStatusRequest,
    Refusal,
    RefusalCode,
    SignedOut,
    SignedOutReply,
    StateReport,
    WatchCommits,
)
from raftd.raft.messages import (
    Admin,
    AdminReply,
    AdminRequest,
    AppendEntries,
    AppendEntriesReply,
    Message,
    Position,
    TransferLeadership,
    total_bytes,
)
from raftd.raft.ready import Ready
from raftd.server.node.admin import Administration, OnResult
from raftd.server.node.bodies.fetch_from_peer import BodyCopies
from raftd.server.node.bodies.held_replies import HeldReplies
from raftd.server.node.bodies.leader_check import LeaderCheck
from raftd.server.node.bodies.scrub import Scrub
from raftd.server.node.config import NodeConfig
from raftd.server.node.environment import Environment, Observer, Transport
from raftd.server.node.gateway.evacuation import Evacuation
from raftd.server.node.gateway.job_waits import JobWaits
from raftd.server.node.leader.forwards import ForwardProposals
from raftd.server.node.leader.proposals import LeaderProposals, can_propose
from raftd.server.node.leader.reachability import ReachabilityProposals
from raftd.server.node.leader.schedules import ScheduleProposals
from raftd.server.node.leader.timers import TimerProposals
from raftd.server.node.linearizable_reads import Reads
from raftd.server.node.monitoring.catch_up import CatchUp
from raftd.server.node.monitoring.lag import LagMonitor
from raftd.server.node.monitoring.operator_events import EvictionLog, MemberEvents, SettingsCheck
from raftd.server.node.monitoring.overload import Overload, OverloadMonitor
from raftd.server.node.monitoring.peer_status import Statuses
from raftd.server.node.peers.admission import Admission
from raftd.server.node.peers.commit_watch import CommitWatch
from raftd.server.node.peers.comparison.rebuild import Rebuild
from raftd.server.node.peers.comparison.reports import StateComparison
from raftd.server.node.peers.feature_levels import FeatureLevels
from raftd.server.node.peers.rollback_detection import Positions
from raftd.server.node.peers.sign_outs import SignOuts
from raftd.server.node.peers.slow_links import SlowLinks
from raftd.server.node.replica import Replica
from raftd.server.node.snapshots.backups import OnBackup
from raftd.server.node.snapshots.compaction import Compaction
from raftd.server.node.snapshots.disk_space import FREE_SPACE_TICKS
from raftd.server.node.snapshots.transfers import Transfers
from raftd.server.node.state import NodeState
from raftd.server.node.ticks import Ticks
from raftd.server.node.wall_clock import ClockSkewMonitor, SystemClocks
from raftd.server.storage.store import Opened, Store

#: Ticks between polls for background work: leader proposals, snapshots and operator requests. An
#: idle node ticks less often and polls on every tick.
POLL_TICKS = 3

#: Maximum time in seconds that a graceful shutdown waits for line clients' jobs to be released. The
#: release cannot commit without a quorum.
RELEASE_TIMEOUT_S = 0.25

#: Maximum number of times an iteration collects Raft output before yielding to the reactor.
_ROUNDS_PER_ITERATION = 4


def guarded[Method: Callable[..., None]](method: Method) -> Method:
    """Decorate a `Node` method so that any exception, which is a bug, is fatal."""

    @wraps(method)
    def run(node: Node, *args: object) -> None:
        if not node._stopped:
            try:
                method(node, *args)
            except Exception as error:  # any exception is a bug, and must stop the node (R35)
                node._abort(error)

    return cast(Method, run)


class Node(NodeState):
    """A member of the cluster.

    Raises CorruptionError if a snapshot cannot be loaded, and TooOld if it requires a newer version
    of raftd.
    """

    def __init__(
        self,
        config: NodeConfig,
        environment: Environment,
        transport: Transport,
        observer: Observer,
        store: Store,
        opened: Opened,
    ) -> None:
        super().__init__(config, environment, transport, observer, store, opened)
        self.body_copies = BodyCopies(self)
        self._held_replies = HeldReplies(self, self.body_copies)
        run_later = partial(environment.clock.callLater, 0, self._call_or_abort)
        self.levels = FeatureLevels(self)
        self.comparison = StateComparison(self)
        self._replica = Replica(self, self._held_replies, self.comparison, run_later)
        self._clocks = SystemClocks(
            environment.boot_clock,
            opened.identity.clocks,
            lambda readings: store.update_identity(lambda: None, clocks=readings),
            observer.message_logged,
        )
        self.ticks = Ticks(self, self._clocks)
        self.catch_up = CatchUp(self.raft)
        self._lag = LagMonitor(self, self.catch_up)
        self._next_poll_tick = 0
        self._stopped = False
        self._is_scheduled = False
        self._in_iteration = False
        #: Messages held until a write is durable: (write number, messages).
        self._sends_after_persist: deque[tuple[int, list[tuple[int, Message]]]] = deque()
        self._iteration_callbacks: list[Callable[[], None]] = []
        #: Leader and term to which commands are forwarded.
        self._known_leader: tuple[int, int] | None = None
        self._reads = Reads(self, self._held_replies)
        self.job_waits = JobWaits(self)
        self._evacuation = Evacuation(self, self.job_waits)
        self._commit_watch = CommitWatch(self.raft, transport)
        self._slow_links = SlowLinks(self.raft)
        self._admission = Admission(config, self.raft, store)
        self.positions = Positions(self)
        self._forwards = ForwardProposals(self.raft, self._refuse)
        self._proposals = LeaderProposals(self, self._admission, self.levels, self.positions)
        self._reachability = ReachabilityProposals(self.raft, transport.is_connected)
        self._schedules = ScheduleProposals(self.raft, self._clocks)
        self._timers = TimerProposals(self.raft, environment.clock, self.wake)
        self.compaction = Compaction(self, self.body_copies, self._replica.replace)
        self._transfers = Transfers(self, self.compaction.snapshot_installed)
        self.repair = self.compaction.repair
        self.rebuild = Rebuild(self, self.compaction, self._replica.restart_gateway)
        self.comparison.on_divergence = self.rebuild.start
        self.scrub = Scrub(self, self.compaction, self.comparison)
        self._leader_check = LeaderCheck(self, self.scrub)
        self.compaction.confirm_leader = self._leader_check.confirm
        self._administration = Administration(self.raft, transport.send)
        self.wall_clock = ClockSkewMonitor(
            self.raft, self._clocks, transport.send, observer.message_logged
        )
        self.statuses = Statuses(self.raft, transport.send)
        self.sign_outs = SignOuts(self)
        self._members = MemberEvents(self, self._admission)
        self._settings = SettingsCheck(self)
        self._overload = OverloadMonitor(self, self.positions)
        self._evictions = EvictionLog(self)
        self._was_disk_full = self.raft.room.is_full
        #: Number of loop iterations since startup.
        self.iterations = 0

    # -- interface for listeners and operators ------------------------------------------------

    @property
    def overload(self) -> Overload:
        """The current restrictions for lack of memory or disk space."""
        return self._overload.find()

    @property
    def is_lagging(self) -> bool:
        """Whether this node cannot keep up with the cluster, and so serves no clients."""
        return self._lag.is_lagging

    def explain_rejection(self, reply: OutOfMemory) -> NoSpace:
        """Return a rejection with the nodes that lack space, and the remedy."""
        return self._overload.explain_rejection(reply)

    def wake(self) -> None:
        if not self._is_scheduled and not self._stopped:
            self._is_scheduled = True
            self.environment.call_soon(self._run_iteration)

    def call_at_iteration_end(self, function: Callable[[], None]) -> None:
        """Call `function` once, after the current or next iteration has produced its replies."""
        self._iteration_callbacks.append(function)
        if not self._in_iteration:
            self.wake()

    @guarded
    def administer(self, request: AdminRequest, on_result: OnResult) -> None:
        """Process an administrative request. `on_result` is called once, with the result."""
        self.ticks.advance()
        self._administration.submit(request, on_result)
        self.wake()

    def backup(self, done: OnBackup) -> None:
        """Call `done` with a snapshot of the locally applied state, or with an error message.

        Use `read_backup_chunk` to read the snapshot.
        """
        self.compaction.backups.request(self.machine.applied_index, done)
        self.wake()

    @guarded
    def compare_clocks(self) -> None:
        """Request the leader's wall clock time. Call this every `CLOCK_CHECK_S`."""
        self.ticks.set_time()
        self.wall_clock.request_time()
        self.wake()

    @guarded
    def request_statuses(self) -> None:
        """Request the status of the other members. `statuses` receives their replies."""
        self.ticks.set_time()
        self.statuses.request()
        self.wake()

    def read_backup_chunk(
        self, index: int, offset: int, done: Callable[[bytes], None], includes_damaged: bool = True
    ) -> bool:
        """Read a chunk of the snapshot taken at entry `index`, as `Backups.read_chunk` does."""
        return self.compaction.backups.read_chunk(index, offset, done, includes_damaged)

    def prepare_shutdown(self, done: Callable[[], None]) -> None:
        """Prepare for a graceful shutdown: release line clients' jobs and transfer leadership.

        `done` is called once, after at most `RELEASE_TIMEOUT_S` plus one election timeout.
        """
        if self._stopped:
            self._transfer_leadership(done)
            return
        is_waiting = True

        def released() -> None:
            nonlocal is_waiting
            if is_waiting:
                is_waiting = False
                self._transfer_leadership(done)

        self.environment.clock.callLater(RELEASE_TIMEOUT_S, released)
        self.gateway.release_sessions(partial(self.call_at_iteration_end, released))
        self.wake()

    def _transfer_leadership(self, done: Callable[[], None]) -> None:
        target = (
            self.raft.leadership.find_transfer_target()
            if self.raft.is_leader and not self._stopped
            else 0
        )
        if target:
            self.administer(TransferLeadership(target), lambda result: done())
        else:
            done()

    # -- ticks and peer messages --------------------------------------------------------------

    @property
    def pending(self) -> dict[str, int]:
        """Counts of unfinished work by name. All are 0 in an idle cluster."""
        return {
            **self.gateway.pending,
            "reads in progress": self._reads.pending,
            "jobs that clients wait for": len(self.job_waits.by_job),
            "sessions waiting for bodies": len(self._held_replies.waiting),
            "messages waiting for the disk": len(self._sends_after_persist),
            "unfinished snapshots": int(self.compaction.is_taking or self.raft.is_installing),
        }

    def tick(self) -> int:
        """Process a tick. Return the delay until the next call, in units of `TICK_MS`.

        The first call is due after one `TICK_MS`.
        """
        self._call_or_abort(self._tick)
        return max(1, self.ticks.remaining)

    @guarded
    def partial_message_received(self, peer: int, size_bytes: float = inf) -> None:
        """Record that the first `size_bytes` of a long message have arrived from `peer`."""
        if self._slow_links.is_contact(peer, size_bytes, self.ticks.advance()):
            self.raft.partial_message_received(peer)
            if self.raft.has_work():
                self.wake()

    @guarded
    def link_changed(self, peer: int) -> None:
        """Handle a new or lost connection to `peer`."""
        self.raft.link_changed(peer)
        self._slow_links.began_ms.pop(peer, None)
        self.positions.store()  # a disk is rolled back while its node is disconnected
        if peer == self.raft.leader:
            self.gateway.resend()
        self.body_copies.link_changed(peer)
        if self.transport.is_connected(peer):
            self.repair.restart()
        else:
            self.ticks.set_time()
            self._reachability.poll(self.machine)
        self.wake()

    def is_connected(self, node: int) -> bool:
        """Return whether `node` is this node, or has an open connection with it."""
        return node == self.config.node or self.transport.is_connected(node)

    def hello(self) -> Hello:
        """Return this node's Hello message for a new connection."""
        return self.positions.complete(self._admission.hello())

    def handle_hello(self, hello: Hello, accept: Callable[[], None]) -> Refusal | None:
        """Process a newly connected peer's Hello message. Return a refusal, or None.

        `accept` is called once messages from the peer can be processed.
        """
        refusal = self._admission.check(hello, self.machine) or self.positions.check(hello)
        if refusal is None:
            self.positions.admitted(hello)
            self.levels.hello_received(hello.node, hello.level)
            self._admission.admit(hello, accept)
        return refusal

    @guarded
    def was_refused(self, refusal: Refusal) -> None:
        """Process a refusal from a peer."""
        if refusal.code is RefusalCode.ROLLED_BACK:
            self.retire(refusal.text)
        elif refusal.code is RefusalCode.REMOVED:
            self._members.report_removal()

    @guarded
    def retire(self, reason: str) -> None:
        """Stop at once, mark the data directory as unusable, and terminate the process."""
        self._stopped = True
        self.store.update_identity(partial(self.environment.fail, Retired(reason)), is_retired=True)

    def stop(self, stopped: Callable[[], None]) -> None:
        """Stop processing input, finish all pending writes, then call `stopped`."""
        if not self._stopped:
            self.ticks.set_time()
            self._clocks.save(self.raft.clock_ms())
            self.positions.store()
        self._stopped = True
        self._timers.stop()
        self.store.close(stopped)

    @guarded
    def _call_or_abort(self, function: Callable[..., None], *args: object) -> None:
        function(*args)

    def _abort(self, error: Exception) -> None:
        """Terminate the process: continuing could violate Raft's safety guarantees (R35)."""
        self._stopped = True
        self.environment.fail(error)

    @property
    def _max_idle_ticks(self) -> int:
        """The number of ticks that can pass before a tick has any effect."""
        gateway = self.gateway
        is_busy = self._forwards.delayed or gateway.postponed or self._schedules.is_behind
        if is_busy or gateway.retry_at_ms is not None:
            return 1
        return min(self.raft.idle_ticks, FREE_SPACE_TICKS)

    def _tick(self) -> None:
        now_ms = self.ticks.tick()
        self._forwards.tick()
        self.gateway.submit_postponed()
        self._proposals.tick()
        self.compaction.tick()
        if self.raft.room.is_full != self._was_disk_full:
            self._was_disk_full = self.raft.room.is_full
            if self._was_disk_full and not self.is_diverged:
                self._replica.restart_gateway()  # this node would not apply the clients' commands
        self._reads.tick(now_ms)
        is_poll = self.raft.tick_count >= self._next_poll_tick
        if is_poll:
            self._next_poll_tick = self.raft.tick_count + POLL_TICKS
            self._clocks.follow(self.raft.clock_ms())
            self.catch_up.poll()
            self._lag.poll()
            self.gateway.is_evacuating = self.is_lagging
            self._evacuation.poll(now_ms)
            self.body_copies.tick()
            self.repair.tick()
            self.scrub.tick()
            self.comparison.poll()
            self.rebuild.poll()
            self._leader_check.tick()
            self.positions.poll(now_ms)
            self._settings.poll()
            self._overload.poll()
            self._evictions.poll()
            self.sign_outs.poll()
            self._proposals.poll(self.machine)
            self._reachability.poll(self.machine)
        if is_poll or self._schedules.is_behind:
            self._schedules.poll(self.machine)
        # A scheduled iteration does this work. A second one in a row would double the pause.
        if not self._is_scheduled and (is_poll or self._has_work(now_ms)):
            self._run_iteration()
        self.ticks.remaining = self._max_idle_ticks

    def _has_work(self, now_ms: int) -> bool:
        """Return whether an iteration is needed now, even without further input."""
        gateway = self.gateway
        if self.raft.has_work() or gateway.reads or gateway.deferred or gateway.abandoned:
            return True
        return self._known_leader is not None and gateway.has_work(now_ms) and self.is_at_min_level

    @guarded
    def receive(self, sender: int, message: PeerMessage) -> None:
        now_ms = self.ticks.advance()
        self._slow_links.began_ms.pop(sender, None)
        if sender not in self.raft.membership.members and type(message) is not AdminReply:
            removal = self._admission.find_removal(sender)
            if removal is not None:
                # The sender does not know that it was removed, and the leader no longer sends to it
                # (R27). A removed leader must still reply to the node that requested its removal.
                self.transport.send(sender, removal)
                self.wake()
                return
        if type(message) is AppendEntries or type(message) is AppendEntriesReply:
            self.raft.step(sender, message)
            # Most messages are acknowledgements that do not advance the commit index.
            if not self._is_scheduled and self._has_work(now_ms):
                self.wake()
            return
        match message:
            case Forward():
                self._forwards.add(sender, message)
                if self._forwards.delayed and self.ticks.remaining <= 1:
                    return  # the next commit or tick proposes the batch
            case ForwardRefused():
                self.gateway.batch_refused(message, now_ms)
            case Admin() | AdminReply():
                self._administration.receive(sender, message)
            case Position():
                self.positions.received(sender, message)
                self._lag.position_received(message.index)
                return
            case Refusal():
                self.was_refused(message)
            case ClockRequest() | ClockReply():
                self.wall_clock.receive(sender, message)
            case PeerStatusRequest() | PeerStatusReply():
                self.statuses.receive(sender, message)
            case BodyRequest() | BodyReply():
                self.body_copies.receive(sender, message)
            case StateReport():
                self.comparison.receive(sender, message)
                self.rebuild.peer_reported(sender, message.diverged_index)
            case FileCheckRequest() | FileCheckReply():
                self._leader_check.receive(sender, message)
            case WatchCommits():
                self._commit_watch.request_received(sender)
            case SignedOut() | SignedOutReply():
                self.sign_outs.receive(sender, message)
            case _:
                self.raft.step(sender, message)
        self.wake()

    # -- loop iteration -----------------------------------------------------------------------

    @guarded
    def _run_iteration(self) -> None:
        assert not self._in_iteration, "loop iterations do not nest"
        self._is_scheduled = False
        self._in_iteration = True
        self.iterations += 1
        # Timeouts started in this iteration must not be based on a stale tick count.
        now_ms = self.ticks.advance()
        self.budgets.begin()
        raft, gateway, forwards = self.raft, self.gateway, self._forwards
        if raft.room.is_limited and can_propose(raft, self.machine):
            self._proposals.check_disk_space(self.machine)  # before a follower refuses entries
        if raft.is_sidelined:
            gateway.abandon_waiting()
        if gateway.is_evacuating:
            self._evacuation.advance(now_ms)
        if gateway.deferred or gateway.abandoned:
            gateway.resume_sessions()
        applied_bytes, has_new_role = 0, False
        for _ in range(_ROUNDS_PER_ITERATION):
            leader = (raft.leader, raft.term) if raft.leader else None
            if leader != self._known_leader:
                self._leader_changed(leader)
            if leader is not None and gateway.has_work(now_ms) and self.is_at_min_level:
                self._send_forwards(leader[0], now_ms)
            if forwards.delayed:
                forwards.propose_delayed()
            if leader is not None and gateway.reads and self.is_at_min_level:
                self._reads.start_round(now_ms)
            ready = raft.ready()
            has_new_role = has_new_role or bool(ready.changes)
            self._process(ready)
            is_proposed = raft.is_leader and self._timers.poll(self.machine, now_ms)
            if not (ready.apply or ready.reads or is_proposed) or not self._has_work(now_ms):
                break
            applied_bytes += total_bytes(ready.apply)
            # Yield to the reactor, because more rounds of this size would delay other work.
            if applied_bytes >= MAX_APPLY_BYTES or self.budgets.entries.remaining <= 0:
                self.wake()
                break
        else:
            self.wake()
        if self.job_waits.by_job:
            self.job_waits.poll()
            self._commit_watch.renew()
        self.compaction.poll(self.machine)
        self._administration.poll()
        self.levels.poll()
        self._members.poll()
        self._in_iteration = False
        if callbacks := self._iteration_callbacks:
            self._iteration_callbacks = []
            for callback in callbacks:
                callback()
        if gateway.deferred or gateway.abandoned:
            self.wake()
        # Nothing else in an iteration starts a timeout that expires before the next tick.
        if has_new_role or forwards.delayed or gateway.postponed or gateway.retry_at_ms is not None:
            self.ticks.limit(self._max_idle_ticks, now_ms)
        self.transport.flush()

    def _process(self, ready: Ready) -> None:
        """Process Raft's output in the order that `ready.py` defines."""
        for change in ready.changes:
            self.observer.role_changed(change)
        for to, message in ready.send_now:
            self.transport.send(to, message)
        if ready.send_after_persist and ready.after:
            self._sends_after_persist.append((ready.after, ready.send_after_persist))
        else:
            for to, message in ready.send_after_persist:
                self.transport.send(to, message)
        if ready.persist is not None:
            assert ready.after == ready.persist.number, "messages wait for the last write (I8)"
            self.store.persist(ready.persist, partial(self._persisted, ready.persist.number))
        if ready.fetches or ready.chunks or ready.reads:  # even an empty loop creates an iterator
            for fetch in ready.fetches:
                self._transfers.fetch(fetch)
            for sender, chunk in ready.chunks:
                if not self.is_keeping_copy:  # the leader asks again
                    self._transfers.receive(sender, chunk)
            for state in ready.reads:
                self._reads.confirmed(state)
        if ready.apply:
            # Send first, so that peers work in parallel with this node.
            self.transport.flush()
            self.compaction.applied(self._replica.apply(ready.apply))
            self._overload.state_changed()
            if not self.is_at_min_level:  # all clients wait for this proposal
                self._proposals.poll(self.machine)
            if self._commit_watch.watchers:
                self._commit_watch.notify()
        if self._reads.confirmed_rounds:
            self._reads.run(self.machine, self.is_gateway_open)

    @guarded
    def _persisted(self, number: int) -> None:
        now_ms = self.ticks.set_time()
        self.raft.persisted(number)
        while self._sends_after_persist and self._sends_after_persist[0][0] <= number:
            for to, message in self._sends_after_persist.popleft()[1]:
                self.transport.send(to, message)
        if self._has_work(now_ms):
            self.wake()
        else:
            self.transport.flush()

    def run_guarded(self, function: Callable[..., None], *args: object) -> None:
        self.ticks.set_time()
        self._call_or_abort(function, *args)
        self.wake()

    # -- messages to the leader ---------------------------------------------------------------

    def _leader_changed(self, leader: tuple[int, int] | None) -> None:
        """Resend all pending commands and reads, because the leader or term has changed."""
        self._known_leader = leader
        self._forwards.leader_changed()
        self._proposals.leader_changed(self.machine)
        self._reachability.leader_changed(self.machine)
        self._schedules.leader_changed()
        if leader is not None:
            self.gateway.leader_changed()
            self._reads.leader_changed()

    def _send_forwards(self, leader: int, now_ms: int) -> None:
        for forward in self.gateway.collect(now_ms):
            if leader == self.config.node:
                self._forwards.add(leader, forward)
            else:
                self.transport.send(leader, forward)

    def _refuse(self, node: int, refusal: ForwardRefused) -> None:
        if node == self.config.node:
            self.gateway.batch_refused(refusal, self.raft.now_ms)
        else:
            self.transport.send(node, refusal)
