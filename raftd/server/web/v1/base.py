"""The base class for `/v1` endpoints that use the queue.

An endpoint changes the queue with `_perform`, which sends an operation through the log, and reads
it with `_read`, which waits until this node has applied all acknowledged changes. Both raise
Rejected for the errors that all endpoints share.
"""

from collections.abc import Callable, Iterable
from functools import partial
from typing import Any

import msgspec

from raftd.common.clock import Clock
from raftd.common.limits import HTTP_REPLY_TIMEOUT_S
from raftd.protocol.schema.levels import FEATURE_LEVEL, required_level
from raftd.protocol.schema.operations import (
    ConnectionOperation,
    Delete,
    JobsOperation,
    RunSchedule,
    SetSchedule,
)
from raftd.protocol.schema.replies import JobTooBig, OutOfMemory
from raftd.protocol.schema.users import Right
from raftd.protocol.wire.client import Awaited, JobInfo, Waited
from raftd.server.jobs.machine import StateMachine
from raftd.server.jobs.model.job import Job
from raftd.server.jobs.model.tube import ReadableIndex, Tube
from raftd.server.listeners.context import ServerContext
from raftd.server.listeners.native.finished_jobs import find_finished
from raftd.server.listeners.native.reads import describe_job, select_page
from raftd.server.listeners.runtime.deferreds import wait_for
from raftd.server.node.gateway.ordered_channel import scan_nothing
from raftd.server.node.node import Node
from raftd.server.web.http.exchange import Exchange, SessionPool, has_missed
from raftd.server.web.http.problems import RETRY_SOON, Rejected
from raftd.server.web.http.routing import RoutedRequest, refuse
from raftd.server.web.v1 import types as s

#: The problems of every route whose operation needs a feature level.
OPERATION_PROBLEMS = ("older-node", "outcome-unknown")


class Page(s.Input):
    after: str = ""
    limit: s.PageSize = 100

    def select(self, names: Iterable[str]) -> tuple[list[str], bool]:
        """Return the names on this page, and whether there are more."""
        return select_page(names, self.after, self.limit)


class Version(s.Input):
    """The expected current version, or 0 if the resource must not exist yet. A mismatch is an
    error."""

    version: s.NonNegative | msgspec.UnsetType = msgspec.UNSET

    @property
    def expected(self) -> int | None:
        return None if self.version is msgspec.UNSET else self.version


class _PeekedJob(msgspec.Struct):
    """The result of a query for a job. The node loads the body of `job`."""

    job: JobInfo
    view: s.JobView


def find_tube(machine: StateMachine, name: str) -> Tube:
    """Return the named tube. Raises Rejected if it does not exist."""
    tube = machine.tubes.get(name)
    if tube is None:
        raise Rejected("no-such-tube")
    return tube


def get_queue(tube: Tube, state: str) -> ReadableIndex:
    return tube.ready if state == "ready" else tube.delayed if state == "delayed" else tube.buried


