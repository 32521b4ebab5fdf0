"""Nodes, commands and the pytest plugin in processes that imitate macOS."""

import errno
import os
import signal
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from unittest.mock import Mock

import pytest

from raftd.client import Client
from raftd.server.listeners.runtime.sockets import shorten_keepalive, tune
from raftd.testing.local_cluster import LocalNode, wait_for
from tests.clusters.secure import SecureCluster

pytestmark = [pytest.mark.extended, pytest.mark.slow]

MIB = 1 << 20


@pytest.fixture(autouse=True)
def macos(tmp_path, monkeypatch):
    """Make each new process imitate macOS, and run it in `tmp_path`."""
    monkeypatch.setenv("PYTHONPATH", str(Path(__file__).parent / "macos"))
    monkeypatch.setenv("SYNC_DIRECTORY", str(tmp_path))
    monkeypatch.setattr(LocalNode, "start", subprocess.Popen)
    monkeypatch.chdir(tmp_path)


def python(*arguments):
    result = subprocess.run(
        [sys.executable, *arguments], capture_output=True, text=True, timeout=60
    )
    assert result.returncode == 0, result.stdout + result.stderr
    return result.stdout


def read_syncs():
    """Return the call and the path of each sync."""
    lines = Path("calls").read_text().splitlines()
    return [(call, Path(path)) for call, _, path in (line.partition(" ") for line in lines)]


def test_cluster_with_tls_keeps_its_jobs_through_snapshots_a_kill_and_a_restart(tmp_path):
    bodies = [os.urandom(50_000) for _ in range(60)]
    with SecureCluster(tmp_path, 3, snapshot_log_bytes=MIB, min_free_disk_bytes=0) as cluster:
        leader = cluster.wait_for_followers()
        cluster.kill(leader)
        with Client(cluster.url(), timeout=30) as queue:
            ids = [queue.put("t", body) for body in bodies]
        wait_for(lambda: "wrote a snapshot" in cluster.log(cluster.leader()))
        cluster.start(leader)
        wait_for(lambda: cluster.read_stats(leader)["current-jobs-ready"] == "60")
        for node in cluster.nodes:
            cluster.running[node].stop()
            assert cluster.running[node].process.returncode == -signal.SIGTERM  # as twistd does
        assert all(list(tmp_path.glob(f"data/{node}/snap/*.snap")) for node in cluster.nodes)
        for node in cluster.nodes:
            cluster.start(node)
        with Client(cluster.url(), timeout=30) as queue:
            assert [queue.peek(id).body for id in ids] == bodies
        assert not any("Traceback" in cluster.log(node) for node in cluster.nodes)
    assert {call for call, _ in read_syncs()} == {"F_FULLFSYNC"}
    assert {"log", "snap"} <= {path.parent.name for _, path in read_syncs()}


def test_served_node_acknowledges_after_a_full_sync_and_its_backup_can_be_restored(tmp_path):
    cluster = SecureCluster(tmp_path, 1, mode=None, min_free_disk_bytes=0)
    config = ("--config", str(cluster.config))
    with subprocess.Popen([sys.executable, "-m", "raftd", "serve", *config]) as node:
        try:
            with Client(cluster.plain_url(), timeout=30) as queue, ThreadPoolExecutor() as pool:
                queue.put("t", "first")
                count = len(read_syncs())
                Path("hold").touch()
                try:
                    put = pool.submit(queue.put, "t", "second")
                    wait_for(lambda: any(p.parent.name == "log" for _, p in read_syncs()[count:]))
                    with pytest.raises(TimeoutError):
                        put.result(timeout=0.3)
                finally:
                    Path("hold").unlink()
                assert put.result() == 2
            python("-m", "raftd", "backup", "backup", *config)
        finally:
            node.terminate()
    assert node.returncode == 0
    python("-m", "raftd", "restore", "backup", *config, "--data", "restored")
    assert list(Path("restored/1/snap").glob("*.snap"))
    assert {call for call, _ in read_syncs()} == {"F_FULLFSYNC"}


APPLICATION_TESTS = """
import os, subprocess, sys
import pytest
from raftd.client import Client

def send(job):
    print("sent", job.text)

@pytest.mark.parametrize("options", ["", "--processes 2"])
def test_worker(raftd_url, options):
    assert sys.platform == "darwin" and not os.path.exists("/proc/self")
    with Client(raftd_url) as queue:
        queue.put("mail", "ada")
    command = f"-m raftd work mail=test_shop:send --burst {options}"
    assert subprocess.check_output([sys.executable, *command.split()]) == b"sent ada\\n"
"""


def test_fixture_serves_the_workers_of_an_application(monkeypatch):
    monkeypatch.setenv("PYTEST_DISABLE_PLUGIN_AUTOLOAD", "1")
    Path("test_shop.py").write_text(APPLICATION_TESTS)
    assert "2 passed" in python("-m", "pytest", "-p", "raftd.testing", "--basetemp", "temporary")


REFUSED_SYNC = """
import errno, fcntl, os
from raftd.common.system import files

for number in (errno.ENOTSUP, errno.ENOTTY, errno.EINVAL, errno.EIO, errno.ENOSPC):
    def refuse(*arguments):
        raise OSError(number, "refused")
    fcntl.fcntl = refuse
    try:
        files.sync_data(os.open(errno.errorcode[number], os.O_CREAT))
    except OSError as error:
        print(errno.errorcode[error.errno])
"""


def test_fsync_replaces_a_full_sync_that_is_unsupported_but_not_one_that_has_failed():
    assert python("-c", REFUSED_SYNC).split() == ["EIO", "ENOSPC"]
    assert [call for call, _ in read_syncs()] == ["fsync"] * 3


def test_foreign_directory_among_stale_files_is_left_alone():
    Path("snap/saved").mkdir(parents=True)
    Path("snap/stale").touch()
    python(
        "-c",
        "from raftd.server.storage.filesystem import *;"
        "remove_other_files(RealFileSystem(), 'snap', ())",
    )
    assert os.listdir("snap") == ["saved"]


def test_connection_that_rejects_options_after_a_reset_is_no_error():
    reject = Mock(side_effect=OSError(errno.EINVAL, "the socket has been shut down"))
    transport = Mock(setTcpNoDelay=reject, socket=Mock(setsockopt=reject))
    tune(transport)
    shorten_keepalive(transport)
    assert reject.call_count == 2


ORPHAN = """
import os, time
from twisted.internet.testing import MemoryReactorClock
from raftd.server.listeners.runtime.snapshot_fork import ForkSnapshotWriter

def parts(parent=os.getpid()):
    yield b"x"
    print(os.getpid(), file=open("pid", "w"), flush=True)
    while os.getppid() == parent:
        time.sleep(0.01)
    yield from [bytes(1 << 20)] * 64

ForkSnapshotWriter(MemoryReactorClock()).write("snapshot", parts, print)
while not os.path.exists("pid"):
    time.sleep(0.01)
"""


def test_snapshot_process_stops_writing_after_its_node_has_exited():
    python("-c", ORPHAN)
    status = Path(f"/proc/{wait_for(Path('pid').read_text).strip()}/stat")

    def has_exited():
        try:
            return status.read_text().rpartition(")")[2].split()[0] == "Z"
        except OSError:
            return True

    wait_for(has_exited)
    assert 0 < Path("snapshot").stat().st_size < 10 * MIB
