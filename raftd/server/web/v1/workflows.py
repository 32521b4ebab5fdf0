"""Endpoints for groups, for parent jobs and their children, and for successors."""

from typing import Annotated, Literal

from msgspec import UNSET, Meta, Struct, UnsetType
from msgspec.structs import replace

from raftd.common.limits import (
    MAX_CHILDREN_SCANNED,
    MAX_FOUND_JOBS,
    MAX_GROUPS_LISTED,
    MAX_JOBS_PER_PUT,
    MAX_SEARCHED_BYTES,
    MAX_SEARCHED_JOBS,
)
from raftd.protocol.schema import operations
from raftd.protocol.schema import replies as r
from raftd.protocol.schema.users import Right
from raftd.protocol.wire.client import BlockReason
from raftd.protocol.wire.tube_names import TubeName
from raftd.protocol.wire.validation import find_problem
from raftd.server.jobs.machine import StateMachine
from raftd.server.jobs.model.group_data import MAX_COMPARED_GROUPS
from raftd.server.jobs.workflows.tables import Parent
from raftd.server.listeners.native.workflows import (
    find_child_index,
    find_child_results,
    find_groups,
    to_child_cursor,
)
from raftd.server.web.http.problems import Rejected
from raftd.server.web.http.routing import BadRequest, RequiredPermission, RoutedRequest, route
from raftd.server.web.v1 import types as s
from raftd.server.web.v1.base import OPERATION_PROBLEMS, QueueApi, find_tube
from raftd.server.web.v1.jobs import Completion, encode_result
from raftd.server.web.v1.put import (
    JOB_PROBLEMS,
    JobFields,
    Unique,
    check_sizes,
    explain_no_room,
    to_put,
    to_unique,
)
from raftd.server.web.v1.results import Result

_PARENT_PROBLEMS = ("no-such-job", "not-a-parent")
_FINISH_PROBLEMS = ("no-such-job", "stale-token", "key-held", *JOB_PROBLEMS)


class _GroupsQuery(s.Input):
    limit: Annotated[int, Meta(ge=1, le=MAX_GROUPS_LISTED)] = 20


class GroupView(Struct):
    """A group. `jobs` counts its jobs in all states, and `ready` excludes `blocked`.

    `blocked_by`: whether the group is stopped by its `reserved` jobs, by a job that waits for a
    `retry`, or by a dead or buried job for which it is `held`. `blocker`: the id of that job, or
    null if there are several or none.
    """

    name: str
    jobs: int
    ready: int
    blocked: int
    reserved: int
    blocked_by: BlockReason
    blocker: s.JobId | None


class GroupList(Struct):
    """The largest of a tube's `total` groups, in descending order of size."""

    groups: list[GroupView]
    total: int


class _ChildPosition(s.Input):
    after: s.NonNegative = 0


class _ChildPage(_ChildPosition):
    state: Literal["", "ready", "reserved", "delayed", "buried"] = ""
    limit: Annotated[int, Meta(ge=1, le=MAX_FOUND_JOBS)] = 100


class ChildList(Struct):
    """Children that have not ended, in order of creation. `more`: the list is not complete, even if
    `jobs` is empty; repeat the request with this `after`."""

    jobs: list[s.JobView]
    after: int
    more: bool


class _ChildResultsQuery(_ChildPosition):
    partial: bool = False


class ChildResultList(Struct):
    """Results of children, in order of creation. `more`: the list is not complete, even if
    `results` is empty; repeat the request with this `after`."""

    results: list[Result]
    after: int
    more: bool


class Successor(JobFields, kw_only=True):
    """A job to put into `tube`, with one of `body`, `base64` and `json`. Its `unique` key must be
    free or that of the finished job, and cannot have `replace`."""

    tube: TubeName
    unique: Unique | UnsetType = UNSET


class Finish(Completion, kw_only=True):
    """The token of a reserved job, its successors, and optionally its result."""

    token: s.Token
    put: Annotated[list[Successor], Meta(min_length=1, max_length=MAX_JOBS_PER_PUT)]
    read_signals: Annotated[
        dict[str, s.NonNegative] | None,
        Meta(
            description="The number of values that the job has read of each signal. With this "
            "field, the successor that takes the job's unique key receives the other values."
        ),
    ] = None


def _find_parent(machine: StateMachine, request: RoutedRequest, id: int) -> Parent:
    """Return the record of a parent job that the caller can read. Raises Rejected."""
    job = machine.jobs.get(id)
    if job is None or not request.permissions.can_read(job.tube.name):
        raise Rejected("no-such-job")
    parent = machine.workflows.parents.get(job.id)
    if parent is None:
        raise Rejected("not-a-parent")
    return parent


