"""Outgoing connections to peers."""

from twisted.internet.address import IPv4Address
from twisted.internet.interfaces import IReactorPluggableNameResolver
from twisted.internet.protocol import Factory, Protocol
from twisted.internet.testing import MemoryReactorClock
from zope.interface import implementer

from raftd.raft.messages import MemberAddress
from raftd.server import config
from raftd.server.listeners.network import Network


class Resolver:
    def resolveHostName(self, receiver, host, portNumber=0, **options):
        receiver.resolutionBegan(None)
        receiver.addressResolved(IPv4Address("TCP", "192.0.2.1", portNumber))
        receiver.resolutionComplete()


@implementer(IReactorPluggableNameResolver)
class ResolvingReactor(MemoryReactorClock):
    def __init__(self):
        super().__init__()
        self.nameResolver = Resolver()


def test_connecting_to_an_unresponsive_address_times_out_after_five_seconds():
    """A restarted pod has a new address, which only the next attempt can find."""
    reactor = ResolvingReactor()
    network = Network(config.load(None), 1, reactor)
    endpoint = network.create_endpoint(MemberAddress("peer.test", 11302, 0), lambda: 0)
    endpoint.connect(Factory.forProtocol(Protocol))
    ((host, port, _, timeout_s, _),) = reactor.tcpClients
    assert (host, port, timeout_s) == ("192.0.2.1", 11302, 5)
