"""The data directories of a slot."""

from __future__ import annotations

from random import Random
from unittest.mock import Mock

import pytest
from msgspec.structs import replace

from raftd.errors import StorageError
from raftd.storage.filesystem import RealFileSystem
from raftd.storage.slot_directories import SlotDirectories, mark_removed
from raftd.storage.vote import VoteFile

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
    (tmp_path / "2/log").mkdir()
    with pytest.raises(StorageError, match="vote"):
        restart().read_identity()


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
