"""Backups from a node with damaged body files. A stub serves a backup of a data directory."""

import os
from pathlib import Path
from types import SimpleNamespace

import pytest

from raftd.common.errors import CommandRefused, NoReply
from raftd.common.limits import Limits
from raftd.protocol.wire import client as w
from raftd.server.backups import served_backup
from raftd.server.backups.create import back_up, back_up_directory
from raftd.server.backups.disk_space import BackupSpace
from raftd.server.backups.restore import restore
from raftd.server.backups.rotation import list_backups
from raftd.server.storage.filesystem import RealFileSystem
from tests.packages.server.backups.harness import (
    BODY_BYTES,
    body,
    free_address,
    memory_below,
    read_jobs,
    write_jobs,
)

JOBS = {id: body(id) for id in range(1, 106)}
CHUNK_BYTES = 30_000


class Cluster:
    """A cluster whose node serves `content`, and whose members have the bodies in `copies`.

    Each request takes `request_s` on the clock of the command.
    """

    config = None

    def __init__(self, content: bytes) -> None:
        self.content = bytearray(content)
        self.copies = dict(JOBS)
        self.requested_ids: list[int] = []
        self.sent_bytes = self.empty_chunks = 0
        self.now_s = self.read_s = self.request_s = 0.0
        self.connection = SimpleNamespace(send_request=lambda _: SimpleNamespace(reply=None))

    def damage(self, *ids: int) -> None:
        for id in ids:
            self.content[self.content.index(JOBS[id]) + 5] ^= 1

    def sleep(self, seconds: float) -> None:
        self.now_s += seconds

    def request(self, request, reply_type):
        self.sleep(self.request_s)
        match request:
            case w.BackupRequest():
                return w.BackupReply(1, len(self.content))
            case w.ChunkRequest() if self.empty_chunks:
                self.empty_chunks -= 1
                return w.Chunk(b"")
            case w.ChunkRequest(offset=offset):
                assert self.now_s - self.read_s < 60, "the backup has expired"
                data = bytes(self.content[offset : offset + CHUNK_BYTES])
                self.read_s, self.sent_bytes = self.now_s, self.sent_bytes + len(data)
                return w.Chunk(data)
            case w.BackupJobRequest(job=id):
                self.requested_ids.append(id)
                job = SimpleNamespace(body=self.copies[id]) if id in self.copies else None
                return w.JobFound(job)


@pytest.fixture
def cluster(tmp_path_factory, monkeypatch):
    limits = Limits(resident_body_bytes=10 * BODY_BYTES)
    monkeypatch.setattr("raftd.server.backups.saved_state.LIMITS", limits)
    monkeypatch.setattr("raftd.server.backups.backup_file.COPY_BYTES", 100_000)
    monkeypatch.setattr("raftd.server.backups.create.COPY_BYTES", 100_000)
    monkeypatch.setattr("raftd.server.backups.encryption._SCRYPT_N", 2)
    monkeypatch.setattr("raftd.common.system.files.sync", lambda descriptor: None)
    monkeypatch.setattr("raftd.common.system.files.sync_data", lambda descriptor: None)
    source = tmp_path_factory.mktemp("source")
    write_jobs(source / "1", len(JOBS))
    back_up_directory(str(source / "1"), str(source / "backup"), pytest.fail)
    cluster = Cluster((source / "backup").read_bytes())
    clock = SimpleNamespace(monotonic=lambda: cluster.now_s, sleep=cluster.sleep)
    monkeypatch.setattr(served_backup, "time", clock)
    return cluster


def write(cluster, directory: Path, passphrase=None) -> tuple[bool, list[str]]:
    """Write a backup. Return whether it is complete, and the warnings."""
    warnings: list[str] = []
    path = str(directory / "backup")
    backup = back_up(cluster, path, False, lambda *_: None, warnings.append, passphrase)
    assert os.listdir(directory) == ["backup"]
    return backup.is_complete, warnings


def restore_jobs(directory: Path, passphrase=None) -> dict[int, bytes]:
    path, data = str(directory / "backup"), directory / "data"
    restore(path, str(data / "1"), 1, None, free_address(), lambda *_: None, passphrase)
    return read_jobs(data)


def test_healthy_backup_is_downloaded_once_and_not_loaded(cluster, tmp_path, monkeypatch):
    monkeypatch.delattr(served_backup, "Loader")
    assert write(cluster, tmp_path) == (True, [])
    assert (tmp_path / "backup").read_bytes() == cluster.content
    assert cluster.sent_bytes <= len(cluster.content) + CHUNK_BYTES


