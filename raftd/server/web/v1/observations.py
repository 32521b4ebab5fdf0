"""The observations of this node: series, errors and ended jobs (docs/reference/alerts.md)."""

from typing import Annotated, get_args

from msgspec import Meta, Struct

from raftd.protocol.schema.users import Right
from raftd.protocol.wire.client import ErrorInfo
from raftd.server.listeners.native.reads import describe_errors
from raftd.server.listeners.runtime.deferreds import run_in_slices
from raftd.server.node.monitoring.job_counts import Outcome
from raftd.server.node.monitoring.observations import TubeSeries
from raftd.server.node.monitoring.series import FIELDS, Span
from raftd.server.web.http.problems import Rejected
from raftd.server.web.http.routing import RequiredPermission, RoutedRequest, refuse, route
from raftd.server.web.v1 import types as s
from raftd.server.web.v1.base import QueueApi


class _SeriesQuery(s.Input):
    span: Annotated[Span, Meta(description="15 minutes, 3 hours, 1 day or 1 week.")] = "15m"


class _EndedQuery(s.Input):
    outcome: Outcome | None = None


class SeriesView(Struct):
    """Measurements from this node, oldest first, with one value every `step_s` seconds (null if
    unknown).

    Rates per second: new jobs (`put`), reservations (`taken`), removed jobs (`gone`), expired
    reservations (`timed_out`), and attempts that `completed` or `failed`. The other series are job
    counts by state, and commit and fsync latencies in seconds. Stored task results are not counted.

    A user who cannot read all tubes gets only `put`, `gone`, `completed`, `failed` and `ready`, for
    the tubes that they can read. These include moved and blocked jobs.
    """

    step_s: int
    put: list[float | None]
    taken: list[float | None]
    gone: list[float | None]
    timed_out: list[float | None]
    ready: list[float | None]
    blocked: list[float | None]
    reserved: list[float | None]
    delayed: list[float | None]
    buried: list[float | None]
    commit_p50_s: list[float | None]
    commit_p99_s: list[float | None]
    fsync_p99_s: list[float | None]
    completed: list[float | None]
    failed: list[float | None]


class ErrorKindView(Struct):
    """The failed attempts with one kind of error.

    `title`: the error without numbers and ids, up to the first word that varies. `place`: the file
    and function that raised it, or empty. `recent`: the failures in the last five minutes. `tasks`:
    the failures by task name, for up to five names. `job`, `error` and `traceback` belong to the
    last failure. `deleted`: the failures whose job a framework has deleted, so that it cannot be
    replayed.
    """

    id: s.ErrorKindId
    title: str
    place: str
    count: int
    recent: int
    first_at: str
    last_at: str
    tasks: dict[str, int]
    job: int
    error: str
    traceback: str
    deleted: int
    tube: str


class ErrorList(Struct):
    """Kinds of errors, sorted by `recent`, and then by `last_at`."""

    errors: list[ErrorKindView]


class EndedJobView(Struct):
    """A job that has ended.

    `outcome`: `failed` and `retried` mean that the task of a framework raised an exception, and the
    framework deleted its job. `run_s`: the duration of the last attempt, or null. `attempts`: all
    attempts, including the last. `task`: the name of the task, or empty.
    """

    id: int
    outcome: Outcome
    at: str
    run_s: float | None
    attempts: int
    task: str
    error: str


class EndedJobList(Struct):
    """Up to 50 done jobs and 50 other jobs, newest first."""

    jobs: list[EndedJobView]


def _error_view(kind: ErrorInfo) -> ErrorKindView:
    return ErrorKindView(
        *(kind.id, kind.title, kind.place, kind.count, kind.recent),
        *(s.format_time(kind.first_ms), s.format_time(kind.last_ms), kind.tasks),
        job=kind.job,
        error=kind.error,
        traceback=kind.traceback,
        deleted=kind.deleted,
        tube=kind.tube,
    )


class ObservationApi(QueueApi):
    """Endpoints for observations. They reply even without a quorum."""

    @route("GET", "/v1/series")
    async def _show_series(self, request: RoutedRequest, options: _SeriesQuery) -> SeriesView:
        """Show rates, counts and latencies over time."""
        observations, span, permissions = self._node.observations, options.span, request.permissions
        self._check_users_are_known()
        if permissions.can_read_all:
            series = observations.series[get_args(Span).index(span)]
            return SeriesView(series.step_s, **{name: series.points(name) for name in FIELDS})
        slices = observations.sum_series(permissions.readable.__contains__, span)
        sums = await run_in_slices(self._clock, slices)
        fields: dict[str, list[float | None]] = dict.fromkeys(FIELDS, [None] * len(sums.ready))
        fields |= {"put": sums.added, "gone": sums.removed, "ready": sums.ready}
        fields |= {"completed": sums.completed, "failed": sums.failed}
        return SeriesView(sums.step_s, **fields)

    @route("GET", "/v1/tubes/{tube}/series", RequiredPermission.READ)
    async def _show_tube_series(
        self, request: RoutedRequest, tube: str, options: _SeriesQuery
    ) -> TubeSeries:
        """Show a tube's rates, failures, and waiting and running times over time."""
        self._check_tube(request, tube)
        return self._node.observations.tube_series(tube, options.span)

    @route("GET", "/v1/tubes/{tube}/errors", RequiredPermission.READ, accepts_pattern=True)
    async def _list_errors(self, request: RoutedRequest, tube: str) -> ErrorList:
        """List the kinds of errors with which a tube's jobs have failed in the last week."""
        self._check_tube(request, tube)
        permissions = request.permissions
        kinds = describe_errors(self._node, tube, permissions.readable, permissions.now_ms)
        return ErrorList(list(map(_error_view, kinds)))

    @route("GET", "/v1/tubes/{tube}/ended", RequiredPermission.READ)
    async def _list_ended(
        self, request: RoutedRequest, tube: str, options: _EndedQuery
    ) -> EndedJobList:
        """List a tube's jobs that have ended most recently."""
        self._check_tube(request, tube)
        return EndedJobList(
            [
                EndedJobView(
                    *(job.id, job.outcome, s.format_time(job.at_ms)),
                    None if job.run_ms is None else job.run_ms / 1000,
                    *(job.attempts, job.task, job.error),
                )
                for job in self._node.observations.ended(tube)
                if options.outcome in (None, job.outcome)
            ]
        )

    def _check_tube(self, request: RoutedRequest, name: str) -> None:
        """Raise Rejected unless the caller can read the tube. A pattern omits the others."""
        self._check_users_are_known()
        if "*" not in name and not request.permissions.can_read(name):
            raise refuse(request.permissions, (Right.READ, name))

    def _check_users_are_known(self) -> None:
        """Raise Rejected if the node has just started, and has not yet applied the users."""
        if self._node.has_users and not self._node.machine.access.is_enabled:
            raise Rejected("not-ready")
