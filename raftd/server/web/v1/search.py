"""Selections of jobs: in queue order (`/jobs`), or by their content (`/search`, `/erase`)."""

from collections.abc import Container
from functools import partial
from itertools import islice
from typing import Annotated, Literal

from msgspec import UNSET, Meta, Struct, UnsetType, field

from raftd.common.limits import (
    MAX_COUNTED_JOBS,
    MAX_FIND_LENGTH,
    MAX_FOUND_JOBS,
    MAX_REPLAY_JOBS,
    MAX_SEARCHED_BYTES,
    MAX_SEARCHED_JOBS,
)
from raftd.protocol.schema import operations
from raftd.protocol.schema.search import Search, SearchOutcome, SearchState
from raftd.protocol.schema.users import Right
from raftd.protocol.wire.client import FindRequest, JobInfo, JobsFound
from raftd.protocol.wire.tube_names import TubeName
from raftd.protocol.wire.validation import find_problem, find_search_problem
from raftd.server.jobs.machine import StateMachine
from raftd.server.jobs.model.job import Job, JobState, StoredBody
from raftd.server.jobs.model.tube import Tube
from raftd.server.jobs.tracking.tube_jobs import list_ids
from raftd.server.listeners.native.reads import describe_job
from raftd.server.listeners.native.search import find_jobs
from raftd.server.web.http.problems import Rejected
from raftd.server.web.http.routing import RequiredPermission, RoutedRequest, route
from raftd.server.web.v1 import types as s
from raftd.server.web.v1.base import OPERATION_PROBLEMS, QueueApi, find_tube, get_queue

#: The maximum number of bytes of each body in a list in queue order.
MAX_LISTED_BODY_BYTES = 1_024

#: The sort key of a job in its queue, and its id.
_Position = tuple[int, int]


class _JobPage(s.Input):
    state: Annotated[
        Literal["ready", "reserved", "delayed", "buried", "retrying"],
        Meta(description="`retrying`: the delayed jobs that wait for a retry."),
    ] = "ready"
    after: Annotated[str, Meta(pattern=r"^([0-9]{1,20}\.[0-9]{1,20})?$(?!\n)")] = ""
    limit: s.PageSize = 100
    body_bytes: Annotated[
        int,
        Meta(
            ge=0,
            le=MAX_LISTED_BODY_BYTES,
            description="Number of bytes to return of each body. Large bodies on disk can be "
            "omitted.",
        ),
    ] = 0

    @property
    def position(self) -> _Position:
        """The position of the last job of the previous page."""
        first, _, id = self.after.partition(".")
        return int(first or 0), int(id or 0)


_Text = Annotated[str, Meta(max_length=MAX_FIND_LENGTH, description="A substring, in any case.")]


class _SearchQuery(s.Input):
    state: Annotated[
        SearchState,
        Meta(
            description="`dead` includes the tube's dead letters in other tubes. "
            "`failed` also includes its buried jobs."
        ),
    ] = ""
    body: _Text = ""
    error: _Text = ""
    error_kind: s.ErrorKindId | UnsetType = UNSET
    header: list[Annotated[str, Meta(description="`NAME=VALUE`, with the exact value.")]] = field(
        default_factory=list
    )
    origin: TubeName | UnsetType = UNSET
    group: s.GroupName = ""
    parent: s.JobId | UnsetType = UNSET
    outcome: Annotated[
        SearchOutcome, Meta(description="Search the tube's history for jobs with this outcome.")
    ] = ""
    newest_first: bool = False
    after: s.NonNegative = 0
    limit: Annotated[int, Meta(ge=1, le=MAX_FOUND_JOBS)] = 100
    body_bytes: (
        Annotated[
            int,
            Meta(
                ge=0,
                le=s.MAX_U32,
                description="Number of bytes to return of each body. Default: all.",
            ),
        ]
        | UnsetType
    ) = UNSET


