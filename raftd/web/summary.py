"""Dashboard data as server-sent events (`/summary`).

Each page has only one stream, because browsers limit the number of connections to a host. The
stream carries summaries rather than individual job events, and covers only the visible tubes. No
summaries are computed while no page is open.
"""

from __future__ import annotations

import time
from collections import deque
from collections.abc import Callable, Iterable
from functools import partial
from typing import Annotated, Any

import msgspec
from twisted.internet import task
from twisted.internet.interfaces import IPushProducer
from zope.interface import implementer

from raftd.jobs.machine import StateMachine
from raftd.jobs.model import Tube
from raftd.node.loop import Node
from raftd.node.series import SAMPLE_INTERVAL_S
from raftd.server.access import Permissions
from raftd.server.reporter import EventReporter
from raftd.web import shapes as s
from raftd.web.cluster import cluster_view
from raftd.web.routes import BadRequest, read_query
from raftd.web.site import Call, Stream
from raftd.web.stream import EVENT_STREAM, can_begin, encode_event, is_login_active
from raftd.web.tables import TubePage, TubeTable, check_cursor
from raftd.web.workers import WorkerView, list_workers
from raftd.wire.peer import PeerStatusReply
from raftd.wire.policy import TubeName

#: The minimum time in seconds between summaries sent to a page.
SUMMARY_INTERVAL_S = 1.0
#: The time in seconds between summaries if nothing has changed.
IDLE_INTERVAL_S = 2.0
#: Seconds between checks for changes.
_CHECK_S = 0.125
#: The maximum number of streams.
MAX_SUMMARY_STREAMS = 100
MAX_STREAMS_PER_USER = 20
#: The maximum share of CPU time for one page.
PAGE_SHARE = 0.02
#: The number of stored role changes.
MAX_ROLE_CHANGES = 20
#: Seconds after which an unresponsive member is shown as disconnected.
MEMBER_TIMEOUT_S = 3.0
#: Seconds to wait for a member's first reply before showing it as disconnected.
FIRST_REPLY_S = 1.0
#: Seconds after which a stalled stream is closed.
STALL_TIMEOUT_S = 30.0


class SummaryQuery(TubePage, forbid_unknown_fields=True):
    """The visible part of the queue: a list of tubes as in `/v1/tubes`, or one `tube`."""

    limit: Annotated[int, msgspec.Meta(ge=0, le=200)] = 50
    tube: TubeName | None = None


class NodeRow(msgspec.Struct):
    """A member with its last reported status. `is_heard`: whether it has recently replied to this
    node, or null if it is too early to tell. `match_index`: the last log entry on the member that
    the leader knows of."""

    node: int
    state: str
    host: str | None
    http: str
    is_self: bool
    is_heard: bool | None
    match_index: int | None
    status: dict[str, Any] | None


class RoleView(msgspec.Struct):
    """A role change on this node, or a new leader. `time` is from this node's wall clock."""

    time: str
    role: str
    term: int
    leader: int
    reason: str


class Totals(msgspec.Struct):
    urgent: int
    ready: int
    reserved: int
    delayed: int
    buried: int
    dead: int
    total_jobs: int
    tubes: int
    schedules: int
    is_out_of_space: bool


class TubeRow(msgspec.Struct):
    """A tube. `points`: the numbers of new and removed jobs in each of the last samples, or null if
    there is no new sample. `workers` and `worker_list` are set only for a single tube."""

    tube: s.TubeView
    points: list[tuple[int, int]] | None
    workers: int | None = None
    worker_list: list[WorkerView] | None = None


class SummaryView(msgspec.Struct):
    """A summary. Only users who can read all tubes get `queue`, `rates`, `nodes` and `roles`.
    `rates`: the values of the newest sample. `pages`: the HTTP listeners of the other members, by
    node id."""

    now: str
    node: int
    role: str
    term: int
    leader: int
    cluster: s.Cluster | None
    auto_membership: bool
    nodes: list[NodeRow]
    roles: list[RoleView]
    pages: dict[int, str]
    queue: Totals | None
    rates: dict[str, float | None]
    sample_s: int
    tubes: list[TubeRow]
    after: str
    more: bool
    tube: TubeRow | None


