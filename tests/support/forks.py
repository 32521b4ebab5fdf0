"""Fork nodes and commands from a server that has already imported raftd.

Imports take five times as long as the rest of a node's startup. The server is this file, run with
the file descriptor of a socket as its last argument. It forks a process for each request.
"""

import json
import os
import posix
import signal
import socket
import subprocess
import sys
import threading
from collections.abc import Callable, Mapping
from contextlib import suppress
from functools import cache, partial
from pathlib import Path
from tempfile import TemporaryFile
from typing import IO, Any

#: The cost of a password hash in forked processes: an eighth of the production cost.
CHEAP_SCRYPT_N = 1 << 14

#: Interval in seconds of tasks that the product repeats every five or ten seconds: snapshots for
#: backups, on a low disk or after a failure, comments in event streams, and checks of certificates
#: and clocks.
SHORT_INTERVAL_S = 1.0

_REQUEST_BYTES = 1 << 20
_NUMBER_BYTES = 20


def start_server(*arguments: str) -> socket.socket:
    """Start a Python program that calls `serve`. It exits when the returned socket is closed."""
    own_socket, other_socket = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    with other_socket:
        subprocess.Popen(
            [sys.executable, *arguments, str(other_socket.fileno())],
            pass_fds=[other_socket.fileno()],
            stdin=subprocess.DEVNULL,
            start_new_session=True,
        )
    return own_socket


@cache
def _connect(is_hastened: bool) -> socket.socket:
    return start_server(__file__, *["--hasten"] * is_hastened)


class ForkedProcess:
    """A replacement for `subprocess.Popen` that can run `twistd` and `raftd`."""

    def __init__(
        self,
        arguments: list[str],
        files: tuple[IO[Any], IO[Any], IO[Any]],
        cwd: str | os.PathLike[str] | None = None,
        env: Mapping[str, str] | None = None,
        server: socket.socket | None = None,
    ) -> None:
        """Start a process. `files` are its standard input, output and error."""
        request = json.dumps([arguments, os.fspath(cwd or os.getcwd()), dict(env or os.environ)])
        #: Receives the process id, then the exit status.
        self._status, other_socket = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        with other_socket:
            descriptors = [file.fileno() for file in (*files, other_socket)]
            socket.send_fds(server or _connect(True), [request.encode()], descriptors)
        self.pid = int(self._status.recv(_NUMBER_BYTES))
        self.returncode: int | None = None

    def poll(self) -> int | None:
        with suppress(BlockingIOError):
            self.wait(0)
        return self.returncode

    def wait(self, timeout: float | None = None) -> int:
        if self.returncode is None:
            self._status.settimeout(timeout)
            try:
                self.returncode = int(self._status.recv(_NUMBER_BYTES))
            except TimeoutError:
                raise subprocess.TimeoutExpired(f"process {self.pid}", timeout or 0) from None
            self._status.close()
        return self.returncode

    def send_signal(self, number: int) -> None:
        if self.poll() is None:
            os.kill(self.pid, number)

    def kill(self) -> None:
        self.send_signal(signal.SIGKILL)

    def terminate(self) -> None:
        self.send_signal(signal.SIGTERM)


def start(arguments: list[str], is_hastened: bool = True, **popen: Any) -> Any:
    """Start a node for `LocalNode`. Unless `is_hastened`, it has the values of production.

    A node with its own environment, limits or source code needs a new process.
    """
    source = os.environ["PYTHONPATH"].split(os.pathsep)[0]
    if popen.keys() & {"env", "preexec_fn"} or source != str(Path(__file__).parents[2]):
        return subprocess.Popen(arguments, **popen)
    output = popen["stdout"]
    with open(os.devnull, "rb") as nothing:
        forked = ["twistd", *arguments[arguments.index("-n") :]]
        files = (nothing, output, output)
        return ForkedProcess(forked, files, popen["cwd"], server=_connect(is_hastened))


def run_bytes(
    *arguments: str | bytes | os.PathLike[str],
    timeout: float = 120,
    input: bytes = b"",
    **options: Any,
) -> subprocess.CompletedProcess[bytes]:
    """Run `twistd` or `raftd` like `subprocess.run`. `options` can have `cwd` and `env`."""
    with TemporaryFile() as input_file, TemporaryFile() as output, TemporaryFile() as errors:
        input_file.write(input)
        input_file.seek(0)
        process = ForkedProcess(
            [*map(os.fsdecode, arguments)], (input_file, output, errors), **options
        )
        try:
            status = process.wait(timeout)
        finally:
            process.kill()
        output.seek(0)
        errors.seek(0)
        return subprocess.CompletedProcess(arguments, status, output.read(), errors.read())


