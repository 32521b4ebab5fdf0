"""Run a command for each job, with the body as standard input. Exit status 0 completes the job."""

import asyncio
import json
import os
import re
import signal
import sys
from asyncio.subprocess import PIPE
from collections.abc import Callable
from concurrent.futures import Future
from contextlib import suppress
from functools import partial
from queue import SimpleQueue
from typing import cast

from msgspec.structs import asdict

from raftd.client import AsyncJob, PolicyDocument, internal
from raftd.client.brokers.policy_reader import request_policy
from raftd.client.calls.tracing import current_headers
from raftd.common.limits import MAX_JOB_BYTES_CEILING, MAX_TRACEBACK_LENGTH
from raftd.common.system.process_trees import MARKER, ProcessTree
from raftd.work.commands.guard import Guard
from raftd.work.control import start_daemon
from raftd.work.outcome import CommandFailed
from raftd.work.signals import signal_name

#: Seconds to wait for the tube's policy. The job's time limit runs, also during an outage.
_POLICY_TIMEOUT_S = 0.5
#: Seconds between SIGTERM and SIGKILL when a reservation expires or the worker shuts down.
_TERMINATE_TIMEOUT_S = 1.0
#: Seconds to wait for the end of the output of a command that has exited. Its background processes
#: can keep the pipes open.
_OUTPUT_TIMEOUT_S = 0.25
#: Maximum length in characters of the line of standard error that becomes part of the job's error.
_MAX_ERROR_LINE = 200
#: Bytes of output that can wait to be copied before the command has to wait.
_MAX_UNCOPIED_BYTES = 1 << 20
_HEADER_PREFIX = "RAFTD_HEADER_"
_STDOUT, _STDERR = 1, 2

#: Output for one of the worker's streams. Each chunk has a function to call after its write.
_Chunks = SimpleQueue[tuple[bytes, Callable[[], object]]]


class CommandRunner:
    """A worker function that runs the command `argv`, and returns its standard output."""

    def __init__(self, argv: list[str]) -> None:
        self._argv = argv
        self._guard = Guard()
        self._streams = {fd: _Chunks() for fd in (_STDOUT, _STDERR)}
        for fd, chunks in self._streams.items():
            start_daemon(partial(_copy_output, chunks, fd), "output")
        if sys.platform != "win32":  # an inherited SIG_IGN would discard the exit statuses
            signal.signal(signal.SIGCHLD, signal.SIG_DFL)

    async def __call__(self, job: AsyncJob) -> bytes | None:
        reply: Future[PolicyDocument | None] = Future()
        request_policy(internal.find_client(job), job.tube, reply.set_result)
        await asyncio.wait([asyncio.wrap_future(reply)], timeout=_POLICY_TIMEOUT_S)
        policy = reply.result() if reply.done() else None
        may_retain = policy is None or policy.retain_s != 0
        with self._guard.watch() as tree:
            process = await self._run(job, tree, may_retain)
        process.closing = asyncio.create_task(process.close_at_exit())
        try:
            with suppress(TimeoutError):
                async with asyncio.timeout(_OUTPUT_TIMEOUT_S):
                    await process.closed.wait()
            for copied in list(process.copied.values()):
                await copied.wait()
        except asyncio.CancelledError:  # the command has exited, so only its status counts
            cast(asyncio.Task[object], asyncio.current_task()).uncancel()
        if process.status:
            raise self._describe_failure(process)
        return bytes(process.output) or None

    async def _run(self, job: AsyncJob, tree: ProcessTree, has_output: bool) -> _Process:
        """Start the command, and wait until it exits."""
        process = _Process(job.body, self._streams)
        try:
            # In a new session, Ctrl-C in the terminal does not interrupt the command.
            transport, _ = await asyncio.get_running_loop().subprocess_exec(
                lambda: process,
                *self._argv,
                stdout=PIPE if has_output else None,
                env={**_build_environment(job), MARKER: tree.marker},
                start_new_session=True,
            )
        except asyncio.CancelledError:  # asyncio has killed only the process itself
            if sys.platform != "win32":
                await self._guard.signal(tree, kill=True)
            raise
        self._guard.command_started(tree, transport.get_pid())
        try:
            await process.exited.wait()
        except asyncio.CancelledError:
            # After a cancellation or a time limit, the worker cancels again at the stop timeout.
            is_timed = job.cancelled or job.timed_out
            await self._terminate(process, tree, None if is_timed else _TERMINATE_TIMEOUT_S)
            if not job.cancelled or process.status:
                raise
        return process

    async def _terminate(
        self, process: _Process, tree: ProcessTree, timeout_s: float | None
    ) -> None:
        """Terminate all processes of a command. Kill them when it exits, or after `timeout_s`.

        If cancelled, kill them immediately.
        """
        if sys.platform == "win32":  # only the process itself can be terminated
            await process.kill()
            return
        try:
            await self._guard.signal(tree, kill=False)
            with suppress(TimeoutError):
                async with asyncio.timeout(timeout_s):
                    await process.exited.wait()
        finally:
            await self._guard.signal(tree, kill=True)

    def _describe_failure(self, process: _Process) -> CommandFailed:
        status, output = process.status, process.errors.decode(errors="replace").rstrip()
        reason = (
            f"terminated by {signal_name(-status)}"
            if status < 0
            else f"exited with status {status}"
        )
        last_line = output.rpartition("\n")[2].strip()[:_MAX_ERROR_LINE]
        return CommandFailed(": ".join(filter(None, (self._argv[0], reason, last_line))), output)


