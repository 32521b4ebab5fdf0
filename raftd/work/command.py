"""Run a command for each job, with the body as standard input. Exit status 0 completes the job."""

from __future__ import annotations

import asyncio
import os
import signal
from asyncio.subprocess import PIPE, Process
from collections.abc import Awaitable, Callable
from contextlib import suppress

from raftd.client.asynchronous import AsyncJob
from raftd.work.signals import signal_name

#: Seconds between SIGTERM and SIGKILL when a reservation expires or the worker shuts down.
_TERMINATE_TIMEOUT_S = 1.0


class CommandFailed(Exception):
    """The command exited with a nonzero status or was terminated by a signal."""


def build_runner(argv: list[str]) -> Callable[[AsyncJob], Awaitable[None]]:
    """Return a function for `Tasks` that runs the command `argv` for each job."""

    async def run_command(job: AsyncJob) -> None:
        variables = {
            "RAFTD_JOB": job.id,
            "RAFTD_JOB_TOKEN": job.token,
            "RAFTD_TUBE": job.tube,
            "RAFTD_ATTEMPTS": job.attempts,
        }
        environment = {**os.environ, **{name: str(value) for name, value in variables.items()}}
        # The command runs in a new session, so that Ctrl-C in the terminal does not interrupt it.
        process = await asyncio.create_subprocess_exec(
            *argv, stdin=PIPE, env=environment, start_new_session=True
        )
        try:
            await process.communicate(job.body)
        except asyncio.CancelledError:
            await _terminate(process)
            raise
        status = process.returncode or 0
        if status < 0:
            raise CommandFailed(f"{argv[0]}: terminated by {signal_name(-status)}")
        if status:
            raise CommandFailed(f"{argv[0]}: exited with status {status}")

    return run_command


async def _terminate(process: Process) -> None:
    """Terminate the command's process group. If cancelled, kill the group immediately."""
    if not hasattr(os, "killpg"):  # on Windows, only the process itself can be terminated
        with suppress(ProcessLookupError):
            process.kill()
        return
    try:
        with suppress(ProcessLookupError, TimeoutError):
            os.killpg(process.pid, signal.SIGTERM)
            async with asyncio.timeout(_TERMINATE_TIMEOUT_S):
                await process.wait()
    finally:
        with suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)
