"""The released versions, and how to install one of them from the git history."""

import os
import shutil
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import NamedTuple

import pytest

from raftd.protocol.schema.levels import MIN_LEVEL

REPOSITORY = Path(__file__).parents[2]
RECORDED = Path(__file__).parent / "recorded"


class Release(NamedTuple):
    version: str
    commit: str
    level: int

    def __str__(self) -> str:
        """Return the name of the release's files in `recorded`."""
        return f"{self.version}-level-{self.level}"


RELEASES = [
    Release("0.1.0", "2fb8579", 1),
    Release("0.1.0", "07d7dfe", 6),
    Release("0.2.0", "b07a76e", 7),
    Release("0.3.0", "f36a2f9", 8),
    Release("0.4.0", "b5b0cd3", 9),
    Release("0.5.0", "55e065e", 10),
    Release("0.6.0", "ca79c16", 11),
    Release("0.7.0", "98d6c53", 11),
    Release("0.8.0", "1161f3f", 12),
]
#: The last release of each feature level.
RELEASED = {release.level: release for release in RELEASES}


def releases_since(level: int) -> list[Release]:
    return [release for release in RELEASES if release.level >= level]


#: The releases whose nodes and programs work beside those of this version.
SUPPORTED = releases_since(MIN_LEVEL)


def find_release(name: str) -> Release:
    """Return the release with a name such as `0.8.0-level-12`."""
    return {str(release): release for release in RELEASES}[name]


def find_package(release: Release) -> Path:
    """Return a directory with the package of a released version, to run with the dependencies of
    this environment. All tests share it, so that its modules are compiled only once."""
    directory = REPOSITORY / "build/released" / release.commit
    if not directory.exists():
        directory.parent.mkdir(parents=True, exist_ok=True)
        with TemporaryDirectory(dir=directory.parent) as temporary:
            (new := Path(temporary, "new")).mkdir()
            extract_source(release, new, "raftd", "twisted_plugins")
            # `twistd` must find the plugin of this release, which names one of its modules.
            (new / "twisted").mkdir()
            (new / "twisted_plugins").rename(new / "twisted/plugins")
            with suppress(OSError):  # another process was faster
                new.rename(directory)
    return directory


def extract_source(release: Release, directory: Path, *paths: str) -> Path:
    """Write `paths` of a released version to `directory`, and return it. Skips the test if the git
    history lacks the version."""
    if shutil.which("git") is None:
        pytest.skip("needs git, to read the released version from the history")
    commit = release.commit
    git = ["git", "-C", str(REPOSITORY)]
    if subprocess.run([*git, "cat-file", "-e", commit], capture_output=True).returncode:
        pytest.skip(f"needs commit {commit}: the git history is missing or shallow")
    command = [*git, "archive", commit, *paths]
    archive = subprocess.run(command, capture_output=True, check=True)
    subprocess.run(["tar", "x", "-C", str(directory)], input=archive.stdout, check=True)
    return directory


@contextmanager
def installed(release: Release) -> Iterator[Path]:
    """Yield the directory of the programs (`raftd`, `python`) of a released version, in a temporary
    environment, or in `$RAFTD_RELEASED/COMMIT` if that variable is set."""
    if "RAFTD_RELEASED" in os.environ:
        yield Path(os.environ["RAFTD_RELEASED"], release.commit, "bin")
        return
    with TemporaryDirectory(prefix="raftd-released-") as directory:
        place = Path(directory)
        source = place / "source"
        source.mkdir()
        archive = subprocess.run(
            ["git", "archive", release.commit], cwd=REPOSITORY, stdout=subprocess.PIPE, check=True
        )
        subprocess.run(["tar", "-x", "-C", str(source)], input=archive.stdout, check=True)
        subprocess.run([sys.executable, "-m", "venv", str(place / "venv")], check=True)
        programs = place / "venv/bin"
        subprocess.run([str(programs / "pip"), "install", "--quiet", str(source)], check=True)
        yield programs
