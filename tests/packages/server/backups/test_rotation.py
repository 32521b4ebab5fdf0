"""The files that `raftd backup --keep` keeps and removes."""

from pathlib import Path

import pytest

from raftd.common.errors import CommandRefused
from raftd.raft.messages import Configuration
from raftd.server.backups.rotation import Backup, add_backup
from raftd.server.storage.filesystem import RealFileSystem
from raftd.server.storage.snapshots import Meta


def back_up(directory, keep, cluster_id=b"ours", is_complete=True):
    def write(path):
        Path(path).touch(exist_ok=False)
        return Backup(Meta("test", Configuration(cluster_id, (1,)), 1, 1, 0), is_complete)

    return Path(add_backup(str(directory), keep, write)[0])


def test_newest_backups_are_kept(tmp_path):
    written = [back_up(tmp_path / "new", 3) for _ in range(5)]
    assert sorted((tmp_path / "new").iterdir()) == written[2:]


@pytest.mark.parametrize("keep", [1, 3])
def test_last_complete_backup_is_kept_until_there_is_a_newer_one(tmp_path, keep):
    complete = [back_up(tmp_path, keep) for _ in range(2)]
    incomplete = [back_up(tmp_path, keep, is_complete=False) for _ in range(5)]
    assert incomplete[0].name.endswith(".incomplete.raftd")
    assert sorted(tmp_path.iterdir()) == [complete[-1], *incomplete[-keep:]]
    new = back_up(tmp_path, keep)
    assert sorted(tmp_path.iterdir()) == [*incomplete, new][-keep:]


def test_other_files_and_backups_of_other_clusters_are_kept(tmp_path):
    old = back_up(tmp_path, 1)
    others = {tmp_path / name for name in ("jobs.raftd", f"{old.name}.sha256", f"keep-{old.name}")}
    for path in others:
        path.touch()
    others.add(back_up(tmp_path, 1, b"theirs"))
    new = back_up(tmp_path, 1)
    assert set(tmp_path.iterdir()) == {new, *others}


def test_new_backup_is_kept_if_the_clock_was_set_back(tmp_path):
    old = back_up(tmp_path, 1)
    old.rename(tmp_path / f"9999{old.name[4:]}")
    new = back_up(tmp_path, 1)
    assert list(tmp_path.iterdir()) == [new]


def test_failed_backup_removes_nothing_and_the_next_backup_cleans_up(tmp_path):
    def write_partly(path):
        Path(f"{path}.1.part").touch()
        raise OSError("disk full")

    written = [back_up(tmp_path, 2) for _ in range(2)]
    with pytest.raises(OSError, match="disk full"):
        add_backup(str(tmp_path), 1, write_partly)
    written.append(back_up(tmp_path, 3))
    assert sorted(tmp_path.iterdir()) == written


def test_old_backup_is_removed_only_after_the_new_name_is_durable(tmp_path, monkeypatch):
    old, synced = back_up(tmp_path, 1), []
    monkeypatch.setattr(
        RealFileSystem, "sync_directory", lambda fs, path: synced.append(set(Path(path).iterdir()))
    )
    new = back_up(tmp_path, 1)
    assert {old, new} in synced


def test_concurrent_backup_is_rejected(tmp_path):
    with pytest.raises(CommandRefused, match="another backup is in progress"):
        add_backup(str(tmp_path), 1, lambda path: back_up(tmp_path, 1))
