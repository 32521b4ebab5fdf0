"""`raftd recover`: diagnose and repair a stopped node's data directory."""

import click

from raftd.cli.support.directory_options import directory_options, find_directory
from raftd.cli.support.new_cluster import member_address, print_next_steps
from raftd.common.errors import CommandRefused
from raftd.common.terminal.diagnostics import warn


@click.command(short_help="Diagnose and repair a node's data directory.")
@directory_options
@click.option(
    "--accept-tail",
    is_flag=True,
    help="Remove a damaged log tail, and lift the node's voting restriction.",
)
@click.option(
    "--new-cluster",
    is_flag=True,
    help="Create a new cluster from this node alone, if a majority of the nodes are lost.",
)
@click.option(
    "--drop-damaged-jobs",
    is_flag=True,
    help="With --new-cluster, leave out jobs with damaged bodies, and the log from any damage on.",
)
def recover(
    config: str | None,
    node: str | None,
    data: str | None,
    accept_tail: bool,
    new_cluster: bool,
    drop_damaged_jobs: bool,
) -> None:
    """Check a stopped node's data directory, and report any problems and how to fix them.

    --accept-tail accepts the possible loss of entries that the node has acknowledged. Use it only
    if these entries cannot be recovered from another node.

    --new-cluster makes the node the only member of a new cluster, with all jobs in its data
    directory, and keeps the old directory next to the new one. Use it if too few nodes remain to
    form a majority. Jobs stored only on other nodes are lost.
    """
    from raftd.server.backups import recover as recovery
    from raftd.server.backups.data_directory import check_directory
    from raftd.server.config import load
    from raftd.server.storage.filesystem import RealFileSystem
    from raftd.server.storage.inspect import read_log

    if accept_tail and new_cluster:
        raise click.UsageError("--new-cluster and --accept-tail cannot be combined")
    if drop_damaged_jobs and not new_cluster:
        raise click.UsageError("--drop-damaged-jobs requires --new-cluster")
    if not new_cluster:
        for line in recovery.recover(find_directory(config, node, data), accept_tail):
            click.echo(line)
        return
    loaded = load(config, data)
    if node is None or loaded.auto_membership:
        target = find_directory(config, node, data)
    else:
        target = f"{loaded.data}/{node}"
    check_directory(target)
    log = read_log(RealFileSystem(), target, accepts_loss=drop_damaged_jobs)
    id, configuration = log.identity.node, log.configuration
    if loaded.find_slot(id) in loaded.nodes:
        address = member_address(loaded, id)
    elif id in configuration.addresses:
        address = configuration.addresses[id]  # the node was added with --join
    else:
        raise CommandRefused(
            f"the address of node {id} is unknown: use --config to specify a configuration "
            "file that contains this node"
        )
    kept, meta = recovery.create_new_cluster(target, id, address, warn, drop_damaged_jobs)
    print_next_steps(loaded, meta, config, data)
    click.echo(f"The previous directory was moved to {kept}. Remove it when no longer needed.")
