"""Disk space for a backup, without using the space that a node on the same file system needs."""

import math
import os
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

from raftd.common.errors import CommandRefused
from raftd.common.limits import LIMITS, MIN_STORED_BODY_BYTES
from raftd.protocol.wire.client import Status, StatusRequest
from raftd.server.backups.rotation import list_backups, select_removable
from raftd.server.backups.served_backup import BackupSource
from raftd.server.config import load
from raftd.server.node.snapshots.disk_space import FREE_DISK_FACTOR
from raftd.server.storage.filesystem import RealFileSystem

#: Upper bound on the ratio of a backup's size on disk, with encryption, to its snapshot's size.
_OVERHEAD_FACTOR = 1.01
#: Relative difference in free space up to which two directories count as one file system. The
#: node's measurement is up to half a second old.
_FREE_SPACE_TOLERANCE = 0.1
#: Maximum time in seconds for a node to notice that space has been freed, and the polling interval.
_NOTICE_S, _POLL_S = 15.0, 0.1


class BackupSpace:
    """The space in `directory` for a backup of `cluster`.

    If `rotates` is true, older backups of the cluster can be removed, except for the newest and
    the newest complete one. Without a configuration file, the node is assumed to have the default
    settings. All methods raise RaftdError or OSError.
    """

    def __init__(
        self, cluster: BackupSource, directory: str, rotates: bool, warn: Callable[[str], None]
    ) -> None:
        self._fs = RealFileSystem()
        self._cluster = cluster
        self._directory = directory
        self._rotates = rotates
        self._warn = warn
        self._config = load(cluster.config)
        self._status = self._request_status()
        self._has_node = self._has_data_directory() or self._has_free_space_of_node()

    def _request_status(self) -> Status | None:
        """Return the status of the connected node, or None if the user cannot read it."""
        reply = self._cluster.connection.send_request(StatusRequest(1)).reply
        return reply if isinstance(reply, Status) else None

    def _has_data_directory(self) -> bool:
        """Return whether the configured data directory is on the file system of the backup."""
        data = Path(self._config.data)
        devices = set()
        with suppress(OSError):  # this machine has no node, or the directory is not readable
            devices.add(data.stat().st_dev)
            devices.update(path.stat().st_dev for path in data.iterdir())
        return os.stat(self._directory).st_dev in devices

    def _has_free_space_of_node(self) -> bool:
        """Return whether the connected node reports the same free space as the backup's directory.

        This detects a node whose directory is unknown, and subvolumes that share their space. The
        node may have written or removed a snapshot and its log since it measured the space.
        """
        return self._status is not None and math.isclose(
            self._status.free_bytes,
            self._fs.free(self._directory),
            rel_tol=_FREE_SPACE_TOLERANCE,
            abs_tol=2 * self._status.snapshot_bytes,
        )

    def release_reserve(self) -> None:
        """Remove old backups if the node is low on disk space, because it then serves no backup."""
        status = self._status
        if status is None or not status.is_low_on_disk or not self._has_node:
            return
        # The status does not report the size of the body files, so use an estimate.
        jobs_bytes = sum(status.jobs) * 2 * MIN_STORED_BODY_BYTES
        state_bytes = min(status.snapshot_bytes, jobs_bytes + LIMITS.resident_body_bytes)
        backups = self._list_removable()
        self._free(status.snapshot_bytes - state_bytes, status.snapshot_bytes, state_bytes)
        if all(path.exists() for path in backups):
            return  # the node has nothing to notice
        deadline_s = time.monotonic() + _NOTICE_S
        while status is not None and status.is_low_on_disk and time.monotonic() < deadline_s:
            time.sleep(_POLL_S)
            status = self._request_status()

    def make_room(self, snapshot_bytes: int, state_bytes: int) -> None:
        """Make room for the backup of a snapshot. If that is impossible, nothing is removed.

        `state_bytes` is the size of the snapshot without its body files.
        """
        self._free(int(snapshot_bytes * _OVERHEAD_FACTOR), snapshot_bytes, state_bytes)

    def _find_reserve(self, snapshot_bytes: int, state_bytes: int) -> tuple[int, int]:
        """Return the bytes that must stay free for the node, and an additional margin.

        The margin lets the queue and the log grow until the next backup. The log spans up to two
        snapshot intervals, and the node expects its next snapshot to grow by one more. That
        snapshot does not write the existing body files again.
        """
        if not self._has_node:
            return 0, 0
        config = self._config
        segment_bytes = min(LIMITS.segment_bytes, config.snapshot_log_bytes)
        interval_bytes = min(
            max(LIMITS.snapshot_min_bytes, LIMITS.snapshot_factor * snapshot_bytes),
            config.snapshot_log_bytes,
        )
        low_bytes = max(config.min_free_disk_bytes, 2 * segment_bytes) + state_bytes
        margin_bytes = state_bytes + segment_bytes + 3 * interval_bytes
        return int(low_bytes * FREE_DISK_FACTOR), margin_bytes

    def _free(self, backup_bytes: int, snapshot_bytes: int, state_bytes: int) -> None:
        """Make room for `backup_bytes` and the reserve, or raise CommandRefused."""
        reserve_bytes, margin_bytes = self._find_reserve(snapshot_bytes, state_bytes)
        needed_bytes = backup_bytes + reserve_bytes
        free_bytes = self._remove_early(needed_bytes, margin_bytes)
        if free_bytes < needed_bytes:
            reserve = f" and {reserve_bytes} must stay free for the node on this file system"
            raise CommandRefused(
                f"{self._directory}: not enough disk space: the backup needs about "
                f"{snapshot_bytes} bytes{reserve if reserve_bytes else ''}, but only {free_bytes} "
                "are free. Free some space, or use another file system"
            )

    def _remove_early(self, needed_bytes: int, margin_bytes: int) -> int:
        """Remove the oldest backups until `needed_bytes` and the margin are free.

        Nothing is removed if even `needed_bytes` cannot be freed. Return the free bytes.
        """
        sizes = {path: path.stat().st_size for path in self._list_removable()}
        free_bytes = self._fs.free(self._directory)
        if free_bytes + sum(sizes.values()) < needed_bytes:
            return free_bytes
        for path, size_bytes in sizes.items():
            if free_bytes >= needed_bytes + margin_bytes:
                break
            path.unlink()
            self._fs.sync_directory(self._directory)
            free_bytes += size_bytes
            self._warn(f"removed the backup {path} early to free disk space")
        # A file with another link, or in a snapshot of the file system, frees no space.
        return self._fs.free(self._directory)

    def _list_removable(self) -> list[Path]:
        if not self._rotates or self._status is None:
            return []
        return select_removable(list_backups(self._directory, self._status.cluster_id), 1)
