"""Metrics for Prometheus (`/metrics`). They are computed for each request."""

from __future__ import annotations

import time
from collections.abc import Iterable
from heapq import nlargest

from prometheus_client import (
    CollectorRegistry,
    GCCollector,
    PlatformCollector,
    ProcessCollector,
    generate_latest,
)
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, HistogramMetricFamily
from prometheus_client.metrics_core import Metric
from prometheus_client.registry import Collector

import raftd
from raftd.histogram import Histogram
from raftd.node.loop import Node
from raftd.server.stats import Counters

#: The number of tubes with per-tube metrics. Only the largest are included, because each adds
#: several lines to every scrape.
MAX_METRIC_TUBES = 100

CONTENT_TYPE = "text/plain; version=0.0.4; charset=utf-8"
_ROLES = ("leader", "follower", "candidate")


class NodeCollector(Collector):
    def __init__(self, node: Node, counters: Counters) -> None:
        self._node = node
        self._counters = counters

    def collect(self) -> Iterable[Metric]:
        yield from self._consensus()
        yield from self._storage()
        yield from self._queue()
        yield from self._clients()

    def _consensus(self) -> Iterable[Metric]:
        node, raft = self._node, self._node.raft
        yield _gauge(
            "raftd_info",
            "Node version and cluster name.",
            {"version": raftd.__version__, "cluster": node.config.cluster},
            1,
        )
        role = str(node.status()["role"])
        roles = GaugeMetricFamily("raftd_role", "1 for the node's current role.", labels=["role"])
        for name in _ROLES:
            roles.add_metric([name], float(name == role))
        yield roles
        yield GaugeMetricFamily("raftd_term", "Current term.", value=raft.term)
        yield GaugeMetricFamily(
            "raftd_leader",
            "Id of the leader as known to this node, 0 if unknown.",
            value=raft.leader,
        )
        yield GaugeMetricFamily(
            "raftd_members", "Number of voters.", value=len(raft.membership.latest.voters)
        )
        yield GaugeMetricFamily(
            "raftd_feature_level", "Feature level of the cluster.", value=node.machine.level
        )
        yield GaugeMetricFamily(
            "raftd_last_index", "Index of the last log entry.", value=raft.log.last_index
        )
        yield GaugeMetricFamily(
            "raftd_commit_index",
            "Index of the last committed log entry.",
            value=raft.log.commit_index,
        )
        yield GaugeMetricFamily(
            "raftd_applied_index",
            "Index of the last log entry that this node has applied.",
            value=node.machine.applied_index,
        )
        lag = GaugeMetricFamily(
            "raftd_peer_lag_entries",
            "Number of log entries by which a member trails the leader (leader only).",
            labels=["peer"],
        )
        for peer, progress in sorted(raft.progress.items()):
            lag.add_metric([str(peer)], raft.log.last_index - progress.match_index)
        yield lag
        yield CounterMetricFamily(
            "raftd_elections", "Elections started by this node.", value=self._counters.elections
        )
        yield CounterMetricFamily(
            "raftd_leader_changes",
            "Leader changes seen by this node.",
            value=self._counters.leader_changes,
        )
        yield _histogram(
            "raftd_commit_seconds",
            "Commit latency: time until a batch from this node is applied locally.",
            node.gateway.commit_s,
        )
        yield _histogram(
            "raftd_batch_commands",
            "Commands per batch submitted by this node.",
            node.gateway.batch_commands,
        )
        if (ahead_ms := node.wall_clock.ahead_ms) is not None:
            text = "Offset of this node's wall clock from the leader's."
            yield GaugeMetricFamily("raftd_clock_ahead_seconds", text, value=ahead_ms / 1000)
        if (certificates := self._counters.certificates) is not None:
            text = "Time until this node's earliest certificate expiry."
            yield GaugeMetricFamily(
                "raftd_certificate_expiry_seconds", text, value=certificates.left_s
            )
        text = "Event loop lag: how late timers fire."
        yield _histogram("raftd_event_loop_lag_seconds", text, node.ticks.delay_s)
        if (pauses := self._counters.pauses) is not None:
            text = "Longest reactor pause, excluding forks."
            yield GaugeMetricFamily("raftd_longest_pause_seconds", text, value=pauses.longest_s)

    def _storage(self) -> Iterable[Metric]:
        node, raft = self._node, self._node.raft
        yield _histogram(
            "raftd_fsync_seconds",
            "Disk sync latency: time to write a batch to the log and sync it.",
            node.write_s,
        )
        yield GaugeMetricFamily("raftd_log_bytes", "Size of the log.", value=node.log_bytes)
        yield CounterMetricFamily("raftd_turns", "Node loop iterations.", value=node.iterations)
        snapshot = raft.snapshot
        yield GaugeMetricFamily(
            "raftd_snapshot_bytes",
            "Size of the newest snapshot.",
            value=snapshot.size_bytes if snapshot else 0,
        )
        yield GaugeMetricFamily(
            "raftd_snapshot_index",
            "Index of the last log entry in the newest snapshot.",
            value=snapshot.index if snapshot else 0,
        )
        yield CounterMetricFamily(
            "raftd_snapshot_failures",
            "Snapshots that this node failed to write.",
            value=node.compaction.failures,
        )
        yield GaugeMetricFamily(
            "raftd_snapshot_failing_seconds",
            "How long snapshots have been failing, or 0 if they are not.",
            value=node.compaction.failing_s,
        )
        yield GaugeMetricFamily(
            "raftd_disk_free_bytes",
            "Free disk space in the data directory.",
            value=node.free_bytes,
        )
        yield GaugeMetricFamily(
            "raftd_disk_low",
            "1 if the free disk space is below the limit.",
            value=float(raft.is_low_on_disk),
        )
        yield GaugeMetricFamily(
            "raftd_puts_refused",
            "1 while new jobs are rejected because too few nodes have free disk space.",
            value=float(node.machine.space_is_scarce),
        )

    def _queue(self) -> Iterable[Metric]:
        machine = self._node.machine
        counts = machine.counts
        jobs = GaugeMetricFamily("raftd_jobs", "Jobs in all tubes by state.", labels=["state"])
        for state in ("ready", "delayed", "reserved", "buried", "urgent"):
            jobs.add_metric([state], getattr(counts, state))
        yield jobs
        yield GaugeMetricFamily(
            "raftd_idempotency_keys", "Stored idempotency keys.", value=len(machine.keys.used)
        )
        yield CounterMetricFamily(
            "raftd_jobs_put", "Jobs put since the cluster was created.", value=machine.total_jobs
        )
        yield CounterMetricFamily(
            "raftd_job_timeouts",
            "Reservations whose time to run has expired.",
            value=machine.job_timeouts,
        )
        ended = CounterMetricFamily(
            "raftd_jobs_ended_by_policy",
            "Jobs that a tube policy has declared dead, expired or dropped.",
            labels=["how"],
        )
        for how in ("died", "expired", "dropped"):
            ended.add_metric([how], getattr(machine.policies, how))
        yield ended
        schedules = GaugeMetricFamily(
            "raftd_schedule_occurrences",
            "Occurrences of the current schedules by outcome.",
            labels=["how"],
        )
        for how in ("put", "skipped"):
            schedules.add_metric(
                [how],
                sum(getattr(schedule, how) for schedule in machine.schedules.by_name.values()),
            )
        yield schedules
        yield GaugeMetricFamily(
            "raftd_policies", "Tubes with a policy.", value=len(machine.policies.tubes)
        )
        oldest = next(iter(machine.jobs.values()), None)
        age_ms = (
            max(0, (self._node.raft.clock_ms() or machine.now_ms) - oldest.created_ms)
            if oldest is not None
            else 0
        )
        yield GaugeMetricFamily(
            "raftd_oldest_job_age_seconds", "Age of the oldest job.", value=age_ms / 1000
        )
        yield GaugeMetricFamily("raftd_tubes", "Number of tubes.", value=len(machine.tubes))
        waiting = GaugeMetricFamily(
            "raftd_tube_waiting", "Workers waiting for a job from the tube.", labels=["tube"]
        )
        by_tube = GaugeMetricFamily(
            "raftd_tube_jobs",
            f"Jobs by tube and state, for the {MAX_METRIC_TUBES} largest tubes.",
            labels=["tube", "state"],
        )
        for tube in nlargest(MAX_METRIC_TUBES, machine.tubes.values(), key=lambda tube: tube.jobs):
            ready, delayed = len(tube.ready), len(tube.delayed)
            for state, count in (
                ("ready", ready),
                ("delayed", delayed),
                ("reserved", tube.reserved),
                ("buried", len(tube.buried)),
            ):
                by_tube.add_metric([tube.name, state], count)
            waiting.add_metric([tube.name], len(tube.waiters))
        yield by_tube
        yield waiting

    def _clients(self) -> Iterable[Metric]:
        node, counters = self._node, self._counters
        yield GaugeMetricFamily(
            "raftd_connections",
            "Open connections to the line listener.",
            value=counters.connections,
        )
        yield CounterMetricFamily(
            "raftd_connections_made",
            "Connections accepted by the line listener.",
            value=counters.total_connections,
        )
        yield GaugeMetricFamily(
            "raftd_sessions",
            "Client sessions on this node, across all listeners.",
            value=len(node.gateway.sessions),
        )
        yield GaugeMetricFamily(
            "raftd_held_bytes",
            "Total size of client commands awaiting a reply.",
            value=node.gateway.pending_bytes,
        )
        commands = CounterMetricFamily(
            "raftd_commands", "Line protocol commands received.", labels=["command"]
        )
        for name, count in sorted(counters.commands.items()):
            commands.add_metric([name], count)
        yield commands
        answers = CounterMetricFamily(
            "raftd_http_answers", "HTTP replies by status.", labels=["status"]
        )
        for status, count in sorted(counters.http_answers.items()):
            answers.add_metric([str(status)], count)
        yield answers
        refusals = CounterMetricFamily(
            "raftd_refusals",
            "Failed logins, unauthorized requests and refused connections.",
            labels=["listener", "reason"],
        )
        for labels, count in sorted(counters.refusals.items()):
            refusals.add_metric(labels, count)
        yield refusals
        yield GaugeMetricFamily(
            "raftd_uptime_seconds",
            "Uptime of this process.",
            value=time.monotonic() - counters.started_s,
        )


def _gauge(
    name: str, documentation: str, labels: dict[str, str], value: float
) -> GaugeMetricFamily:
    family = GaugeMetricFamily(name, documentation, labels=list(labels))
    family.add_metric(list(labels.values()), value)
    return family


def _histogram(name: str, documentation: str, histogram: Histogram) -> HistogramMetricFamily:
    return HistogramMetricFamily(
        name, documentation, buckets=histogram.cumulative(), sum_value=histogram.sum
    )


class Metrics:
    """The metrics of the node, its process and the Python interpreter."""

    def __init__(self, node: Node, counters: Counters) -> None:
        self._registry = CollectorRegistry(auto_describe=False)
        self._registry.register(NodeCollector(node, counters))
        ProcessCollector(registry=self._registry)
        PlatformCollector(registry=self._registry)
        GCCollector(registry=self._registry)

    def text(self) -> bytes:
        return generate_latest(self._registry)