class WorkflowApi(QueueApi):
    @route("GET", "/v1/tubes/{tube}/groups", RequiredPermission.READ, problems=("no-such-tube",))
    async def _list_groups(
        self, request: RoutedRequest, tube: str, options: _GroupsQuery
    ) -> GroupList:
        """List the largest groups of a tube, and what blocks each."""

        def query(machine: StateMachine, now_ms: int) -> GroupList:
            found = find_groups(machine, find_tube(machine, tube).name, options.limit)
            views = [
                GroupView(
                    *(group.name, group.jobs, group.ready, group.blocked, group.reserved),
                    *(group.blocked_by, group.blocker or None),
                )
                for group in found.groups
            ]
            return GroupList(views, found.total)

        return await self._read(
            request, query, lambda machine: min(machine.workflows.group_count, MAX_COMPARED_GROUPS)
        )

    @route("POST", "/v1/jobs/{id}/close", problems=(*_PARENT_PROBLEMS, *OPERATION_PROBLEMS))
    async def _close(self, request: RoutedRequest, id: int) -> None:
        """Close a parent job, so that it becomes ready when its children have ended."""
        operation = operations.CloseParents([id])
        await self._change_job(request, operation, "not-a-parent", Right.PUT)

    @route("GET", "/v1/jobs/{id}/children", problems=_PARENT_PROBLEMS)
    async def _list_children(self, request: RoutedRequest, id: int, page: _ChildPage) -> ChildList:
        """List the children of a parent job that have not ended, without their bodies."""

        def query(machine: StateMachine, now_ms: int) -> ChildList:
            parent = _find_parent(machine, request, id)
            readable = request.permissions.readable
            views: list[s.JobView] = []
            index, size_bytes = find_child_index(parent, page.after), 0
            for child in parent.children[index : index + MAX_SEARCHED_JOBS]:
                index += 1
                job = machine.jobs[child] if child in machine.workflows.parent_ids else None
                if job and page.state in ("", job.state.name.lower()) and job.tube.name in readable:
                    views.append(s.job_view(machine, job, now_ms, readable))
                    size_bytes += machine.tracking.find_details(child).size_bytes
                    if len(views) == page.limit or size_bytes >= MAX_SEARCHED_BYTES:
                        break
            after = to_child_cursor(machine.jobs[id], parent, index)
            return ChildList(views, after, index < len(parent.children))

        return await self._read(request, query, lambda machine: MAX_SEARCHED_JOBS)

    @route("GET", "/v1/jobs/{id}/children/results", problems=(*_PARENT_PROBLEMS, "results-gone"))
    async def _list_child_results(
        self, request: RoutedRequest, id: int, options: _ChildResultsQuery
    ) -> ChildResultList:
        """List the results of the children of a parent job.

        Unless `partial` is true, this fails if a child has ended without success, or if its result
        is missing."""

        def query(machine: StateMachine, now_ms: int) -> ChildResultList:
            _find_parent(machine, request, id)
            readable, requires_all = request.permissions.readable, not options.partial
            step = find_child_results(machine, id, options.after, requires_all, now_ms, readable)
            if step.error:
                raise Rejected("results-gone", f"{step.error[0].upper()}{step.error[1:]}.")
            results = [
                Result(
                    child.id,
                    child.tube,
                    child.attempts,
                    s.format_time(now_ms - child.finished_ms),
                    **s.body_fields(child.result),
                )
                for child in step.results or ()
            ]
            return ChildResultList(results, step.after, not step.is_done)

        return await self._read(request, query, lambda machine: MAX_CHILDREN_SCANNED)

    # This is not an option of DELETE, because a proxy that drops its body would lose the jobs.
    @route("POST", "/v1/jobs/{id}/finish", status=201, problems=_FINISH_PROBLEMS)
    async def _finish(self, request: RoutedRequest, id: int, body: Finish) -> s.Stored:
        """Delete a reserved job and put its successors, or do neither."""
        node = self._node
        puts = [
            replace(to_put(node.machine, job.tube, [job]), unique=to_unique(job.unique))
            for job in body.put
        ]
        check_sizes([put.jobs[0] for put in puts], node.max_job_size)
        result = encode_result(body, node.max_result_size)
        operation = operations.DeleteAndPut((id, body.token), puts, result, "", body.read_signals)
        if problem := find_problem(operation):
            raise BadRequest(problem, "bad-job")
        match reply := await self._perform(request, operation):
            case r.InsertedMany():
                return s.Stored(list(range(reply.first, reply.first + reply.count)))
            case r.UnchangedJobs():
                raise self._explain(request, id, "stale-token", Right.WORK)
            case r.NotFound():
                raise Rejected("no-waiting-parent")
            case r.KeyReused():
                raise Rejected("key-held")
            case r.JobTooBig():
                detail = "The successors exceed the limits of their tube, or the memory limit."
                raise Rejected("job-too-large", detail)
        raise explain_no_room(reply)
