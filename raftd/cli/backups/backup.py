"""The commands `raftd backup`, `raftd restore` and `raftd recover`."""

from __future__ import annotations

import os
import shlex
from typing import TYPE_CHECKING

import click

from raftd.cli.support.cluster_options import Cluster, admin_options
from raftd.cli.support.directory_options import directory_options, find_directory
from raftd.cli.support.errors import warn
from raftd.cli.support.output import progress_bar
from raftd.cli.support.values import find_secret, is_specified, read_secret_file
from raftd.common.addresses import format_address
from raftd.common.textfile import TextFileError
from raftd.errors import CommandRefused
from raftd.raft.messages import MemberAddress

if TYPE_CHECKING:
    from raftd.config import Config
    from raftd.storage.snapshots import Meta


_PASSPHRASE = click.option(
    "--passphrase-file",
    type=click.Path(),
    metavar="FILE",
    help="File whose first line is the backup's encryption passphrase.",
)


def _read_passphrase(path: str | None, backup: str | None = None) -> bytes | None:
    """Read the passphrase from `path`. `backup` is the file to decrypt, or None if encrypting.

    Earlier versions used the raw bytes of the first line, including any byte-order mark. For
    existing backups, such passphrases remain valid. Binary files are also accepted.
    """
    from raftd.cli.backups.encryption import is_correct_passphrase

    if path is None:
        return None
    option = "--passphrase-file"
    content = read_secret_file(option, path)
    line = content.partition(b"\n")[0].rstrip(b"\r")
    try:
        passphrase = find_secret(option, path, content)
    except TextFileError as error:
        if backup is None:
            warn(f"{error}. The raw bytes of the first line are used as the passphrase")
        return line
    if backup is None and passphrase != passphrase.strip():
        warn(f"{path}: leading or trailing whitespace is treated as part of the passphrase")
    is_legacy = backup is not None and line != passphrase and is_correct_passphrase(backup, line)
    return line if is_legacy else passphrase


@click.command(short_help="Write a backup of the queue.")
@click.argument("path", type=click.Path())
@click.option(
    "--keep",
    type=click.IntRange(1),
    metavar="N",
    help="Number of backups to keep in the directory PATH.",
)
@admin_options(600.0)
@click.option(
    "--directory",
    "offline",
    type=click.Path(),
    help="Data directory of a stopped node to back up, instead of a running cluster.",
)
@_PASSPHRASE
def backup(
    path: str, keep: int | None, cluster: Cluster, offline: str | None, passphrase_file: str | None
) -> None:
    """Write a consistent backup of the whole queue to the new file PATH.

    The backup contains everything that the running cluster acknowledged before the command started.

    With --keep, PATH is a directory, and the file name consists of a UTC timestamp and a prefix of
    the cluster id. After the file is verified, all but the newest N such backups of this cluster
    are removed. If disk space is short, the oldest are removed first, but never the newest.

    The command fails rather than use the free space that a node on the same file system needs.

    With --directory, back up a stopped node's data directory instead. Use this if the cluster has
    lost its majority.
    """
    from raftd.cli.backups import backup_file
    from raftd.cli.backups.rotation import add_backup

    if offline is not None and (is_specified("url") or is_specified("config")):
        raise click.UsageError("--directory cannot be combined with --url or --config")
    if keep is None and os.path.isdir(path):
        raise CommandRefused(f"{path} is a directory: specify a file name, or use --keep")

    def write(file: str) -> Meta:
        passphrase = _read_passphrase(passphrase_file)
        if offline is not None:
            return backup_file.back_up_directory(offline.rstrip("/"), file, warn, passphrase)
        with progress_bar("copying", in_bytes=True) as progress:
            return backup_file.back_up(cluster, file, keep is not None, progress, warn, passphrase)

    path, meta = (path, write(path)) if keep is None else add_backup(path, keep, write)
    click.echo(
        f"{path} contains the state of cluster {meta.cluster!r} at entry {meta.index}. "
        "To create a new cluster from it, run `raftd restore`"
    )


