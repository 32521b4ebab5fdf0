"""Load a job's body from this node's disk or, if that copy is damaged, from another node."""

from dataclasses import dataclass, field
from functools import partial

from raftd.protocol.wire.peer import BodyReply, BodyRequest
from raftd.raft.quorum import has_majority
from raftd.server.jobs.model.job import StoredBody
from raftd.server.node.bodies.reader import BodyReader, OnBody, is_content
from raftd.server.node.state import NodeState

#: Ticks to wait for the copies of other nodes (3 s). This is shorter than the HTTP reply timeout.
_TIMEOUT_TICKS = 300


@dataclass(slots=True)
class _Search:
    body: StoredBody
    callbacks: list[OnBody]
    #: The nodes without an intact copy, and the nodes that have been asked and not replied yet.
    lacking: set[int]
    asked: set[int] = field(default_factory=set)
    until_tick: int = 0


class BodyCopies:
    """Access to the copies of a body on all connected nodes.

    A search fails only after a majority has replied, so that a node that is cut off does not give
    up on a job.
    """

    def __init__(self, node: NodeState) -> None:
        self.reader = BodyReader(node)
        self._node = node
        self._searches: dict[int, _Search] = {}  # by job id
        #: The peers that have not replied since a search timed out. No search waits for them.
        self._silent: set[int] = set()

    def load(self, id: int, body: StoredBody, done: OnBody) -> None:
        """Call `done` with the body of job `id`, or with None if no intact copy is reachable."""
        self.reader.read(
            body, lambda data: self.search(id, body, done) if data is None else done(data)
        )

    def search(self, id: int, body: StoredBody, done: OnBody) -> None:
        """Like `load`, but use only the copies of other nodes."""
        if id in self._searches:
            # The job may have been replaced since the search began.
            self._searches[id].callbacks.append(
                lambda copy: done(copy if copy is not None and is_content(copy, body) else None)
            )
            return
        search = self._searches[id] = _Search(body, [done], {self._node.config.node})
        self._ask_peers(id, search)
        self._end_if_failed(id, search)

    def _ask_peers(self, id: int, search: _Search) -> None:
        raft, is_connected = self._node.raft, self._node.transport.is_connected
        search.until_tick = raft.tick_count + _TIMEOUT_TICKS
        for peer in raft.peers:
            if peer not in search.lacking and peer not in search.asked and is_connected(peer):
                search.asked.add(peer)
                self._node.transport.send(peer, BodyRequest(id))

    def link_changed(self, peer: int) -> None:
        """Ask a peer that has connected, or stop waiting for a peer that has disconnected."""
        self._silent.discard(peer)
        for id, search in list(self._searches.items()):
            search.asked.discard(peer)
            self._ask_peers(id, search)
            self._end_if_failed(id, search)

    def receive(self, sender: int, message: BodyRequest | BodyReply) -> None:
        """Process a message from another node."""
        id = message.id
        if isinstance(message, BodyRequest):
            job = self._node.machine.jobs.get(id)
            body = job.body if job is not None else None
            if isinstance(body, StoredBody):
                self.reader.read(body, partial(self._send_copy, sender, id))
            else:
                self._send_copy(sender, id, body)
            return
        self._silent.discard(sender)
        if (search := self._searches.get(id)) is not None:
            if is_content(message.body, search.body):
                self._end_search(id, message.body)
                return
            search.asked.discard(sender)
            search.lacking.add(sender)
            self._end_if_failed(id, search)

    def _send_copy(self, peer: int, id: int, body: bytes | None) -> None:
        self._node.transport.send(peer, BodyReply(id, body or b""))

    def tick(self) -> None:
        """Repeat a failed read, and end or repeat the searches that have timed out."""
        self.reader.tick()
        for id, search in list(self._searches.items()):
            if self._node.raft.tick_count >= search.until_tick:
                self._silent |= search.asked
                search.asked.clear()
                if not self._end_if_failed(id, search):
                    self._ask_peers(id, search)

    def _end_if_failed(self, id: int, search: _Search) -> bool:
        voter_sets = self._node.raft.membership.voter_sets
        has_failed = search.asked <= self._silent and has_majority(voter_sets, search.lacking)
        if has_failed:
            self._end_search(id, None)
        return has_failed

    def _end_search(self, id: int, data: bytes | None) -> None:
        for done in self._searches.pop(id).callbacks:
            done(data)
