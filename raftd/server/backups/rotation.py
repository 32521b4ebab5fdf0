"""`raftd backup --keep`: backup rotation.

File names contain a prefix of the cluster id. The backups of other clusters are therefore never
removed, even if a cluster was recreated with the same name. The name also shows whether a backup
is incomplete, which cannot be seen in its content.
"""

import fcntl
import os
import re
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from datetime import UTC, datetime
from pathlib import Path
from typing import NamedTuple

from raftd.common.errors import CommandRefused
from raftd.server.storage.filesystem import RealFileSystem
from raftd.server.storage.snapshots import Meta

#: File name of a backup in progress, and the prefix of its temporary file.
_IN_PROGRESS = ".raftd-incomplete"
_SUFFIX, _INCOMPLETE_SUFFIX = ".raftd", ".incomplete.raftd"


class Backup(NamedTuple):
    """A verified backup. It is incomplete if jobs without an intact body were left out."""

    meta: Meta
    is_complete: bool = True


def add_backup(directory: str, keep: int, write: Callable[[str], Backup]) -> tuple[str, Backup]:
    """Add a backup to `directory`, and remove all but the newest `keep` backups of its cluster.

    The newest complete backup is always kept. `write` writes and verifies a backup at the given
    path. Return the final path and the backup. Raises RaftdError or OSError. Old backups are
    removed once the new one is durable.
    """
    fs, parent = RealFileSystem(), Path(directory)
    fs.make_directory(str(parent))
    with _lock(directory):
        for leftover in parent.glob(f"{_IN_PROGRESS}*"):
            leftover.unlink()
        backup = write(str(parent / _IN_PROGRESS))
        cluster_id = backup.meta.configuration.cluster_id
        # List the older backups first: if the clock was set back, the new one does not sort last.
        older = list_backups(directory, cluster_id)
        suffix = _SUFFIX if backup.is_complete else _INCOMPLETE_SUFFIX
        new = parent / f"{datetime.now(UTC):%Y%m%dT%H%M%S.%f}Z-{cluster_id[:4].hex()}{suffix}"
        (parent / _IN_PROGRESS).rename(new)
        fs.sync_directory(directory)
        for path in select_removable([*older, new], keep):
            path.unlink()
    return str(new), backup


def list_backups(directory: str, cluster_id: bytes) -> list[Path]:
    """Return the backups of a cluster that `add_backup` has created, oldest first."""
    suffixes = "|".join(map(re.escape, (_SUFFIX, _INCOMPLETE_SUFFIX)))
    pattern = re.compile(rf"\d{{8}}T\d{{6}}\.\d{{6}}Z-{cluster_id[:4].hex()}({suffixes})")
    return sorted(path for path in Path(directory).iterdir() if pattern.fullmatch(path.name))


def select_removable(backups: list[Path], keep: int) -> list[Path]:
    """Return `backups`, which are oldest first, without the last `keep` and the last complete."""
    complete = [path for path in backups if not path.name.endswith(_INCOMPLETE_SUFFIX)]
    return [path for path in backups[:-keep] if path not in complete[-1:]]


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
