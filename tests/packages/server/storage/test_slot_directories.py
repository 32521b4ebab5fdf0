"""The data directories of a slot."""

import shutil
from random import Random
from unittest.mock import Mock

import pytest
from msgspec.structs import replace

from raftd.common.errors import StorageError
from raftd.server.storage.filesystem import RealFileSystem
from raftd.server.storage.slot_directories import SlotDirectories, mark_removed
from raftd.server.storage.vote import VoteFile

RANDOM = Random(1)


@pytest.fixture
def restart(tmp_path, monkeypatch):
    """A function that opens the directories of slot 2, as a new process would."""
    for name in ("lock", "unlock"):
        monkeypatch.setattr(RealFileSystem, name, lambda self, path: None)
    return lambda: SlotDirectories(str(tmp_path), 2)


def assign(directories, node, cluster_id=b"a"):
    identity = replace(directories.prepare(RANDOM), node=node, cluster_id=cluster_id)
    directories.assign(identity)
    return identity


@pytest.mark.parametrize("torn_file", [None, "vote.a", "vote.b"])
def test_crash_before_rename_discards_node_id(restart, tmp_path, monkeypatch, torn_file):
    with monkeypatch.context() as patch:
        patch.setattr(RealFileSystem, "rename", Mock(side_effect=OSError("crash")))
        with pytest.raises(OSError, match="crash"):
            assign(restart(), 2)
    assert VoteFile(RealFileSystem(), f"{tmp_path}/new-2").read().node == 2
    if torn_file:
        (tmp_path / "new-2" / torn_file).write_bytes(b"raftd")
    assert restart().read_identity() is None
    assert assign(restart(), 102) == restart().read_identity()
    assert [path.name for path in tmp_path.iterdir()] == ["102"]


def test_emptied_directory_does_not_keep_its_id(restart, tmp_path):
    before = assign(restart(), 2)
    for path in (tmp_path / "2").iterdir():
        path.unlink()
    assert restart().read_identity() is None
    assert restart().prepare(RANDOM).directory_id != before.directory_id


@pytest.mark.parametrize("trace", ["lock", "log/segment"])
def test_directory_that_has_lost_its_vote_files_is_refused(restart, tmp_path, trace):
    (tmp_path / "2/log").mkdir(parents=True)
    (tmp_path / "2" / trace).touch()
    with pytest.raises(StorageError, match="vote"):
        restart().read_identity()


def test_empty_log_directory_is_no_earlier_node(restart, tmp_path):
    (tmp_path / "2/log").mkdir(parents=True)
    assert restart().read_identity() is None
    assert assign(restart(), 2) == restart().read_identity()


def test_data_of_removed_node_is_kept_while_it_waits(restart, tmp_path):
    assign(restart(), 2)
    mark_removed(RealFileSystem(), f"{tmp_path}/2")
    for _ in range(2):
        assert restart().read_identity() is None
        restart().prepare(RANDOM)
        assert restart().find_removed()
    assert (tmp_path / "removed-2-61-2/vote.a").exists()


def test_only_removed_data_of_the_same_cluster_is_deleted(restart, tmp_path):
    for node, cluster_id in [(2, b"b"), (2, b"a"), (102, b"a")]:
        assign(restart(), node, cluster_id)
        mark_removed(RealFileSystem(), f"{tmp_path}/{node}")
    assign(restart(), 202)
    restart().delete_removed(b"a")
    assert {path.name for path in tmp_path.iterdir()} == {"202", "removed-2-62-2"}


def test_copy_of_a_diverged_state_survives_when_the_node_rejoins(restart, tmp_path):
    assign(restart(), 2)
    (tmp_path / "2/diverged-17").mkdir()
    (tmp_path / "2/diverged-17/vote.a").write_text("kept")
    mark_removed(RealFileSystem(), f"{tmp_path}/2")
    assign(restart(), 102)
    restart().delete_removed(b"a")
    assert [path.name for path in tmp_path.iterdir()] == ["102"]
    assert (tmp_path / "102/diverged-17/vote.a").read_text() == "kept"


def test_directory_of_another_slot_is_not_used(restart, tmp_path):
    assign(SlotDirectories(str(tmp_path), 3), 3)
    assert restart().find() is None


def test_two_directories_of_one_slot_are_rejected(restart, tmp_path):
    assign(restart(), 2)
    shutil.copytree(tmp_path / "2", tmp_path / "102")
    with pytest.raises(StorageError, match="belong to the same slot"):
        restart().find()


def test_renamed_directory_is_rejected(restart, tmp_path):
    assign(restart(), 2)
    (tmp_path / "2").rename(tmp_path / "102")
    with pytest.raises(StorageError, match="contains the data of node 2"):
        restart().read_identity()


def test_directory_of_a_member_is_not_set_aside(restart):
    identity = assign(restart(), 2)
    restart().prepare(RANDOM)
    assert restart().read_identity() == identity


def test_directory_with_a_damaged_vote_file_may_hold_data(restart, tmp_path):
    (tmp_path / "3").mkdir()
    (tmp_path / "3/vote.a").write_bytes(b"raftd")
    assert restart().find_data("any cluster") == [f"{tmp_path}/3"]


@pytest.mark.parametrize("name", ["log", "snap"])
def test_retired_directory_with_entries_is_kept(restart, tmp_path, name):
    restart().assign(replace(restart().prepare(RANDOM), node=2, is_retired=True))
    (tmp_path / "2" / name).mkdir()
    (tmp_path / "2" / name / "file").touch()
    restart().prepare(RANDOM)
    assert (tmp_path / "removed-2--2" / name / "file").exists()
