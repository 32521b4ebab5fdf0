"""The options that select a node's data directory."""

from functools import wraps

import click

from raftd.cli.support.argument_types import Callback, combine_options
from raftd.common.errors import ConfigError
lazy from raftd.server.storage.filesystem import FileSystem

#: The options that select a node's data directory, as in `raftd serve`.
directory_options = combine_options(
    click.option("--config", "-c", type=click.Path(), help="Cluster configuration file."),
    click.option("--node", "-n", metavar="ID", help="Node id."),
    click.option(
        "--data",
        "-d",
        type=click.Path(),
        help="Parent of the nodes' data directories.  [default: set by --config, or raftd-data]",
    ),
)


def data_directory(command: Callback) -> Callback:
    """Apply `directory_options`, and pass the selected path as the `directory` argument."""

    @wraps(command)
    def with_directory(
        *, config: str | None, node: str | None, data: str | None, **arguments: object
    ) -> None:
        command(directory=find_directory(config, node, data), **arguments)

    return directory_options(with_directory)


def find_directory(config: str | None, node: str | None, data: str | None) -> str:
    """Return a node's data directory, DATA/ID. Raises ConfigError.

    Without a configuration, `node` can be omitted if there is only one data directory.
    """
    from raftd.server.backups.data_directory import list_nodes
    from raftd.server.config import choose_node, load
    from raftd.server.storage.slot_directories import SlotDirectories

    if config is not None:
        loaded = load(config, data)
        slot = choose_node(loaded, node)
        assigned = SlotDirectories(loaded.data, slot).find() if loaded.auto_membership else None
        return assigned or f"{loaded.data}/{slot}"
    parent = data or "raftd-data"
    nodes = list_nodes(parent)
    if node is None and len(nodes) > 1:
        raise ConfigError(
            f"{parent} contains data for several nodes: select {', '.join(nodes)} with --node"
        )
    if not nodes:
        raise ConfigError(f"{parent} contains no raftd data directory: specify --data or --config")
    chosen = node or nodes[0]
    if chosen not in nodes:
        raise ConfigError(f"{parent}/{chosen} is not a raftd data directory")
    return f"{parent}/{chosen}"


def open_file_system() -> FileSystem:
    """Return a file system for reading the directory of a node that may be running."""
    from raftd.server.storage.filesystem import PinningFileSystem  # cannot be imported on Windows

    return PinningFileSystem(".log", ".snap")
