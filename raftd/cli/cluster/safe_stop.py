"""The decision of `raftd member wait-safe`: whether a node can stop without a loss of the quorum.

Commands for different nodes can run at the same time, and each would count on the node of another.
They therefore announce their intent at their own nodes, where the others read it. A command returns
only if stopping is still safe *after* it has announced `stopping`. Of two such commands, at least
one sees the other's announcement, goes back to `waiting`, and tries again after a random delay.
"""

import random
import time
from collections.abc import Mapping
from itertools import count
from typing import NamedTuple

import click

from raftd.cli.cluster.status import DetailedStatus, UnsupportedVersion, request_statuses
from raftd.cli.support.cluster_options import ClusterClient, check_reply
from raftd.client.core.node_choice import find_client_addresses
from raftd.common.addresses import format_address
from raftd.common.errors import CommandRefused, NodeNotListening, NodeNotResponding
from raftd.common.reporting import format_exact_seconds
from raftd.protocol.connection.admin import connect_to_any
from raftd.protocol.connection.url import HostPort
from raftd.protocol.wire.client import (
    Done,
    Members,
    MembersRequest,
    StopIntent,
    StopIntentRequest,
)
from raftd.raft.membership import format_nodes
from raftd.raft.quorum import has_majority

#: The range of the delay between two checks, in seconds.
_DELAY_S = (0.2, 0.8)
#: Seconds after which another voter counts as not responding.
_STATUS_TIMEOUT_S = 2.0
#: The size of the smallest cluster that can spare a node.
_MIN_NODES = 3
#: Seconds for which the node itself may not respond. After the loss of a machine, lookups of its
#: name can fail until Kubernetes has noticed that a name server is gone.
_PATIENCE_S = 120.0


class Safety(NamedTuple):
    can_stop: bool
    reason: str


class SafeStop:
    """The successive checks for one node, without I/O."""

    def __init__(self, allows_shutdown: bool) -> None:
        self._allows_shutdown = allows_shutdown
        #: The intent to announce before the next check.
        self.intent: StopIntent = "waiting"
        #: For each responding voter, the commit index when it first responded. The voter has caught
        #: up once it has applied that entry, however fast the log grows.
        self._targets: dict[int, int] = {}

    def check(self, own: int, members: Members, statuses: Mapping[int, DetailedStatus]) -> Safety:
        """Judge the statuses of the voters that respond. `members` is the view of the node `own`.

        The node can stop only after two checks in a row have allowed it.
        """
        safety = self._judge(own, members, statuses)
        is_confirmed = safety.can_stop and self.intent == "stopping"
        self.intent = "stopping" if safety.can_stop else "waiting"
        return Safety(is_confirmed, safety.reason)

    def _judge(self, own: int, members: Members, statuses: Mapping[int, DetailedStatus]) -> Safety:
        voter_sets = members.configuration.voter_sets
        voters = frozenset().union(*voter_sets)
        if own not in voters:
            return Safety(True, f"node {own} is not a voter")
        commit_index = max((status.commit_index for status in statuses.values()), default=0)
        self._targets = {node: self._targets.get(node, commit_index) for node in statuses}
        others = {node: statuses[node] for node in voters - {own} if node in statuses}
        staying = {
            node
            for node, status in others.items()
            if status.leader and status.applied_index >= self._targets[node]
            if not status.is_lagging
            if not (status.is_disk_full or status.is_diverged or status.stop_intent == "stopping")
        }
        if has_majority(voter_sets, staying):
            return Safety(True, f"nodes {format_nodes(staying)} form a quorum without node {own}")
        # A leader proves that a quorum exists, even if this command cannot reach its nodes.
        if not members.leader and not has_majority(voter_sets, {own, *others}):
            return Safety(True, "the cluster has no quorum to lose")
        if self._allows_shutdown and others and all(each.stop_intent for each in others.values()):
            return Safety(True, "all running voters are stopping")
        # Kubernetes no longer updates the files of a pod that it has deleted.
        if (
            self._allows_shutdown
            and own in statuses
            and statuses[own].lacks_revocations(others.values())
        ):
            return Safety(True, f"node {own} admits certificates that have been revoked")
        missing = format_nodes(voters - staying - {own})
        return Safety(False, f"the quorum needs node {own}; voters that are not ready: {missing}")


