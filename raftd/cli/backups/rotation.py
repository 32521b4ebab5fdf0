"""`raftd backup --keep`: backup rotation.

File names contain a prefix of the cluster id. The backups of other clusters are therefore never
removed, even if a cluster was recreated with the same name.
"""

from __future__ import annotations

import fcntl
import os
import re
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from datetime import UTC, datetime
from pathlib import Path

from raftd.errors import CommandRefused
from raftd.storage.filesystem import RealFileSystem
from raftd.storage.snapshots import Meta

#: File name of a backup in progress, and the prefix of its temporary file.
_INCOMPLETE = ".raftd-incomplete"


def add_backup(directory: str, keep: int, write: Callable[[str], Meta]) -> tuple[str, Meta]:
    """Add a backup to `directory`, and remove all but the newest `keep` backups of its cluster.

    `write` writes and verifies a backup at the given path. Return the final path and the metadata.
    Raises RaftdError or OSError. Backups beyond `keep` are removed once the new one is durable.
    """
    fs, parent = RealFileSystem(), Path(directory)
    fs.make_directory(str(parent))
    with _lock(directory):
        for leftover in parent.glob(f"{_INCOMPLETE}*"):
            leftover.unlink()
        meta = write(str(parent / _INCOMPLETE))
        cluster_id = meta.configuration.cluster_id
        # List the older backups first: if the clock was set back, the new one does not sort last.
        older = list_backups(directory, cluster_id)
        new = parent / f"{datetime.now(UTC):%Y%m%dT%H%M%S.%f}{_format_suffix(cluster_id)}"
        (parent / _INCOMPLETE).rename(new)
        fs.sync_directory(directory)
        for path in older[::-1][keep - 1 :]:
            path.unlink()
    return str(new), meta


def list_backups(directory: str, cluster_id: bytes) -> list[Path]:
    """Return the backups of a cluster that `add_backup` has created, oldest first."""
    pattern = re.compile(r"\d{8}T\d{6}\.\d{6}" + re.escape(_format_suffix(cluster_id)))
    return sorted(path for path in Path(directory).iterdir() if pattern.fullmatch(path.name))


def _format_suffix(cluster_id: bytes) -> str:
    return f"Z-{cluster_id[:4].hex()}.raftd"


@contextmanager
def _lock(directory: str) -> Iterator[None]:
    """Context manager that prevents concurrent backups to the directory. Raises CommandRefused."""
    descriptor = os.open(directory, os.O_RDONLY | os.O_DIRECTORY)
    try:
        try:
            fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            raise CommandRefused(f"{directory}: another backup is in progress") from None
        yield
    finally:
        os.close(descriptor)
