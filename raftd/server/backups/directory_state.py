"""The state of a stopped node with its body files, for a backup or a new cluster.

The data directory is not changed. Bodies that are only in its log go to new body files elsewhere.
"""

from collections.abc import Callable

from raftd.common.errors import CommandRefused, TooOld
from raftd.common.reporting import describe_jobs
from raftd.protocol.schema.levels import FEATURE_LEVEL
from raftd.server.backups.damaged_bodies import read_body
from raftd.server.backups.log_replay import replay
from raftd.server.backups.saved_state import SavedState
from raftd.server.jobs.model.job import StoredBody
from raftd.server.storage.bodies import BodyFile, body_path, is_intact
from raftd.server.storage.filesystem import FileSystem, RealFileSystem
from raftd.server.storage.inspect import StoredLog
from raftd.server.storage.log_damage import Damage
from raftd.server.storage.snapshots import Meta


class DirectoryState(SavedState):
    """The state after all entries of `log`. New body files go to `new_directory` on `new_fs`."""

    def __init__(
        self, directory: str, log: StoredLog, new_fs: FileSystem, new_directory: str
    ) -> None:
        super().__init__(new_fs, new_directory)
        self._directory = directory
        self._log = log

    def load(self, drops_damaged_jobs: bool, warn: Callable[[str], None]) -> Meta:
        """Load the state, verify its bodies and return its metadata. Raises RaftdError or OSError.

        `warn` is called if jobs are dropped, entries may be missing, or the state has diverged.
        """
        log, machine = self._log, self.machine
        if log.loss:
            warn(f"{log.loss}. Any changes after entry {log.last_index} are left out")
        elif log.tail is not None and log.tail.damage is Damage.UNCERTAIN:
            warn(
                f"the last {log.tail.size} bytes of the log are damaged ({log.tail.reason}): any "
                "entries they contain are left out, even if they were acknowledged"
            )
        if log.has_diverged:
            warn("this is the state of a node that differed from the majority of its cluster")
        replay(RealFileSystem(), self._directory, log, machine, self._write_resident)
        if not machine.applied_index:
            raise CommandRefused(f"{self._directory} has no log entries: there is nothing to save")
        if machine.level > FEATURE_LEVEL:
            raise TooOld(
                f"the cluster uses feature level {machine.level}, but this version of raftd "
                f"supports only levels up to {FEATURE_LEVEL}: install a newer version"
            )
        if damaged := self._verify_old_files(log.meta.body_files if log.meta is not None else ()):
            problem = f"{self._directory}/bodies has no intact body for {describe_jobs(damaged)}"
            if not drops_damaged_jobs:
                raise CommandRefused(
                    f"{problem}. Nothing was changed. Use the data directory of another node, or "
                    "leave these jobs out with --drop-damaged-jobs"
                )
            self._drop_jobs(damaged, problem, warn)
        self._remove_unused()
        files = (*self.old_files, *self.new_files)
        cluster, index = log.identity.cluster, machine.applied_index
        return Meta(cluster, log.configuration, index, log.last_term, machine.now_ms, files)

    def _is_intact(self, file: BodyFile) -> bool:
        path = body_path(f"{self._directory}/bodies", file.number)
        return is_intact(RealFileSystem(), path, file)

    def _read_body(self, id: int, body: StoredBody) -> bytes | None:
        return read_body(RealFileSystem(), f"{self._directory}/bodies", body)
