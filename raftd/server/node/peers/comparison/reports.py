"""Exchange hashes with the peers, and act on the verdict.

A node summarizes its state after the last entry of each second of log time, so busy nodes have
summaries at the same indexes. It also summarizes its current state for each report, so idle nodes
do too. Neither needs an entry in the log.
"""

from collections.abc import Callable

from raftd.common.limits import TICK_MS
from raftd.protocol.wire.client.status import Agreement
from raftd.protocol.wire.peer import StateReport
from raftd.raft.membership import format_nodes
from raftd.server.jobs.snapshot.hashes import is_comparable, summarize
from raftd.server.node.peers.comparison.digests import Digests
from raftd.server.node.peers.comparison.verdict import (
    Hashes,
    StateVerdict,
    find_verdict,
    track_differences,
)
from raftd.server.node.state import NodeState

#: Milliseconds between reports, and between summaries.
INTERVAL_MS = 1_000
#: Number of summaries in a report. A node that lags further behind is compared when it catches up.
_KEPT_SUMMARIES = 16
#: Ticks for which a report is used.
_REPORT_TICKS = 5 * INTERVAL_MS // TICK_MS
#: Ticks for which states must differ without a majority, because the next report may decide.
_DISPUTE_TICKS = 3 * INTERVAL_MS // TICK_MS
#: The first and the longest pause between comparisons of digests that leave a question open.
_MIN_PAUSE_TICKS, _MAX_PAUSE_TICKS = INTERVAL_MS // TICK_MS, 3_600_000 // TICK_MS


