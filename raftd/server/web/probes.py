"""Health checks and metrics for operators."""

from collections.abc import Callable

from twisted.internet.defer import Deferred

from raftd.common.clock import Clock
from raftd.server.listeners.auth.read_permissions import Permissions
from raftd.server.listeners.auth.refusals import OBSERVE_ALL, explain
from raftd.server.listeners.context import ServerContext
from raftd.server.listeners.runtime.deferreds import run_in_slices
from raftd.server.node.monitoring.readiness import find_unready_reason
from raftd.server.node.node import Node
from raftd.server.web.http.site import HttpRequest, respond
from raftd.server.web.metrics import CONTENT_TYPE, Metrics

#: How long metrics are cached, in seconds.
METRICS_CACHE_S = 0.2


class Operations:
    """The monitoring endpoints."""

    def __init__(self, node: Node, clock: Clock, context: ServerContext) -> None:
        self._node = node
        self._context = context
        self._metrics = Metrics(node, context)
        self._clock = clock
        self._cached_metrics = b""
        self._cached_at_s = -METRICS_CACHE_S

    def handles(self, call: HttpRequest) -> bool:
        """Serve /healthz, /readyz and /metrics. Return whether the request was handled."""
        handlers: dict[str, Callable[[HttpRequest], None]]
        handlers = {
            "healthz": self._serve_liveness,
            "readyz": self._serve_readiness,
            "metrics": self._serve_metrics,
        }
        handler = handlers.get(call.parts[0]) if len(call.parts) == 1 else None
        if handler is None:
            return False
        if call.method not in ("GET", "HEAD"):
            call.reply_json(405, {"success": False}, {"Allow": "GET, HEAD"})
        else:
            handler(call)
        return True

    def _serve_liveness(self, call: HttpRequest) -> None:
        """Reply 200 while the process runs, even without a quorum: a restart would not help."""
        # The dashboards of other nodes use this check, too.
        call.reply_json(200, {"alive": True}, {"Cross-Origin-Resource-Policy": "cross-origin"})

    def _serve_readiness(self, call: HttpRequest) -> None:
        """Report whether clients should use this node."""
        needs_leader = "exclude=leader" not in call.query.split("&")
        reason = find_unready_reason(self._node, self._context.draining, needs_leader)
        fields: dict[str, object] = {"ready": not reason, "reason": reason}
        if not self._node.has_users:
            fields |= {"leader": self._node.raft.leader, "lag": self._node.catch_up.lag_entries}
        problems = self._context.find_peer_problems()
        permissions = Permissions(self._node, call.login)
        if problems and permissions.can_read_all and not call.has_unknown_host:
            fields["peer_problems"] = problems
        call.reply_json(503 if reason else 200, fields)

    def _serve_metrics(self, call: HttpRequest) -> None:
        """Reply with the metrics, which are cached briefly."""
        permissions = Permissions(self._node, call.login)
        if not permissions.can_observe_all:
            call.problem("not-authorized", explain(permissions, OBSERVE_ALL))
        elif self._clock.seconds() - self._cached_at_s < METRICS_CACHE_S:
            call.reply(200, self._cached_metrics, CONTENT_TYPE)
        else:
            Deferred.fromCoroutine(respond(call, self._render_metrics))

    async def _render_metrics(self, call: HttpRequest) -> None:
        now_s = self._clock.seconds()
        self._cached_metrics = await run_in_slices(self._clock, self._metrics.render())
        self._cached_at_s = now_s
        call.reply(200, self._cached_metrics, CONTENT_TYPE)
