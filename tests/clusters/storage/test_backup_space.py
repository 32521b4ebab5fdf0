"""Backups on a small file system leave the node its reserve, and their rotation proceeds."""

import os
import shutil
import subprocess
import sys

import pytest
import yaml
from click.testing import CliRunner

from raftd.cli.main import main
from raftd.testing import local_cluster
from raftd.testing.local_cluster import LocalNode, wait_for
from tests.clusters.harness import ProcessCluster
from tests.clusters.storage.harness import MEBI, get_free_bytes, mount_small_disk

RESERVE = 8 * MEBI
TWISTD = """
from msgspec.structs import replace
from raftd.common import limits
limits.LIMITS = replace(limits.LIMITS, backup_ticks=0)
from twisted.scripts.twistd import run
run()
"""

pytestmark = pytest.mark.load


@pytest.fixture(autouse=True)
def without_pause_between_backups(monkeypatch):
    monkeypatch.setattr(local_cluster, "TWISTD", [sys.executable, "-c", TWISTD])
    monkeypatch.setattr(LocalNode, "start", subprocess.Popen)


@pytest.fixture
def disk(tmp_path):
    """A file system of 32 MiB."""
    with mount_small_disk(tmp_path / "disk") as directory:
        yield directory


class BackedUpNode(ProcessCluster):
    """A node with 2 MB of jobs, whose backups are written to `backups`."""

    def __init__(self, directory, backups):
        super().__init__(directory, 1, snapshot_log_bytes=MEBI, min_free_disk_bytes=RESERVE)
        self.backups = backups

    def __enter__(self):
        super().__enter__()
        self.line = self.client(1)
        for _ in range(40):
            self.line.put(b"x" * 50_000)
        return self

    def __exit__(self, *error):
        self.line.close()
        super().__exit__(*error)

    def back_up(self, *options):
        options = options or ("--config", str(self.config))
        return CliRunner().invoke(main, ["backup", "--keep", "28", str(self.backups), *options])

    def rotate(self):
        """Add a backup, and return the backups, oldest first."""
        before = self.list_backups()
        result = self.back_up()
        assert result.exit_code == 0, result.output
        *kept, new = self.list_backups()
        assert new not in before
        assert kept == before[-max(1, len(kept)) :]
        return [*kept, new]

    def list_backups(self):
        return sorted(self.backups.glob("*"))

    def accepts_puts(self):
        return self.line.ask(b"put 0 0 60 1\r\nx").startswith(b"INSERTED")


def test_periodic_backups_leave_the_reserve_of_the_node(disk):
    with BackedUpNode(disk, disk / "backups") as node:
        for _ in range(16):
            backups = node.rotate()
            assert get_free_bytes(disk) > RESERVE + backups[-1].stat().st_size
            for _ in range(4):
                node.line.delete(node.line.put(b"x" * 50_000))
        assert 2 < len(backups) < 16
        assert "disk space is low" not in node.log(1)


def test_rotation_returns_the_reserve_that_earlier_backups_have_taken(disk):
    with BackedUpNode(disk, disk / "backups") as node:
        (backup,) = node.rotate()
        for year in range(1000, 1000 + get_free_bytes(disk) // backup.stat().st_size - 2):
            shutil.copy(backup, backup.with_name(f"{year}{backup.name[4:]}"))
        wait_for(lambda: not node.accepts_puts(), description="a rejected put")
        node.rotate()
        wait_for(node.accepts_puts, description="an accepted put")


def test_backup_that_cannot_fit_removes_nothing(disk):
    with BackedUpNode(disk, disk / "backups") as node:
        node.rotate()
        backups = node.rotate()
        # The node must remain low on space after it has removed its 2 MB of log.
        with (disk / "other").open("wb") as other:
            os.posix_fallocate(other.fileno(), 0, get_free_bytes(disk) - RESERVE + 3 * MEBI)
        wait_for(lambda: not node.accepts_puts(), description="a rejected put")
        for options in ((), ("--url", "{}:{}".format(*node.address(1, "client")))):
            result = node.back_up(*options)
            assert result.exit_code == 1
            assert "must stay free for the node on this file system" in result.output
            assert node.list_backups() == backups


def test_reserve_does_not_include_the_body_files(disk):
    """The node's next snapshot does not write them again."""
    with BackedUpNode(disk, disk / "backups") as node:
        for _ in range(120):
            node.line.put(b"x" * 50_000)
        (backup,) = node.rotate()
        assert backup.stat().st_size > 160 * 50_000
        assert node.accepts_puts()


def test_backups_use_a_file_system_without_a_node_completely(tmp_path, disk):
    with BackedUpNode(tmp_path, disk) as node:
        for _ in range(18):
            backups = node.rotate()
        assert get_free_bytes(disk) < 2 * backups[-1].stat().st_size


def test_backup_comes_from_another_node_if_the_first_is_low_on_space(tmp_path):
    with ProcessCluster(tmp_path, 3) as cluster:
        cluster.leader()
        cluster.kill(1)
        settings = yaml.safe_load(cluster.config.read_text()) | {"min_free_disk_bytes": 1 << 60}
        cluster.config.write_text(yaml.safe_dump(settings))
        cluster.start(1)
        wait_for(lambda: "disk space is low" in cluster.log(1), description="the warning")

        def back_up(*nodes):
            hosts = ",".join("{}:{}".format(*cluster.address(node, "client")) for node in nodes)
            arguments = ["backup", str(tmp_path / "backup"), "--url", f"raftd://{hosts}"]
            return CliRunner().invoke(main, arguments)

        result = back_up(1)
        assert result.exit_code == 1
        assert "raftd backup --directory" in result.output
        result = back_up(1, 2, 3)
        assert result.exit_code == 0, result.output
        assert "disk space is low" in result.output
