"""The restrictions on a node that lacks memory or disk space (docs/operating/sizing.md: Limits).

The state machine decides for the cluster (`raftd/server/jobs/capacity`), and each node watches its
own memory and disk (`node/snapshots/disk_space.py`). `OverloadMonitor` combines them into one
value, `Overload`, which the gateway, the log, rejections, the status, metrics and the dashboard all
use.
"""

from typing import NamedTuple

from raftd.protocol.schema.replies import OutOfMemory, Resource
from raftd.protocol.wire.client import NoSpace
from raftd.raft.membership import format_nodes
from raftd.server.jobs.capacity import admission
from raftd.server.jobs.capacity.allowances import is_near_limit
from raftd.server.jobs.capacity.memory_estimate import estimate_uncounted_bytes
from raftd.server.jobs.state import Queue
from raftd.server.node.peers.rollback_detection import Positions
from raftd.server.node.snapshots.disk_space import TOO_SMALL_REMEDY, is_too_small
from raftd.server.node.state import NodeState

#: The share of the memory limit from which a rejection names lasting keys as a cause.
_LASTING_SHARE = 0.25
_MANUAL = "see `raftd docs sizing limits`"
_REMEDIES: dict[Resource, str] = {
    "memory": f"delete jobs or raise max_memory_bytes ({_MANUAL})",
    "disk": f"delete jobs or free up disk space ({_MANUAL})",
    "gateway": "try again later, or send fewer puts at a time (see `raftd docs slow-puts`)",
    "keys": f"try again later, put more jobs with each key, or raise max_memory_bytes ({_MANUAL})",
}


class Shortage(NamedTuple):
    """A resource that is used up on `nodes`. `limit_bytes` is the limit of memory.

    `is_too_small`: the disks lack space even for an empty queue, so deleting jobs would not help.
    """

    resource: Resource
    nodes: tuple[int, ...]
    problem: str
    limit_bytes: int = 0
    is_too_small: bool = False

    def __str__(self) -> str:
        if self.is_too_small:
            return f"{self.problem}, even for an empty queue; {TOO_SMALL_REMEDY} ({_MANUAL})"
        return f"{self.problem}; {_REMEDIES[self.resource]}"


class Overload(NamedTuple):
    """The current restrictions. Producers are rejected while `memory` or `disk` is set."""

    memory: Shortage | None = None
    disk: Shortage | None = None
    #: Whether started work has been rejected too, and the queue has not shrunk since.
    is_allowance_used_up: bool = False
    #: Whether this node stores no entries for lack of disk space, and so serves no clients.
    is_disk_full: bool = False

    @property
    def shortages(self) -> list[Shortage]:
        return [shortage for shortage in (self.memory, self.disk) if shortage]

    @property
    def rejects_producers(self) -> bool:
        return bool(self.memory or self.disk)


