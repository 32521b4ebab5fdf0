"""Find and end all processes of a command, including those that have left its process group.

A process belongs to a command if it is in the command's session, has the command's `MARKER` in its
environment, or descends from such a process. Without /proc, only the process group is known.

The processes that a worker's functions start are marked with a resource limit instead. They inherit
it even with an empty environment or a plain fork, and it is too large to have an effect.

`raftd/work/commands/guard.py` runs this file as a script, so it imports only the standard library.
"""

import os
import signal
import sys
from collections import defaultdict
from collections.abc import Collection, Iterator
from contextlib import suppress

#: The environment variable with a random value for each run of a command.
MARKER = "RAFTD_RUN"
#: The name of RLIMIT_RTTIME in /proc/PID/limits.
_LIMIT_NAME = b"Max realtime timeout"
#: Maximum number of searches for processes that were forked during the previous search.
_MAX_SEARCHES = 20


class ProcessTree:
    """The processes of one run of a command. `leader` is its process id, or 0 if it is unknown."""

    def __init__(self, marker: str, leader: int = 0) -> None:
        self.marker = marker
        self.leader = leader
        #: The ids and start times of the processes that were found, whose parents may exit.
        self.members: set[tuple[int, int]] = set()


def mark_descendants(limit: int) -> None:
    """Give the marker `limit` to all processes that this process starts from now on."""
    if sys.platform == "linux":
        import resource

        if resource.getrlimit(resource.RLIMIT_RTTIME)[0] == resource.RLIM_INFINITY:
            resource.setrlimit(resource.RLIMIT_RTTIME, (limit, resource.RLIM_INFINITY))


def terminate_trees(trees: Collection[ProcessTree]) -> None:
    """Send SIGTERM once to each process."""
    groups = {tree.leader for tree in trees if tree.leader}
    others = [pid for pid, group in _find_members(trees).items() if group not in groups]
    _send(signal.SIGTERM, [*others, *(-group for group in groups)])


def kill_trees(trees: Collection[ProcessTree]) -> None:
    """Kill all processes. Stop them first, so that none can fork or lose its parent unnoticed."""
    stopped: set[int] = set()
    for _ in range(_MAX_SEARCHES):
        if not (found := _find_members(trees).keys() - stopped):
            break
        _send(signal.SIGSTOP, found)
        stopped |= found
    _send(signal.SIGKILL, [*stopped, *(-tree.leader for tree in trees if tree.leader)])


def _send(number: int, pids: Collection[int]) -> None:
    for pid in pids:
        with suppress(ProcessLookupError, PermissionError):
            os.kill(pid, number)


def _find_members(trees: Collection[ProcessTree]) -> dict[int, int]:
    """Update the `members` of all trees with one search. Return their process groups by id."""
    by_marker = {tree.marker: tree for tree in trees}
    by_session = {tree.leader: tree for tree in trees if tree.leader}
    by_member = {member: tree for tree in trees for member in tree.members}
    children: defaultdict[int, list[tuple[int, int, int]]] = defaultdict(list)
    pending = []
    for pid, parent, group, session, start in _list_processes() if trees else ():
        children[parent].append((pid, group, start))
        tree = by_session.get(session) or by_member.get((pid, start))
        if tree := tree or by_marker.get(_read_marker(pid)) or by_marker.get(_read_limit(pid)):
            pending.append((tree, pid, group, start))
    groups: dict[int, int] = {}
    while pending:
        tree, pid, group, start = pending.pop()
        if pid not in groups and pid != os.getpid():  # the guard can have inherited a marker
            groups[pid] = group
            tree.members.add((pid, start))
            pending += [(tree, *child) for child in children[pid]]
    return groups


def _list_processes() -> Iterator[tuple[int, int, int, int, int]]:
    """Yield the id, parent, process group, session and start time of each process."""
    for name in filter(str.isdigit, os.listdir("/proc") if os.path.isdir("/proc") else ()):
        if fields := _read(f"/proc/{name}/stat").rpartition(b")")[2].split():
            yield int(name), int(fields[1]), int(fields[2]), int(fields[3]), int(fields[19])


def _read_marker(pid: int) -> str:
    value = (b"\0" + _read(f"/proc/{pid}/environ")).partition(f"\0{MARKER}=".encode())[2]
    return value.partition(b"\0")[0].decode(errors="replace")


def _read_limit(pid: int) -> str:
    return (
        _read(f"/proc/{pid}/limits").partition(_LIMIT_NAME)[2].lstrip().partition(b" ")[0].decode()
    )


def _read(path: str) -> bytes:
    try:
        with open(path, "rb", buffering=0) as file:
            return file.read()
    except OSError:  # the process has exited, or belongs to another user
        return b""


def _guard() -> None:
    """Read "MARKER LEADER" for a running command, and "MARKER" at its end. Kill the rest at EOF."""
    for number in (signal.SIGTERM, signal.SIGINT, signal.SIGHUP):
        signal.signal(number, signal.SIG_IGN)
    if os.fork():
        os._exit(0)
    trees: dict[str, ProcessTree] = {}
    for line in sys.stdin:
        marker, *leader = line.split()
        if leader:
            trees[marker] = ProcessTree(marker, int(leader[0]))
        else:
            trees.pop(marker, None)
    kill_trees(trees.values())


if __name__ == "__main__":
    _guard()
