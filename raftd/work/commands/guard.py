"""End the commands of a worker, even if the worker itself is killed."""

from __future__ import annotations

import asyncio
import os
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from secrets import token_hex

from raftd.work.commands import process_trees
from raftd.work.commands.process_trees import ProcessTree, kill_trees, terminate_trees


class Guard:
    """The running commands, and a process that kills them when its pipe from the worker closes.

    That process has its own session, so that it survives a signal to the worker's process group.
    """

    def __init__(self) -> None:
        self._trees: set[ProcessTree] = set()
        self._process: subprocess.Popen[bytes] | None = None
        self._to_terminate: list[ProcessTree] = []
        self._to_kill: list[ProcessTree] = []

    @contextmanager
    def watch(self) -> Iterator[ProcessTree]:
        """Guard a command during the block, which must start it with the tree's marker."""
        tree = ProcessTree(token_hex(16))
        self._trees.add(tree)
        try:
            self.command_started(tree, 0)
            yield tree
        finally:
            self._trees.remove(tree)
            self._send(f"{tree.marker}\n")

    def command_started(self, tree: ProcessTree, pid: int) -> None:
        tree.leader = pid
        if sys.platform == "win32" or self._send(f"{tree.marker} {pid}\n"):
            return
        self._process = subprocess.Popen(
            [sys.executable, "-I", "-S", process_trees.__file__],
            stdin=subprocess.PIPE,
            stdout=subprocess.DEVNULL,
            start_new_session=True,
        )
        for other in self._trees:
            self._send(f"{other.marker} {other.leader}\n")

    def _send(self, line: str) -> bool:
        """Return False if the guard process is not running."""
        if self._process is not None and self._process.stdin is not None:
            with suppress(BrokenPipeError):
                os.write(self._process.stdin.fileno(), line.encode())
                return True
        return False

    async def signal(self, tree: ProcessTree, kill: bool) -> None:
        """Send SIGTERM or SIGKILL to a tree, even if this call is cancelled.

        The calls of one iteration of the event loop share a search of all processes.
        """
        (self._to_kill if kill else self._to_terminate).append(tree)
        asyncio.get_running_loop().call_soon(self._send_signals)
        await asyncio.sleep(0)

    def _send_signals(self) -> None:
        terminate_trees(self._to_terminate)
        kill_trees(self._to_kill)
        self._to_terminate, self._to_kill = [], []
