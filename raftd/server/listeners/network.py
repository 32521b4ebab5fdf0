"""A node's listening ports and outgoing connections, with TLS if it is configured."""

from collections.abc import Callable

from twisted.application import service
from twisted.internet.endpoints import HostnameEndpoint
from twisted.internet.protocol import Factory

from raftd.common.addresses import is_loopback
from raftd.common.clock import Reactor
from raftd.common.errors import ConfigError
from raftd.common.limits import CERTIFICATE_CHECK_S, HANGUP_CHECK_S, PEER_TCP_TIMEOUT_MS
from raftd.raft.messages import MemberAddress
from raftd.server.config import Config, TlsMode
from raftd.server.listeners.client_limits import ConnectionLimiter, max_client_connections
from raftd.server.listeners.runtime.periodic import repeat
from raftd.server.listeners.runtime.ports import listen_tcp, listen_unix
from raftd.server.listeners.runtime.sockets import (
    Endpoint,
    SocketTransport,
    is_secure,
    remove_stale_socket,
)
from raftd.server.pki.uris import is_node
lazy from raftd.server.pki.certificate_loader import Certificates


def find_address(config: Config, node: int) -> MemberAddress:
    """Return the configured address at which other nodes reach `node`."""
    address = config.address(node)
    return MemberAddress(address.host, address.peer, address.client or 0)


def load_certificates(config: Config, node: int) -> Certificates | None:
    """Return the node's certificates, or None without TLS. Raises ConfigError."""
    if config.tls is None:
        return None
    slot = config.find_slot(node)
    try:
        return Certificates(config.tls.for_node(slot), config.cluster, slot)
    except ConfigError as unusable:
        raise ConfigError(f"tls: {unusable}") from None


def is_authenticated_peer(config: Config, transport: SocketTransport, peer: int) -> bool:
    """Return whether the connection's certificate, if required, belongs to the peer."""
    if not is_secure(transport):
        return config.tls is None or config.tls.mode is TlsMode.ACCEPT
    from raftd.server.listeners.tls.transport import find_remote_uris

    return is_node(config.cluster, config.find_slot(peer), find_remote_uris(transport) or ())


class Network(service.MultiService):
    """A service for a node's listeners and certificates. Raises ConfigError on creation or startup
    if they cannot be set up."""

    def __init__(self, config: Config, node: int, reactor: Reactor) -> None:
        super().__init__()
        self.limiter = ConnectionLimiter(reactor, max_client_connections())
        self.certificates = load_certificates(config, node)
        self._address = config.address(node)
        self._mode = config.tls.mode if config.tls is not None else TlsMode.OFF
        self._reactor = reactor
        repeat(reactor, HANGUP_CHECK_S, self.limiter.check_hangups).setServiceParent(self)
        if self.certificates is not None:
            repeat(reactor, CERTIFICATE_CHECK_S, self.certificates.check).setServiceParent(self)

    @property
    def is_insecure(self) -> bool:
        """Whether TLS is optional, or other machines can connect without it."""
        if self._mode is TlsMode.OFF:
            return not is_loopback(self._address.interface)
        return self._mode is TlsMode.ACCEPT

    def listen(self, name: str, factory: Factory) -> None:
        """Add the listener `name` if it is configured."""
        reactor, address = self._reactor, self._address
        if (port := getattr(address, name)) is not None:
            secured = self._secure(name, factory)
            server = listen_tcp(reactor, address.interface, port, secured, name != "peer")
            server.setServiceParent(self)
        if name == "line" and address.line_socket is not None:
            listen_unix(reactor, address.line_socket, factory).setServiceParent(self)

    def _secure(self, name: str, factory: Factory) -> Factory:
        certificates = self.certificates
        if certificates is None:
            return factory
        from raftd.server.listeners.tls.listener import SecureListener

        context = certificates.peer_context if name == "peer" else certificates.client_context
        return SecureListener(name, factory, context, self._mode, self._reactor, self.limiter)

    def privilegedStartService(self) -> None:
        path = self._address.line_socket
        if path is not None and (reason := remove_stale_socket(path)) is not None:
            raise ConfigError(reason)
        super().privilegedStartService()

    def create_endpoint(self, address: MemberAddress, successes: Callable[[], int]) -> Endpoint:
        """Return an endpoint for a peer listener. `successes` is as in `SecureEndpoint`."""
        # The host name is resolved again only after a timeout, and a peer can have a new address.
        timeout_s = PEER_TCP_TIMEOUT_MS / 1000
        endpoint = HostnameEndpoint(self._reactor, address.host, address.peer, timeout_s)
        if self.certificates is None:
            return endpoint
        from raftd.server.listeners.tls.endpoint import SecureEndpoint

        return SecureEndpoint(endpoint, self.certificates.dial_context, self._mode, successes)
