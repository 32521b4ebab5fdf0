"""Dashboard data as server-sent events (`/summary`).

Each page has only one stream, because browsers limit the number of connections to a host. The
stream carries summaries rather than individual job events, and covers only the tubes on display. No
summaries are computed while no page is open.
"""

import math
import time
from collections import deque
from collections.abc import Callable, Generator, Iterable, Iterator
from functools import partial
from typing import Annotated, Any

import msgspec
from twisted.internet import task

from raftd.common.clock import Clock
from raftd.protocol.wire.peer import PeerStatusReply
from raftd.protocol.wire.tube_names import TubeName
from raftd.server.jobs.model.tube import Tube
from raftd.server.listeners.attention.concerns import FIRST_REPLY_S, Attention, AttentionView
from raftd.server.listeners.attention.symptoms import Symptom
from raftd.server.listeners.auth.read_permissions import Permissions
from raftd.server.listeners.event_reporter import EventReporter
from raftd.server.listeners.runtime.deferreds import run_in_slices
from raftd.server.node.monitoring.series import SAMPLE_INTERVAL_S, count_stored_results
from raftd.server.node.node import Node
from raftd.server.web.dashboard.workers import WorkerView, list_workers
from raftd.server.web.http.routing import read_query, route
from raftd.server.web.http.site import HttpRequest
from raftd.server.web.http.sse import Subscriber, check_stream_request, encode_event
from raftd.server.web.v1 import types as s
from raftd.server.web.v1.admin.cluster import Cluster, MemberView, cluster_view
from raftd.server.web.v1.tube_listing import Rows, TubePage, TubeTable, parse_cursor

#: The time in seconds between summaries while the data is changing.
SUMMARY_INTERVAL_S = 1.0
#: The time in seconds between summaries if nothing has changed.
IDLE_INTERVAL_S = 2.0
#: Seconds between checks for changes.
_CHECK_S = 0.125
#: The maximum number of streams per node and per user.
MAX_SUMMARY_STREAMS = 100
MAX_STREAMS_PER_USER = 20
#: The maximum fraction of CPU time spent on the summaries for one dashboard page.
MAX_PAGE_CPU_SHARE = 0.02
#: The number of stored role changes.
MAX_ROLE_CHANGES = 20
#: Seconds after which an unresponsive member is shown as disconnected.
MEMBER_TIMEOUT_S = 3.0
#: Seconds after which a stalled stream is closed.
STALL_TIMEOUT_S = 30.0


class SummaryQuery(TubePage):
    """The part of the queue on display: a list of tubes as in `/v1/tubes`, or one `tube`.
    `attention`: whether to include what needs attention."""

    limit: Annotated[int, msgspec.Meta(ge=0, le=200)] = 50
    tube: TubeName | None = None
    attention: bool = False


class NodeRow(msgspec.Struct):
    """A member with its last reported status. `is_heard`: whether it has recently replied to this
    node, or null just after polling starts. `match_index`: the highest log index that the leader
    knows to be replicated on the member."""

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


class SummaryTotals(msgspec.Struct):
    """Totals of all tubes. `ready` excludes `blocked`, and `delayed` excludes `results`, the stored
    results of tasks. `dead_buried`: the jobs that both `dead` and `buried` count."""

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
    is_out_of_memory: bool
    blocked: int
    results: int
    dead_buried: int


class TubeRow(msgspec.Struct):
    """A tube. `points`: the numbers of new and removed jobs in each recent sample, or null if
    there is no new sample. `reason`: why its ready jobs wait, or empty. That field, `workers`,
    `worker_list` and `symptoms` are set only for a single tube."""

    tube: s.TubeView
    points: list[tuple[int, int]] | None
    workers: int | None = None
    worker_list: list[WorkerView] | None = None
    symptoms: list[Symptom] | None = None
    reason: str | None = None


class SummaryView(msgspec.Struct):
    """A summary. Only users who can read all tubes get `queue`, `rates`, `nodes` and `roles`.
    `rates`: the values of the newest sample, whose number is `samples`. `pages`: the HTTP addresses
    of the other members, by node id. `attention`: null unless it was requested and all tubes have
    been examined."""

    now: str
    node: int
    role: str
    term: int
    leader: int
    cluster: Cluster | None
    auto_membership: bool
    nodes: list[NodeRow]
    roles: list[RoleView]
    pages: dict[int, str]
    queue: SummaryTotals | None
    rates: dict[str, float | None]
    sample_s: int
    samples: int
    tubes: list[TubeRow]
    after: str
    more: bool
    tube: TubeRow | None
    attention: AttentionView | None


class OverEvent(msgspec.Struct):
    """The login has expired or was revoked."""