class QueueApi:
    """Endpoints that run an operation or a query."""

    def __init__(self, node: Node, clock: Clock, context: ServerContext) -> None:
        self._node = node
        self._clock = clock
        self._context = context
        self._pool = SessionPool(node, clock)

    def _exchange(self, request: RoutedRequest, within_s: float = HTTP_REPLY_TIMEOUT_S) -> Exchange:
        """Return an `Exchange` whose timeout error tells the client that nothing was changed."""
        return Exchange(self._node, self._clock, request.call, within_s, no_effect_on_timeout=True)

    async def _require(self, level: int) -> None:
        """Raise Rejected unless all nodes support this feature level, once that is known."""
        if self._node.level < level:
            known = wait_for(self._node.levels.wait, level)
            self._node.wake()
            await known
            if self._node.level < level:
                raise Rejected("older-node")

    async def _perform(self, request: RoutedRequest, operation: ConnectionOperation) -> Any:
        """Run an operation and return the reply. Raises Rejected.

        The operation must not be a reserve, because the session is reused.
        """
        if self._node.level < FEATURE_LEVEL:
            await self._require(required_level(operation))
        with Exchange(self._node, self._clock, request.call, pool=self._pool) as exchange:
            reply = await exchange.perform(operation)
        if isinstance(reply, OutOfMemory):
            detail = f"The request was rejected: {self._node.explain_rejection(reply).text}."
            if isinstance(operation, RunSchedule):  # the released type for a schedule's job
                raise Rejected("tube-full", detail, RETRY_SOON)
            raise Rejected("overloaded", detail)
        if isinstance(reply, JobTooBig) and isinstance(operation, Delete | SetSchedule):
            raise Rejected("too-large", "The request exceeds the memory limit of the cluster.")
        return reply

    async def _change_job(
        self,
        request: RoutedRequest,
        operation: JobsOperation,
        otherwise: str = "stale-token",
        right: Right = Right.WORK,
    ) -> None:
        """Run an operation on a single job. Raises Rejected if the job is not changed."""
        if has_missed(await self._perform(request, operation)):
            job = operation.jobs[0]
            raise self._explain(request, job if isinstance(job, int) else job[0], otherwise, right)

    def _explain(self, request: RoutedRequest, id: int, otherwise: str, *rights: Right) -> Rejected:
        """Return the error for a request that did not change the job `id`.

        The problem type is `otherwise` if the caller has any of `rights` on the job's tube. If not,
        the error reveals the job's existence only to callers who can read it.
        """
        job, permissions = self._node.machine.jobs.get(id), request.permissions
        if job is None:
            return Rejected("no-such-job")
        if any(permissions.allows(right, job.tube.name) for right in rights):
            return Rejected(otherwise)
        if not permissions.can_read(job.tube.name):
            return Rejected("no-such-job")
        return refuse(permissions, *((right, job.tube.name) for right in rights))

    async def _wait(self, request: RoutedRequest, awaited: Awaited, timeout_s: float) -> Waited:
        """Wait up to `timeout_s` for the end of a job or a value of its steps."""
        waits = self._node.job_waits
        with self._exchange(request, timeout_s + HTTP_REPLY_TIMEOUT_S) as exchange:
            exchange.cancel_on_logout()
            start = partial(
                waits.wait,
                exchange.session,
                awaited,
                s.ms(timeout_s),
                lambda: request.permissions.readable,
            )
            try:
                found: Waited = await exchange.run(start)
            finally:
                waits.cancel(exchange.session)
        return found

    async def _read[T](
        self,
        request: RoutedRequest,
        query: Callable[[StateMachine, int], T],
        count_scanned: Callable[[StateMachine], int] = scan_nothing,
    ) -> T:
        """Run a linearizable query and return its result.

        `query` receives the state and the log time, and can raise Rejected. `count_scanned` returns
        the number of items that the query scans.
        """

        def checked(machine: StateMachine, now_ms: int, node: int, session: int) -> T:
            if request.need is not None and not request.permissions.allows(*request.need):
                raise refuse(request.permissions, request.need)
            return query(machine, now_ms)

        with self._exchange(request) as exchange:
            return await exchange.read(checked, count_scanned)

    async def _peek_job(
        self,
        request: RoutedRequest,
        find: Callable[[StateMachine, int], Job | int | None],
    ) -> s.JobView:
        """Return the job that `find` selects, with its body. Raises Rejected.

        If `find` returns an id, the job can also be in the history of its tube."""

        def query(machine: StateMachine, now_ms: int) -> _PeekedJob:
            if isinstance(job := find(machine, now_ms), int):
                if info := find_finished(machine, job, now_ms, request.permissions.readable):
                    return _PeekedJob(info, s.finished_job_view(info, now_ms))
                job = machine.jobs.get(job)
            if job is None or not request.permissions.can_read(job.tube.name):
                raise Rejected("no-such-job")
            arguments = machine, job, now_ms, request.permissions.readable
            return _PeekedJob(describe_job(*arguments), s.job_view(*arguments))

        peeked = await self._read(request, query)
        return s.with_body(peeked.view, peeked.job)
