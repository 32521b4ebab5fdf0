"""Messages that report a node's status, and the progress of its scrub."""

from typing import Annotated, Literal

import msgspec

from raftd.protocol.schema.levels import Since
from raftd.protocol.schema.replies import OutOfMemory, Resource
from raftd.protocol.wire.client.base import BaseMessage, BaseRequest

#: How a node's state compares with those of the other members (`node/peers/comparison`).
Agreement = Literal["agrees", "diverged", "disputed", "not compared"]


class NoSpace(OutOfMemory, frozen=True, tag=76):
    """An `OutOfMemory` with the details that the client's node adds to the replicated reply.

    `nodes` lack the `resource`, as far as they are known. `text` has the problem and its remedy.
    """

    since = 10

    resource: Resource
    nodes: tuple[int, ...]
    text: str


class StatusRequest(BaseRequest, frozen=True, tag=7):
    """Request the node's status. The node replies immediately, even without a quorum."""


class Status(BaseMessage, frozen=True, tag=40):
    """A node's status and its view of the cluster. Sizes are in bytes, times in milliseconds.

    `leader` is 0 if it is unknown. `match` is reported only by a leader: the match index of each
    other member. `snapshot_index` is 0 if there is no snapshot. `gateways` lists (node,
    incarnation, whether it is open, clients). `jobs` counts ready, reserved, delayed and buried
    jobs.

    `longest_pause_ms` is the longest event loop stall since startup, excluding snapshot forks.
    `longest_work_ms` is the most CPU time spent in one stall. Both are 0 if `twistd --reactor`
    selects another reactor.

    `clock_ahead_ms` is the difference between this node's wall clock and the leader's, or None if
    it is unknown. `is_insecure` means that the node accepts unencrypted connections in addition to
    TLS, accepts connections from other machines without TLS, or uses TLS but has no users and does
    not require client certificates.
    """

    node: int
    role: str
    term: int
    leader: int
    commit_index: int
    applied_index: int
    nodes: int
    cluster_id: bytes
    cluster: str
    pid: int
    version: str
    feature_level: int
    last_index: int
    match: dict[int, int]
    log_bytes: int
    log_first_index: int
    snapshot_index: int
    snapshot_bytes: int
    free_bytes: int
    is_low_on_disk: bool
    space_is_scarce: bool
    is_draining: bool
    gateways: list[tuple[int, int, bool, int]]
    jobs: tuple[int, int, int, int]
    longest_pause_ms: float
    longest_work_ms: float
    clock_ahead_ms: int | None = None
    is_insecure: bool = False


class Holder(msgspec.Struct, frozen=True, array_like=True):
    """A tube with `count` jobs, or its set `set_name` with `count` results.

    `size_bytes` is the size of the tube's bodies, or all the space that the set takes.
    """

    since = 10

    tube: str
    set_name: str
    count: int
    size_bytes: int


class SnapshotsRequest(BaseRequest, frozen=True, tag=35):
    """Request the node's snapshot failures. The node replies immediately.

    Nodes that do not support this request reply with `Failed`.
    """


#: `waiting`: the node will be stopped as soon as that is safe. `stopping`: it may stop at any time.
StopIntent = Literal["", "waiting", "stopping"]


class StopIntentRequest(BaseRequest, frozen=True, tag=47):
    """Make the node report `intent` in its status for `STOP_INTENT_S`. It has no other effect."""

    since = 11

    intent: StopIntent


