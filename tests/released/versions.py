"""The released versions, and how to install one of them from the git history."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest

REPOSITORY = Path(__file__).parents[2]
RECORDED = Path(__file__).parent / "recorded"

#: The commit of each released version, by its feature level.
RELEASED = {
    1: "2fb8579",
    6: "07d7dfe",
    7: "b07a76e",
    8: "f36a2f9",
    9: "b5b0cd3",
    10: "55e065e",
    11: "ca79c16",
}


def find_package(level: int) -> Path:
    """Return a directory with the package of a released version, to run with the dependencies of
    this environment. All tests share it, so that its modules are compiled only once."""
    directory = REPOSITORY / "build/released" / RELEASED[level]
    if not directory.exists():
        directory.parent.mkdir(parents=True, exist_ok=True)
        with TemporaryDirectory(dir=directory.parent) as temporary:
            (new := Path(temporary, "new")).mkdir()
            extract_source(level, new, "raftd")
            with suppress(OSError):  # another process was faster
                new.rename(directory)
    return directory


def extract_source(level: int, directory: Path, *paths: str) -> Path:
    """Write `paths` of a released version to `directory`, and return it. Skips the test if the git
    history lacks the version."""
    if shutil.which("git") is None:
        pytest.skip("needs git, to read the released version from the history")
    commit = RELEASED[level]
    git = ["git", "-C", str(REPOSITORY)]
    if subprocess.run([*git, "cat-file", "-e", commit], capture_output=True).returncode:
        pytest.skip(f"needs commit {commit}: the git history is missing or shallow")
    command = [*git, "archive", commit, *paths]
    archive = subprocess.run(command, capture_output=True, check=True)
    subprocess.run(["tar", "x", "-C", str(directory)], input=archive.stdout, check=True)
    return directory


@contextmanager
def installed(level: int) -> Iterator[Path]:
    """Yield the directory of the programs (`raftd`, `python`) of a released version, in a temporary
    environment, or in `$RAFTD_RELEASED/LEVEL` if that variable is set."""
    if "RAFTD_RELEASED" in os.environ:
        yield Path(os.environ["RAFTD_RELEASED"], str(level), "bin")
        return
    with TemporaryDirectory(prefix="raftd-released-") as directory:
        place = Path(directory)
        source = place / "source"
        source.mkdir()
        archive = subprocess.run(
            ["git", "archive", RELEASED[level]], cwd=REPOSITORY, stdout=subprocess.PIPE, check=True
        )
        subprocess.run(["tar", "-x", "-C", str(source)], input=archive.stdout, check=True)
        subprocess.run([sys.executable, "-m", "venv", str(place / "venv")], check=True)
        programs = place / "venv/bin"
        subprocess.run([str(programs / "pip"), "install", "--quiet", str(source)], check=True)
        yield programs