def run(
    *arguments: str | os.PathLike[str], input: str = "", **options: Any
) -> subprocess.CompletedProcess[str]:
    """Run `twistd` or `raftd` like `run_bytes`, with text as input and output."""
    result = run_bytes(*arguments, input=input.encode(), **options)
    return subprocess.CompletedProcess(
        arguments, result.returncode, result.stdout.decode(), result.stderr.decode()
    )


def serve(requests: socket.socket) -> list[str]:
    """Fork a process for each request, and a second process that reports its exit status.

    Return the arguments, only in the forked process.

    The server must not start gevent's event loop: if libev has a pending SIGCHLD during a fork, the
    next SIGCHLD does not wake the new process. It therefore uses `posix.fork`, which gevent does
    not patch, and `requests` must be an unpatched socket.
    """
    while True:
        data, descriptors, _, _ = socket.recv_fds(requests, _REQUEST_BYTES, 4)
        if not data:
            os._exit(0)
        with suppress(ChildProcessError):
            while os.waitpid(-1, os.WNOHANG)[0]:
                continue  # reap child processes
        if posix.fork():
            for descriptor in descriptors:
                os.close(descriptor)
            continue
        requests.close()
        *files, status = descriptors
        process = posix.fork()
        if process:
            for descriptor in files:
                os.close(descriptor)
            os.write(status, b"%d" % os.waitstatus_to_exitcode(os.waitpid(process, 0)[1]))
            os._exit(0)
        os.setsid()
        os.write(status, b"%d" % os.getpid())  # only now can a test signal the process group
        os.close(status)
        for number, descriptor in enumerate(files):
            os.dup2(descriptor, number)
            os.close(descriptor)
        arguments, directory, environment = json.loads(data)
        os.environ.clear()
        os.environ.update(environment)
        os.chdir(directory)
        return arguments


def _run(program: Callable[[], object]) -> None:
    """Run `program` and exit.

    Interpreter shutdown takes longer than most commands, so skip it unless threads are running.
    """
    try:
        program()
        status = 0
    except SystemExit as end:
        if not isinstance(end.code, int | None):
            raise
        status = end.code or 0
    if threading.active_count() > 1:
        sys.exit(status)
    sys.stdout.flush()
    sys.stderr.flush()
    os._exit(status)


def _hasten() -> None:
    """Make password hashes cheap, and shorten the intervals of periodic tasks."""
    from unittest.mock import patch

    from msgspec.structs import force_setattr

    from raftd.common.limits import LIMITS, TICK_MS

    ticks = int(SHORT_INTERVAL_S * 1000) // TICK_MS
    values = {
        "common.passwords._N": CHEAP_SCRYPT_N,
        "server.backups.encryption._SCRYPT_N": CHEAP_SCRYPT_N,
        "server.web.events.EVENT_HEARTBEAT_S": SHORT_INTERVAL_S,
        "server.listeners.network.CERTIFICATE_CHECK_S": SHORT_INTERVAL_S,
        "server.daemon.service.CLOCK_CHECK_S": SHORT_INTERVAL_S,
        "server.node.snapshots.timing.SNAPSHOT_RETRY_TICKS": ticks,
        "server.node.snapshots.timing.RECLAIM_TICKS": ticks,
    }
    for name, value in values.items():
        patch(f"raftd.{name}", value).start()  # unlike an assignment, fails if the name has moved
    force_setattr(LIMITS, "backup_ticks", ticks)


if __name__ == "__main__":
    import encodings.idna  # noqa: F401
    import gc

    from twisted.application.service import IServiceMaker
    from twisted.plugin import getPlugins
    from twisted.scripts import twistd

    import raftd.cli.cluster.status
    import raftd.client.blocking
    import raftd.common.terminal.console_width
    import raftd.server.daemon.process
    import raftd.server.daemon.service
    import raftd.server.listeners.runtime.log_format
    import raftd.server.listeners.tls.endpoint
    import raftd.server.listeners.tls.listener
    import raftd.server.pki.certificate_loader
    import raftd.server.tap  # noqa: F401
    from raftd.cli.main import main

    list(getPlugins(IServiceMaker))  # imports them
    assert "twisted.internet.reactor" not in sys.modules
    if "--hasten" in sys.argv:
        _hasten()
    gc.freeze()
    sys.argv = serve(socket.socket(fileno=int(sys.argv[-1])))
    _run(twistd.run if sys.argv[0] == "twistd" else partial(main, prog_name="raftd"))
