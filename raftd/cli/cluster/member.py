"""`raftd member`: list and change the members of a cluster, and wait until one may stop."""

import os
import time
from contextlib import suppress
from typing import Any

import click

from raftd.cli.cluster.safe_stop import find_own_node, wait_until_safe
from raftd.cli.support.argument_types import ID, Decorator, combine_options, parse_endpoint
from raftd.cli.support.cluster_options import ClusterClient, check_reply, cluster_options
from raftd.cli.support.output import create_console, json_object, print_json
from raftd.cli.support.tables import print_table
from raftd.common.addresses import SLOTS, format_address
from raftd.common.errors import CommandRefused, RaftdError
from raftd.common.reporting import format_command, format_exact_seconds
from raftd.common.terminal.number_options import Number
from raftd.protocol.connection.admin import NoReply
from raftd.protocol.connection.url import DEFAULT_PORT
from raftd.protocol.wire import client as w
from raftd.raft.admin_results import AdminOutcome
from raftd.raft.messages import Configuration
from raftd.server.backups.peer_port import check_node_is_stopped

_POLL_INTERVAL_S = 0.2
#: Seconds to wait for another node to confirm a removal. This allows for an election.
_CONFIRM_TIMEOUT_S = 5.0


@click.group(short_help="Manage cluster members.")
def member() -> None:
    """Manage the members of a cluster. Requests can be sent to any node."""


@member.command("list", short_help="List the members.")
@cluster_options()
@json_object
def member_list(cluster: ClusterClient, as_json: bool) -> None:
    """List the cluster members, as reported by the first reachable node."""
    members = _request_members(cluster)
    if as_json:
        print_json(as_fields(members), is_indented=True)
    else:
        show(members)


def show(members: w.Members) -> None:
    """Print a table of the members, followed by warnings."""
    rows = (
        (
            row["node"],
            _describe_role(members.configuration, row["node"]),
            row["peer"],
            "leader" if row["node"] == members.leader else "",
        )
        for row in as_fields(members)["members"]
    )
    print_table(("node", "role", "peer listener", ""), rows, right=["node"], gap=1)
    console = create_console()
    if members.configuration.removed:
        console.print(
            f"removed ids (cannot be reused): {', '.join(map(str, members.configuration.removed))}"
        )
    if not members.is_settled and (members.leader or members.configuration.outgoing):
        console.print("a membership change is in progress", style="red")
    if not members.leader:
        console.print(
            "no leader is known: the list may be outdated. To find unreachable nodes, run `raftd "
            "status`",
            style="red",
        )


def _describe_role(configuration: Configuration, node: int) -> str:
    state = configuration.states[node]
    if state == "voter" and configuration.outgoing and node not in configuration.outgoing:
        return "voter, joining"
    return "voter, leaving" if state == "leaving" else state


def as_fields(members: w.Members) -> dict[str, Any]:
    """Return the members as JSON fields."""
    configuration = members.configuration
    return {
        "cluster": members.cluster,
        "leader": members.leader,
        "is_settled": members.is_settled,
        "members": [_member_fields(configuration, node) for node in configuration.states],
        "removed": configuration.removed,
    }


def _member_fields(configuration: Configuration, node: int) -> dict[str, object]:
    address = configuration.addresses.get(node)
    return {
        "node": node,
        "state": configuration.states[node],
        "peer": format_address(address.host, address.peer) if address else "–",
        "host": address.host if address else None,
        "client": address.client if address and address.client else None,
    }


def _request_members(cluster: ClusterClient) -> w.Members:
    return cluster.request(w.MembersRequest(1), w.Members)


def _address_options(is_required: bool) -> Decorator:
    """Return a decorator that adds the address options for a new node."""
    return combine_options(
        click.option(
            "--host",
            required=is_required,
            help="Host name or IP address at which other nodes reach the new node.",
        ),
        click.option(
            "--peer",
            required=is_required,
            type=click.IntRange(1, 65_535),
            help="The new node's peer port.",
        ),
        click.option(
            "--client",
            default=0,
            type=click.IntRange(0, 65_535),
            help="The new node's client port, or 0 if it has none.",
        ),
    )