class SnapshotFailures(BaseMessage, frozen=True, tag=59):
    """Number of snapshots that this process failed to write, peer problems, and memory use.

    `failing_ms` is the time since the first failure after the last success, or 0. A node with no
    known leader lists its peer connection errors, such as refused connections, in `peer_problems`.

    `memory_bytes` is the estimated size of the queue and `max_memory_bytes` the node's limit; older
    nodes report neither. `is_memory_low` means that puts are rejected for lack of memory.
    `longest_fork_pause_ms` is the longest event loop stall that included the fork for a snapshot.
    `blocked_jobs` counts the jobs that their groups withhold, which `Status.jobs` omits.

    `kept_bytes` is the part of `memory_bytes` that is kept data and does not count toward the
    limit. This node applies the memory limit of `limit_node`, `limit_bytes`.
    `is_allowance_used_up` means that even the requests of running tasks are rejected.
    `is_disk_full` means that the node stores no entries. `disk_limit_bytes` is the cluster's disk
    limit, or 0. `largest` is empty unless a limit is near or data has been evicted.

    `is_diverged` means that the node is being rebuilt. `disputed_with` are the nodes with another
    state, while no majority agrees. `are_disks_too_small` means that puts are rejected for lack of
    disk space, and that deleting jobs would not help. `stop_intent` is that of a recent
    `StopIntentRequest`. `revoked_count` is the size of the node's revocation lists, if it uses TLS.
    `is_lagging` means that the node cannot keep up with the cluster, and serves no clients.
    `dead_jobs` counts the dead jobs in all states, and `dead_buried_jobs` those that are buried.
    """

    count: int
    failing_ms: int
    peer_problems: dict[int, str] = msgspec.field(default_factory=dict)
    memory_bytes: Annotated[int | None, Since(8)] = None
    max_memory_bytes: Annotated[int | None, Since(8)] = None
    is_memory_low: Annotated[bool, Since(8)] = False
    longest_fork_pause_ms: Annotated[float, Since(8)] = 0.0
    blocked_jobs: Annotated[int, Since(8)] = 0
    kept_bytes: Annotated[int, Since(9)] = 0
    limit_node: Annotated[int, Since(9)] = 0
    limit_bytes: Annotated[int, Since(9)] = 0
    is_allowance_used_up: Annotated[bool, Since(9)] = False
    is_disk_full: Annotated[bool, Since(9)] = False
    is_diverged: Annotated[bool, Since(10)] = False
    disputed_with: Annotated[tuple[int, ...], Since(10)] = ()
    disk_limit_bytes: Annotated[int, Since(10)] = 0
    largest: Annotated[tuple[Holder, ...], Since(10)] = ()
    are_disks_too_small: Annotated[bool, Since(11)] = False
    stop_intent: Annotated[StopIntent, Since(11)] = ""
    revoked_count: Annotated[int | None, Since(11)] = None
    is_lagging: Annotated[bool, Since(11)] = False
    dead_jobs: Annotated[int, Since(13)] = 0
    dead_buried_jobs: Annotated[int, Since(13)] = 0


class ScrubRequest(BaseRequest, frozen=True, tag=41):
    """Request the progress of the node's check of its files. The reply is a `ScrubStatus`.

    With `should_start`, the node first starts a pass at full speed, unless one is running.
    With both flags, it also starts to remove the data that has left the queue from its files.
    """

    since = 9

    should_start: bool = False
    with_vacuum: Annotated[bool, Since(13)] = False


class VacuumStatus(BaseMessage, frozen=True):
    """The node's current or last vacuum. It is complete if it has ended without `problems`."""

    since = 13

    is_running: bool
    remaining_files: int
    problems: list[str]


class ScrubStatus(BaseMessage, frozen=True, tag=66):
    """The node's current or last pass over its files, and the repair that follows it.

    `unrepaired_files` are the `damaged_files` that are still in use. `lost_jobs` counts the jobs
    without an intact copy on a connected member, and `lost_ids` lists up to 10,000 of them.
    `state` is None on a single node, and `vacuum` unless the request has `with_vacuum`.
    """

    since = 9

    is_running: bool
    read_bytes: int
    total_bytes: int
    damaged_files: int
    repaired_jobs: int
    unrepaired_files: int
    lost_jobs: int
    lost_ids: list[int]
    state: Annotated[Agreement | None, Since(10)] = None
    vacuum: Annotated[VacuumStatus | None, Since(13)] = None
