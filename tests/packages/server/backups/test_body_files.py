"""Backups, restores and recovery of directories whose jobs do not fit in memory."""

import errno
import os
import shutil
from pathlib import Path

import pytest

from raftd.common.limits import Limits
from raftd.common.reporting import describe_jobs
from raftd.protocol.schema import commands as c
from raftd.raft.messages import Entry, EntryKind
from raftd.server.backups.create import back_up_directory
from raftd.server.backups.recover import create_new_cluster
from raftd.server.backups.restore import restore
from raftd.server.backups.scratch_files import ScratchFiles
from raftd.server.jobs.model.job import JobState
from raftd.server.jobs.snapshot.read import load
from raftd.server.storage.filesystem import RealFileSystem
from raftd.server.storage.snapshots import SnapshotReader
from raftd.testing.local_cluster import free_ports
from tests.packages.server.backups.harness import (
    BODY_BYTES,
    body,
    find_file,
    free_address,
    invoke,
    load_jobs,
    memory_below,
    read_jobs,
    write_entries,
    write_jobs,
)
from tests.packages.server.jobs.harness import NOW, put
from tests.support.levels import BODY_FILES_LEVEL

#: Number of jobs in a body file.
FILE_JOBS = 10
JOBS = {id: body(id) for id in range(1, 26)}


@pytest.fixture(autouse=True)
def small_limits(monkeypatch):
    limits = Limits(resident_body_bytes=FILE_JOBS * BODY_BYTES)
    monkeypatch.setattr("raftd.server.backups.saved_state.LIMITS", limits)
    monkeypatch.setattr("raftd.server.backups.encryption._SCRYPT_N", 2)
    monkeypatch.setattr("raftd.common.system.files.sync", lambda descriptor: None)
    monkeypatch.setattr("raftd.common.system.files.sync_data", lambda descriptor: None)


def node_options(data: Path) -> tuple[str, Path]:
    """Return the options for node 1 with its directory in `data`."""
    config = data.with_suffix(".yaml")
    node = f"{{host: 127.0.0.1, peer: {free_ports(1)[0]}}}"
    config.write_text(f"cluster: t\ndata: {data}\nnodes:\n  1: {node}\n")
    return "--config", config


def damage(data: Path, id: int) -> None:
    stored = load_jobs(data)[id].body
    content = bytearray(find_file(data, stored).read_bytes())
    content[stored.offset] ^= 1
    find_file(data, stored).write_bytes(content)


def list_files(directory: Path) -> dict[Path, bytes | None]:
    paths = [path for path in directory.rglob("*") if path.name != "lock"]
    return {path: path.read_bytes() if path.is_file() else None for path in paths}


@pytest.fixture
def data(tmp_path):
    """Return the parent of a directory whose snapshot has `JOBS`, with two body files."""
    data = tmp_path / "data"
    write_jobs(data / "1", len(JOBS))
    assert invoke("recover", "--new-cluster", *node_options(data)).exit_code == 0
    shutil.rmtree(next(data.glob("1.before-*")))
    assert len(list(data.glob("1/bodies/*"))) == 2
    return data


@pytest.mark.parametrize("is_encrypted", [False, True])
def test_backup_of_a_long_log_is_written_and_restored_in_bounded_memory(
    tmp_path, monkeypatch, is_encrypted
):
    monkeypatch.setattr("raftd.server.backups.backup_file.COPY_BYTES", 100_000)
    passphrase = b"secret" if is_encrypted else None
    write_jobs(tmp_path / "data/1", 155)
    before, backup, new = list_files(tmp_path / "data"), str(tmp_path / "backup"), tmp_path / "new"
    with memory_below(2_000_000):
        back_up_directory(str(tmp_path / "data/1"), backup, pytest.fail, passphrase)
        restore(backup, str(new / "1"), 1, None, free_address(), lambda *_: None, passphrase)
    assert read_jobs(new) == {id: body(id) for id in range(1, 156)}
    assert list_files(tmp_path / "data") == before


def test_new_cluster_is_created_in_bounded_memory(tmp_path):
    write_jobs(tmp_path / "1", 155)
    with memory_below(2_000_000):
        create_new_cluster(str(tmp_path / "1"), 1, free_address(), pytest.fail)
    assert read_jobs(tmp_path) == {id: body(id) for id in range(1, 156)}