@member.command("add", short_help="Add a node.")
@click.argument("node", type=ID)
@_address_options(is_required=True)
@cluster_options()
def member_add(node: int, host: str, peer: int, client: int, cluster: ClusterClient) -> None:
    """Add NODE as a learner. It becomes a voter automatically when it has caught up.

    NODE must be an id that the cluster has never used. Afterwards, start the node with a
    configuration file that contains all nodes. Nodes that start with --join do not need this
    command, because they add themselves.
    """
    cluster.request(w.AddMemberRequest(1, node, host, peer, client), w.Done)
    click.echo(f"node {node} is a learner. Once started and caught up, it will become a voter")


@member.command("promote", short_help="Make a learner a voter.")
@click.argument("node", type=ID)
@cluster_options()
def member_promote(node: int, cluster: ClusterClient) -> None:
    """Make the learner NODE a voter now, instead of waiting for its automatic promotion.

    The command fails if the node has not caught up.
    """
    cluster.request(w.PromoteMemberRequest(1, node), w.Done)
    click.echo(f"node {node} is a voter")


@member.command("remove", short_help="Remove a node permanently.")
@click.argument("node", type=ID)
@cluster_options()
def member_remove(node: int, cluster: ClusterClient) -> None:
    """Remove NODE permanently. If it is running, it exits. Its id cannot be reused."""
    _remove_member(node, cluster)


def _remove_member(node: int, cluster: ClusterClient) -> None:
    """Remove a member. Raises RaftdError.

    If the node being removed receives the request, that node may exit before replying. In this
    case, another node confirms the removal.
    """
    with cluster.connect() as connection:
        reply: object
        try:
            reply = connection.send_request(w.RemoveMemberRequest(1, node)).reply
        except NoReply as error:
            reply = w.Failed(AdminOutcome.UNKNOWN, f"no reply: {error}")
    is_unknown = isinstance(reply, w.Failed) and reply.outcome is AdminOutcome.UNKNOWN
    if not (is_unknown and _is_removed(node, cluster)):
        check_reply(reply, w.Done)
    click.echo(f"node {node} has been removed")
    _suggest_revocation(node, cluster)


def _suggest_revocation(node: int, cluster: ClusterClient) -> None:
    """Print the command that revokes a removed node's certificate, if the cluster uses TLS."""
    from raftd.server.config import load

    path = cluster.config
    config = None if path is None else load(path)
    if (cluster.tls if config is None else config.tls) is None:
        return
    slot = node % SLOTS
    number = str(node if config is None else config.find_slot(node))
    text = f"The certificate of node {node} is still valid. "
    if slot and (config is None or config.auto_membership):
        text += (
            f"With auto_membership, a replacement in slot {slot} needs the same certificate, so "
            "revoke it only if you retire the slot. "
        )
        if config is None and slot != node:
            # Do not guess the file: it could be the certificate of a running node.
            number = "N"
            text += f"Replace N below with {slot} if auto_membership is on, otherwise {node}. "
    path = path or "cluster.yaml"
    certificate = os.path.join(os.path.dirname(path), "tls", f"node-{number}.pem")
    command = format_command("tls", "revoke", certificate, "--config", path)
    click.echo(
        f"{text}To revoke the certificate, run this command on the machine that has ca.key, and "
        f"copy crl.pem to each node:\n    {command}",
        err=True,
    )


def _is_removed(node: int, cluster: ClusterClient) -> bool:
    """Wait until a node confirms that the removal is committed. Return False after a timeout."""
    deadline_s = time.monotonic() + _CONFIRM_TIMEOUT_S
    while time.monotonic() < deadline_s:
        with suppress(NoReply), cluster.connect() as connection:
            members = check_reply(connection.send_request(w.MembersRequest(1)).reply, w.Members)
            if members.is_settled and node in members.configuration.removed:
                return True
        time.sleep(_POLL_INTERVAL_S)  # an election may be in progress
    return False


