"""Commands that show and change a running cluster: its nodes, members and leader."""

from __future__ import annotations

import os
import shlex
import time
from collections.abc import Callable
from typing import TYPE_CHECKING, Any, TypeVar

import click

from raftd.cli.common import (
    CLIENT_PORT,
    cluster_options,
    connect_node,
    fail,
    find_nodes,
    handle_errors,
    node_options,
    parse_endpoint,
    selected_config,
    send_request,
)
from raftd.cli.output import JsonFormat, json_object, json_rows, print_json, print_rows

if TYPE_CHECKING:
    from raftd.client.connection import Connection
    from raftd.wire.client import Members

_ID = click.IntRange(1, (1 << 63) - 1)
_POLL_INTERVAL_S = 0.2
#: Maximum time to confirm a removal with another node. It is long enough for an election.
_CONFIRM_TIMEOUT_S = 5.0
#: Width of tables that are not printed to a terminal, so that all columns fit.
_PIPE_WIDTH = 1_000

_F = TypeVar("_F", bound=Callable[..., Any])


@click.command(short_help="Show the status of the nodes.")
@click.argument("addresses", nargs=-1, metavar="[HOST:PORT]...")
@cluster_options(2.0)
@json_rows("array")
@click.option("--watch", is_flag=True, help="Refresh every second until Ctrl-C.")
def status(
    addresses: tuple[str, ...],
    url: str | None,
    timeout: float,
    form: JsonFormat | None,
    watch: bool,
) -> None:
    """Show the role, log, disk space, clients and jobs of each node.

    HOST:PORT is the client listener of a node. By default, show the nodes in --url. With --config,
    show all nodes in the file and all other members of their cluster.

    Exit with status 0 if all nodes reply.
    """
    from rich.console import Console

    from raftd.cli import status as table

    if watch and form is not None:
        raise click.UsageError("--watch and --json cannot be combined")
    endpoints_given = [parse_endpoint(address, CLIENT_PORT) for address in addresses]
    with handle_errors():
        nodes = table.Nodes(endpoints_given, url, selected_config() is not None)
        console = Console()
        if not console.is_terminal:
            console.width = _PIPE_WIDTH
        if watch:
            table.watch(nodes, timeout, console)
        endpoints, replies = nodes.request_status(timeout)
        if form is not None:
            print_rows(table.as_fields(endpoints, replies), form, is_indented=True)
        else:
            console.print(table.table(endpoints, replies, console.width))
    raise SystemExit(0 if table.all_replied(replies) else 1)


@click.group(short_help="Manage cluster members.")
def member() -> None:
    """Manage the members of a cluster. Requests can be sent to any node."""


@member.command("list", short_help="List the members.")
@node_options()
@json_object
def member_list(url: str | None, timeout: float, as_json: bool) -> None:
    """List cluster members, as known to the node that replies."""
    from rich.console import Console

    from raftd.cli import member as view
    from raftd.tables import ensure_width

    with handle_errors(), connect_node(url, timeout) as connection:
        members = _request_members(connection)
        if as_json:
            print_json(view.as_fields(members), is_indented=True)
        else:
            view.show(members, ensure_width(Console()))


def _request_members(connection: Connection) -> Members:
    from raftd.wire.client import Members, MembersRequest

    return send_request(connection, MembersRequest(1), Members)


def _address_options(is_required: bool) -> Callable[[_F], _F]:
    """Return a decorator that adds the address options for a new node."""

    def decorator(command: _F) -> _F:
        host = click.option(
            "--host",
            required=is_required,
            help="Host name or IP address at which other nodes reach the new node.",
        )
        peer = click.option(
            "--peer",
            required=is_required,
            type=click.IntRange(1, 65_535),
            help="The new node's peer port.",
        )
        client = click.option(
            "--client",
            default=0,
            type=click.IntRange(0, 65_535),
            help="The new node's client port, or 0 if it has none.",
        )
        return host(peer(client(command)))

    return decorator