class StateComparison:
    """The comparison of this node's state with the states of its peers."""

    def __init__(self, node: NodeState) -> None:
        #: Called when this node's state differs from that of a majority.
        self.on_divergence: Callable[[StateVerdict], None] = lambda verdict: None
        #: `record` must be called before an entry with this log time or a later one is applied.
        self.next_ms = 0
        #: The peers whose state differs from this node's while no majority agrees.
        self.disputed: frozenset[int] = frozenset()
        self._node = node
        self._digests = Digests(node, self._digests_changed)
        self._summaries: dict[int, bytes] = {}
        #: The last report of each peer, and the tick at which it arrived.
        self._reports: dict[int, tuple[StateReport, int]] = {}
        self._report_tick = 0
        self._undisputed_tick = 0
        #: The results of `track_differences` for the summaries and for the digests.
        self._differences: list[dict[int, int]] = [{}, {}]
        #: The earliest tick for a comparison that settles an open question, and the next pause.
        self._settle_tick, self._pause_ticks = 0, _MIN_PAUSE_TICKS
        self._has_news = False
        #: Whether this node has been diverged at any time since the last call of `start`.
        self._has_diverged = False
        self._first_index = 0

    @property
    def _is_comparing(self) -> bool:
        return is_comparable(self._node.machine) and not self._node.is_diverged

    # -- complete comparisons -----------------------------------------------------------------

    def start(self) -> None:
        """Start a comparison of the whole state, as part of a scrub."""
        self._has_diverged = self._node.is_diverged
        self._first_index = self._node.machine.applied_index
        if self._is_comparing:
            self._digests.request()

    @property
    def is_running(self) -> bool:
        """Whether the comparison that `start` has begun is in progress."""
        return self._digests.is_requested

    @property
    def result(self) -> Agreement | None:
        """The result of the comparison that `start` has begun, or None if none is possible."""
        if self._has_diverged or self._node.is_diverged:
            return "diverged"
        if not self._is_comparing or not self._node.raft.peers:
            return None
        verdict = self.judge()[1]
        if verdict.at_index < max(1, self._first_index):
            return "not compared"
        return "agrees" if verdict.majority else "disputed" if verdict.differing else "not compared"

    # -- own hashes ---------------------------------------------------------------------------

    def record(self, time_ms: int) -> None:
        """Hash the state, which the next entry advances to the log time `time_ms`."""
        digests = self._digests
        self._summarize()
        if 0 < digests.due_ms <= time_ms:
            digests.start()
        next_second_ms = time_ms - time_ms % INTERVAL_MS + INTERVAL_MS
        self.next_ms = min(next_second_ms, digests.due_ms or next_second_ms)

    def _summarize(self) -> None:
        machine, summaries = self._node.machine, self._summaries
        if self._is_comparing:
            summaries[machine.applied_index] = summarize(machine)
            if len(summaries) > _KEPT_SUMMARIES:
                del summaries[min(summaries)]

    def _digests_changed(self) -> None:
        self.next_ms = min(self.next_ms, self._digests.due_ms or self.next_ms)
        self._report_tick = 0

    def state_replaced(self) -> None:
        """Forget the hashes of the previous state, and have the leader's snapshot confirmed."""
        self._forget_hashes()
        if self._is_comparing:
            self._digests.request()

    def _forget_hashes(self) -> None:
        self._summaries, self._differences = {}, [{}, {}]
        self._digests.clear()
        self._report_tick = 0

    # -- reports ------------------------------------------------------------------------------

    def receive(self, sender: int, report: StateReport) -> None:
        """Process the report of a peer."""
        self._reports[sender] = (report, self._node.raft.tick_count)
        self._has_news = True
        if self._is_comparing:
            self._digests.plan(report.digest_due_ms)

    def poll(self) -> None:
        """Report and compare hashes if that is due. Call this several times per second."""
        raft = self._node.raft
        if not (self._is_comparing or self._node.is_diverged):
            return
        is_due = raft.tick_count >= self._report_tick
        if is_due or self._has_news or self.is_running:
            self._reports = {
                peer: (report, tick)
                for peer, (report, tick) in self._reports.items()
                if peer in raft.membership.members and raft.tick_count < tick + _REPORT_TICKS
            }
            if is_due:
                self._summarize()
            self._compare()
        if self.is_running or self._digests.due_ms:
            self._digests.poll([self._reports.get(peer, [None])[0] for peer in raft.peers])
        if raft.tick_count >= self._report_tick:
            self._report()

    def _report(self) -> None:
        raft, digests = self._node.raft, self._digests
        self._report_tick = raft.tick_count + INTERVAL_MS // TICK_MS
        report = StateReport(
            dict(self._summaries),
            dict(digests.by_index),
            self._node.is_hashing,
            digests.due_ms,
            # The leader sends no entries while it offers a snapshot.
            0 if self._node.is_keeping_copy else raft.diverged_index,
            self._node.store.identity.has_unconfirmed_copy,
            self._node.store.identity.copied_from,
        )
        for peer in raft.peers:
            self._node.transport.send(peer, report)

    # -- verdicts -----------------------------------------------------------------------------

    def judge(self) -> tuple[StateVerdict, StateVerdict]:
        """Return the verdicts on the summaries and on the digests."""
        node, voter_sets = self._node.config.node, self._node.raft.membership.voter_sets
        identity = self._node.store.identity
        copies = {node: identity.copied_from} if identity.has_unconfirmed_copy else {}
        for peer, (report, _) in self._reports.items():
            if report.has_unconfirmed_copy:
                copies[peer] = report.copied_from
        summaries, digests = self._collect_hashes()
        return (
            find_verdict(node, summaries, voter_sets, copies),
            find_verdict(node, digests, voter_sets, copies),
        )

    def _collect_hashes(self) -> tuple[Hashes, Hashes]:
        """Return the summaries and the digests of all nodes."""
        node = self._node.config.node
        summaries, digests = {node: self._summaries}, {node: self._digests.by_index}
        for peer, (report, _) in self._reports.items():
            summaries[peer], digests[peer] = report.summaries, report.digests
        return summaries, digests

    def _compare(self) -> None:
        self._has_news = False
        verdicts = self.judge()
        if verdict := next((each for each in verdicts if each.has_diverged), None):
            self._has_diverged = True
            self._digests.cancel_request()
            self._forget_hashes()
            self.on_divergence(verdict)
        else:
            if verdicts[1].is_confirmed:
                self._confirm_copy()
            self._track_differences(verdicts)
            self._settle(*verdicts)
        self._update_dispute()

    def _track_differences(self, verdicts: tuple[StateVerdict, StateVerdict]) -> None:
        node, members = self._node.config.node, self._node.raft.membership.members
        for kind, hashes in enumerate(self._collect_hashes()):
            found = track_differences(self._differences[kind], node, hashes, verdicts[kind])
            self._differences[kind] = {peer: at for peer, at in found.items() if peer in members}

    def _settle(self, summaries: StateVerdict, digests: StateVerdict) -> None:
        """Compare digests if that can confirm a copy, or a dispute whose digests are gone.

        Otherwise, both would have to wait for the next scrub.
        """
        tick = self._node.raft.tick_count
        can_confirm = self._node.store.identity.has_unconfirmed_copy and summaries.is_confirmed
        lacking = (self._differences[1].keys() & self._reports.keys()) - digests.differing
        if self.is_running:
            self._settle_tick = tick + self._pause_ticks
        elif digests.is_disputed and not lacking:
            pass  # further digests would only repeat this verdict
        elif not (self._node.store.identity.has_unconfirmed_copy or self._differences[1]):
            self._pause_ticks = _MIN_PAUSE_TICKS
        elif (can_confirm or lacking) and tick >= self._settle_tick:
            self._pause_ticks = min(2 * self._pause_ticks, _MAX_PAUSE_TICKS)
            self._digests.request()

    def _confirm_copy(self) -> None:
        node = self._node
        # During an installation, the mark already refers to the new state.
        if node.store.identity.has_unconfirmed_copy and not node.raft.is_installing:
            node.store.update_identity(lambda: None, has_unconfirmed_copy=False)

    def _update_dispute(self) -> None:
        disputes = self._differences[1] | self._differences[0]
        tick, was_disputed = self._node.raft.tick_count, bool(self.disputed)
        is_waiting = any(report.is_hashing for report, _ in self._reports.values())
        if not disputes or (is_waiting and not was_disputed):
            self._undisputed_tick = tick
        if tick - self._undisputed_tick < _DISPUTE_TICKS:
            self.disputed = frozenset()
            if was_disputed:
                self._node.note("the state is no longer disputed")
            return
        self.disputed = frozenset(disputes)
        if not was_disputed:
            text = (
                f"the state at entry {max(disputes.values())} differs between nodes "
                f"{format_nodes({self._node.config.node, *self.disputed})}, and no majority "
                "agrees. Nothing is discarded (see `raftd docs repairs states`)"
            )
            self._node.note(text, is_warning=True)
