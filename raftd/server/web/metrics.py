"""Metrics for Prometheus (`/metrics`), computed on demand."""

import time
from collections.abc import Generator, Iterable, Mapping
from functools import partial
from itertools import chain, islice
from math import nan
from typing import Any

from prometheus_client import (
    CollectorRegistry,
    GCCollector,
    PlatformCollector,
    ProcessCollector,
    generate_latest,
)
from prometheus_client.core import (
    CounterMetricFamily,
    GaugeMetricFamily,
    HistogramMetricFamily,
    SummaryMetricFamily,
)
from prometheus_client.metrics_core import Metric
from prometheus_client.registry import Collector

import raftd
from raftd.common.histogram import Histogram
from raftd.protocol.schema.tube_purposes import RESULT_TUBE_PREFIX, is_internal
from raftd.server.jobs.capacity.memory_estimate import estimate_uncounted_bytes
from raftd.server.jobs.model.job import Job
from raftd.server.jobs.model.tube import Tube
from raftd.server.listeners.attention.progress import TubeProgress
from raftd.server.listeners.context import ServerContext
from raftd.server.node.monitoring.job_counts import MAX_METRIC_TUBES, find_largest_tubes
from raftd.server.node.monitoring.series import count_stored_results
from raftd.server.node.node import Node
from raftd.server.web.v1.tube_listing import TUBE_VALUES, count_groups, find_oldest_ready

CONTENT_TYPE = "text/plain; version=0.0.4; charset=utf-8"
#: With more tubes, a scrape takes several reactor iterations, because it scans all tubes.
_MAX_TUBES_AT_ONCE = 1_000
_ROLES = ("leader", "follower", "candidate")
_STATES = ("ready", "blocked", "delayed", "reserved", "buried")
_DEAD = "Dead jobs count as buried, unless they have moved to a dead letter tube."