class OverloadMonitor:
    """Computes the `Overload` of `node`, applies it to the gateway, and logs its changes."""

    def __init__(self, node: NodeState, positions: Positions) -> None:
        self._node = node
        self._positions = positions
        #: Whether this node has reached its own memory limit.
        self._is_at_limit = False
        #: Whether it therefore rejects puts, even if the cluster does not.
        self._rejects_alone = False
        self._applied = Overload()
        self._apply()

    def find(self) -> Overload:
        """Return the current restrictions."""
        node, machine = self._node, self._node.machine
        memory = None
        if machine.is_memory_low:
            cause = _describe_lasting_keys(machine)
            memory = _lack_memory(machine.space.limit_node, machine.space.limit_bytes, cause)
        elif self._rejects_alone:
            memory = _lack_memory(node.config.node, node.config.max_memory_bytes)
        disk = self._lack_disk() if machine.is_disk_space_low else None
        return Overload(memory, disk, machine.space.is_exhausted, node.raft.room.is_full)

    def _lack_disk(self) -> Shortage:
        nodes = self._positions.find_low_disks()
        problem = "too few nodes have free disk space"
        if nodes:
            problem += f": it is low on node{'s' * (len(nodes) > 1)} {format_nodes(nodes)}"
        machine = self._node.machine
        is_small = is_too_small(self._node.config, machine.space.disk_limit_bytes)
        return Shortage("disk", nodes, problem, is_too_small=is_small or not machine.jobs)

    def explain_rejection(self, reply: OutOfMemory) -> NoSpace:
        """Describe the cause of a reply, followed by any other current shortage."""
        current = {shortage.resource: shortage for shortage in self.find().shortages}
        # A reply that was stored below feature level 11 lacks its cause.
        resource = reply.resource or next(iter(current), "memory")
        cause = current.pop(resource, None) or self._describe_rejection(resource)
        return NoSpace(resource, cause.nodes, "; ".join(map(str, [cause, *current.values()])))

    def _describe_rejection(self, resource: Resource) -> Shortage:
        """Describe a rejection for lack of a resource that does not restrict all producers now."""
        if resource == "disk":
            return self._lack_disk()
        if resource == "gateway":
            node = self._node.config.node
            problem = f"the buffer of node {node} for uncommitted commands is full"
        elif resource == "keys":
            node = self._node.machine.space.limit_node
            problem = (
                "this user's idempotency keys of the last five minutes fill their share of the "
                f"memory of node {node}"
            )
        else:  # a large request is rejected before small ones are
            node = self._node.machine.space.limit_node
            problem = f"the request does not fit in the free memory of node {node}"
        return Shortage(resource, (node,), problem)

    def poll(self) -> None:
        """Compare this node's memory use with its limit. Call this several times per second."""
        node, machine = self._node, self._node.machine
        used_bytes = node.memory_bytes - estimate_uncounted_bytes(machine)
        limit_bytes = node.config.max_memory_bytes
        is_low = is_near_limit(used_bytes, limit_bytes, self._is_at_limit)
        if is_low != self._is_at_limit:
            self._is_at_limit = is_low
            state = "low" if is_low else "sufficient again"
            text = (
                f"memory is {state}: the queue uses {used_bytes >> 20} of {limit_bytes >> 20} MiB"
            )
            self._node.note(text, is_low)
        buffer_bytes = node.config.limits.resident_body_bytes + node.max_job_size
        has_unwritten_bodies = machine.bodies.resident_bytes > buffer_bytes
        self._rejects_alone = is_low and has_unwritten_bodies
        # The leader does not know about the bodies that this node has no room to write, and reacts
        # to this as to low disk space.
        node.raft.is_low_on_memory = self._rejects_alone and node.raft.is_low_on_disk
        self._apply()

    def state_changed(self) -> None:
        """Follow the state machine without waiting for the next poll."""
        if self._node.gateway.rejects_early or admission.rejects_producers(self._node.machine):
            self._apply()

    def _apply(self) -> None:
        old, new = self._applied, self.find()
        self._applied = new
        self._node.gateway.rejects_early = self._reject_producer if new.rejects_producers else None
        for before, after, name in (
            (old.memory, new.memory, "memory"),
            (old.disk, new.disk, "disk space"),
        ):
            if after and not before:
                self._node.note(f"rejecting puts: {after}", is_warning=True)
            elif before and not after:
                self._node.note(f"no longer rejecting puts for lack of {name}")
        # A large request can be rejected while the allowance is mostly unused, and is not logged.
        if new.is_allowance_used_up and not old.is_allowance_used_up:
            text = (
                "running tasks have used up their allowance: raise max_memory_bytes, free disk "
                f"space, or delete jobs ({_MANUAL})"
            )
            self._node.note(text, is_warning=True)

    def _reject_producer(self, number: int, put: object) -> OutOfMemory | None:
        machine = self._node.machine
        row = machine.gateways.get(self._node.config.node)
        session = None if row is None else row.sessions.get(number) or row.attached.get(number)
        if not admission.is_from_producer(machine, session, put):
            return None
        return OutOfMemory("memory" if self._applied.memory else "disk")


def _describe_lasting_keys(queue: Queue) -> str:
    """Return a clause for lasting keys if they use much memory, because no list shows them."""
    policies = queue.policies
    share = (policies.lasting.size_bytes + policies.finished.lasting_bytes) / max(
        1, queue.space.limit_bytes
    )
    if share < _LASTING_SHARE:
        return ""
    return f", of which lasting unique keys use over {_LASTING_SHARE:.0%} until they expire"


def _lack_memory(node: int, limit_bytes: int, cause: str = "") -> Shortage:
    """`node` is 0 below feature level 9, where the state does not record it."""
    problem = f"{f'node {node}' if node else 'a node'} has reached its memory limit{cause}"
    return Shortage("memory", (node,) if node else (), problem, limit_bytes)
