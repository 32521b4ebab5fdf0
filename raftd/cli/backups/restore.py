"""`raftd restore`: create a new cluster from a backup."""

import click

from raftd.cli.backups.passphrase import passphrase_option, read_passphrase
from raftd.cli.support.directory_options import directory_options, find_directory
from raftd.cli.support.new_cluster import member_address, print_next_steps
from raftd.cli.support.output import progress_bar
from raftd.common.terminal.diagnostics import warn


@click.command(short_help="Create a new cluster from a backup.")
@click.argument("file", type=click.Path())
@directory_options
@passphrase_option
@click.option(
    "--drop-tokens",
    type=click.Path(dir_okay=False),
    metavar="FILE",
    help="Discard the tokens in the backup, and write a new operator token to this new file.",
)
def restore(
    file: str,
    config: str | None,
    node: str | None,
    data: str | None,
    passphrase_file: str | None,
    drop_tokens: str | None,
) -> None:
    """Create a new cluster from the backup FILE, with this node as its only member.

    The node's data directory must be empty, except for lost+found. The command prints instructions
    for starting the nodes.

    Reserved jobs become ready; those reserved over HTTP or detached from their client, only when
    their time to run expires.

    New job ids and reservation tokens are higher than all that the old cluster has issued, provided
    that the clock is correct. Users are also restored, with all tokens that were valid at the time
    of the backup, even if they have been revoked since. The command lists these tokens.
    """
    from raftd.server.backups.restore import restore as restore_backup
    from raftd.server.config import choose_node, load

    loaded = load(config, data)
    id = choose_node(loaded, node)
    # With automatic membership, the slot's directory may be named after a replacement node.
    target = find_directory(config, node, data) if config else f"{loaded.data}/{id}"
    passphrase = read_passphrase(passphrase_file, file)
    warnings: list[str] = []
    with progress_bar("reading", in_bytes=True) as progress:
        meta = restore_backup(
            file,
            target,
            id,
            loaded.cluster,
            member_address(loaded, id),
            progress,
            passphrase,
            drop_tokens,
            warnings.append,
        )
    for line in warnings:
        warn(line)
    print_next_steps(loaded, meta, config, data)
