"""Decide which peers are admitted, and identify them by their data directories."""

from collections.abc import Callable, Mapping

from raftd.common.limits import MAX_UNKNOWN_PEERS
from raftd.protocol.schema.levels import MIN_LEVEL, TOO_OLD
from raftd.protocol.wire.peer import Hello, Refusal, RefusalCode
from raftd.raft.core import Raft
from raftd.server.jobs.machine import StateMachine
from raftd.server.node.config import NodeConfig
from raftd.server.storage.store import Store

_REMOVED = (
    "node {} was removed from this cluster; its id cannot be reused (see `raftd docs members`)"
)


class Admission:
    """Admission control for peers."""

    def __init__(self, config: NodeConfig, raft: Raft, store: Store) -> None:
        self._config = config
        self._raft = raft
        self._store = store
        #: Directory ids of peers not yet known to be members.
        self._unconfirmed: dict[int, bytes] = {}

    @property
    def directories(self) -> Mapping[int, bytes]:
        """The data directory ids of this node and of the members that have connected to it."""
        identity = self._store.identity
        return {**identity.peers, self._config.node: identity.directory_id}

    def hello(self) -> Hello:
        """Return this node's Hello message for a new connection."""
        identity = self._store.identity
        return Hello(
            self._config.cluster,
            self._config.voters,
            identity.cluster_id,
            self._config.node,
            self._raft.incarnation,
            identity.directory_id,
            self._config.level,
        )

    def check(self, hello: Hello, machine: StateMachine) -> Refusal | None:
        """Return the reason to refuse the peer that sent `hello`, or None to accept it."""
        identity, node = self._store.identity, hello.node
        if hello.cluster != self._config.cluster:
            return Refusal(
                RefusalCode.OTHER_CLUSTER,
                f"node {node} belongs to cluster {hello.cluster!r}, not {self._config.cluster!r}",
            )
        is_bootstrapped = bool(hello.cluster_id or identity.cluster_id)
        if not is_bootstrapped and hello.voters != self._config.voters:
            text = (
                f"the configuration of node {node} lists nodes {hello.voters}, expected "
                f"{self._config.voters}: the list must be the same on all nodes"
            )
            return Refusal(RefusalCode.OTHER_CONFIGURATION, text)
        if hello.cluster_id and identity.cluster_id and hello.cluster_id != identity.cluster_id:
            text = (
                f"node {node} belongs to another cluster with the same name "
                f"({hello.cluster_id.hex()}, not {identity.cluster_id.hex()})"
            )
            return Refusal(RefusalCode.OTHER_CLUSTER, text)
        if node == self._config.node:
            return Refusal(RefusalCode.OTHER_NODE, f"both nodes have the same id ({node})")
        removal = self.find_removal(node)
        if removal is not None:
            return removal
        # A node with a cluster id may be a new member that is not yet known to this node.
        if not self._is_member(node) and not hello.cluster_id:
            return Refusal(
                RefusalCode.NOT_MEMBER,
                f"node {node} is not a member of this cluster: add it with `raftd member add`",
            )
        if hello.level < MIN_LEVEL:
            return Refusal(RefusalCode.TOO_OLD, f"node {node} {TOO_OLD}")
        if hello.level < machine.level:
            text = (
                f"node {node} supports feature level {hello.level}, but this cluster uses level "
                f"{machine.level}: upgrade node {node}"
            )
            return Refusal(RefusalCode.TOO_OLD, text)
        known = machine.directories.get(node) or identity.peers.get(node, hello.directory_id)
        if known != hello.directory_id:
            return Refusal(
                RefusalCode.OTHER_DIRECTORY,
                f"node {node} reconnected with a different data directory "
                f"({hello.directory_id.hex()}, not {known.hex()}): its disk was wiped or replaced, "
                "so its votes and log entries are lost "
                "(see `raftd docs repairs`)",
            )
        return None

    def find_removal(self, node: int) -> Refusal | None:
        """Return a refusal if the removal of `node` has been committed, otherwise None."""
        if self._raft.membership.is_removed(node, self._raft.log.commit_index):
            return Refusal(RefusalCode.REMOVED, _REMOVED.format(node))
        return None

    def _is_member(self, node: int) -> bool:
        """Return whether `node` is a member, including one whose removal is uncommitted.

        Until the removal is committed, the cluster may need the node to elect a leader (R27).
        """
        membership = self._raft.membership
        return node in membership.members or (
            node in membership.latest.removed and self.find_removal(node) is None
        )

    def admit(self, hello: Hello, accept: Callable[[], None]) -> None:
        """Call `accept` once messages from the peer that sent `hello` can be processed."""
        peers = self._store.identity.peers
        if hello.node in peers:
            accept()
        elif not self._is_member(hello.node):
            # The peer may be a new member. Its messages have no effect until its membership is
            # known.
            if len(self._unconfirmed) >= MAX_UNKNOWN_PEERS:
                self._unconfirmed.clear()
            self._unconfirmed[hello.node] = hello.directory_id
            accept()
        else:
            # Store the directory id before the peer's first acknowledgement takes effect, so that
            # this node still recognizes its disk after a crash.
            self._store.update_identity(accept, peers={**peers, hello.node: hello.directory_id})

    def members_changed(self, on_stored: Callable[[], None]) -> None:
        """Store the directory ids of peers that connected before being listed as members (R28)."""
        known = self._store.identity.peers
        members = self._raft.membership.members
        new = {
            node: id
            for node, id in self._unconfirmed.items()
            if node in members and node not in known
        }
        if new:
            self._unconfirmed = {
                node: id for node, id in self._unconfirmed.items() if node not in new
            }
            self._store.update_identity(on_stored, peers={**known, **new})
