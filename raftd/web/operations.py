"""Health checks, status and metrics for operators."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from raftd.node.loop import Node
from raftd.server.access import can_read_everything
from raftd.server.health import find_unready_reason
from raftd.server.stats import Counters
from raftd.web.metrics import CONTENT_TYPE, Metrics
from raftd.web.site import Call

#: How long metrics are cached, in seconds.
METRICS_CACHE_S = 0.2


class Operations:
    def __init__(self, node: Node, clock: Any, counters: Counters) -> None:
        self._node = node
        self._counters = counters
        self._metrics = Metrics(node, counters)
        self._clock = clock
        self._measured = b""
        self._measured_s = -METRICS_CACHE_S

    def handles(self, call: Call) -> bool:
        """Serve /healthz, /readyz and /metrics. Return whether the request was handled."""
        answers: dict[str, Callable[[Call], None]]
        answers = {"healthz": self._alive, "readyz": self._ready, "metrics": self._serve_metrics}
        answer = answers.get(call.parts[0]) if len(call.parts) == 1 else None
        if answer is None:
            return False
        if call.method not in ("GET", "HEAD"):
            call.reply_json(405, {"success": False}, {"Allow": "GET, HEAD"})
        else:
            answer(call)
        return True

    def _alive(self, call: Call) -> None:
        """Reply 200 while the process runs, even without a majority: a restart would not help."""
        # The dashboards of other nodes use this check, too.
        call.reply_json(200, {"alive": True}, {"Cross-Origin-Resource-Policy": "cross-origin"})

    def _ready(self, call: Call) -> None:
        """Report whether clients should use this node."""
        raft, machine = self._node.raft, self._node.machine
        lag = raft.log.commit_index - machine.applied_index
        needs_leader = "exclude=leader" not in call.query.split("&")
        why = find_unready_reason(self._node, self._counters.draining, needs_leader)
        fields: dict[str, object] = {"ready": not why, "reason": why}
        if not self._node.has_users:
            fields |= {"leader": raft.leader, "lag": lag}
        problems = self._counters.find_peer_problems()
        if problems and can_read_everything(self._node, call.login) and not call.has_foreign_name:
            fields["peer_problems"] = problems
        call.reply_json(503 if why else 200, fields)

    def _serve_metrics(self, call: Call) -> None:
        """Reply with the metrics, which are cached briefly."""
        if not can_read_everything(self._node, call.login):
            call.problem("not-authorized")
            return
        now_s = self._clock.seconds()
        if now_s - self._measured_s >= METRICS_CACHE_S:
            self._measured, self._measured_s = self._metrics.text(), now_s
        call.reply(200, self._measured, CONTENT_TYPE)
