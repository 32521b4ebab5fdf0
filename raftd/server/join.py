"""Joining a running cluster (`raftd serve --join`) without a configuration file.

Before it starts, the new node requests the list of members from any member, and asks to be added.
An id can only be used once, so everything that could prevent startup is checked first. When the
node is restarted with the same options, it only checks that the cluster is the same. It can start
without a reply, because its log contains the members.
"""

from __future__ import annotations

import ipaddress
import os
import socket
from typing import NamedTuple

import msgspec

from raftd.addresses import format_address
from raftd.client.address import HostPort
from raftd.client.connection import Connection, NoReply
from raftd.client.credentials import CredentialFiles
from raftd.client.tls import TlsFiles
from raftd.config import Config, NodeAddress, TlsMode, is_loopback
from raftd.errors import ConfigError, RaftdError
from raftd.raft.messages import Configuration
from raftd.storage.filesystem import RealFileSystem
from raftd.storage.vote import Identity, VoteFile
from raftd.wire.client import AddMemberRequest, Done, Failed, Members, MembersRequest

_TIMEOUT_S = 15.0
_CHECK_TIMEOUT_S = 2.0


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

    `config` contains the new node's listeners. If `has_file` is false, the cluster's timeouts are
    used. This function blocks. Raises ConfigError if the node cannot join.
    """
    own, tls = config.address(node), _tls_files(config, node)
    try:
        identity = VoteFile(RealFileSystem(), f"{config.data}/{node}").read()
        if identity is not None and identity.cluster_id:
            return _rejoin(seed, config, identity, has_file, tls)
        _check_node(seed, config, node)
        with Connection(seed, _TIMEOUT_S, tls, _find_credentials(tls)) as connection:
            members = _members(connection)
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
        msgspec.structs.replace(config, cluster=members.cluster, nodes={**known, node: own}),
        members,
        has_file,
    )
    # The data directory left by an earlier attempt records the voters at that time.
    voters = identity.voters if identity is not None else members.configuration.voters
    return Joined(config, voters, f"joined cluster {members.cluster!r} at {format_address(*seed)}")


def _tls_files(config: Config, node: int) -> TlsFiles | None:
    """Return the certificate files of the new node, or None without TLS."""
    if config.tls is None or config.tls.mode is TlsMode.ACCEPT:
        return None
    files = config.tls.of(node)
    return TlsFiles(files.ca, files.certificate, files.key)


def _rejoin(
    seed: HostPort, config: Config, identity: Identity, has_file: bool, tls: TlsFiles | None
) -> Joined:
    """Return the configuration of a node that has already joined. Raises ConfigError if `seed`
    replies and belongs to a different cluster."""
    note = f"this data directory already belongs to cluster {identity.cluster!r}"
    try:
        with Connection(seed, _CHECK_TIMEOUT_S, tls, _find_credentials(tls)) as connection:
            members = _members(connection)
    except NoReply:
        pass
    else:
        if members.configuration.cluster_id not in (b"", identity.cluster_id):
            raise ConfigError(
                f"{config.data}/{identity.node} contains data from another cluster, "
                f"{identity.cluster!r}; move it away, or omit --join to stay in that cluster"
            )
        config = _with_timings(config, members, has_file)
        note = f"already a member of cluster {identity.cluster!r}"
    return Joined(msgspec.structs.replace(config, cluster=identity.cluster), identity.voters, note)


def _with_timings(config: Config, members: Members, has_file: bool) -> Config:
    if has_file:
        return config
    return msgspec.structs.replace(
        config, election_timeout_ms=members.election_timeout_ms, heartbeat_ms=members.heartbeat_ms
    )


def _check_node(seed: HostPort, config: Config, node: int) -> None:
    """Check that the node can start and that other nodes can reach it. Raises ConfigError."""
    own = config.address(node)
    if not is_loopback(seed[0]) and is_loopback(own.host):
        raise ConfigError(
            f"other nodes cannot reach this node at {own.host}; set --host to its address"
        )
    try:
        if ipaddress.ip_address(own.host).is_unspecified:
            raise ConfigError(
                f"--host {own.host} is not an address at which other nodes can reach this node"
            )
    except ValueError:
        pass  # a host name
    for port in (own.peer, own.line, own.client, own.http, own.health):
        if port is not None:
            _check_port(own.interface, port)
    directory = f"{config.data}/{node}"
    parent = directory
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


def _find_credentials(tls: TlsFiles | None) -> CredentialFiles | None:
    """Return empty credentials if the node's certificate is used, otherwise None, so that
    $RAFTD_TOKEN is used."""
    return CredentialFiles() if tls is not None else None


def _members(connection: Connection) -> Members:
    reply = connection.send_request(MembersRequest(1)).reply
    if isinstance(reply, Failed):
        raise ConfigError(reply.text)
    if not isinstance(reply, Members):
        raise ConfigError("unexpected reply from the node")
    return reply


def _become_member(
    connection: Connection, configuration: Configuration, node: int, own: NodeAddress
) -> None:
    if node in configuration.voters or node in configuration.learners:
        known = configuration.addresses.get(node)
        if known is None or (known.host, known.peer) != (own.host, own.peer):
            address = (
                format_address(known.host, known.peer) if known is not None else "another address"
            )
            raise ConfigError(
                f"node {node} is already a member at {address}; start it there, or use another id "
                f"(and run `raftd member remove {node}` if it never ran)"
            )
        return
    reply = connection.send_request(
        AddMemberRequest(2, node, own.host, own.peer, own.client or 0)
    ).reply
    if isinstance(reply, Failed):
        raise ConfigError(reply.text)
    if not isinstance(reply, Done):
        raise ConfigError("unexpected reply from the node")