def find_own_node(cluster: ClusterClient) -> HostPort:
    """Return the client listener of the node that the options select. Raises UsageError."""
    from raftd.server.config import is_this_machine

    addresses = cluster.addresses
    if cluster.config is not None:
        addresses = [address for address in addresses if is_this_machine(address[0])]
    if len(addresses) != 1:
        raise click.UsageError("specify the client listener of the node that you want to stop")
    return addresses[0]


def wait_until_safe(
    cluster: ClusterClient, address: HostPort, wait_s: float, allows_shutdown: bool
) -> str:
    """Wait until the node at `address` can stop, and return the reason. Raises RaftdError."""
    checks, deadline_s, logged = SafeStop(allows_shutdown), time.monotonic() + wait_s, ""
    for attempt in count():
        try:
            own, members = _announce_patiently(cluster, address, checks.intent, deadline_s)
        except NodeNotListening:
            if address not in cluster.addresses:  # it could be mistyped
                raise
            return f"safe to stop: no node is running at {format_address(*address)}"
        if len(members.configuration.states) < _MIN_NODES and not _will_grow(cluster):
            raise CommandRefused(f"a cluster of fewer than {_MIN_NODES} nodes cannot spare a node")
        can_stop, reason = checks.check(own, members, _request_voters(cluster, members))
        if can_stop:
            break
        if checks.intent == "stopping":
            continue
        # At the first check, even a healthy follower can be a few entries behind.
        if attempt and time.monotonic() >= deadline_s:
            raise CommandRefused(f"not safe to stop after {format_exact_seconds(wait_s)}: {reason}")
        if attempt and reason != logged:
            logged = reason
            click.echo(f"waiting: {reason}", err=True)
        time.sleep(random.uniform(*_DELAY_S))  # nodes do not report changes to clients
    return f"safe to stop: {reason}"


def _announce_patiently(
    cluster: ClusterClient, address: HostPort, intent: StopIntent, deadline_s: float
) -> tuple[int, Members]:
    """Repeat `_announce` after temporary failures, because Kubernetes stops a pod on any error."""
    deadline_s = min(deadline_s, time.monotonic() + _PATIENCE_S)
    while True:
        try:
            return _announce(cluster, address, intent)
        except NodeNotResponding as error:
            if isinstance(error, NodeNotListening) or time.monotonic() >= deadline_s:
                raise
        time.sleep(random.uniform(*_DELAY_S))  # a lookup can fail without a delay


def _announce(cluster: ClusterClient, address: HostPort, intent: StopIntent) -> tuple[int, Members]:
    """Announce the intent at a node. Return its id and its view of the members."""
    credentials = cluster.find_credentials()
    with connect_to_any([address], cluster.timeout_s, cluster.tls, credentials) as connection:
        check_reply(connection.send_request(StopIntentRequest(1, intent)).reply, Done)
        members = check_reply(connection.send_request(MembersRequest(2)).reply, Members)
        return connection.node, members


def _will_grow(cluster: ClusterClient) -> bool:
    """Return whether the configuration file expects enough nodes, as during a replacement."""
    from raftd.server.config import load

    return cluster.config is not None and len(load(cluster.config).initial_voters) >= _MIN_NODES


def _request_voters(cluster: ClusterClient, members: Members) -> dict[int, DetailedStatus]:
    addresses = find_client_addresses(members, cluster.addresses[0][0])
    with ClusterClient(cluster.url, timeout_s=_STATUS_TIMEOUT_S) as impatient:
        results = request_statuses(impatient, addresses).values()
    for result in results:
        if isinstance(result, UnsupportedVersion):
            raise result
    return {
        status.node: status
        for status in results
        if isinstance(status, DetailedStatus)
        if status.cluster_id == members.configuration.cluster_id
    }