def test_backup_below_level_8_is_a_plain_snapshot(tmp_path):
    write_jobs(tmp_path / "1", len(JOBS), BODY_FILES_LEVEL - 1)
    invoke("backup", tmp_path / "backup", "--directory", tmp_path / "1")
    reader = SnapshotReader(RealFileSystem(), str(tmp_path / "backup"))
    assert reader.meta.body_files == ()
    assert reader.verify().size_bytes == (tmp_path / "backup").stat().st_size


@pytest.mark.parametrize("has_links", [True, False])
def test_new_cluster_shares_the_body_files_of_the_old_directory(data, monkeypatch, has_links):
    def refuse_link(path, to):
        raise OSError(errno.EPERM, "no hard links")

    if not has_links:
        monkeypatch.setattr(os, "link", refuse_link)
    assert invoke("recover", "--new-cluster", *node_options(data)).exit_code == 0
    assert [path.stat().st_nlink for path in data.glob("1/bodies/*")] == [1 + has_links] * 2
    shutil.rmtree(next(data.glob("1.before-*")))
    assert read_jobs(data) == JOBS


@pytest.mark.parametrize("change", ["flipped", "truncated", "only the snapshot"])
def test_backup_with_damaged_bodies_is_not_restored(data, tmp_path, change):
    backup = tmp_path / "backup"
    invoke("backup", backup, "--directory", data / "1")
    content = backup.read_bytes()
    changed = {
        "flipped": content[:-1] + bytes([content[-1] ^ 1]),
        "truncated": content[:-1],
        "only the snapshot": content[: -2 * FILE_JOBS * BODY_BYTES],
    }
    backup.write_bytes(changed[change])
    result = invoke("restore", backup, *node_options(tmp_path / "new"))
    assert (result.exit_code, "or it is damaged" in result.stderr) == (1, True)
    assert list(tmp_path.glob("new/*")) == []


def test_damaged_bodies_are_named_and_not_dropped(data, tmp_path):
    for id in (3, 4, 17):
        damage(data, id)
    before = list_files(data)
    verified = invoke("log", "verify", "--data", data)
    assert verified.exit_code == 1
    for output in (verified.stderr, invoke("recover", "--data", data).stdout):
        assert "is damaged; this affects jobs 3-4\n" in output
        assert "is damaged; this affects job 17\n" in output
        assert ("run `raftd scrub`" in output, "no problems" in output) == (True, False)
    for result in (
        invoke("backup", tmp_path / "backup", "--directory", data / "1"),
        invoke("recover", "--new-cluster", *node_options(data)),
    ):
        assert result.exit_code == 1
        assert "no intact body for jobs 3-4, 17. Nothing was changed" in result.stderr
    assert list_files(data) == before
    assert list(tmp_path.glob("backup*")) == []


def test_jobs_of_damaged_and_missing_files_can_be_dropped(data, tmp_path):
    damage(data, 3)
    find_file(data, load_jobs(data)[11].body).unlink()
    listed = invoke("log", "list", "--data", data)
    assert (listed.exit_code, "missing" in listed.stdout) == (1, True)
    assert "cannot start" not in invoke("log", "verify", "--data", data).stderr
    for result in (
        invoke("backup", tmp_path / "backup", "--directory", data / "1", "--drop-damaged-jobs"),
        invoke("recover", "--new-cluster", "--drop-damaged-jobs", *node_options(data)),
    ):
        assert result.exit_code == 0
        assert "jobs 3, 11-20: these jobs are left out" in result.stderr
    invoke("restore", tmp_path / "backup", *node_options(tmp_path / "new"))
    for new in (data, tmp_path / "new"):
        assert read_jobs(new) == {id: JOBS[id] for id in JOBS.keys() - {3, *range(11, 21)}}
        assert invoke("log", "verify", "--data", new).exit_code == 0


