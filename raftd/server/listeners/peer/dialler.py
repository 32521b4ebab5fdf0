"""Outgoing peer connections, and reporting of unreachable members."""

from collections.abc import Collection, Iterable
from functools import cache, partial

from twisted.application import service
from twisted.internet import defer
from twisted.logger import Logger

from raftd.common.addresses import format_address
from raftd.common.clock import Reactor
from raftd.raft.messages import Configuration, MemberAddress
from raftd.server.listeners.network import Network
from raftd.server.listeners.peer.protocol import PeerFactory, PeerService, PeerTransport, dial
from raftd.server.listeners.runtime.periodic import PollingService
from raftd.server.listeners.runtime.sockets import Endpoint
from raftd.server.node.config import NodeConfig
from raftd.server.node.peers.dialling import find_peers_to_dial, find_peers_to_probe

#: Seconds between log messages while no leader is known.
NO_LEADER_REMINDER_S = 10.0
#: Seconds between attempts to reach a member that has not connected to this node.
PROBE_S = 5.0
#: Seconds that a removed node keeps running, so that its peers learn that the removal is committed.
REMOVAL_GRACE_S = 0.5


def describe_majority(voter_sets: Iterable[Collection[int]]) -> str:
    """Describe the majority required in each voter set, for log messages."""
    return " and ".join(f"{len(voters) // 2 + 1} of {sorted(voters)}" for voters in voter_sets)


class Links(service.MultiService):
    """The outgoing peer connections of a node. `peers.node` must be set before it starts."""

    _log = Logger("raftd")

    def __init__(
        self, config: NodeConfig, peers: PeerTransport, network: Network, reactor: Reactor
    ) -> None:
        super().__init__()
        self._node_id = config.node
        self._config = config
        self._peers = peers
        self._network = network
        self._reactor = reactor
        self._diallers: dict[int, tuple[MemberAddress, PeerService]] = {}
        # An endpoint remembers whether to try TLS or plain text next.
        self._find_probe_endpoint = cache(self._create_endpoint)
        PollingService(reactor, NO_LEADER_REMINDER_S, self._log_no_leader).setServiceParent(self)
        PollingService(reactor, PROBE_S, self._probe_members).setServiceParent(self)

    def startService(self) -> None:
        super().startService()
        configuration = self._peers.node.raft.membership.latest
        self.dial_members(configuration)
        self._check_own_address(configuration)

    def dial_members(self, configuration: Configuration) -> None:
        """Update the outgoing connections for a new configuration."""
        wanted = find_peers_to_dial(self._config, configuration)
        for peer, (address, dialler) in list(self._diallers.items()):
            if wanted.get(peer) != address:
                del self._diallers[peer]
                # A removed node must first learn that its removal is committed.
                delay_s = 0 if peer in configuration.states else REMOVAL_GRACE_S
                self._reactor.callLater(delay_s, self._stop_dialling, dialler)
        for peer, address in wanted.items():
            if peer not in self._diallers:
                endpoint = self._create_endpoint(peer, address)
                dialler = dial(self._peers, peer, endpoint, self._reactor)
                dialler.setServiceParent(self)
                self._diallers[peer] = (address, dialler)

    def _create_endpoint(self, peer: int, address: MemberAddress) -> Endpoint:
        return self._network.create_endpoint(address, partial(self._peers.connection_count, peer))

    def _stop_dialling(self, dialler: PeerService) -> None:
        if dialler.parent is not None:  # this node may have stopped in the meantime
            defer.maybeDeferred(dialler.disownServiceParent)

    async def _probe_members(self) -> None:
        """Connect once to each member that has not connected to this node.

        A lost connection is not reopened, so it cannot displace the member's own repeatedly.
        """
        peers = self._peers
        configuration = peers.node.raft.membership.latest
        for peer, address in find_peers_to_probe(self._config, configuration).items():
            if self.running and not peers.is_connected(peer):
                endpoint = self._find_probe_endpoint(peer, address)
                await endpoint.connect(PeerFactory(peers, peer)).addErrback(lambda failure: None)

    def _check_own_address(self, configuration: Configuration) -> None:
        known = configuration.addresses.get(self._node_id)
        own = self._config.addresses[self._node_id]
        if known is not None and (known.host, known.peer) != (own.host, own.peer):
            self._log.warn(
                "this node may be unreachable: its registered address is {known}, but it "
                "listens on {own}. Restart the node at the registered address, or replace it "
                "(see `raftd docs members`)",
                known=format_address(known.host, known.peer),
                own=format_address(own.host, own.peer),
            )

    async def _log_no_leader(self) -> None:
        """If no leader is known, log a warning that lists the unreachable voters."""
        raft = self._peers.node.raft
        if raft.leader:
            return
        nodes = sorted(raft.voters)
        missing = [
            node for node in nodes if node != self._node_id and node not in self._peers.reachable
        ]
        self._log.warn(
            "no leader: commands are blocked. Unreachable voters: {missing} of {nodes}; "
            "a quorum requires {needed}{reasons}",
            nodes=nodes,
            missing=missing or "none",
            needed=describe_majority(raft.membership.voter_sets),
            reasons="".join(
                f". Node {node}: {problem}" for node, problem in self.find_problems().items()
            ),
        )

    def find_problems(self) -> dict[int, str]:
        """Return the connection error for each unreachable voter.

        The result is empty while a leader is known.
        """
        problems: dict[int, str] = {}
        if self._peers.node.raft.leader:
            return problems
        for peer in sorted(self._peers.node.raft.voters):
            problem = self._peers.find_problem(peer)
            if not problem and peer > self._node_id and peer not in self._peers.reachable:
                problem = "the peer has not connected to this node; see the peer's log"
            if problem:
                problems[peer] = problem
        return problems