@member.command("replace", short_help="Replace a failed node.")
@click.argument("old", type=ID)
@click.argument("new", type=ID)
@_address_options(is_required=False)
@click.option(
    "--wait", type=Number(1), default=600.0, help="Maximum time in seconds for NEW to catch up."
)
@cluster_options()
def member_replace(
    old: int,
    new: int,
    host: str | None,
    peer: int | None,
    client: int,
    wait: float,
    cluster: ClusterClient,
) -> None:
    """Add the node NEW, wait until it has caught up and is a voter, then remove OLD.

    Specify the address of NEW with --host and --peer, unless it is already a learner. While the
    command waits, start NEW with --join, or with a configuration file that lists all nodes. If OLD
    is not running, NEW can have the same address: in this case, OLD is removed first.

    If the command is interrupted, run it again.

    Do not use this command with auto_membership: start the node with an empty data directory
    instead, and the cluster assigns its new id.
    """
    configuration = _request_members(cluster).configuration
    members = {*configuration.voters, *configuration.learners}
    is_replaced = old in configuration.removed
    if old not in members and not (is_replaced and host is not None):
        raise CommandRefused(f"node {old} is not a member; nothing was changed")
    if new == old or new in configuration.removed:
        raise CommandRefused(
            f"node id {new} has been used before: choose a new id. Nothing was changed"
        )
    if new in members:
        address = configuration.addresses.get(new)
        if host is not None and (address is None or (address.host, address.peer) != (host, peer)):
            raise CommandRefused(
                f"node {new} is already a member with a different address: see `raftd member "
                "list`. Nothing was changed"
            )
        if host is None and new in configuration.voters:
            raise CommandRefused(
                f"node {new} is already a voter: to remove node {old}, run "
                f"`{format_command('member', 'remove', old)}`. Nothing was changed"
            )
    else:
        if host is None or peer is None:
            raise CommandRefused(
                f"node {new} is not a member: specify its address with --host and --peer"
            )
        address = configuration.addresses.get(old)
        if not is_replaced and address is not None and (address.host, address.peer) == (host, peer):
            check_node_is_stopped(address.host, address.peer)
            _remove_member(old, cluster)
            is_replaced = True
        cluster.request(w.AddMemberRequest(1, new, host, peer, client), w.Done)
    click.echo(f"node {new} is a member; waiting for it to catch up and become a voter")
    deadline_s = time.monotonic() + wait
    while (
        new not in (current := _request_members(cluster)).configuration.voters
        or not current.is_settled
    ):
        if time.monotonic() >= deadline_s:
            raise RaftdError(
                f"node {new} did not catch up within {format_exact_seconds(wait)}: check that it "
                "is running, and run the command again"
                + ("" if is_replaced else f". Node {old} is still a member")
            )
        time.sleep(_POLL_INTERVAL_S)  # nodes do not report promotions to clients
    click.echo(f"node {new} has caught up and is a voter")
    if not is_replaced:
        _remove_member(old, cluster)


@member.command("wait-safe", short_help="Wait until a node can stop without a loss of the quorum.")
@click.argument("address", required=False, metavar="[HOST:PORT]")
@click.option("--wait", type=Number(0), default=600.0, help="Maximum time in seconds to wait.")
@click.option(
    "--allow-shutdown",
    is_flag=True,
    help="Also return if all running voters are waiting to stop, or if the node's revocation list "
    "is outdated.",
)
@cluster_options()
def member_wait_safe(
    address: str | None, wait: float, allow_shutdown: bool, cluster: ClusterClient
) -> None:
    """Wait until the other voters can form a quorum without a node. Then stop it at once.

    HOST:PORT is the node's client listener. The default is the node on this machine with --config,
    and otherwise the only node in the URL.

    A voter counts if it responds, has caught up, and is not about to stop itself. If the command
    runs for several nodes at once, it therefore returns only for as many as the cluster can spare.
    It also returns if the node is not running, or if the cluster has already lost its quorum.

    Exit with status 1 after the time limit, or if the cluster has fewer than three nodes.
    """
    own = parse_endpoint(address, DEFAULT_PORT) if address else find_own_node(cluster)
    click.echo(wait_until_safe(cluster, own, wait, allow_shutdown))
