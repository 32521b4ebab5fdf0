"""A node whose user, owners and modes are those of the systemd example."""

import os
import pwd
import subprocess
from contextlib import contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest

from tests.documents.remedies.operated_cluster import AUTOMATIC, OperatedCluster, quote
from tests.packages.cli.harness import RAFTD

#: The stand-in for the user `raftd`, and the arguments that run a process as that user.
USER = pwd.getpwnam("nobody")
AS_USER = {"user": USER.pw_uid, "group": USER.pw_gid, "extra_groups": []}


class ServiceCluster(OperatedCluster):
    """A node that runs as an unprivileged user, like that of the systemd example."""

    def spawn(self, name, command, **placeholders):
        with (self.directory / f"{name}.log").open("w") as log:
            arguments = [*RAFTD, *self.split(command, **placeholders)[1:]]
            return subprocess.Popen(
                arguments, stdout=log, stderr=log, cwd=self.directory, **AS_USER
            )


def share_with_service(directory):
    """Run the guide's `chown` command on a directory that stands for /etc/raftd."""
    quote("deployment", "chown -R root:raftd /etc/raftd && chmod -R u=rwX,g=rX,o= /etc/raftd")
    subprocess.run(["chown", "-R", f"root:{USER.pw_gid}", directory], check=True)
    subprocess.run(["chmod", "-R", "u=rwX,g=rX,o=", directory], check=True)


@contextmanager
def run_service():
    try:
        subprocess.run([*RAFTD, "--version"], check=True, **AS_USER)
    except PermissionError, subprocess.CalledProcessError:
        pytest.skip("needs root, and an installation that other users can read")
    with TemporaryDirectory() as name:  # other users cannot enter `tmp_path`
        directory = Path(name)
        cluster = ServiceCluster(directory, 1, **AUTOMATIC)
        share_with_service(directory)
        for path in (cluster.data, directory / "backups"):  # as `StateDirectory=` does
            path.mkdir(0o700)
            os.chown(path, USER.pw_uid, USER.pw_gid)
        with cluster:
            yield cluster