class Erase(s.Input):
    """A request to erase the jobs that have all `headers`, and are among `ids`. One of the two is
    required. With `dry_run`, the jobs are only counted."""

    headers: dict[str, str] = field(default_factory=dict)
    ids: (
        Annotated[tuple[s.JobId, ...], Meta(min_length=1, max_length=MAX_REPLAY_JOBS)] | UnsetType
    ) = UNSET
    after: s.NonNegative = 0
    dry_run: bool = False


class Erased(Struct):
    """The result of one step. `more`: repeat the request with this `after`. `running`: the jobs
    that were only cancelled; repeat the whole erasure when they have ended. `denied`: something
    may be left, because the user cannot manage its tube. `parents`: the ancestors of erased jobs
    that stay, or whose records do. They can have a copy of a result or an error."""

    done: int
    running: int
    denied: bool
    parents: list[int]
    after: int
    more: bool


class JobList(Struct):
    """A page of jobs. `more`: more results exist; pass `after` to get the next page."""

    jobs: list[s.JobView]
    after: str
    more: bool


class Matches(Struct):
    """The jobs that one step has found, in order. `more`: the search is not complete, even if
    `jobs` is empty; repeat the request with this `after`."""

    jobs: list[s.JobView]
    after: int
    more: bool


def _select_jobs(
    machine: StateMachine, tube: Tube, page: _JobPage, retries: Container[int]
) -> tuple[list[_Position], _Position | None]:
    """Return the jobs on the page, and the position after which the next page starts, if any.

    Jobs are in the order in which they will leave their state, except that groups take turns and
    can be blocked. Reserved jobs are sorted by id. They are not in a queue, so a call may scan part
    of the job table, and a page can be empty even if more pages follow. The same applies to the
    jobs that wait for a retry, which include the `retries` of frameworks.
    """
    first, id = page.position
    end = None
    if page.state == "reserved":
        ids = list_ids(machine, [(tube, [JobState.RESERVED])], id, MAX_COUNTED_JOBS)
        jobs = [machine.jobs[id] for id in ids]
        found = [(0, job.id) for job in jobs if job.tube is tube and job.state is JobState.RESERVED]
        has_all = id == 0 and len(found) == tube.reserved
        if len(ids) == MAX_COUNTED_JOBS and not has_all:
            end = 0, ids[-1]
    elif page.state == "retrying":
        delayed = list(islice(tube.delayed.from_item((first, id + 1)), MAX_SEARCHED_JOBS))
        found = [
            (due_ms, id)
            for due_ms, id in delayed
            if (id in retries or machine.attempts(machine.jobs[id]))
            and not machine.workflows.journals.find_awaited(machine.jobs[id])
        ]
        end = delayed[-1] if len(delayed) == MAX_SEARCHED_JOBS else None
    else:
        found = list(islice(get_queue(tube, page.state).from_item((first, id + 1)), page.limit + 1))
    details_bytes = 0
    for count, (_, id) in enumerate(found):
        if count == page.limit or details_bytes >= MAX_SEARCHED_BYTES:
            return found[:count], found[count - 1]
        details_bytes += machine.tracking.find_details(id).size_bytes
    return found, end


def _describe_with_bodies(
    machine: StateMachine, jobs: list[Job], now_ms: int, readable: Container[str]
) -> list[JobInfo]:
    """Describe the jobs whose bodies are in memory, or fit into a bounded read from disk."""
    described = []
    disk_bytes = 0
    for job in jobs:
        is_on_disk = isinstance(job.body, StoredBody)
        if not is_on_disk or disk_bytes < MAX_SEARCHED_BYTES:
            described.append(describe_job(machine, job, now_ms, readable))
            disk_bytes += len(job.body) if is_on_disk else 0
    return described