@member.command("add", short_help="Add a node.")
@click.argument("node", type=_ID)
@_address_options(is_required=True)
@node_options()
def member_add(
    node: int,
    host: str,
    peer: int,
    client: int,
    url: str | None,
    timeout: float,
) -> None:
    """Add NODE as a learner. It becomes a voter automatically when it has caught up.

    NODE must be an id that the cluster has never used. Afterwards, start the node with a
    configuration file that contains all nodes. Nodes that start with --join do not need this
    command, because they add themselves.
    """
    from raftd.wire.client import AddMemberRequest, Done

    with handle_errors(), connect_node(url, timeout) as connection:
        send_request(connection, AddMemberRequest(1, node, host, peer, client), Done)
        click.echo(f"node {node} is a learner. Start it: it becomes a voter when it has caught up")


@member.command("promote", short_help="Make a learner a voter.")
@click.argument("node", type=_ID)
@node_options()
def member_promote(node: int, url: str | None, timeout: float) -> None:
    """Make the learner NODE a voter now, instead of waiting for its automatic promotion.

    The command fails if the node has not caught up.
    """
    from raftd.wire.client import Done, PromoteMemberRequest

    with handle_errors(), connect_node(url, timeout) as connection:
        send_request(connection, PromoteMemberRequest(1, node), Done)
        click.echo(f"node {node} is a voter")


@member.command("remove", short_help="Remove a node permanently.")
@click.argument("node", type=_ID)
@node_options()
def member_remove(node: int, url: str | None, timeout: float) -> None:
    """Remove NODE permanently. If it is running, it exits. Its id cannot be reused."""
    with handle_errors():
        _remove_member(node, url, timeout)


def _remove_member(node: int, url: str | None, timeout: float) -> None:
    """Remove a member. Raises NoReply.

    If the request was sent to the node being removed, it may exit before it replies. In this case,
    another node confirms the removal.
    """
    from raftd.client.connection import NoReply
    from raftd.raft.outcomes import Outcome
    from raftd.wire.client import Failed, RemoveMemberRequest

    try:
        with connect_node(url, timeout) as connection:
            reply = connection.send_request(RemoveMemberRequest(1, node)).reply
        failure = reply.text if isinstance(reply, Failed) else ""
        is_known = not isinstance(reply, Failed) or reply.outcome is not Outcome.UNKNOWN
    except NoReply as error:
        failure, is_known = f"no reply: {error}", False
    if failure and (is_known or not _is_removed(node, url, timeout)):
        fail(failure)
    click.echo(f"node {node} has been removed")
    _suggest_revocation(node, url)


def _suggest_revocation(node: int, url: str | None) -> None:
    """Print the command that revokes a removed node's certificate, if the cluster uses TLS."""
    from raftd.addresses import SLOTS
    from raftd.config import load

    path = selected_config()
    config = None if path is None else load(path)
    if (find_nodes(url)[1] if config is None else config.tls) is None:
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
            # A guess could name the certificate of a running node.
            number = "N"
            text += f"Below, N is {slot} with auto_membership, and {node} without it. "
    path = path or "cluster.yaml"
    certificate = os.path.join(os.path.dirname(path), "tls", f"node-{number}.pem")
    command = shlex.join(["raftd", "tls", "revoke", certificate, "--config", path])
    click.echo(
        f"{text}To revoke the certificate, run this command on the machine that has ca.key, and "
        f"copy crl.pem to each node:\n    {command}",
        err=True,
    )


def _is_removed(node: int, url: str | None, timeout: float) -> bool:
    """Wait until a node confirms that the removal is committed. Return False after a timeout."""
    from raftd.client.connection import NoReply

    deadline_s = time.monotonic() + _CONFIRM_TIMEOUT_S
    while time.monotonic() < deadline_s:
        try:
            with connect_node(url, timeout) as connection:
                members = _request_members(connection)
            if members.is_settled and node in members.configuration.removed:
                return True
        except NoReply:
            pass
        time.sleep(_POLL_INTERVAL_S)  # an election may be in progress
    return False


