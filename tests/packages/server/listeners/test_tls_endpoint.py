"""The choice between TLS and plain text when a node in `accept` mode connects to a peer."""

from types import SimpleNamespace

from OpenSSL import SSL
from twisted.internet.defer import Deferred
from twisted.internet.protocol import Factory

from raftd.server.config import TlsMode
from raftd.server.listeners.tls.endpoint import SecureEndpoint


def test_tls_is_used_again_after_peer_was_unreachable():
    plain, used_tls, successes = Factory(), [], 0

    def connect(factory):
        used_tls.append(factory is not plain)
        return Deferred()

    endpoint = SecureEndpoint(
        SimpleNamespace(connect=connect),
        lambda: SSL.Context(SSL.TLS_METHOD),
        TlsMode.ACCEPT,
        lambda: successes,
    )
    endpoint.connect(plain)
    successes += 1
    for _ in range(3):
        attempt = endpoint.connect(plain).addErrback(lambda failure: None)
        attempt.errback(ConnectionRefusedError())
    assert used_tls == [True] * 4
