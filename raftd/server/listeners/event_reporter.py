"""Reports node events to the log as text, and to `/events` as structured data."""

from collections.abc import Callable
from dataclasses import dataclass, field

from twisted.logger import Logger

from raftd.common.note import Note
from raftd.raft.messages import Configuration
from raftd.raft.ready import Role, RoleChange
from raftd.server.listeners.context import ServerContext

#: Receives the name of an event and its fields.
Listener = Callable[[str, dict[str, object]], None]


def _format_ids(nodes: tuple[int, ...]) -> str:
    return ", ".join(map(str, nodes))


@dataclass(eq=False)
class EventReporter:
    """Writes events to the log, and passes them to listeners."""

    _log = Logger("raftd")

    node: int
    context: ServerContext
    on_members_changed: Callable[[Configuration], None]
    was_removed: Callable[[], None]
    listeners: list[Listener] = field(default_factory=list)

    def _report(self, event: str, text: str, is_warning: bool = False, **fields: object) -> None:
        fields = {"node": self.node, **fields}
        log = self._log.warn if is_warning else self._log.info
        log("{text}", text=text, event=event, **fields)
        for listener in self.listeners:
            listener(event, fields)

    def role_changed(self, change: RoleChange) -> None:
        term, reason = change.term, change.reason
        self.context.counters.elections += change.role is Role.CANDIDATE
        self.context.counters.leader_changes += change.leader != 0
        if change.role is Role.LEADER:
            text = f"this node ({self.node}) became leader in term {term}: {reason}"
        elif change.role is Role.CANDIDATE:
            text = f"election: this node is requesting votes in term {term}: {reason}"
        elif change.role is Role.PRE_CANDIDATE:
            text = f"no leader: this node is starting a pre-vote (term {term}): {reason}"
        elif change.leader:
            text = f"node {change.leader} is the leader in term {term}"
        else:
            text = f"this node is a follower in term {term} with no known leader: {reason}"
        self._report(
            "role", text, role=change.role.value, term=term, leader=change.leader, reason=reason
        )

    def message_logged(self, note: Note) -> None:
        self._report("note", note.text, note.is_warning, note=note.text)

    def members_changed(self, configuration: Configuration) -> None:
        self.on_members_changed(configuration)
        voters = configuration.voters
        outgoing = configuration.outgoing
        learners = configuration.learners
        joint = f" (old voters: {_format_ids(outgoing)})" if outgoing else ""
        more = f", learners: {_format_ids(learners)}" if learners else ""
        text = f"members: voters {_format_ids(voters)}{joint}{more}"
        self._report(
            "members", text, voters=list(voters), outgoing=list(outgoing), learners=list(learners)
        )

    def gateway_closed(self, incarnation: int) -> None:
        text = (
            "the cluster released the jobs reserved through this node, which did not "
            "respond within the session timeout; "
            f"closed client connections and restarted the gateway as incarnation {incarnation}"
        )
        self._report("gateway-closed", text, True, incarnation=incarnation)

    def gateway_timed_out(self, node: int, incarnation: int) -> None:
        text = (
            f"released the jobs reserved through node {node} (incarnation {incarnation}), which "
            "did not respond within the session timeout"
        )
        self._report("gateway-silent", text, True, silent=node, incarnation=incarnation)