class NodeCollector(Collector):
    def __init__(self, node: Node, context: ServerContext) -> None:
        self._node = node
        self._context = context

    def collect(self) -> Iterable[Metric]:
        return filter(None, self.collect_in_slices())

    def collect_in_slices(self) -> Iterable[Metric | None]:
        """Yield the metrics, and None between the slices of a scan of all tubes."""
        node = self._node
        yield from node.job_events.observer.outcomes.select_tubes(node.machine.now_ms)
        largest = yield from find_largest_tubes(list(node.machine.tubes), self._count_jobs)
        yield (yield from self.find_symptoms())
        sections = (self._consensus(), self._storage(), self._queue(), self._tubes(largest))
        for section in (*sections, self._outcomes(), self._clients()):
            yield from list(section)  # the queue can change while the caller pauses

    def find_symptoms(self) -> Generator[None, None, Metric]:
        """Return the findings of `raftd attention` as a metric, after a scan in slices."""
        attention = self._context.attention
        concerns = (yield from attention.export(MAX_METRIC_TUBES)) if attention else None
        found = {
            (concern.subject, concern.name, symptom.kind, symptom.level): 1
            for concern in concerns or ()
            for symptom in concern.symptoms
        }
        text = "1 for each symptom of this node, the cluster, and the worst tubes and schedules."
        return _gauge("raftd_symptom", text, found, "subject", "name", "kind", "level")

    def _count_jobs(self, name: str) -> int | None:
        tube = self._node.machine.tubes.get(name)
        return None if tube is None or name.startswith(RESULT_TUBE_PREFIX) else tube.jobs

    def _consensus(self) -> Iterable[Metric]:
        node, raft = self._node, self._node.raft
        info = {(raftd.__version__, node.config.cluster): 1}
        yield _gauge("raftd_info", "Node version and cluster name.", info, "version", "cluster")
        roles = {role: role == node.role for role in _ROLES}
        yield _gauge("raftd_role", "1 for the node's current role.", roles, "role")
        yield _gauge("raftd_term", "Current term.", raft.term)
        text = "Id of the leader as known to this node, 0 if unknown."
        yield _gauge("raftd_leader", text, raft.leader)
        yield _gauge("raftd_members", "Number of voters.", len(raft.membership.latest.voters))
        yield _gauge("raftd_feature_level", "Feature level of the cluster.", node.machine.level)
        yield _gauge("raftd_last_index", "Index of the last log entry.", raft.log.last_index)
        text = "Index of the last committed log entry."
        yield _gauge("raftd_commit_index", text, raft.log.commit_index)
        text = "Index of the last log entry that this node has applied."
        yield _gauge("raftd_applied_index", text, node.machine.applied_index)
        lag = {peer: raft.log.last_index - row.match_index for peer, row in raft.progress.items()}
        text = "Number of log entries by which a member trails the leader (leader only)."
        yield _gauge("raftd_peer_lag_entries", text, lag, "peer")
        if (peers := self._context.peers) is not None:
            links = {
                peer: peer in peers.reachable
                for peer in raft.membership.members
                if peer != raft.node
            }
            text = "1 if this node is connected to the member."
            yield _gauge("raftd_peer_connected", text, links, "peer")
            text = "Peer connections refused by other nodes."
            yield _counter("raftd_refused_by_peers", text, peers.refusals_received)
        text = "Elections started by this node."
        yield _counter("raftd_elections", text, self._context.counters.elections)
        text = "Leader changes seen by this node."
        yield _counter("raftd_leader_changes", text, self._context.counters.leader_changes)
        text = "Commit latency: time until a batch from this node is applied locally."
        yield _histogram("raftd_commit_seconds", text, node.gateway.commit_s)
        text = "Commands per batch submitted by this node."
        yield _histogram("raftd_batch_commands", text, node.gateway.batch_commands)
        text = "1 while the node cannot keep up with the cluster, and serves no clients."
        yield _gauge("raftd_lagging", text, node.is_lagging)
        text = "1 while the node is rebuilt because its state differs from that of a majority."
        yield _gauge("raftd_state_diverged", text, node.is_diverged)
        text = "Times that this node has found that its state differs from that of a majority."
        yield _counter("raftd_state_divergences", text, node.rebuild.count)
        text = "1 while the states of nodes differ, and no majority agrees."
        yield _gauge("raftd_state_disputed", text, bool(node.comparison.disputed))
        if (ahead_ms := node.wall_clock.ahead_ms) is not None:
            text = "Offset of this node's wall clock from the leader's."
            yield _gauge("raftd_clock_ahead_seconds", text, ahead_ms / 1000)
        if (certificates := self._context.certificates) is not None:
            text = "Time until this node's earliest certificate expiry."
            yield _gauge("raftd_certificate_expiry_seconds", text, certificates.remaining_s)
        text = "Event loop lag: how late timers fire."
        yield _histogram("raftd_event_loop_lag_seconds", text, node.ticks.delay_s)
        if (pauses := self._context.pauses) is not None:
            text = "Longest reactor pause, excluding forks."
            yield _gauge("raftd_longest_pause_seconds", text, pauses.longest_s)

    def _storage(self) -> Iterable[Metric]:
        node, raft = self._node, self._node.raft
        text = "Disk sync latency: time to write a batch to the log and sync it."
        yield _histogram("raftd_fsync_seconds", text, node.store.write_s)
        yield _gauge("raftd_log_bytes", "Size of the log.", node.store.log_bytes)
        yield _counter("raftd_turns", "Node loop iterations.", node.iterations)
        snapshot = raft.snapshot
        text = "Size of the newest snapshot, including its body files."
        yield _gauge("raftd_snapshot_bytes", text, snapshot.size_bytes if snapshot else 0)
        text = "Index of the last log entry in the newest snapshot."
        yield _gauge("raftd_snapshot_index", text, snapshot.index if snapshot else 0)
        text = "Snapshots that this node has written."
        yield _counter("raftd_snapshots", text, node.compaction.written)
        text = "Snapshots that this node failed to write."
        yield _counter("raftd_snapshot_failures", text, node.compaction.failures)
        text = "Time since snapshots started failing, or 0 if the last one succeeded."
        yield _gauge("raftd_snapshot_failing_seconds", text, node.compaction.failing_s)
        text = "Size of the files that hold large job bodies."
        yield _gauge("raftd_body_file_bytes", text, node.store.bodies.size_bytes)
        text = "Body files in which this node has found damage."
        yield _counter("raftd_damaged_body_files", text, node.store.bodies.damage_count)
        text = "Jobs for which this node has found no intact body on any connected member."
        yield _gauge("raftd_lost_jobs", text, len(node.repair.lost_ids))
        text = "Unix time at which this process last checked all of its files, or 0."
        yield _gauge("raftd_last_scrub_timestamp_seconds", text, round(node.scrub.completed_s or 0))
        age_s = node.compaction.backups.age_s
        backup_s = 0 if age_s is None else round(time.time() - age_s)
        text = "Unix time at which this process last sent a backup to its end, or 0."
        yield _gauge("raftd_last_backup_timestamp_seconds", text, backup_s)
        text = "Free disk space in the data directory."
        yield _gauge("raftd_disk_free_bytes", text, node.store.free_bytes)
        text = "1 if the free disk space is below the limit."
        yield _gauge("raftd_disk_low", text, raft.is_low_on_disk)
        overload = node.overload
        text = "1 while the node stores no entries for lack of disk space."
        yield _gauge("raftd_disk_full", text, overload.is_disk_full)
        text = "Disk space of the cluster from which results, errors and keys get their shares."
        yield _gauge("raftd_disk_limit_bytes", text, node.machine.space.disk_limit_bytes)
        text = "Estimated memory that the queue uses on this node."
        yield _gauge("raftd_memory_bytes", text, node.memory_bytes)
        text = "Part of raftd_memory_bytes that is kept data and does not count toward the limit."
        yield _gauge("raftd_kept_bytes", text, estimate_uncounted_bytes(node.machine))
        text = "Keys, results, values, sets, tracebacks and errors evicted for lack of space."
        yield _counter("raftd_evictions", text, node.machine.kept.evicted, "kind")
        text = "1 while running tasks have used up their allowance of memory or disk space."
        yield _gauge("raftd_allowance_used_up", text, overload.is_allowance_used_up)
        text = "Memory for the queue at which new jobs are rejected (max_memory_bytes)."
        yield _gauge("raftd_memory_limit_bytes", text, node.config.max_memory_bytes)
        text = "1 while new jobs are rejected for lack of disk space or memory."
        yield _gauge("raftd_puts_refused", text, overload.rejects_producers)

    def _queue(self) -> Iterable[Metric]:
        machine = self._node.machine
        jobs = {state: getattr(machine.counts, state) for state in _STATES}
        results = count_stored_results(machine)
        jobs["delayed"] -= results
        yield _gauge("raftd_queue_jobs", f"Jobs in all tubes by state. {_DEAD}", jobs, "state")
        text = "Jobs by state, including urgent jobs, which are also counted as ready or blocked."
        yield _gauge("raftd_jobs", text, {**jobs, "urgent": machine.counts.urgent}, "state")
        text = "Stored results of tasks, which are not counted as delayed jobs."
        yield _gauge("raftd_stored_results", text, results)
        yield _gauge("raftd_idempotency_keys", "Stored idempotency keys.", len(machine.keys.used))
        text = "Jobs put since the cluster was created, including stored results of tasks."
        yield _counter("raftd_jobs_put", text, machine.total_jobs)
        text = "Reservations whose time to run has expired."
        yield _counter("raftd_job_timeouts", text, machine.job_timeouts)
        ended = {how: getattr(machine.policies, how) for how in ("died", "expired", "dropped")}
        text = "Jobs that a tube policy has declared dead, expired or dropped."
        yield _counter("raftd_jobs_ended_by_policy", text, ended, "how")
        text = "Jobs that have left the queue, by departure (`raftd docs rules departures`)."
        yield _counter("raftd_job_departures", text, machine.tracking.departures, "how")
        occurrences = {
            how: sum(getattr(schedule, how) for schedule in machine.schedules.by_name.values())
            for how in ("put", "skipped")
        }
        text = "Occurrences of the current schedules by outcome."
        yield _gauge("raftd_schedule_occurrences", text, occurrences, "how")
        yield _gauge("raftd_policies", "Tubes with a policy.", len(machine.policies.tubes))
        oldest = next(iter(machine.jobs.values()), None)
        yield _gauge("raftd_oldest_job_age_seconds", "Age of the oldest job.", self._age_s(oldest))

    def _tubes(self, largest: list[str]) -> Iterable[Metric]:
        machine = self._node.machine
        yield _gauge("raftd_tubes", "Number of tubes.", len(machine.tubes))
        tubes = [machine.tubes[name] for name in largest if name in machine.tubes]
        jobs = {(tube.name, state): TUBE_VALUES[state](tube) for tube in tubes for state in _STATES}
        text = f"Jobs by tube and state, for the {MAX_METRIC_TUBES} largest tubes. {_DEAD}"
        yield _gauge("raftd_tube_jobs", text, jobs, "tube", "state")
        groups = {tube.name: count_groups(tube) for tube in tubes}
        yield _gauge("raftd_tube_groups", "Groups that have jobs or are held.", groups, "tube")
        waiting = {tube.name: tube.waiting for tube in tubes}
        yield _gauge("raftd_tube_waiting", "Workers waiting for a job.", waiting, "tube")
        dead = {tube.name: tube.dead for tube in tubes}
        yield _gauge("raftd_tube_dead_jobs", "Dead jobs in any state.", dead, "tube")
        ages = {tube.name: self._age_s(find_oldest_ready(machine, tube)) for tube in tubes}
        text = "Time since the oldest ready job was put, or 0. Blocked jobs are ignored."
        yield _gauge("raftd_tube_oldest_ready_age_seconds", text, ages, "tube")
        waits = {
            tube.name: tube.policy.max_wait_ms / 1000
            for tube in tubes
            if tube.policy and tube.policy.max_wait_ms
        }
        text = "Time that a job may wait, for tubes with max_wait_s."
        yield _gauge("raftd_tube_max_wait_seconds", text, waits, "tube")
        # A tube that loses its jobs can be small, or even absent.
        names = {tube.name for tube in tubes}
        names.update(islice(reversed(self._node.observations.losses.tubes), MAX_METRIC_TUBES))
        stalled = {name: self._is_stalled(name) for name in names if not is_internal(name)}
        text = "1 while jobs wait, expire or are evicted, and none has finished for too long."
        yield _gauge("raftd_tube_stalled", text, stalled, "tube")

    def _is_stalled(self, name: str) -> bool:
        machine, observations = self._node.machine, self._node.observations
        tube = machine.tubes.get(name) or Tube(name)
        return TubeProgress(machine, observations, tube, self._now_ms).is_stalled

    def _outcomes(self) -> Iterable[Metric]:
        node = self._node
        outcomes = node.job_events.observer.outcomes
        total, tubes = outcomes.read_total(), outcomes.read_tubes(node.machine.now_ms)
        for name, count, text in (
            ("added", "put", "New jobs, without stored results of tasks."),
            (
                "completed",
                "completed",
                "Attempts that succeeded, or ran a workflow to its next wait.",
            ),
            (
                "failed",
                "failed",
                "Attempts that failed, were buried, timed out or lost their worker.",
            ),
        ):
            yield _counter(f"raftd_jobs_{name}", text, getattr(total, count))
            by_tube = {tube: getattr(counts, count) for tube, counts in tubes.items()}
            yield _counter(f"raftd_tube_jobs_{name}", text, by_tube, "tube")
        recent = {tube: node.observations.recent(tube) for tube in tubes}
        shares = {tube: _or_nan(figures.failed_share) for tube, figures in recent.items()}
        text = "Share of failed attempts in the last five minutes."
        yield _gauge("raftd_tube_failed_ratio", text, shares, "tube")
        for name, text in (
            ("wait", "Time from ready to reserved in the last five minutes."),
            ("run", "Duration of attempts in the last five minutes."),
        ):
            # Only a summary may have the label `quantile`.
            metric = f"raftd_tube_{name}_seconds"
            summary = SummaryMetricFamily(metric, text, labels=("tube", "quantile"))
            for tube, figures in sorted(recent.items()):
                for quantile, field in (("0.5", f"{name}_p50_s"), ("0.95", f"{name}_p95_s")):
                    labels = {"tube": tube, "quantile": quantile}
                    summary.add_sample(metric, labels, _or_nan(getattr(figures, field)))
            yield summary

    @property
    def _now_ms(self) -> int:
        return self._node.raft.clock_ms() or self._node.machine.now_ms

    def _age_s(self, job: Job | None) -> float:
        return max(0, self._now_ms - job.created_ms) / 1000 if job is not None else 0

    def _clients(self) -> Iterable[Metric]:
        node, context = self._node, self._context
        yield _gauge("raftd_draining", "1 while this node is draining.", context.draining)
        if (limiter := context.limiter) is not None:
            text = "Open connections to the line, client and HTTP listeners."
            yield _gauge("raftd_client_connections", text, limiter.connections)
            text = "Maximum number of client connections."
            yield _gauge("raftd_client_connections_limit", text, limiter.max_connections)
        text = "Open connections to the line listener."
        yield _gauge("raftd_connections", text, context.counters.connections)
        text = "Connections accepted by the line listener."
        yield _counter("raftd_connections_made", text, context.counters.total_connections)
        text = "Client sessions on this node, across all listeners."
        yield _gauge("raftd_sessions", text, len(node.gateway.sessions))
        text = "Total size of client commands awaiting a reply."
        yield _gauge("raftd_held_bytes", text, node.gateway.pending_bytes)
        text = "Line protocol commands received."
        yield _counter("raftd_commands", text, context.counters.commands, "command")
        yield _counter(
            "raftd_http_answers", "HTTP replies.", context.counters.http_replies, "status"
        )
        text = "Failed logins, unauthorized requests and refused connections."
        # Start these series at 0, or `increase` would miss the first burst of failures.
        refusals = {(listener, "failed-login"): 0 for listener in ("line", "client", "http")}
        refusals |= limiter.refusals if limiter is not None else {}
        yield _counter("raftd_refusals", text, refusals, "listener", "reason")
        text = "Uptime of this process."
        yield _gauge("raftd_uptime_seconds", text, time.monotonic() - context.started_s)


