"""Choose the peers to which a node opens connections."""

from raftd.raft.messages import Configuration, MemberAddress
from raftd.server.node.config import NodeConfig


def find_peers_to_dial(
    config: NodeConfig, configuration: Configuration
) -> dict[int, MemberAddress]:
    """Return the addresses of the members with lower ids; the others connect to this node.

    Addresses come from the log, or from the configuration file during bootstrap.
    """
    addresses = {**config.addresses, **configuration.addresses}
    members = set(configuration.states)
    if config.node not in members:
        # A new node receives old configurations first, which may not include the leader.
        members |= {*config.voters}.difference(configuration.removed)
    # If several nodes share an address, the node with the highest id has replaced the others.
    known = sorted(addresses.keys() & {*members, config.node})
    current = {(addresses[peer].host, addresses[peer].peer): peer for peer in known}
    return {peer: addresses[peer] for peer in current.values() if peer < config.node}


def find_peers_to_probe(
    config: NodeConfig, configuration: Configuration
) -> dict[int, MemberAddress]:
    """Return the addresses of the members that should connect to this node, but may not know it.

    A member that lags may not know that this node was added, and no member dials a removed node.
    With slots, new nodes have the highest ids, and join requests reveal a removal.
    """
    if config.has_slots:
        return {}
    return {
        peer: address for peer, address in configuration.addresses.items() if peer > config.node
    }