def _build_environment(job: AsyncJob) -> dict[str, str]:
    return {
        **{name: text for name, text in os.environ.items() if not name.startswith(_HEADER_PREFIX)},
        **{name.upper(): text for name, text in current_headers().items()},
        **{
            _HEADER_PREFIX + re.sub("[^A-Z0-9]", "_", name.upper()): text
            for name, text in job.headers.items()
            if "\0" not in text
        },
        "RAFTD_HEADERS": json.dumps(job.headers),
        "RAFTD_JOB": str(job.id),
        "RAFTD_JOB_TOKEN": str(job.token),
        "RAFTD_TUBE": job.tube,
        "RAFTD_ATTEMPTS": str(job.attempts),
        "RAFTD_IS_LAST_ATTEMPT": "true" if job.is_last_attempt else "false",
        "RAFTD_CREATED_AT": job.created_at.isoformat("T", "milliseconds"),
        "RAFTD_GROUP": job.group.replace("\0", "\ufffd"),
        "RAFTD_PARENT": str(job.parent),
        "RAFTD_CHILDREN": json.dumps(job.children and asdict(job.children)),
    }


def _copy_output(chunks: _Chunks, fd: int) -> None:
    """Write to a stream of the worker. A write can block, so it must not run in the event loop."""
    while True:
        data, on_written = chunks.get()
        with suppress(OSError):  # the job does not depend on a reader of the worker's output
            while data:
                data = data[os.write(fd, data) :]
        with suppress(RuntimeError):  # the loop is closed
            on_written()


class _Process(asyncio.SubprocessProtocol):
    """A running command. Its output is recorded, and copied to the output of the worker."""

    def __init__(self, body: bytes, streams: dict[int, _Chunks]) -> None:
        self._body = body
        self._streams = streams
        self._uncopied_bytes = 0
        #: For each stream, an event that is set when its latest output has been copied.
        self.copied: dict[int, asyncio.Event] = {}
        self.exited = asyncio.Event()
        #: Set when the process has exited and all its pipes are closed.
        self.closed = asyncio.Event()
        self.closing: asyncio.Task[None] | None = None
        self.status = 0
        #: Standard output, until it is too large for any result, and the end of standard error.
        self.output = bytearray()
        self.errors = b""

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.SubprocessTransport, transport)
        pipe = cast(asyncio.WriteTransport, self._transport.get_pipe_transport(0))
        pipe.write(self._body)
        pipe.close()

    def pipe_data_received(self, fd: int, data: bytes) -> None:
        if fd != _STDOUT:
            self.errors = (self.errors + data)[-MAX_TRACEBACK_LENGTH:]
        elif len(self.output) <= MAX_JOB_BYTES_CEILING:
            self.output += data
        self.copied[fd] = copied = asyncio.Event()
        call_soon = asyncio.get_running_loop().call_soon_threadsafe
        self._streams[fd].put((data, partial(call_soon, self._output_copied, len(data), copied)))
        self._uncopied_bytes += len(data)
        self._limit_output()

    def _output_copied(self, size_bytes: int, copied: asyncio.Event) -> None:
        copied.set()
        self._uncopied_bytes -= size_bytes
        self._limit_output()

    def _limit_output(self) -> None:
        """Pause or resume reading. After the exit, the rest of the output has room at once."""
        max_bytes = _MAX_UNCOPIED_BYTES * (4 if self.exited.is_set() else 1)
        for fd in self.copied:
            pipe = cast(asyncio.ReadTransport, self._transport.get_pipe_transport(fd))
            (pipe.pause_reading if self._uncopied_bytes > max_bytes else pipe.resume_reading)()

    def process_exited(self) -> None:
        self.status = self._transport.get_returncode() or 0
        self.exited.set()
        self._limit_output()

    def connection_lost(self, error: Exception | None) -> None:
        self._transport.close()
        self.closed.set()

    async def close_at_exit(self) -> None:
        """Close the pipes that background processes keep open, before the event loop is closed."""
        try:
            await self.closed.wait()
        finally:
            self._transport.close()

    async def kill(self) -> None:
        with suppress(ProcessLookupError):
            self._transport.kill()
        await self.exited.wait()