def test_damaged_job_whose_reservation_outlives_its_session_is_dropped(data):
    damage(data, 1)
    commands = [c.Reserve(1, 0), c.Reserve(1, 0), c.Leave(1)]
    payloads = [c.OpenGateway(1, 1), c.Batch(1, 1, 1, commands)]
    entries = [
        Entry(1, index, NOW, EntryKind.BATCH, c.encode_payload(payload))
        for index, payload in enumerate(payloads, len(JOBS) + 4)
    ]
    write_entries(data / "1", [entries])
    result = invoke("recover", "--new-cluster", "--drop-damaged-jobs", *node_options(data))
    assert (result.exit_code, "job 1: these jobs are left out" in result.stderr) == (0, True)
    assert read_jobs(data) == {id: JOBS[id] for id in JOBS.keys() - {1}}
    assert load_jobs(data)[2].state is JobState.RESERVED


def test_rescue_that_drops_jobs_does_not_replace_the_last_complete_backup(data, tmp_path):
    command = ("backup", "--keep", 1, tmp_path / "backups", "--directory", data / "1")
    invoke(*command)
    damage(data, 3)
    assert invoke(*command, "--drop-damaged-jobs").exit_code == 0
    names = sorted(os.listdir(tmp_path / "backups"))
    assert [name.endswith(".incomplete.raftd") for name in names] == [False, True]


def test_backup_contains_no_job_that_was_deleted_from_an_old_or_a_new_file(data, tmp_path):
    (snapshot,) = data.glob("1/snap/*")
    last_id = load(SnapshotReader(RealFileSystem(), str(snapshot)).pieces()).last_id
    added = {id: body(id) for id in range(last_id + 1, last_id + 1 + FILE_JOBS)}
    deleted = [3, 10, 11, 23, last_id + 2]
    commands = [*(put(body=each) for each in added.values()), *(c.Delete(1, id) for id in deleted)]
    batches = (c.Batch(1, 1, seq, [command]) for seq, command in enumerate(commands, 1))
    entries = [
        Entry(1, index, NOW, EntryKind.BATCH, c.encode_payload(payload))
        for index, payload in enumerate([c.OpenGateway(1, 1), *batches], len(JOBS) + 4)
    ]
    write_entries(data / "1", [entries])
    backup, new = tmp_path / "backup", tmp_path / "new"
    back_up_directory(str(data / "1"), str(backup), pytest.fail)
    assert [id for id in deleted if body(id)[:16] in backup.read_bytes()] == []
    restore(str(backup), str(new / "1"), 1, None, free_address(), lambda *_: None)
    assert read_jobs(new) == {id: body(id) for id in JOBS | added if id not in deleted}
    assert invoke("log", "verify", "--data", new).exit_code == 0


def test_damage_in_the_body_of_a_deleted_job_loses_nothing(data):
    damage(data, 3)
    payloads = [c.OpenGateway(1, 1), c.Batch(1, 1, 1, [c.Delete(1, 3)])]
    entries = [
        Entry(1, index, NOW, EntryKind.BATCH, c.encode_payload(payload))
        for index, payload in enumerate(payloads, len(JOBS) + 4)
    ]
    write_entries(data / "1", [entries])
    assert "is damaged; no job is affected" in invoke("log", "verify", "--data", data).stderr
    result = invoke("recover", "--new-cluster", *node_options(data))
    assert (result.exit_code, result.stderr) == (0, "")
    assert read_jobs(data) == {id: JOBS[id] for id in JOBS.keys() - {3}}
    assert invoke("log", "verify", "--data", data).exit_code == 0


@pytest.mark.parametrize("command", [("recover",), ("backup", "file")])
def test_dropping_jobs_requires_an_offline_rescue(command):
    result = invoke(*command, "--drop-damaged-jobs")
    assert (result.exit_code, "--drop-damaged-jobs requires" in result.stderr) == (2, True)


def test_jobs_are_described_as_ranges():
    assert describe_jobs({9, 1, 2, 3, 5, 10}) == "jobs 1-3, 5, 9-10"


def test_scratch_files_have_no_name_and_no_plaintext(tmp_path):
    files, path = ScratchFiles(), str(tmp_path / "name")
    file = files.open(path)
    file.write(0, b"secret " * 3)
    file.write(21, b"secret " * 5)
    file.close()
    assert list(tmp_path.iterdir()) == []
    assert b"secret" not in os.pread(file.file.fileno(), 100, 0)
    assert files.read_at(path, 7, 100) == b"secret " * 7
    files.close()
