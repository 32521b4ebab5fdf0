"""A connection that is attached to a replicated client session.

Several requests can be in progress, and their replies can arrive in any order. The session is part
of the replicated state (`jobs/sessions/clients.py`) and outlives the connection.
"""

from collections.abc import Callable

from msgspec.structs import replace

from raftd.protocol.schema import operations
from raftd.protocol.schema import replies as r
from raftd.protocol.schema.commands import Attach, AttachAs, Detach, Liveness, SessionRequest
from raftd.server.node.gateway.ordered_channel import (
    CLOSED,
    NEW,
    ChannelState,
    CommandQueue,
    SessionOwner,
    size_of,
    to_repeated,
)

#: Called with a request id, the reply, and the index at which the request was applied (0 if it was
#: not). The id is 0 for any reply to `attach` and for the notice that another connection has
#: attached to the session.
OnReply = Callable[[int, r.OperationReply | r.Attached | r.TakenOver | r.NotAuthorized, int], None]


class SessionChannel(CommandQueue):
    """The command queue for a connection that uses a client session.

    After `attach`, any number of requests can be in progress. Each receives one reply; a
    subscription also receives jobs.
    """

    def __init__(
        self, gateway: SessionOwner, number: int, on_lost: Callable[[], None], on_reply: OnReply
    ) -> None:
        super().__init__(gateway, number, on_lost)
        self._on_reply = on_reply
        #: Whether the listener has evidence that the client has ended.
        self.is_client_gone = False
        self._liveness = Liveness(number, False, 0)  # as last reported
        #: Sizes of pending requests, by id.
        self._sizes: dict[int, int] = {}
        #: The pending reserves that have not been cancelled, by id.
        self._reserves: dict[int, SessionRequest] = {}

    def attach(self, token: bytes, name: str) -> None:
        """Attach to the session with this token, authenticating with `login`."""
        self._queue(
            Attach(self.number, token, name)
            if self.login is None
            else AttachAs(self.number, token, self.login, name)
        )

    def submit(
        self,
        id: int,
        answered: int,
        waiting: list[int],
        operation: operations.Operation,
        is_repeat: bool = False,
    ) -> None:
        """Submit a request. Do nothing if the connection is closed.

        `is_repeat` marks a retry. The gateway never rejects a retried put, because the put may
        already have been applied.
        """
        if self.state is CLOSED:
            return
        command = SessionRequest(self.number, id, answered, waiting, operation)
        if not is_repeat and (rejection := self._gateway.find_rejection(command)):
            self._on_reply(id, rejection, 0)
            return
        size = size_of(command)
        self._sizes[id] = size
        self._count_bytes(size)
        if type(operation) is operations.Reserve:
            self._reserves[id] = command
        elif self._reserves and type(operation) is operations.StopReserving:
            self._reserves.pop(operation.ask, None)
        self._queue(command, size)

    def repeat_reserve(self, reply: r.Reply) -> r.Reply | None:
        """Repeat the request, which then reserves other jobs.

        See `jobs/handlers/request_deduplication.py`.
        """
        request = self._reserves.get(reply.id) if type(reply) is r.RequestReply else None
        if request is None or type(request.what) is not operations.Reserve:
            return reply
        self._queue(replace(request, what=to_repeated(request.what)))
        return None

    def report_liveness(self, is_silent: bool, patience_ms: int) -> bool:
        """Submit a `Liveness` command if a value has changed. Return whether one was submitted."""
        liveness = Liveness(self.number, is_silent, patience_ms)
        if liveness == self._liveness or self.state is ChannelState.CLOSED:
            return False
        self._liveness = liveness
        self._queue(liveness)
        return True

    def _queue(self, command: Attach | AttachAs | Liveness | SessionRequest, size: int = 0) -> None:
        """Queue a command for the next batch. `size` is its `size_of`, if that is known."""
        if self.state is NEW:
            self._advance(ChannelState.USED)
        self.queued.append((command, size or size_of(command)))
        self._gateway.enqueue(self)

    @property
    def close_command(self) -> Detach:
        """The command that detaches the connection and keeps the session."""
        return Detach(self.number, self.deliveries.token, self.is_client_gone)

    def reply_received(self, reply: r.Reply, index: int) -> None:
        """Process a reply to `attach` or to a request.

        A reply can also report that another connection has attached to the session.
        """
        if type(reply) is r.RequestReply:
            content = reply.reply
            if type(content) is r.Pushed:
                self.deliveries.add(content.job.token)
            else:
                self._count_bytes(-self._sizes.pop(reply.id, 0))
                if self._reserves:
                    self._reserves.pop(reply.id, None)
                if type(content) is r.Jobs and content.jobs:
                    self.deliveries.add(content.jobs[-1].token)
            self._on_reply(reply.id, content, index)
        elif isinstance(reply, r.Attached | r.TakenOver | r.NotAuthorized):
            self._on_reply(0, reply, index)

    def has_lost_replies(self, unapplied: int, is_waiting: bool) -> bool:
        """Return whether the client must reattach to recover lost replies."""
        return self.state is ChannelState.REPLICATED

    def _drop(self) -> None:
        super()._drop()
        self._on_reply = lambda id, reply, index: None
