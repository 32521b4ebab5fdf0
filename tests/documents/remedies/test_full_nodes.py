"""Remedies for nodes that have run out of memory or inodes."""

import os
import shutil
import subprocess
from contextlib import suppress

import pytest

from raftd.client import MemoryFull
from raftd.testing.local_cluster import wait_for
from tests.clusters.storage.harness import MEBI, mount_small_disk
from tests.documents.remedies.operated_cluster import AUTOMATIC, TIMEOUT_S, OperatedCluster, quote

pytestmark = [pytest.mark.load, pytest.mark.long]

#: Small enough to stay in memory.
BODY = b"x" * 500


def test_puts_are_accepted_once_each_node_has_restarted_with_a_higher_limit(tmp_path):
    def is_accepted():
        with suppress(MemoryFull):
            return cluster.put(BODY)
        return False

    with OperatedCluster(tmp_path, max_memory_bytes=MEBI, **AUTOMATIC) as cluster:
        with pytest.raises(MemoryFull, match="raise max_memory_bytes"):
            cluster.put(*[BODY] * 5_000)
        quote(
            "troubleshooting puts are rejected",
            "raise `max_memory_bytes` and [restart](operations.md#settings) each node with that",
        )
        cluster.settings["max_memory_bytes"] = 64 * MEBI
        cluster.write_config()
        check = quote("operations settings", "raftd serve --config cluster.yaml --check")
        cluster.run(f"{check} --node 1")
        for node in cluster.nodes:
            assert not is_accepted()
            cluster.stop(node)
            cluster.start(node)
            cluster.wait_until_ready()
        wait_for(is_accepted, TIMEOUT_S)
        cluster.check_jobs()


def test_node_starts_after_the_files_that_took_all_inodes_are_removed(tmp_path):
    with (
        mount_small_disk(tmp_path / "data") as disk,
        OperatedCluster(tmp_path, 1, snapshot_log_bytes=MEBI, min_free_disk_bytes=0) as cluster,
    ):
        subprocess.run(["mount", "-o", "remount,nr_inodes=100", disk], check=True)
        (others := disk / "others").mkdir()
        for number in range(os.statvfs(disk).f_favail):
            (others / str(number)).touch()
        put = f"raftd put other {'x' * 100_000} --timeout 5"
        wait_for(lambda: cluster.attempt(put).returncode, TIMEOUT_S, "the end of the log segment")
        assert cluster.wait_for_exit(1) == 70
        error = quote("repairs the disk is full", "No space left on device")
        assert error in cluster.log(1)
        cluster.start(1)
        assert (cluster.wait_for_exit(1) != 0, error in cluster.log(1)) == (True, True)

        command = quote("repairs the disk is full", "df -i").split()
        assert b"100%" in subprocess.check_output([*command, disk])
        shutil.rmtree(others)
        cluster.start(1)
        cluster.check_jobs()
