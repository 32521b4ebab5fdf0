"""Joining a running cluster (`raftd serve --join`) without a configuration file.

Before it starts, the new node requests the list of members from any member, and asks to be added.
An id can only be used once, so everything that could prevent startup is checked first. When the
node is restarted with the same options, it only checks that the cluster is the same. That check is
skipped if the member is unreachable, because the node's own log contains the membership.
"""

import os
import socket
import time
from typing import NamedTuple

from msgspec.structs import replace

from raftd.common.addresses import format_address, is_loopback, parse_ip
from raftd.common.errors import ConfigError, RaftdError
from raftd.common.reporting import format_command
from raftd.protocol.connection.admin import AdminConnection, NoReply
from raftd.protocol.connection.credentials import CredentialFiles
from raftd.protocol.connection.tls import TlsFiles
from raftd.protocol.connection.url import HostPort
from raftd.protocol.wire.client import (
    AddMemberRequest,
    Done,
    Failed,
    Members,
    MembersRequest,
    Request,
)
from raftd.raft.admin_results import AdminOutcome
from raftd.raft.messages import Configuration
from raftd.server.config import Config, NodeAddress, TlsMode
from raftd.server.storage.filesystem import RealFileSystem
from raftd.server.storage.vote import Identity, VoteFile

_TIMEOUT_S = 15.0
_CHECK_TIMEOUT_S = 2.0
_RETRY_S = 0.2
#: Temporary refusals, for example while another node joins.
_TEMPORARY = {
    AdminOutcome.BUSY,
    AdminOutcome.NO_LEADER,
    AdminOutcome.NOT_LEADER,
    AdminOutcome.LEADER_NOT_READY,
    AdminOutcome.CHANGE_IN_PROGRESS,
    AdminOutcome.TRANSFER_IN_PROGRESS,
}


class Joined(NamedTuple):
    """The result of `join`.

    `config` contains all known members. `voters` are the voters of the cluster, without the new
    node. `note` is a log message.
    """

    config: Config
    voters: tuple[int, ...]
    note: str


def join(seed: HostPort, config: Config, node: int, has_file: bool) -> Joined:
    """Add `node` to a cluster through the member whose client address is `seed`.

    `config` contains the new node's listeners. Without a configuration file (`has_file` is false),
    the node adopts the cluster's timeouts. This function blocks. Raises ConfigError if the node
    cannot join.
    """
    own = config.address(node)
    try:
        identity = VoteFile(RealFileSystem(), f"{config.data}/{node}").read()
        if identity is not None and identity.cluster_id:
            return _rejoin(seed, config, identity, has_file)
        _check_node(seed, config, node)
        with _connect(seed, config, node, _TIMEOUT_S) as connection:
            members = _request(connection, MembersRequest(1), Members)
            _become_member(connection, members.configuration, node, own)
    except NoReply as reason:
        raise ConfigError(f"--join {format_address(*seed)}: no reply: {reason}") from None
    except RaftdError as reason:
        raise ConfigError(f"--join {format_address(*seed)}: {reason}") from None
    known = {
        other: NodeAddress(address.host, address.peer, client=address.client or None)
        for other, address in members.configuration.addresses.items()
        if other != node
    }
    config = _with_timings(
        replace(config, cluster=members.cluster, nodes={**known, node: own}),
        members,
        has_file,
    )
    # The data directory left by an earlier attempt records the voters at that time.
    voters = identity.voters if identity is not None else members.configuration.voters
    return Joined(config, voters, f"joined cluster {members.cluster!r} at {format_address(*seed)}")


def _connect(seed: HostPort, config: Config, node: int, timeout_s: float) -> AdminConnection:
    """Connect with the node's certificate if TLS is required, otherwise with $RAFTD_TOKEN."""
    if config.tls is None or config.tls.mode is TlsMode.ACCEPT:
        return AdminConnection(seed, timeout_s)
    files = config.tls.for_node(node)
    tls = TlsFiles(files.ca, files.certificate, files.key)
    return AdminConnection(seed, timeout_s, tls, CredentialFiles())