class Summary:
    """All summary streams of this node. `http_address` returns a node's HTTP address."""

    def __init__(
        self,
        node: Node,
        clock: Any,
        table: TubeTable,
        reporter: EventReporter,
        http_address: Callable[[int], str | None],
    ) -> None:
        self._node = node
        self._http_address = http_address
        self._clock = clock
        self._table = table
        self._viewers: dict[Viewer, None] = {}
        self._due: deque[Viewer] = deque()
        self._roles: deque[RoleView] = deque(maxlen=MAX_ROLE_CHANGES)
        reporter.listeners.append(self._event_reported)
        self._check_loop = task.LoopingCall(self._check_for_changes)
        self._check_loop.clock = clock
        self._polling_since_s = 0.0
        self._updated_s = 0.0  # the time of the last update
        self._reported_state: tuple[int, int] | None = None  # the state of the node at that time

    def handles(self, call: Call) -> bool:
        if call.parts != ["summary"]:
            return False
        if can_begin(
            call,
            len(self._viewers) >= MAX_SUMMARY_STREAMS
            or self._count_user_streams(call) >= MAX_STREAMS_PER_USER,
        ):
            self._begin(call)
        return True

    def _begin(self, call: Call) -> None:
        try:
            view = read_query(call.query, SummaryQuery)
            check_cursor(view)
        except BadRequest as error:
            call.problem(error.problem, str(error))
            return
        viewer = Viewer(self, call, view)
        stream = call.stream(EVENT_STREAM, viewer)
        if stream is None:
            return
        viewer.stream = stream
        self._viewers[viewer] = None
        stream.write(b"retry: 1000\n\n")
        if not self._check_loop.running:
            self._reported_state = None
            self._polling_since_s = self._clock.seconds()
            self._check_loop.start(_CHECK_S)
        elif viewer not in self._due:
            self._schedule_update([viewer])

    def _count_user_streams(self, call: Call) -> int:
        """Return this user's stream count, or 0 if authentication is disabled."""
        name = Permissions(self._node, call.login).user
        return (
            sum(Permissions(self._node, viewer.login).user == name for viewer in self._viewers)
            if name is not None
            else 0
        )

    def forget(self, viewer: Viewer) -> None:
        self._viewers.pop(viewer, None)
        if not self._viewers and self._check_loop.running:
            self._check_loop.stop()

    def _event_reported(self, event: str, fields: dict[str, object]) -> None:
        if event == "role":
            reported = {name: fields[name] for name in ("role", "term", "leader", "reason")}
            self._roles.append(
                msgspec.convert({"time": s.format_time(s.ms(time.time())), **reported}, RoleView)
            )
            self._schedule_update(self._viewers)

    # -- updates: one page in each reactor iteration --------------------------------------------

    def _check_for_changes(self) -> None:
        now_s, raft = self._clock.seconds(), self._node.raft
        state = (self._node.machine.applied_index, raft.leader)
        since_s = now_s - self._updated_s
        if self._reported_state is not None and since_s < (
            SUMMARY_INTERVAL_S if state != self._reported_state else IDLE_INTERVAL_S
        ):
            return
        self._updated_s, self._reported_state = now_s, state
        self._node.request_statuses()
        self._schedule_update(self._viewers)

    def _schedule_update(self, viewers: Iterable[Viewer]) -> None:
        was_idle = not self._due
        waiting = set(self._due)
        self._due.extend(viewer for viewer in viewers if viewer not in waiting)
        if was_idle and self._due:
            self._clock.callLater(0, self._update_next)

    def _update_next(self) -> None:
        viewer = self._due.popleft()
        if self._due:
            self._clock.callLater(0, self._update_next)
        if viewer in self._viewers and viewer.view.limit:
            self._table.refresh(self._node.machine, viewer.view.sort, partial(self._update, viewer))
        else:
            self._update(viewer)

    def _update(self, viewer: Viewer) -> None:
        wait_s = viewer.not_before_s - self._clock.seconds()
        if viewer not in self._viewers or viewer.is_delayed:
            return
        if wait_s > 0:
            viewer.is_delayed = True
            self._clock.callLater(wait_s, self._update_delayed, viewer)
        else:
            viewer.send(self._node, self._clock.seconds())

    def _update_delayed(self, viewer: Viewer) -> None:
        viewer.is_delayed = False
        if viewer in self._viewers:
            viewer.send(self._node, self._clock.seconds())

    # -- contents -------------------------------------------------------------------------------

    def describe(self, viewer: Viewer) -> SummaryView:
        """Return the summary for a page, limited to what its user can read."""
        node, machine, view = self._node, self._node.machine, viewer.view
        permissions = Permissions(node, viewer.login)
        now_ms, can_read_all = permissions.now_ms, permissions.can_read_all
        is_new = viewer.samples != self._table.history.samples
        viewer.samples = self._table.history.samples
        row = partial(self._row, machine, is_new, now_ms)
        tubes: list[Tube] = []
        after, more = "", False
        if view.limit:
            readable = permissions.readable if machine.access.is_enabled else None
            tubes, after, more = self._table.recent_page(machine, view, readable)
        own = machine.tubes.get(view.tube or "")
        if own is not None and not permissions.can_read(own.name):
            own = None
        nodes = self._nodes()
        rates = {
            name: value if value == value else None
            for name, value in self._table.history.newest.items()
        }
        return SummaryView(
            now=s.format_time(now_ms),
            node=node.config.node,
            role=str(node.status()["role"]),
            term=node.raft.term,
            leader=node.raft.leader,
            cluster=cluster_view(node) if can_read_all else None,
            auto_membership=node.config.has_slots,
            nodes=nodes if can_read_all else [],
            roles=list(self._roles) if can_read_all else [],
            pages={row.node: row.http for row in nodes if row.http and not row.is_self},
            queue=self._totals() if can_read_all else None,
            rates=rates if can_read_all else {},
            sample_s=SAMPLE_INTERVAL_S,
            tubes=[row(tube) for tube in tubes],
            after=after,
            more=more,
            tube=self._single_row(row(own), own, permissions) if own is not None else None,
        )

    def _row(self, machine: StateMachine, is_new: bool, now_ms: int, tube: Tube) -> TubeRow:
        view = self._table.view(machine, tube, now_ms)
        return TubeRow(view, self._table.history.points(tube.name) if is_new else None)

    def _single_row(self, row: TubeRow, tube: Tube, permissions: Permissions) -> TubeRow:
        row.workers, row.worker_list = list_workers(
            self._node.machine, self._node.job_events, tube, with_users=permissions.is_operator
        )
        return row

    def _nodes(self) -> list[NodeRow]:
        node, raft = self._node, self._node.raft
        statuses: dict[int, PeerStatusReply] = {}
        if node.statuses.own is not None:
            statuses[node.config.node] = node.statuses.own()
        for member, received in node.statuses.received.items():
            if raft.now_ms - received.at_ms < MEMBER_TIMEOUT_S * 1000:
                statuses[member] = received.status
        is_polled = self._clock.seconds() - self._polling_since_s >= FIRST_REPLY_S
        leader = statuses.get(raft.leader)
        rows = []
        for member_view in cluster_view(node).members:
            status = statuses.get(member_view.node)
            matches = leader.match.get(member_view.node) if leader is not None else None
            reported = msgspec.structs.asdict(status) if status is not None else None
            http = (
                (status.http if status is not None else "")
                or self._http_address(member_view.node)
                or ""
            )
            rows.append(
                NodeRow(
                    member_view.node,
                    member_view.state,
                    member_view.host,
                    http,
                    member_view.node == node.config.node,
                    True if reported is not None else False if is_polled else None,
                    matches,
                    reported,
                )
            )
        return rows

    def _totals(self) -> Totals:
        machine, counts = self._node.machine, self._node.machine.counts
        return Totals(
            *(counts.urgent, counts.ready, counts.reserved, counts.delayed, counts.buried),
            *(
                machine.policies.dead,
                machine.total_jobs,
                len(machine.tubes),
                len(machine.schedules.by_name),
                machine.space_is_scarce,
            ),
        )