@member.command("replace", short_help="Replace a failed node.")
@click.argument("old", type=_ID)
@click.argument("new", type=_ID)
@_address_options(is_required=False)
@click.option(
    "--wait",
    type=click.FloatRange(1),
    default=600.0,
    show_default=True,
    help="Maximum time in seconds for NEW to catch up.",
)
@node_options()
def member_replace(
    old: int,
    new: int,
    host: str | None,
    peer: int | None,
    client: int,
    wait: float,
    url: str | None,
    timeout: float,
) -> None:
    """Add the node NEW, wait until it has caught up and is a voter, then remove OLD.

    Either start NEW with --join before you run this command, or specify its address with --host and
    --peer, and start it while the command waits, with a configuration file that contains all nodes.
    If OLD is not running, NEW can have the same address: in this case, OLD is removed first.

    If the command is interrupted, run it again.
    """
    from raftd.cli.archive import check_node_is_stopped
    from raftd.wire.client import AddMemberRequest, Done

    with handle_errors(), connect_node(url, timeout) as connection:
        configuration = _request_members(connection).configuration
        members = {*configuration.voters, *configuration.learners}
        is_replaced = old in configuration.removed
        if old not in members and not (is_replaced and host is not None):
            fail(f"node {old} is not a member; nothing was changed")
        if new == old or new in configuration.removed:
            fail(f"node id {new} has been used before: choose a new id. Nothing was changed")
        if new in members:
            known = configuration.addresses.get(new)
            if host is not None and (known is None or (known.host, known.peer) != (host, peer)):
                fail(
                    f"node {new} is already a member with a different address: see `raftd member "
                    "list`. Nothing was changed"
                )
            if host is None and new in configuration.voters:
                fail(
                    f"node {new} is already a voter: to remove node {old}, run `raftd member "
                    f"remove {old}`. Nothing was changed"
                )
        else:
            if host is None or peer is None:
                fail(
                    f"node {new} is not a member: start it with --join, or specify its address "
                    "with --host and --peer"
                )
            known = configuration.addresses.get(old)
            if not is_replaced and known is not None and (known.host, known.peer) == (host, peer):
                check_node_is_stopped(known)
                _remove_member(old, url, timeout)
                is_replaced = True
            send_request(connection, AddMemberRequest(1, new, host, peer, client), Done)
        click.echo(f"node {new} is a member; waiting until it has caught up and is a voter")
        deadline_s = time.monotonic() + wait
        while (
            new not in (current := _request_members(connection)).configuration.voters
            or not current.is_settled
        ):
            if time.monotonic() >= deadline_s:
                fail(
                    f"node {new} has not caught up within {wait:g} s: check that it is running, "
                    "and run the command again"
                    + ("" if is_replaced else f". Node {old} is still a member")
                )
            time.sleep(_POLL_INTERVAL_S)  # nodes do not report promotions to clients
        click.echo(f"node {new} has caught up and is a voter")
        if not is_replaced:
            _remove_member(old, url, timeout)


@click.group(short_help="Change the leader.")
def leader() -> None:
    """Change the leader of the cluster."""


@leader.command("transfer", short_help="Transfer leadership to another node.")
@click.argument("node", type=_ID)
@node_options()
def leader_transfer(node: int, url: str | None, timeout: float) -> None:
    """Transfer leadership to NODE. Requests are delayed by a few milliseconds.

    This is not necessary before you stop a node: a leader that receives SIGTERM transfers
    leadership automatically.
    """
    from raftd.wire.client import Done, TransferRequest

    with handle_errors(), connect_node(url, timeout) as connection:
        send_request(connection, TransferRequest(1, node), Done)
        click.echo(f"node {node} is the leader")