def _rejoin(seed: HostPort, config: Config, identity: Identity, has_file: bool) -> Joined:
    """Return the configuration of a node that has already joined. Raises ConfigError if `seed`
    replies and belongs to a different cluster."""
    note = f"this data directory already belongs to cluster {identity.cluster!r}"
    try:
        with _connect(seed, config, identity.node, _CHECK_TIMEOUT_S) as connection:
            members = _request(connection, MembersRequest(1), Members)
    except NoReply:
        pass
    else:
        if members.configuration.cluster_id not in (b"", identity.cluster_id):
            raise ConfigError(
                f"{config.data}/{identity.node} contains data from another cluster, "
                f"{identity.cluster!r}; move the directory elsewhere, or omit --join to stay in "
                "that cluster"
            )
        config = _with_timings(config, members, has_file)
        note = f"already a member of cluster {identity.cluster!r}"
    return Joined(replace(config, cluster=identity.cluster), identity.voters, note)


def _with_timings(config: Config, members: Members, has_file: bool) -> Config:
    if has_file:
        return config
    return replace(
        config, election_timeout_ms=members.election_timeout_ms, heartbeat_ms=members.heartbeat_ms
    )


def _check_node(seed: HostPort, config: Config, node: int) -> None:
    """Check that the node can start and that other nodes can reach it. Raises ConfigError."""
    own = config.address(node)
    if not is_loopback(seed[0]) and is_loopback(own.host):
        raise ConfigError(
            f"other nodes cannot reach this node at {own.host}; set --host to its address"
        )
    if (address := parse_ip(own.host)) and address.is_unspecified:
        raise ConfigError(
            f"--host {own.host} is not an address at which other nodes can reach this node"
        )
    for port in (own.peer, own.line, own.client, own.http, own.health):
        if port is not None:
            _check_port(own.interface, port)
    parent = directory = f"{config.data}/{node}"
    while not os.path.exists(parent):
        parent = os.path.dirname(parent)
    if not os.path.isdir(parent) or not os.access(parent, os.W_OK | os.X_OK):
        raise ConfigError(
            f"{directory}: cannot create the data directory: {parent} is not a writable directory"
        )


def _check_port(host: str, port: int) -> None:
    try:
        family, kind, protocol, _, address = socket.getaddrinfo(
            host, port, type=socket.SOCK_STREAM
        )[0]
        with socket.socket(family, kind, protocol) as probe:
            probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            probe.bind(address)
    except OSError as error:
        raise ConfigError(
            f"this node cannot listen on {format_address(host, port)}: {error.strerror or error}"
        ) from None


def _request[T](connection: AdminConnection, request: Request, reply_type: type[T]) -> T:
    until_s = time.monotonic() + _TIMEOUT_S
    while isinstance(reply := connection.send_request(request).reply, Failed):
        if reply.outcome not in _TEMPORARY or time.monotonic() >= until_s:
            raise ConfigError(reply.text)
        time.sleep(_RETRY_S)  # nodes do not signal the end of an election or a change
    if not isinstance(reply, reply_type):
        raise ConfigError(f"expected a {reply_type.__name__} reply, got {type(reply).__name__}")
    return reply


def _become_member(
    connection: AdminConnection, configuration: Configuration, node: int, own: NodeAddress
) -> None:
    if node in configuration.voters or node in configuration.learners:
        known = configuration.addresses.get(node)
        if known is None or (known.host, known.peer) != (own.host, own.peer):
            address = (
                format_address(known.host, known.peer) if known is not None else "another address"
            )
            raise ConfigError(
                f"node {node} is already a member at {address}; start it there, or use another id "
                f"(and run `{format_command('member', 'remove', node)}` if that node was never "
                "started)"
            )
        return
    _request(connection, AddMemberRequest(2, node, own.host, own.peer, own.client or 0), Done)
