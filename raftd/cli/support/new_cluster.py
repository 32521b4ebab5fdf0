"""The first member of a cluster that `raftd restore` or `raftd recover` creates."""

import shlex

import click

from raftd.common.addresses import format_address
from raftd.common.reporting import format_command
from raftd.raft.messages import MemberAddress
lazy from raftd.server.config import Config
lazy from raftd.server.storage.snapshots import Meta


def member_address(config: Config, node: int) -> MemberAddress:
    address = config.address(node)
    return MemberAddress(address.host, address.peer, address.client or 0)


def print_next_steps(loaded: Config, meta: Meta, config: str | None, data: str | None) -> None:
    """Print instructions for starting the new cluster. `meta` is its snapshot metadata."""
    ((node, address),) = meta.configuration.addresses.items()
    click.echo(
        f"{loaded.data}/{node}: node {node} is the only member of the new cluster {meta.cluster!r} "
        f"with the state at entry {meta.index}."
    )
    if (slot := loaded.find_slot(node)) in loaded.nodes:
        options = ["--config", config, "--node", str(slot)] if config is not None else []
        options += ["--data", data] if data is not None else []
        click.echo(f"Start the node:\n    {format_command('serve', *options)}")
    else:
        click.echo("Start the node with its previous options.")
    listener = format_address(address.host, address.client or "…")
    join = "" if loaded.auto_membership else f" and --join {shlex.quote(listener)}"
    click.echo(f"Then start other nodes with empty data directories{join}")
