"""The limit on the memory that unsent replies use on all listeners of a node.

Replies never wait for the budget, because slow clients would then delay fast clients. Instead, the
node closes the connections that would take longest to receive their replies. The oldest transfers
keep half of the budget, so that some replies arrive even if all clients are equally slow.

A connection is counted only while the buffer of its transport is full, so that replies that the
socket accepts immediately cost nothing.
"""

from collections.abc import Callable
from dataclasses import dataclass
from typing import Protocol

from raftd.common.clock import Clock
from raftd.common.limits import WRITE_BUFFER_BYTES
from raftd.server.listeners.runtime.sockets import SocketTransport, buffered, discard_unsent, unsent
from raftd.server.node.node import Node

#: Estimated remaining time in seconds above which even the oldest transfer can be closed.
_MAX_PROTECTED_S = 60.0
#: The share of the limit that remains in use after closing connections. The difference keeps the
#: node from sorting all transfers for each reply.
_TARGET_SHARE = 7 / 8


class ReplyConnection(Protocol):
    """A connection whose replies count toward the budget."""

    transport: SocketTransport
    host: str | None
    #: The listener's name.
    listener: str

    def abort(self) -> None:
        """Close the connection."""


@dataclass(slots=True)
class _Transfer:
    """The replies of a connection since its buffer became full."""

    started_s: float
    written_bytes: int
    #: Size of the buffers when they were last measured.
    buffered_bytes: int = 0

    def estimate_remaining_s(self, unsent_bytes: int, now_s: float) -> float:
        """Return the time that sending the rest takes at the average rate of the transfer."""
        sent_bytes = max(0, self.written_bytes - unsent_bytes) + WRITE_BUFFER_BYTES
        return (now_s - self.started_s) * unsent_bytes / sent_bytes


def _find_limit(node: Node) -> int:
    return node.config.limits.unsent_bytes + node.max_job_size


class ReplyBudget:
    """The unsent replies of a node. `on_closed` receives each connection that the budget closes."""

    def __init__(self, clock: Clock, on_closed: Callable[[ReplyConnection], None]) -> None:
        #: The total size of the counted buffers, and of the replies that are being assembled.
        self.used_bytes = 0
        self._clock = clock
        self._on_closed = on_closed
        self._transfers: dict[ReplyConnection, _Transfer] = {}  # oldest first
        self._held_bytes: dict[ReplyConnection, int] = {}

    def charge(self, connection: ReplyConnection, size_bytes: int, node: Node) -> None:
        """Count a write of `size_bytes` after which the connection's buffer is full.

        Close connections if the limit is exceeded without this write, so that a reply of any size
        can be sent.
        """
        if (transfer := self._transfers.get(connection)) is None:
            transfer = _Transfer(self._clock.seconds(), unsent(connection.transport))
            self._transfers[connection] = transfer
        else:
            transfer.written_bytes += size_bytes
        self._measure(connection)
        limit_bytes = _find_limit(node)
        if self.used_bytes - size_bytes <= limit_bytes:
            return
        for other in self._transfers:
            self._measure(other)
        for slowest in self._sort_for_closing(limit_bytes // 2):
            if self.used_bytes - size_bytes <= limit_bytes * _TARGET_SHARE:
                break
            if slowest is not connection or transfer.buffered_bytes > size_bytes:
                self._close(slowest)

    def release(self, connection: ReplyConnection) -> None:
        """Stop counting the buffer of a connection that has sent everything or is closed."""
        if (transfer := self._transfers.pop(connection, None)) is not None:
            self.used_bytes -= transfer.buffered_bytes

    def try_hold(self, connection: ReplyConnection, size_bytes: int, node: Node) -> bool:
        """Count an incomplete reply of `size_bytes`, unless half of the budget is in use. Return
        whether it was counted. Otherwise the caller must send the reply without adding to it."""
        self.end_hold(connection)
        if self.used_bytes + size_bytes > _find_limit(node) // 2:
            return False
        self._held_bytes[connection] = size_bytes
        self.used_bytes += size_bytes
        return True

    def end_hold(self, connection: ReplyConnection) -> None:
        """Undo `try_hold`."""
        self.used_bytes -= self._held_bytes.pop(connection, 0)

    def _measure(self, connection: ReplyConnection) -> None:
        transfer, size_bytes = self._transfers[connection], buffered(connection.transport)
        self.used_bytes += size_bytes - transfer.buffered_bytes
        transfer.buffered_bytes = size_bytes

    def _sort_for_closing(self, protected_bytes: int) -> list[ReplyConnection]:
        """Return the connections, slowest first, but with the oldest `protected_bytes` last."""
        now_s = self._clock.seconds()
        ranks: dict[ReplyConnection, tuple[bool, float]] = {}
        for connection, transfer in self._transfers.items():
            if not transfer.buffered_bytes:
                continue
            remaining_s = transfer.estimate_remaining_s(unsent(connection.transport), now_s)
            is_protected = (
                remaining_s <= _MAX_PROTECTED_S and transfer.buffered_bytes <= protected_bytes
            )
            if is_protected:
                protected_bytes -= transfer.buffered_bytes
            ranks[connection] = is_protected, -remaining_s
        return sorted(ranks, key=ranks.__getitem__)

    def _close(self, connection: ReplyConnection) -> None:
        self.release(connection)
        connection.abort()
        # The transport closes in the next reactor iteration, but many replies can precede that.
        discard_unsent(connection.transport)
        self._on_closed(connection)