class SearchApi(QueueApi):
    @route("GET", "/v1/tubes/{tube}/jobs", RequiredPermission.READ, problems=("no-such-tube",))
    async def _list_jobs(self, request: RoutedRequest, tube: str, page: _JobPage) -> JobList:
        """List a tube's jobs in a given state, by default without bodies."""
        listed = JobList([], "", False)

        def query(machine: StateMachine, now_ms: int) -> JobsFound:
            """Fill in `listed`, and return the jobs whose bodies the node must load."""
            retries = self._node.observations.retries
            positions, end = _select_jobs(machine, find_tube(machine, tube), page, retries)
            jobs, readable = [machine.jobs[id] for _, id in positions], request.permissions.readable
            listed.jobs = [s.job_view(machine, job, now_ms, readable) for job in jobs]
            for view in listed.jobs if page.state == "retrying" else ():
                attempts, error = retries.get(view.id, (0, b""))
                view.attempts += attempts
                view.error = view.error or error.decode(errors="ignore") or None
            if end is not None:
                listed.after, listed.more = "{}.{}".format(*end), True
            wanted = jobs if page.body_bytes else []
            return JobsFound(_describe_with_bodies(machine, wanted, now_ms, readable), 0, True)

        scanned = MAX_COUNTED_JOBS if page.state in ("reserved", "retrying") else page.limit
        loaded = await self._read(request, query, lambda machine: scanned)
        infos = {info.id: info for info in loaded.jobs}
        listed.jobs = [
            s.with_body(view, infos[view.id], page.body_bytes) if view.id in infos else view
            for view in listed.jobs
        ]
        return listed

    @route(
        "POST",
        "/v1/tubes/{tube}/erase",
        accepts_pattern=True,
        problems=("bad-search", *OPERATION_PROBLEMS),
    )
    async def _erase(self, request: RoutedRequest, tube: str, body: Erase) -> Erased:
        """Run one step of erasing jobs, their descendants, and all that they have left behind."""
        headers = tuple(body.headers.items())
        operation = operations.Erase(tube, headers, body.ids or (), body.after, body.dry_run)
        if problem := find_problem(operation):
            raise Rejected("bad-search", problem)
        reply = await self._perform(request, operation)
        parents, more = list(reply.parents), not reply.is_done
        return Erased(reply.done, reply.running, reply.is_denied, parents, reply.after, more)

    @route(
        "GET",
        "/v1/tubes/{tube}/search",
        RequiredPermission.READ,
        accepts_pattern=True,
        problems=("bad-search",),
    )
    async def _search(self, request: RoutedRequest, tube: str, query: _SearchQuery) -> Matches:
        """Run one step of a search for the jobs that meet all given conditions."""
        headers = tuple(header.partition("=")[::2] for header in query.header)
        search = Search(
            *(tube, query.state, query.body, query.error, headers),
            *(query.origin or "", query.group, query.parent or 0, query.error_kind or ""),
            *(query.outcome, query.newest_first),
        )
        body_bytes = None if query.body_bytes is UNSET else query.body_bytes
        step = FindRequest(0, search, query.after, query.limit, body_bytes)
        if problem := find_search_problem(step):
            raise Rejected("bad-search", problem)
        with self._exchange(request) as exchange:
            start = partial(find_jobs, exchange.session, step, exchange.permissions)
            found: JobsFound = await exchange.run(start, (Right.READ, search.tube))
        machine, permissions = self._node.machine, request.permissions
        now_ms, readable = permissions.now_ms, permissions.readable
        views = []
        for info in found.jobs:
            job = machine.jobs.get(info.id)
            if search.outcome:
                view = s.finished_job_view(info, now_ms)
            elif job and (job.tube.name, job.state.name.lower()) == (info.tube, info.state):
                view = s.job_view(machine, job, now_ms, readable)
            else:  # the job has changed while bodies were read from disk
                continue
            views.append(view if body_bytes == 0 else s.with_body(view, info))
        return Matches(views, found.after, not found.is_done)
