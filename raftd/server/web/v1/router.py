"""Construction of the router for `/v1`."""

from typing import Any

import msgspec

from raftd.common.clock import Clock
from raftd.server.config import Dashboard
from raftd.server.listeners.context import ServerContext
from raftd.server.node.node import Node
from raftd.server.web.auth.cookies import BrowserSessions
from raftd.server.web.dashboard.summary import Summary
from raftd.server.web.events import Events
from raftd.server.web.http import problems
from raftd.server.web.http.openapi import specification
from raftd.server.web.http.routing import (
    RequiredPermission,
    RoutedRequest,
    Router,
    collect_routes,
    route,
)
from raftd.server.web.topics import Topics
from raftd.server.web.v1.admin.backup import BackupApi
from raftd.server.web.v1.admin.cluster import ClusterApi, WorkerApi
from raftd.server.web.v1.admin.users import UsersApi
from raftd.server.web.v1.jobs import JobApi
from raftd.server.web.v1.observations import ObservationApi
from raftd.server.web.v1.policies import PolicyApi
from raftd.server.web.v1.put import PutApi
from raftd.server.web.v1.results import ResultApi
from raftd.server.web.v1.schedules import ScheduleApi
from raftd.server.web.v1.search import SearchApi
from raftd.server.web.v1.session import SessionApi
from raftd.server.web.v1.steps import StepApi
from raftd.server.web.v1.tube_listing import TubeTable
from raftd.server.web.v1.tubes import TubeApi
from raftd.server.web.v1.workflows import WorkflowApi


class ProblemView(msgspec.Struct):
    type: str
    status: int
    title: str
    advice: str


class ProblemList(msgspec.Struct):
    problems: list[ProblemView]


#: Endpoints outside `/v1` that are part of the specification.
OTHER_ROUTES = [*collect_routes(Topics), *collect_routes(Events), *collect_routes(Summary)]


class _About:
    """Endpoints that describe the API."""

    document = b""

    @route("GET", problems.PATH, RequiredPermission.NONE)
    async def _problems_explained(self, request: RoutedRequest) -> ProblemList:
        """List all problem types."""
        kinds = problems.PROBLEMS.items()
        return ProblemList([ProblemView(f"{problems.PATH}#{name}", *kind) for name, kind in kinds])

    @route("GET", "/v1/openapi.json", RequiredPermission.NONE, reply_type=dict[str, Any])
    async def _specification(self, request: RoutedRequest) -> None:
        """Return this specification."""
        request.call.reply(200, self.document)


def v1(
    node: Node,
    clock: Clock,
    context: ServerContext,
    table: TubeTable,
    sessions: BrowserSessions,
    dashboard: Dashboard,
) -> Router:
    """Return the router for all `/v1` endpoints."""
    about = _About()
    parts = [
        TubeApi(node, clock, context, table),
        PutApi(node, clock, context),
        JobApi(node, clock, context),
        ResultApi(node, clock, context),
        SearchApi(node, clock, context),
        WorkflowApi(node, clock, context),
        StepApi(node, clock, context),
        PolicyApi(node, clock, context),
        ScheduleApi(node, clock, context),
        WorkerApi(node, clock, context),
        ClusterApi(node, clock, context),
        ObservationApi(node, clock, context),
        BackupApi(node, clock, context),
        UsersApi(node, clock, context),
        SessionApi(node, sessions, dashboard),
        about,
    ]
    routes = [route for part in parts for route in collect_routes(part)]
    about.document = specification([*routes, *OTHER_ROUTES])
    return Router(routes, node, dashboard)
