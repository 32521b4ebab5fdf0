"""Listening ports that do bounded work in each reactor iteration."""

from typing import Any

from twisted.application import service
from twisted.internet import tcp, unix
from twisted.internet.defer import Deferred
from twisted.internet.protocol import Factory

from raftd.common.clock import Reactor

#: The number of connections that the kernel holds until they are accepted. It serves them in order,
#: so a longer queue would yield clients that are about to give up.
_BACKLOG = 1024
#: The maximum number of connections accepted per poll. Twisted's own number grows without a limit.
MAX_ACCEPTS = 32


class ClientSocket:
    """The socket of a client, which `IterationReactor` lets wait if the node is busy."""

    #: Whether the node has started a TLS handshake that is not complete.
    is_shaking_hands = False


class _TcpClientSocket(tcp.Server, ClientSocket):
    pass


class _UnixClientSocket(unix.Server, ClientSocket):
    pass


def mark_handshake(transport: object, is_in_progress: bool) -> None:
    if isinstance(transport, ClientSocket):
        transport.is_shaking_hands = is_in_progress


class _BoundedPort(tcp.Port):
    def doRead(self) -> None:
        self.numberAccepts = MAX_ACCEPTS
        super().doRead()


class _TcpClientPort(_BoundedPort):
    transport = _TcpClientSocket


class _UnixClientPort(_BoundedPort, unix.Port):
    transport = _UnixClientSocket


class _PortService(service.Service):
    """A service that listens on a port. Starting it can raise CannotListenError."""

    def __init__(self, port: Any) -> None:
        self._port = port

    def privilegedStartService(self) -> None:
        if not self._port.connected:
            self._port.startListening()

    def startService(self) -> None:
        super().startService()
        self.privilegedStartService()

    def stopService(self) -> Deferred[None] | None:
        super().stopService()
        stopped: Deferred[None] | None = self._port.stopListening()
        return stopped


def listen_tcp(
    reactor: Reactor, interface: str, port: int, factory: Factory, is_for_clients: bool = False
) -> service.Service:
    """Return a service for a TCP port. The connections of clients yield to all others."""
    port_type: Any = _TcpClientPort if is_for_clients else _BoundedPort
    return _PortService(port_type(port, factory, _BACKLOG, interface, reactor))


def listen_unix(reactor: Reactor, path: str, factory: Factory) -> service.Service:
    """Return a service for a Unix socket, which clients of the node's group can use."""
    port_type: Any = _UnixClientPort  # Twisted also accepts a path as text
    return _PortService(port_type(path, factory, _BACKLOG, 0o660, reactor))
