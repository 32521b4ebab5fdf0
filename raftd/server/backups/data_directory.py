"""Find and lock the data directory of a stopped node."""

import os
from collections.abc import Iterator
from contextlib import contextmanager

from raftd.common.errors import CommandRefused
from raftd.server.storage.filesystem import RealFileSystem
from raftd.server.storage.vote import VOTE_FILES


@contextmanager
def lock_directory(fs: RealFileSystem, directory: str) -> Iterator[None]:
    """Context manager that prevents a node from starting in the directory. Raises RaftdError."""
    check_directory(directory)
    fs.lock(f"{directory}/lock")
    try:
        yield
    finally:
        fs.unlock(f"{directory}/lock")


def check_directory(directory: str) -> None:
    """Raise CommandRefused if `directory` is not a raftd data directory."""
    if any(os.path.exists(f"{directory}/{slot}") for slot in VOTE_FILES):
        return
    nodes = list_nodes(directory)
    hint = f"; try {' or '.join(f'{directory}/{node}' for node in nodes)}" if nodes else ""
    raise CommandRefused(f"{directory} is not a raftd data directory{hint}")


def list_nodes(parent: str) -> list[str]:
    """Return the ids of the nodes that have a data directory in `parent`."""
    return sorted(filter(str.isdigit, os.listdir(parent))) if os.path.isdir(parent) else []
