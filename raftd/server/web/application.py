"""Assembly of the HTTP listener: its site and the handlers of all paths."""

from collections.abc import Awaitable, Callable
from functools import partial

from twisted.application import service

from raftd.common.addresses import format_address
from raftd.common.clock import Clock
from raftd.common.errors import ConfigError
from raftd.server.config import Config
from raftd.server.listeners.attention.concerns import Attention
from raftd.server.listeners.auth.authentication import Authentication
from raftd.server.listeners.client_limits import ConnectionLimiter
from raftd.server.listeners.context import ServerContext
from raftd.server.listeners.event_reporter import EventReporter
from raftd.server.listeners.runtime.periodic import repeat
from raftd.server.listeners.stats import own_status
from raftd.server.node.monitoring.series import SAMPLE_INTERVAL_S
from raftd.server.node.node import Node
from raftd.server.web.auth.authenticate import RequestAuthenticator
from raftd.server.web.auth.cookies import BrowserSessions
from raftd.server.web.auth.csrf import host_name
from raftd.server.web.dashboard.static import DashboardFiles, find_dashboard_origins
from raftd.server.web.dashboard.summary import Summary
from raftd.server.web.events import Events
from raftd.server.web.http.problems import Rejected
from raftd.server.web.http.site import NO_PATH, HttpRequest, Site
from raftd.server.web.probes import Operations
from raftd.server.web.topics import Topics
from raftd.server.web.v1.router import v1
from raftd.server.web.v1.tube_listing import TubeTable


def find_host_names(config: Config) -> frozenset[str]:
    """Return the host names that browsers can use to reach the nodes. Raises ConfigError."""
    for name in config.http_names:
        if not host_name(name):
            raise ConfigError(f"http_names: invalid host name {name!r}")
    hosts = [address.host for address in config.nodes.values()]
    return frozenset(filter(None, map(host_name, [*hosts, *config.http_names])))


class WebApplication(service.MultiService):
    """The HTTP API and the dashboard of a node. Raises ConfigError."""

    def __init__(
        self,
        config: Config,
        clock: Clock,
        limiter: ConnectionLimiter,
        context: ServerContext,
        authentication: Authentication,
        reporter: EventReporter,
    ) -> None:
        super().__init__()
        self.site = Site(
            clock, limiter, context, authentication, self._serve, find_host_names(config)
        )
        self._config = config
        self._clock = clock
        self._context = context
        self._reporter = reporter
        self._callers: RequestAuthenticator | None = None
        self._apis: tuple[Callable[[HttpRequest], Awaitable[bool]], ...] = ()
        self._handlers: tuple[Callable[[HttpRequest], bool], ...] = ()

    def attach(self, node: Node) -> None:
        """Create the handlers for `node`. Requests are rejected until this has been called."""
        self.site.node = node
        clock, context, dashboard = self._clock, self._context, self._config.dashboard
        node.statuses.get_local_status = partial(
            own_status, node, context, self._http_address(node.config.node) or ""
        )
        table = TubeTable(clock, node.observations)
        attention = context.attention = Attention(node, clock)
        repeat(clock, SAMPLE_INTERVAL_S, attention.observe).setServiceParent(self)
        sessions = BrowserSessions(clock, self._config.cluster, node.config.node)
        node.sign_outs.on_sign_out = sessions.user_signed_out
        self._callers = RequestAuthenticator(node, clock, self.site.authentication, sessions)
        self._apis = (
            v1(node, clock, context, table, sessions, dashboard).handles,
            Topics(
                node, clock, context, self._config.topics_leader_only, self._http_address
            ).handles,
        )
        self._handlers = (
            DashboardFiles(dashboard, find_dashboard_origins(self._config)).handles,
            Operations(node, clock, context).handles,
            Events(node, clock, self._reporter).handles,
            Summary(node, clock, table, attention, self._reporter, self._http_address).handles,
        )

    async def _serve(self, call: HttpRequest) -> None:
        if self._callers is None:
            raise Rejected("not-ready")
        if call.parts == [NO_PATH]:
            raise Rejected("bad-request", "the request has no path")
        await self._callers.authenticate(call)
        for handles in self._apis:
            if await handles(call):
                return
        if not any(handles(call) for handles in self._handlers):
            call.reply_json(404, {"success": False})

    def _http_address(self, node: int) -> str | None:
        address = self._config.nodes.get(self._config.find_slot(node))
        if address is None or address.http is None:
            return None
        return format_address(address.host, address.http)