@pytest.mark.parametrize("passphrase", [None, b"secret"])
def test_damaged_bodies_are_replaced_in_bounded_memory(cluster, tmp_path, passphrase):
    ids = [*range(3, 90, 10)]
    cluster.damage(*ids)
    with memory_below(1_500_000):
        is_complete, _ = write(cluster, tmp_path, passphrase)
    assert (is_complete, cluster.requested_ids) == (True, ids)
    assert restore_jobs(tmp_path, passphrase) == JOBS


def test_only_jobs_without_the_right_body_are_left_out(cluster, tmp_path):
    cluster.damage(3, 4, 5, 6)
    cluster.copies |= {3: b"", 4: body(999)}
    del cluster.copies[6]
    is_complete, warnings = write(cluster, tmp_path)
    assert not is_complete
    assert warnings[-1].endswith("no intact body for jobs 3-4, 6: these jobs are left out")
    assert restore_jobs(tmp_path) == {id: JOBS[id] for id in JOBS.keys() - {3, 4, 6}}


def test_backup_does_not_expire_during_slow_reads_of_jobs(cluster, tmp_path, monkeypatch):
    monkeypatch.setattr(f"{__name__}.CHUNK_BYTES", 1 << 20)
    cluster.damage(*range(1, 41))
    cluster.request_s = 3.0
    assert write(cluster, tmp_path)[0]


def test_healthy_backup_does_not_need_the_node_during_its_verification(cluster, monkeypatch):
    served, requests = served_backup.ServedBackup(cluster), []

    def time_out(request, reply_type):
        requests.append(request)
        raise NoReply("timed out")

    monkeypatch.setattr(cluster, "request", time_out)
    for _ in range(3):
        cluster.sleep(20)
        served.keep_alive()
    assert len(requests) == 1


def test_empty_chunk_is_requested_again_for_a_limited_time(cluster, tmp_path):
    cluster.empty_chunks = 1_000
    with pytest.raises(CommandRefused, match="cannot read one of its files"):
        write(cluster, tmp_path)
    assert (os.listdir(tmp_path), cluster.now_s < 15) == ([], True)
    cluster.empty_chunks = 5
    assert write(cluster, tmp_path) == (True, [])


def test_last_complete_backup_is_not_removed_to_make_room(cluster, tmp_path, monkeypatch):
    suffixes = ["", "", ".incomplete", ".incomplete"]
    paths = [
        tmp_path / f"2026010{day}T000000.000000Z-{b'ours'.hex()}{suffix}.raftd"
        for day, suffix in enumerate(suffixes, 1)
    ]
    for path in paths:
        path.write_bytes(bytes(100))
    monkeypatch.setattr(RealFileSystem, "free", lambda *_: 400 - 100 * len(os.listdir(tmp_path)))
    monkeypatch.setattr(BackupSpace, "_find_reserve", lambda *_: (0, 0))
    status = SimpleNamespace(cluster_id=b"ours", free_bytes=0, snapshot_bytes=0)
    monkeypatch.setattr(BackupSpace, "_request_status", lambda self: status)
    space = BackupSpace(cluster, str(tmp_path), True, lambda line: None)
    with pytest.raises(CommandRefused, match="not enough disk space"):
        space.make_room(250, 250)
    space.make_room(150, 150)
    assert list_backups(str(tmp_path), b"ours") == [paths[1], paths[3]]


def test_backups_are_removed_early_only_with_rotation_and_as_far_as_that_helps(
    tmp_path, monkeypatch
):
    paths = [tmp_path / f"2026010{day}T000000.000000Z-{b'ours'.hex()}.raftd" for day in range(1, 5)]
    for path in paths:
        path.write_bytes(bytes(100))
    monkeypatch.setattr(RealFileSystem, "free", lambda *_: 400 - 100 * len(os.listdir(tmp_path)))
    monkeypatch.setattr(BackupSpace, "_find_reserve", lambda *_: (0, 0))
    status = SimpleNamespace(cluster_id=b"ours", free_bytes=0, snapshot_bytes=0)
    monkeypatch.setattr(BackupSpace, "_request_status", lambda self: status)
    for rotates, size_bytes in (False, 50), (True, 350):
        space = BackupSpace(Cluster(b""), str(tmp_path), rotates, lambda line: None)
        with pytest.raises(CommandRefused, match="not enough disk space"):
            space.make_room(size_bytes, size_bytes)
    space.make_room(50, 50)
    assert list_backups(str(tmp_path), b"ours") == paths[1:]
