"""A forked child process writes a snapshot or hashes the state, so the node blocks only briefly.

The child shares its parent's memory (copy-on-write). It closes all inherited descriptors (the lock,
listeners and clients), resets the signal handlers, logs nothing, and runs no exit handlers. It uses
none of the frameworks of macOS, which can crash after a fork. When the parent exits, Linux kills
the child. On other systems, the child exits when it next reports progress.
"""

import gc
import os
import resource
import signal
import time
from collections.abc import Callable, Iterable, Iterator
from typing import NoReturn

from twisted.internet.abstract import FileDescriptor
from twisted.internet.main import CONNECTION_DONE
from twisted.logger import Logger
from twisted.python.failure import Failure

from raftd.common.clock import DelayedCall, Reactor
from raftd.common.limits import MAX_DESCRIPTORS
from raftd.common.reporting import format_exact_seconds
from raftd.common.system import files
from raftd.common.system.memory import find_private_memory
from raftd.common.system.processes import (
    disable_core_dump,
    prefer_as_oom_victim,
    signal_at_death_of_parent,
)
from raftd.server.storage.snapshots import Done

#: Seconds after which a snapshot is aborted if its file has not grown. Even on a slow disk, the
#: fsync of a large file takes less time.
SNAPSHOT_STALL_S = 120.0

_NICE = 5  # give priority to serving clients
#: The child writes a byte to its pipe for each result, and then a report: its last result, or an
#: error message.
_PROGRESS, _REPORT_START = b".", b"\n"
_REPORT_BYTES = 4_096
#: Bytes between syncs. Syncing a large file at once would stall the log's writes to the same disk.
_SYNC_BYTES = 8 << 20


class _ChildPipe(FileDescriptor):
    """The read end of the pipe from the child, used to detect when the child exits."""

    def __init__(self, reactor: Reactor, descriptor: int, on_exit: Callable[[], None]) -> None:
        super().__init__(reactor)
        self._descriptor = descriptor
        self._on_exit = on_exit
        self.output = b""
        os.set_blocking(descriptor, False)
        self.startReading()

    def fileno(self) -> int:
        return self._descriptor

    def doRead(self) -> Exception | None:
        output = os.read(self._descriptor, _REPORT_BYTES)
        self.output += output
        return None if output else CONNECTION_DONE

    def connectionLost(self, reason: Failure) -> None:
        super().connectionLost(reason)
        os.close(self._descriptor)
        self._descriptor = -1
        self._on_exit()