@implementer(IPushProducer)
class Viewer:
    """One page's summary stream."""

    stream: Stream

    def __init__(self, summary: Summary, call: Call, view: SummaryQuery) -> None:
        self.view = view
        self.login = call.login
        #: The number of samples at the last summary.
        self.samples = -1
        self._session = call.session
        self._summary = summary
        self._is_paused = False
        self._updated_s = 0.0
        #: The earliest time of the next summary, which limits the cost of the page, and whether a
        #: summary is scheduled for that time.
        self.not_before_s = 0.0
        self.is_delayed = False

    def send(self, node: Node, clock_s: float) -> None:
        """Send a summary, unless the client is reading too slowly. If the login has ended, send
        `over` and close the stream."""
        if self._is_paused:
            if clock_s - self._updated_s > STALL_TIMEOUT_S:
                self.stream.abort()
            return
        self._updated_s = clock_s
        if not is_login_active(node, self.login, self._session):
            self.stream.write(encode_event("over", {}))
            self._summary.forget(self)
            self.stream.finish()
        else:
            began_s = time.perf_counter()
            self.stream.write(encode_event("summary", self._summary.describe(self)))
            self.not_before_s = clock_s + (time.perf_counter() - began_s) / PAGE_SHARE

    def pauseProducing(self) -> None:
        """Pause output until the client catches up."""
        self._is_paused = True

    def resumeProducing(self) -> None:
        self._is_paused = False

    def stopProducing(self) -> None:
        """Stop after a client disconnect."""
        self._summary.forget(self)
