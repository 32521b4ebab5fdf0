"""End a worker's commands and the subprocesses of its functions, even if the worker is killed."""

import asyncio
import os
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from secrets import randbits, token_hex

from raftd.common.system import process_trees
from raftd.common.system.process_trees import ProcessTree, kill_trees, terminate_trees

#: Number of random bits in a resource limit that serves as a marker. The next bit is set.
_LIMIT_BITS = 61


class Guard:
    """The running commands, and a process that kills them when its pipe from the worker closes.

    That process has its own session, so that it survives a signal to the worker's process group.
    It forks, so that it is not a child of the worker: a function can wait for all its children.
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
            self.forget(tree)

    def watch_descendants(self) -> ProcessTree:
        """Guard all processes that this process starts from now on. This needs Linux."""
        limit = 1 << _LIMIT_BITS | randbits(_LIMIT_BITS)
        tree = ProcessTree(str(limit))
        self._trees.add(tree)
        self.command_started(tree, 0)  # the guard process must not inherit the marker
        os.register_at_fork(after_in_child=self._close_pipe)
        process_trees.mark_descendants(limit)
        return tree

    def forget(self, tree: ProcessTree) -> None:
        """Let the processes of a tree outlive the worker."""
        self._trees.remove(tree)
        self._send(f"{tree.marker}\n")

    def _close_pipe(self) -> None:
        """Close the pipe in a forked process, which would hide the exit of the worker."""
        if self._process is not None and self._process.stdin is not None:
            self._process.stdin.close()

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
        self._process.wait()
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