class ForkSnapshotWriter:
    """Writes snapshots, and computes digests of the state."""

    _log = Logger("raftd.snapshot")

    def __init__(self, reactor: Reactor, stall_s: float = SNAPSHOT_STALL_S) -> None:
        """Abort a snapshot after `stall_s` seconds without progress."""
        self._reactor = reactor
        self._stall_s = stall_s
        #: Total elapsed time and CPU time that this process has spent forking, in seconds.
        self.forked_s = 0.0
        self.fork_cpu_s = 0.0
        self._lowers_priority = self._can_lower_priority()

    def _can_lower_priority(self) -> bool:
        """Return whether a child process can lower its priority.

        A sandbox can forbid this, for example systemd's `SystemCallFilter=~@resources`, and kill
        the process that tries. The check therefore runs in a separate child process.
        """
        try:
            child = os.fork()
        except OSError:
            return False
        if child == 0:
            try:
                disable_core_dump()
                os.nice(0)
                os._exit(0)
            finally:
                os._exit(1)
        _, status = os.waitpid(child, 0)
        return status == 0

    def write(self, path: str, parts: Callable[[], Iterator[bytes]], done: Done) -> None:
        """Write `parts` to a file as specified by `SnapshotWriter`, then call `done`."""
        started_s = time.monotonic()

        def work() -> Iterator[bytes]:
            yield from _write_file(path, parts())
            yield find_private_memory().encode()

        def ended(result: bytes | OSError) -> None:
            if isinstance(result, OSError):
                done(result)
                return
            self._log.info(
                "wrote a snapshot in {seconds} s; the fork took {fork} ms, and the child "
                "used {own} of additional memory",
                fork=round(forked_s * 1000, 1),
                seconds=round(time.monotonic() - started_s, 2),
                own=f"{int(result)} MB" if result else "an unknown amount",
                private_mb=int(result or 0),
            )
            done(None)

        forked_s = self._fork(work, ended, lambda: _size(path))

    def compute(
        self, work: Callable[[], Iterator[bytes]], done: Callable[[bytes | None], None]
    ) -> None:
        """Run `work` as specified by `Compute`, then call `done`."""

        def ended(result: bytes | OSError) -> None:
            if isinstance(result, OSError):
                self._log.warn("failed to compute the digest: {error}", error=str(result))
            done(result if isinstance(result, bytes) else None)

        self._fork(work, ended, lambda: 0)

    def _fork(
        self,
        work: Callable[[], Iterator[bytes]],
        done: Callable[[bytes | OSError], None],
        count_written_bytes: Callable[[], int],
    ) -> float:
        """Run `work` in a child, and call `done` with its last result. Return the fork's duration.

        The child is killed if it neither yields a result nor writes data for too long.
        """
        parent = os.getpid()
        started_s, started_cpu_s = time.monotonic(), time.thread_time()
        try:
            read_fd, write_fd = os.pipe()
        except OSError as error:  # out of descriptors
            self._reactor.callLater(0, done, error)
            return 0.0
        try:
            child = os.fork()
        except OSError as error:  # out of memory
            os.close(read_fd)
            os.close(write_fd)
            self._reactor.callLater(0, done, error)
            return 0.0
        if child == 0:
            self._run_child(parent, write_fd, work)
        forked_s = time.monotonic() - started_s
        self.forked_s += forked_s
        self.fork_cpu_s += time.thread_time() - started_cpu_s
        os.close(write_fd)

        is_terminated = False
        stall_timer: DelayedCall

        def on_exit() -> None:
            status = os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])
            if is_terminated:
                return
            stall_timer.cancel()
            report = pipe.output.partition(_REPORT_START)[2]
            reason = report.decode("utf-8", "replace") or f"exit status {status}"
            done(OSError(f"the snapshot process failed: {reason}") if status else report)

        def check_progress(previous: int) -> None:
            nonlocal is_terminated, stall_timer
            progress = count_written_bytes() + len(pipe.output)
            if progress > previous:
                stall_timer = self._reactor.callLater(self._stall_s, check_progress, progress)
                return
            is_terminated = True
            os.kill(child, signal.SIGKILL)  # not reaped yet, so the PID is still valid
            stall = format_exact_seconds(self._stall_s)
            done(OSError(f"terminated the child process: no data written for {stall}"))

        stall_timer = self._reactor.callLater(self._stall_s, check_progress, -1)
        pipe = _ChildPipe(self._reactor, read_fd, on_exit)
        return forked_s

    def _run_child(
        self, parent: int, write_fd: int, work: Callable[[], Iterator[bytes]]
    ) -> NoReturn:
        try:
            signal.set_wakeup_fd(-1)
            for number in (
                signal.SIGTERM,
                signal.SIGINT,
                signal.SIGHUP,
                signal.SIGUSR1,
                signal.SIGCHLD,
            ):
                signal.signal(number, signal.SIG_DFL)
            signal_at_death_of_parent(signal.SIGKILL)
            if os.getppid() != parent:
                os._exit(1)  # the parent has already exited
            prefer_as_oom_victim()  # the node survives, and retries the snapshot
            # A finalizer of inherited garbage could close a descriptor that is reused below.
            gc.disable()
            null = os.open(os.devnull, os.O_RDWR)
            for descriptor in range(3):
                os.dup2(null, descriptor)
            soft, _ = resource.getrlimit(resource.RLIMIT_NOFILE)
            os.closerange(3, write_fd)
            os.closerange(write_fd + 1, MAX_DESCRIPTORS if soft == resource.RLIM_INFINITY else soft)
            if self._lowers_priority:
                os.nice(_NICE)
            result = b""
            for result in work():  # noqa: B007 - the last result is reported
                os.write(write_fd, _PROGRESS)
            os.write(write_fd, _REPORT_START + result)
            os._exit(0)
        except BaseException as error:  # the child cannot log, so the parent reports all errors
            os.write(write_fd, _REPORT_START + str(error).encode()[:_REPORT_BYTES])
        finally:
            os._exit(1)


def _write_file(path: str, parts: Iterable[bytes]) -> Iterator[bytes]:
    """Write the file, and yield an empty result after each intermediate sync."""
    descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_TRUNC | os.O_CLOEXEC, 0o600)
    with open(descriptor, "wb", buffering=1 << 20) as file:
        unsynced_bytes = 0
        for part in parts:
            unsynced_bytes += file.write(part)
            if unsynced_bytes >= _SYNC_BYTES:
                files.sync_data(descriptor)
                unsynced_bytes = 0
                yield b""
        file.flush()
        files.sync(file.fileno())


def _size(path: str) -> int:
    """Return the size of a file, or 0 if it does not exist yet."""
    try:
        return os.path.getsize(path)
    except OSError:
        return 0
