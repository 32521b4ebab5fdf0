"""The verification of a file in steps, while the node continues to use and remove files."""

from collections.abc import Callable, Iterator

from raftd.common.errors import CorruptionError
from raftd.server.storage.disk_worker import Worker, run_operation
from raftd.server.storage.filesystem import is_temporary


def describe_damage(error: BaseException, path: str) -> str:
    """Return the damage that an error in a read of `path` shows, or "" if it is temporary."""
    if isinstance(error, CorruptionError):
        return error.problem
    if isinstance(error, MemoryError) or (isinstance(error, OSError) and is_temporary(error)):
        return ""
    return f"{path} is unreadable: {getattr(error, 'strerror', None) or repr(error)}"


class FileCheck:
    """The verification of the first `size_bytes` of a file.

    `verify()` runs on `worker`. It yields the offsets up to which it has read, and raises
    CorruptionError or OSError. `on_damage` receives the problem if the file is still in use.
    """

    def __init__(
        self,
        path: str,
        size_bytes: int,
        verify: Callable[[], Iterator[int]],
        worker: Worker,
        is_in_use: Callable[[], bool],
        on_damage: Callable[[str], None],
    ) -> None:
        self.size_bytes = size_bytes
        self.read_bytes = 0
        self.is_finished = self.is_damaged = False
        self._path = path
        self._verify = verify
        self._offsets = verify()
        self._worker = worker
        self._is_in_use = is_in_use
        self._on_damage = on_damage

    def advance(self, size_bytes: int, done: Callable[[bool], None]) -> None:
        """Read about `size_bytes` more, then call `done`.

        Its argument is false after a temporary error. The next call then starts from the beginning.
        """
        stop = self.read_bytes + size_bytes

        def read() -> int | None:
            return next((at for at in self._offsets if stop <= at < self.size_bytes), None)

        def finished(offset: int | None) -> None:
            self.is_finished = offset is None or not self._is_in_use()
            self.read_bytes = self.size_bytes if self.is_finished or offset is None else offset
            done(True)

        def failed(error: BaseException) -> None:
            if not (problem := describe_damage(error, self._path)):
                self._offsets, self.read_bytes = self._verify(), 0
                done(False)
                return
            if self._is_in_use():
                self.is_damaged = True
                self._on_damage(problem)
            finished(None)

        run_operation(self._worker, read, finished, failed)