@click.command(short_help="Create a new cluster from a backup.")
@click.argument("file", type=click.Path())
@directory_options
@_PASSPHRASE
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

    The node's data directory must be empty. The command prints instructions for starting the nodes.

    Reserved jobs become ready. New job ids and reservation tokens are higher than all that the old
    cluster has issued, provided that the clock is correct. Users are also restored, with all tokens
    that were valid at the time of the backup, even if they have been revoked since. The command
    lists these tokens.
    """
    from raftd.cli.backups import backup_file
    from raftd.config import choose_node, load

    loaded = load(config, data)
    id = choose_node(loaded, node)
    # With automatic membership, the slot's directory may be named after a replacement node.
    target = find_directory(config, node, data) if config else f"{loaded.data}/{id}"
    passphrase = _read_passphrase(passphrase_file, file)
    warnings: list[str] = []
    with progress_bar("reading", in_bytes=True) as progress:
        meta = backup_file.restore(
            file,
            target,
            id,
            loaded.cluster,
            _member_address(loaded, id),
            progress,
            passphrase,
            drop_tokens,
            warnings.append,
        )
    for line in warnings:
        warn(line)
    _print_next_steps(loaded, meta, config, data)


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
def recover(
    config: str | None, node: str | None, data: str | None, accept_tail: bool, new_cluster: bool
) -> None:
    """Check a stopped node's data directory, and report any problems and how to fix them.

    --accept-tail accepts the possible loss of entries that the node has acknowledged. Use it only
    if these entries cannot be recovered from another node.

    --new-cluster makes the node the only member of a new cluster, with all jobs in its data
    directory, and keeps the old directory next to the new one. Use it if too few nodes remain to
    form a majority. Jobs stored only on other nodes are lost.
    """
    from raftd.cli.offline import recover_directory as recovery

    if accept_tail and new_cluster:
        raise click.UsageError("--new-cluster and --accept-tail cannot be combined")
    if new_cluster:
        _create_new_cluster(config, node, data)
        return
    for line in recovery.recover(find_directory(config, node, data), accept_tail):
        click.echo(line)


def _create_new_cluster(config: str | None, node: str | None, data: str | None) -> None:
    from raftd.cli.backups.backup_file import check_directory, find_configuration
    from raftd.cli.offline import recover_directory as recovery
    from raftd.config import load
    from raftd.storage.filesystem import RealFileSystem
    from raftd.storage.inspect import read_log

    loaded = load(config, data)
    if node is None or loaded.auto_membership:
        target = find_directory(config, node, data)
    else:
        target = f"{loaded.data}/{node}"
    check_directory(target)
    log = read_log(RealFileSystem(), target)
    id, configuration = log.identity.node, find_configuration(log)
    if loaded.find_slot(id) in loaded.nodes:
        address = _member_address(loaded, id)
    elif id in configuration.addresses:
        address = configuration.addresses[id]  # the node was added with --join
    else:
        raise CommandRefused(
            f"the address of node {id} is unknown: use --config to specify a configuration "
            "file that contains this node"
        )
    kept, meta = recovery.create_new_cluster(target, id, address, warn)
    _print_next_steps(loaded, meta, config, data)
    click.echo(f"The previous directory was moved to {kept}. Remove it when no longer needed.")


def _member_address(config: Config, node: int) -> MemberAddress:

    address = config.address(node)
    return MemberAddress(address.host, address.peer, address.client or 0)


def _print_next_steps(loaded: Config, meta: Meta, config: str | None, data: str | None) -> None:
    """Print instructions for starting the new cluster. `meta` is its snapshot metadata."""
    ((node, address),) = meta.configuration.addresses.items()
    click.echo(
        f"{loaded.data}/{node}: node {node} is the only member of the new cluster {meta.cluster!r} "
        f"with the state at entry {meta.index}."
    )
    if (slot := loaded.find_slot(node)) in loaded.nodes:
        options = ["--config", config, "--node", str(slot)] if config is not None else []
        options += ["--data", data] if data is not None else []
        click.echo(f"Start the node:\n    {shlex.join(['raftd', 'serve', *options])}")
    else:
        click.echo("Start the node with its previous options.")
    listener = format_address(address.host, address.client or "…")
    join = "" if loaded.auto_membership else f" and --join {listener}"
    click.echo(f"Then start other nodes with empty data directories{join}")
