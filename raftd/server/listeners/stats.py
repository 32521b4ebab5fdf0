"""The reports that a node gives about itself, from its local state.

`stats` answers the command of the line protocol: beanstalkd's keys in the same order, then raftd's
own. `overview` and `describe_problems` answer `raftd status`, and `own_status` the other members.
"""

import os
import platform
import resource
from collections.abc import Iterator
from itertools import islice
from typing import Any

from raftd.protocol.wire.client import Holder, SnapshotFailures, Status
from raftd.protocol.wire.peer import ExpiringCertificate, PeerStatusReply
from raftd.server.jobs.capacity import budgets, largest_holders
from raftd.server.jobs.capacity.memory_estimate import estimate_uncounted_bytes
from raftd.server.jobs.machine import StateMachine
from raftd.server.jobs.queries import Stats, job_counts
from raftd.server.listeners.auth.read_permissions import PermissionsGetter
from raftd.server.listeners.auth.refusals import find_refused_puts
from raftd.server.listeners.context import ServerContext
from raftd.server.node.node import Node

#: The maximum number of users with refused puts, and of certificates, in a node's status.
_MAX_CLIENT_PROBLEMS = 5

_COMMANDS = (
    "put",
    "peek",
    "peek-ready",
    "peek-delayed",
    "peek-buried",
    "reserve",
    "reserve-with-timeout",
    "delete",
    "release",
    "use",
    "watch",
    "ignore",
    "bury",
    "kick",
    "touch",
    "stats",
    "stats-job",
    "stats-tube",
    "list-tubes",
    "list-tube-used",
    "list-tubes-watched",
    "pause-tube",
)


def stats(node: Node, context: ServerContext) -> Stats:
    """Return statistics for this node's copy of the queue and for its connections."""
    machine = node.machine
    usage = resource.getrusage(resource.RUSAGE_SELF)
    system = platform.uname()
    gateway = machine.gateways.get(node.config.node)
    waiting = gateway.waiting if gateway else 0
    return [
        *job_counts(machine),
        *((f"cmd-{name}", context.counters.commands[name]) for name in _COMMANDS),
        ("job-timeouts", machine.job_timeouts),
        ("total-jobs", machine.total_jobs),
        ("max-job-size", node.max_line_job_size),
        ("current-tubes", len(machine.tubes)),
        ("current-connections", context.counters.connections),
        ("current-producers", context.counters.producers),
        ("current-workers", context.counters.workers),
        ("current-waiting", waiting),
        ("total-connections", context.counters.total_connections),
        ("pid", os.getpid()),
        ("version", _quoted(context.version)),
        ("rusage-utime", f"{usage.ru_utime:.6f}"),
        ("rusage-stime", f"{usage.ru_stime:.6f}"),
        ("uptime", context.uptime_s),
        ("binlog-oldest-index", 0),
        ("binlog-current-index", 0),
        ("binlog-records-migrated", 0),
        ("binlog-records-written", 0),
        ("binlog-max-size", 0),
        ("draining", "true" if context.draining else "false"),
        ("id", context.id),
        ("hostname", _quoted(system.node)),
        ("os", _quoted(system.version)),
        ("platform", _quoted(system.machine)),
        *node.status().items(),
    ]


def overview(node: Node, context: ServerContext) -> Status:
    """Return the node's Raft, storage and queue status, for operators."""
    machine, raft = node.machine, node.raft
    counts = machine.counts
    pauses = context.pauses
    return Status(
        **_describe_node(node, context),
        node=node.config.node,
        nodes=len(raft.membership.latest.voters),
        cluster_id=node.hello().cluster_id,
        cluster=node.config.cluster,
        pid=os.getpid(),
        feature_level=machine.level,
        log_first_index=raft.log.offset + 1,
        space_is_scarce=node.overload.disk is not None,
        gateways=[
            (row.node, row.incarnation, row.is_open, row.clients)
            for _, row in sorted(machine.gateways.items())
        ],
        jobs=(counts.ready, counts.reserved, counts.delayed, counts.buried),
        longest_pause_ms=round(pauses.longest_s * 1000, 1) if pauses is not None else 0.0,
        longest_work_ms=round(pauses.longest_work_s * 1000, 1) if pauses is not None else 0.0,
        clock_ahead_ms=node.wall_clock.ahead_ms,
        is_insecure=context.is_insecure or (context.needs_users and not node.has_users),
    )