class Summary:
    """All summary streams of this node. `http_address` returns a node's HTTP address."""

    def __init__(
        self,
        node: Node,
        clock: Clock,
        table: TubeTable,
        attention: Attention,
        reporter: EventReporter,
        http_address: Callable[[int], str | None],
    ) -> None:
        self._node = node
        self._http_address = http_address
        self._clock = clock
        self._table = table
        self._attention = attention
        self._viewers: dict[Viewer, None] = {}
        self._due: deque[Viewer] = deque()
        self._roles: deque[RoleView] = deque(maxlen=MAX_ROLE_CHANGES)
        reporter.listeners.append(self._event_reported)
        self._check_loop = task.LoopingCall(self._check_for_changes)
        self._check_loop.clock = clock
        self._polling_since_s = 0.0
        self._updated_s = 0.0  # the time of the last update
        self._reported_state: tuple[int, int] | None = None  # the state of the node at that time

    def handles(self, call: HttpRequest) -> bool:
        if call.parts != ["summary"]:
            return False
        check_stream_request(call, self._is_full(Permissions(self._node, call.login).user))
        self._stream_summary(call)
        return True

    @route(
        "GET",
        "/summary",
        query=SummaryQuery,
        events={"summary": SummaryView, "over": OverEvent},
        problems=("bad-place", "cross-site", "too-many-streams"),
    )
    def _stream_summary(self, call: HttpRequest) -> None:
        """Stream dashboard data."""
        view = read_query(call.query, SummaryQuery)
        parse_cursor(view)
        viewer = Viewer(self, self._node, call, view)
        if not viewer.start(call):
            return
        self._viewers[viewer] = None
        if not self._check_loop.running:
            self._reported_state = None
            self._polling_since_s = self._clock.seconds()
            self._check_loop.start(_CHECK_S)
        else:
            self._schedule_update([viewer])

    def _is_full(self, user: str | None) -> bool:
        """Return whether the node or the user has the maximum number of streams."""
        users = [viewer.permissions.user for viewer in self._viewers]
        is_user_full = user is not None and users.count(user) >= MAX_STREAMS_PER_USER
        return is_user_full or len(users) >= MAX_SUMMARY_STREAMS

    def forget(self, viewer: Viewer) -> None:
        del self._viewers[viewer]
        if not self._viewers and self._check_loop.running:
            self._check_loop.stop()

    def _event_reported(self, event: str, fields: dict[str, object]) -> None:
        if event == "role":
            self._roles.append(
                msgspec.convert({**fields, "time": s.format_time(s.ms(time.time()))}, RoleView)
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
        if viewer.is_open and (viewer.view.attention or viewer.view.tube):
            self._attention.refresh(partial(self._schedule_update, self._viewers))
        if viewer.is_open and viewer.view.limit:
            self._table.refresh(self._node.machine, viewer.view.sort, partial(self._update, viewer))
        else:
            self._update(viewer)

    def _update(self, viewer: Viewer) -> None:
        wait_s = viewer.not_before_s - self._clock.seconds()
        if not viewer.is_open or viewer.is_pending:
            return
        viewer.is_pending = True
        if wait_s > 0:
            self._clock.callLater(wait_s, run_in_slices, self._clock, self._send(viewer))
        else:
            run_in_slices(self._clock, self._send(viewer))

    def _send(self, viewer: Viewer) -> Generator[None]:
        """Send a summary in slices, and delay the next one according to the CPU time spent."""
        spent_s, began_s = 0.0, time.thread_time()
        try:
            for _ in viewer.send(self._clock.seconds()):
                spent_s += time.thread_time() - began_s
                yield
                began_s = time.thread_time()
        finally:
            viewer.is_pending = False
        spent_s += time.thread_time() - began_s
        viewer.not_before_s = self._clock.seconds() + spent_s / MAX_PAGE_CPU_SHARE

    # -- contents -------------------------------------------------------------------------------

    def describe(self, viewer: Viewer) -> Generator[None, None, SummaryView]:
        """Compute the dashboard summary in slices, omitting data that the viewer may not read."""
        view, readable = viewer.view, viewer.permissions.readable
        troubled = (yield from self._attention.select_tubes(readable)) if view.attention else None
        page, machine = Rows([], ""), self._node.machine
        if view.limit:
            is_restricted = machine.access.is_enabled
            page = yield from self._table.recent_page(
                machine, view, readable if is_restricted else None
            )
        return self._describe(viewer, page, troubled)

    def _describe(self, viewer: Viewer, page: Rows, troubled: list[str] | None) -> SummaryView:
        """Return the summary. The permissions and the state may have changed between the slices."""
        node, machine, view = self._node, self._node.machine, viewer.view
        permissions = viewer.permissions
        now_ms, can_read_all = permissions.now_ms, permissions.can_read_all
        is_new = viewer.samples != self._table.observations.samples
        viewer.samples = self._table.observations.samples

        def describe_tube(tube: Tube) -> TubeRow:
            points = self._table.observations.points(tube.name) if is_new else None
            return TubeRow(self._table.view(machine, tube, now_ms), points)

        shown = [
            tube
            for tube in page.tubes
            if machine.tubes.get(tube.name) is tube and permissions.can_read(tube.name)
        ]
        selected, tube = None, machine.tubes.get(view.tube or "")
        if tube is not None and permissions.can_read(tube.name):
            selected = describe_tube(tube)
            selected.workers, selected.worker_list = list_workers(
                machine, node.job_events, tube, with_users=permissions.is_operator
            )
            selected.symptoms = self._attention.find_symptoms(tube.name, permissions)
            selected.reason = self._attention.explain_wait(tube.name, permissions)
        cluster, statuses = cluster_view(node), self._find_statuses()
        nodes = self._nodes(cluster, statuses)
        polled = {row.node: statuses.get(row.node) for row in nodes if row.is_heard is not None}
        attention = None
        if troubled is not None:
            attention = self._attention.describe(permissions, troubled, polled)
        rates = {
            name: None if math.isnan(value) else value
            for name, value in self._table.observations.newest.items()
        }
        return SummaryView(
            now=s.format_time(now_ms),
            node=cluster.node,
            role=cluster.role,
            term=cluster.term,
            leader=cluster.leader,
            cluster=cluster if can_read_all else None,
            auto_membership=node.config.has_slots,
            nodes=nodes if can_read_all else [],
            roles=list(self._roles) if can_read_all else [],
            pages={row.node: row.http for row in nodes if row.http and not row.is_self},
            queue=self._totals() if can_read_all else None,
            rates=rates if can_read_all else {},
            sample_s=SAMPLE_INTERVAL_S,
            samples=viewer.samples,
            tubes=[describe_tube(tube) for tube in shown],
            after=page.after,
            more=page.more,
            tube=selected,
            attention=attention,
        )

    def _find_statuses(self) -> dict[int, PeerStatusReply]:
        """Return the statuses of this node and of the members that have replied recently."""
        node, raft = self._node, self._node.raft
        statuses: dict[int, PeerStatusReply] = {}
        if node.statuses.get_local_status is not None:
            statuses[node.config.node] = node.statuses.get_local_status()
        for member, received in node.statuses.received.items():
            if raft.now_ms - received.at_ms < MEMBER_TIMEOUT_S * 1000:
                statuses[member] = received.status
        return statuses

    def _nodes(self, cluster: Cluster, statuses: dict[int, PeerStatusReply]) -> list[NodeRow]:
        is_polled = self._clock.seconds() - self._polling_since_s >= FIRST_REPLY_S
        leader = statuses.get(self._node.raft.leader)

        def describe_member(member: MemberView) -> NodeRow:
            status = statuses.get(member.node)
            return NodeRow(
                member.node,
                member.state,
                member.host,
                http=(status and status.http) or self._http_address(member.node) or "",
                is_self=member.node == cluster.node,
                is_heard=bool(status) if status or is_polled else None,
                match_index=leader.match.get(member.node) if leader else None,
                status=_to_fields(status) if status else None,
            )

        return [describe_member(member) for member in cluster.members]

    def _totals(self) -> SummaryTotals:
        machine, counts = self._node.machine, self._node.machine.counts
        results, overload = count_stored_results(machine), self._node.overload
        return SummaryTotals(
            counts.urgent,
            counts.ready,
            counts.reserved,
            counts.delayed - results,
            counts.buried,
            machine.policies.dead,
            machine.total_jobs,
            len(machine.tubes),
            len(machine.schedules.by_name),
            overload.disk is not None,
            overload.memory is not None,
            counts.blocked,
            results,
            machine.policies.dead_buried,
        )


class Viewer(Subscriber):
    """A dashboard page that receives summaries."""

    def __init__(self, summary: Summary, node: Node, call: HttpRequest, view: SummaryQuery) -> None:
        super().__init__(node, call, summary.forget)
        self.view = view
        #: The number of samples at the last summary.
        self.samples = -1
        self._summary = summary
        self._updated_s = 0.0
        #: The earliest time of the next summary, which limits the page's CPU usage, and whether a
        #: summary is scheduled or in progress.
        self.not_before_s = 0.0
        self.is_pending = False

    def send(self, clock_s: float) -> Iterator[None]:
        """Send a summary, unless the client is reading too slowly. If the login is no longer valid,
        send `over` and close the stream."""
        if not self.is_open:
            return
        if self._is_paused:
            if clock_s - self._updated_s > STALL_TIMEOUT_S:
                self.stream.abort()
            return
        self._updated_s = clock_s
        if not self.is_logged_in:
            self.stream.write(encode_event("over", {}))
            self.end()
        else:
            summary = yield from self._summary.describe(self)
            if self.is_open:
                self.stream.write(encode_event("summary", summary))


def _to_fields(status: PeerStatusReply) -> dict[str, Any]:
    """Return a member's status without the fields that name users."""
    fields = msgspec.structs.asdict(status)
    del fields["refused_puts"], fields["expiring_certificates"]
    return fields
