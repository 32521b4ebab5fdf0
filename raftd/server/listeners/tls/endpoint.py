"""TLS for outgoing connections to other nodes."""

from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

from twisted.internet import interfaces
from twisted.internet.defer import Deferred
from twisted.internet.protocol import Factory
from twisted.python.failure import Failure
from zope.interface import implementer

from raftd.server.config import TlsMode
from raftd.server.listeners.runtime.sockets import Endpoint
from raftd.server.listeners.tls.transport import TlsFactory
from raftd.server.pki.certificate_loader import Context


@implementer(interfaces.IStreamClientEndpoint)
@dataclass(eq=False)
class SecureEndpoint:
    """A TLS client endpoint. In `accept` mode, it switches between TLS and plain text after each
    failed handshake.

    `successes` returns the number of successful connections to the node.
    """

    endpoint: Endpoint
    context: Callable[[], Context]
    mode: TlsMode
    successes: Callable[[], int]
    _succeeded: int = 0
    _use_tls_next: bool = True

    def connect(self, protocol_factory: Factory) -> Deferred[Any]:
        has_worked = self.successes() > self._succeeded
        self._succeeded = self.successes()
        use_tls = self.mode is TlsMode.REQUIRED or has_worked or self._use_tls_next
        self._use_tls_next = not use_tls

        def unreachable(failure: Failure) -> Failure:
            self._use_tls_next = use_tls  # the failure is unrelated to TLS, so retry the same mode
            return failure

        if not use_tls:
            connected = self.endpoint.connect(protocol_factory)
        else:
            connected = self.endpoint.connect(TlsFactory(self.context, protocol_factory))
            connected.addCallback(lambda transport: transport.wrappedProtocol)
        return connected.addErrback(unreachable)