def describe_problems(
    node: Node, context: ServerContext, permissions: PermissionsGetter
) -> SnapshotFailures:
    """Return the rest of the status for operators: failures, limits and their effects."""
    machine, overload, pauses = node.machine, node.overload, context.pauses
    limit_node, limit_bytes = machine.space.limit_node, machine.space.limit_bytes
    if overload.memory and overload.memory.nodes:
        limit_node, limit_bytes = overload.memory.nodes[0], overload.memory.limit_bytes
    is_tight = overload.rejects_producers or largest_holders.is_space_tight(machine)
    holders, readable = _find_largest(machine) if is_tight else (), permissions().readable
    return SnapshotFailures(
        count=node.compaction.failures,
        failing_ms=int(node.compaction.failing_s * 1_000),
        peer_problems=context.find_peer_problems(),
        memory_bytes=node.memory_bytes,
        max_memory_bytes=node.config.max_memory_bytes,
        is_memory_low=overload.memory is not None,
        longest_fork_pause_ms=round(pauses.longest_with_fork_s * 1_000, 1) if pauses else 0.0,
        blocked_jobs=machine.counts.blocked,
        kept_bytes=estimate_uncounted_bytes(machine),
        limit_node=limit_node,
        limit_bytes=limit_bytes,
        is_allowance_used_up=overload.is_allowance_used_up,
        is_disk_full=overload.is_disk_full,
        is_diverged=node.is_diverged,
        disputed_with=tuple(sorted(node.comparison.disputed)),
        disk_limit_bytes=machine.space.disk_limit_bytes,
        largest=tuple(holder for holder in holders if holder.tube in readable),
        are_disks_too_small=overload.disk is not None and overload.disk.is_too_small,
        stop_intent=context.stop_intent,
        revoked_count=context.certificates.revoked_count if context.certificates else None,
        is_lagging=node.is_lagging,
        dead_jobs=machine.policies.dead,
        dead_buried_jobs=machine.policies.dead_buried,
    )


def _find_largest(machine: StateMachine) -> Iterator[Holder]:
    for tube in largest_holders.find_tubes(machine):
        yield Holder(tube.name, "", tube.jobs, tube.bytes)
    for results in largest_holders.find_sets(machine):
        names = largest_holders.describe_set(machine, results)
        yield Holder(*names, results.ids.count, budgets.weigh(results, "disk"))


def own_status(node: Node, context: ServerContext, http: str) -> PeerStatusReply:
    """Return the status to send to other members. `http` is this node's HTTP address."""
    gateway = node.machine.gateways.get(node.config.node)
    expiring = context.certificates.find_expiring() if context.certificates is not None else []
    return PeerStatusReply(
        **_describe_node(node, context),
        clients=gateway.clients if gateway is not None else 0,
        uptime_s=context.uptime_s,
        http=http,
        memory_bytes=node.memory_bytes,
        max_memory_bytes=node.config.max_memory_bytes,
        refused_puts=tuple(islice(find_refused_puts(node), _MAX_CLIENT_PROBLEMS)),
        expiring_certificates=tuple(
            ExpiringCertificate(name, int(left_s))
            for name, left_s in expiring[:_MAX_CLIENT_PROBLEMS]
        ),
        is_lagging=node.is_lagging,
        slow_write_s=node.observations.find_slow_write_s(),
    )


def _describe_node(node: Node, context: ServerContext) -> dict[str, Any]:
    """Return the fields that `Status` and `PeerStatusReply` share."""
    raft, snapshot = node.raft, node.raft.snapshot
    return {
        "role": node.role,
        "term": raft.term,
        "leader": raft.leader,
        "last_index": raft.log.last_index,
        "commit_index": raft.log.commit_index,
        "applied_index": node.machine.applied_index,
        "match": {peer: progress.match_index for peer, progress in sorted(raft.progress.items())},
        "log_bytes": node.store.log_bytes,
        "snapshot_index": snapshot.index if snapshot is not None else 0,
        "snapshot_bytes": snapshot.size_bytes if snapshot is not None else 0,
        "free_bytes": node.store.free_bytes,
        "is_low_on_disk": raft.is_low_on_disk,
        "is_draining": context.draining,
        "version": context.version,
    }


def _quoted(value: str) -> str:
    return '"' + value.replace("\\", "\\\\").replace('"', '\\"') + '"'