def _or_nan(value: float | None) -> float:
    return nan if value is None else value


def _family(
    kind: type[GaugeMetricFamily | CounterMetricFamily],
    name: str,
    documentation: str,
    values: float | Mapping[Any, float],
    *labels: str,
) -> Metric:
    """Return a metric. With `labels`, the keys of `values` are label values or tuples of them."""
    family = kind(name, documentation, labels=labels)
    for key, value in sorted(values.items()) if isinstance(values, Mapping) else [((), values)]:
        family.add_metric(key if isinstance(key, tuple) else [str(key)], value)
    return family


_gauge = partial(_family, GaugeMetricFamily)
_counter = partial(_family, CounterMetricFamily)


def _histogram(name: str, documentation: str, histogram: Histogram) -> HistogramMetricFamily:
    return HistogramMetricFamily(
        name, documentation, buckets=histogram.cumulative(), sum_value=histogram.sum
    )


class _Collected(Collector):
    def __init__(self, family: Metric) -> None:
        self._family = family

    def collect(self) -> Iterable[Metric]:
        return [self._family]


class Metrics:
    """The metrics of the node, its process and the Python interpreter."""

    def __init__(self, node: Node, context: ServerContext) -> None:
        self._node = node
        self._collector = NodeCollector(node, context)
        self._registry = CollectorRegistry(auto_describe=False)
        ProcessCollector(registry=self._registry)
        PlatformCollector(registry=self._registry)
        GCCollector(registry=self._registry)

    def render(self) -> Generator[None, None, bytes]:
        """Return the text. With many tubes, compute it incrementally."""
        parts = []
        for family in chain(self._collector.collect_in_slices(), self._registry.collect()):
            if family is None or len(self._node.machine.tubes) > _MAX_TUBES_AT_ONCE:
                yield
            if family is not None:
                parts.append(generate_latest(_Collected(family)))
        return b"".join(parts)
