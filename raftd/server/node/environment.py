"""A node's interfaces to its process, its peers and operators."""

from collections.abc import Callable, Iterator
from itertools import count
from random import Random
from typing import NamedTuple, Protocol

from raftd.common.clock import Clock
from raftd.common.note import Note
from raftd.protocol.wire.peer import PeerMessage
from raftd.raft.messages import Configuration
from raftd.raft.ready import RoleChange
from raftd.server.node.wall_clock import NO_BOOT_CLOCK, BootClock

#: Runs a generator in a child process, on the state as of the call. The callback receives its last
#: result, or None if the process has failed.
Compute = Callable[[Callable[[], Iterator[bytes]], Callable[[bytes | None], None]], None]


class Environment(NamedTuple):
    """A process's clocks, scheduler and random number generator, real or simulated.

    `call_soon` calls a function with arguments after all available input has been delivered.
    `schedule_earlier` moves the next tick to the given number of seconds from now; it is called if
    the tick is needed sooner than `Node.tick` reported. `fail` is called with a fatal error and
    must terminate the process.
    """

    clock: Clock
    wall_s: Callable[[], float]
    random: Random
    call_soon: Callable[..., object]
    schedule_earlier: Callable[[float], None]
    fail: Callable[[BaseException], None]
    compute: Compute
    boot_clock: BootClock = NO_BOOT_CLOCK


class Transport(Protocol):
    """Transport to other nodes. Messages may be lost, but each node receives them in order."""

    def send(self, node: int, message: PeerMessage) -> None:
        """Queue a message. It is dropped if the node is not connected."""

    def flush(self) -> None:
        """Send the messages that were queued in this iteration."""

    def is_connected(self, node: int) -> bool:
        """Return whether this node has accepted a connection with `node` that is still open."""


class Observer(Protocol):
    """Receiver of events that are relevant to operators."""

    def role_changed(self, change: RoleChange) -> None: ...

    def message_logged(self, note: Note) -> None: ...

    def members_changed(self, configuration: Configuration) -> None:
        """Called when this node's log contains a new configuration."""

    def was_removed(self) -> None:
        """Called when this node's removal is committed. The node must shut down."""

    def gateway_closed(self, incarnation: int) -> None:
        """Called when the cluster has closed this node's gateway.

        Client connections are closed, and the node continues under the new `incarnation`.
        """

    def gateway_timed_out(self, node: int, incarnation: int) -> None:
        """Called when this leader closes the sessions of an unresponsive node."""


def generate_request_numbers(incarnation: int, used: int = 0) -> Iterator[int]:
    """Yield the 63-bit numbers that match the replies of peers to requests, after `used` others.

    A late reply to an earlier process must not match a request of this process. The upper half is
    therefore the incarnation, and the lower half wraps around instead of overflowing into it.
    """
    upper = (incarnation % (1 << 31)) << 32
    return (upper + number % (1 << 32) for number in count(used + 1))
