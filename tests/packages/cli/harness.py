"""Run `raftd` commands, and find the processes that they leave."""

import subprocess
import sys
from pathlib import Path

from tests.support import forks

RAFTD = [str(Path(sys.executable).parent / "raftd")]


def run(*arguments: str, **options) -> subprocess.CompletedProcess:
    if "stdin" in options:
        command = [*RAFTD, *arguments]
        return subprocess.run(command, capture_output=True, text=True, check=False, **options)
    return forks.run("raftd", *arguments, **options)


def processes_below(path: Path) -> list[str]:
    """Return the command lines of processes that contain the path."""
    lines = []
    for entry in Path("/proc").glob("[0-9]*/cmdline"):
        try:
            line = entry.read_bytes().replace(b"\0", b" ").decode(errors="replace")
        except OSError:
            continue  # the process has ended
        if str(path) in line:
            lines.append(line)
    return lines
