"""Recovery needs only the entries after the snapshot, and notices if any of them are lost."""

import errno
import os
import shutil

import pytest
from msgspec.structs import replace

from raftd.common.errors import CorruptionError, DirectoryLocked
from raftd.raft.messages import Configuration, Snapshot
from raftd.server.backups.recover import recover
from raftd.server.backups.verify import verify_directory
from raftd.server.storage.filesystem import RealFileSystem
from raftd.server.storage.inspect import read_log
from raftd.server.storage.snapshots import Meta
from raftd.server.storage.vote import Identity, LogEnd, VoteFile
from tests.packages.server.storage.harness import DATA, Machine, entry, new_store

LAST_INDEX = 6


def stopped(snapshot_index: int = 0) -> Machine:
    """Return a machine with one segment, in which a seal follows each entry."""
    machine = Machine()
    machine.start()
    for index in range(1, LAST_INDEX + 1):
        machine.write([entry(index, data=b"entry %d" % index)])
        machine.clock.advance(0.05)
    if snapshot_index:
        meta = Meta("t", Configuration(b"", (1, 2, 3)), snapshot_index, 1, 0)
        machine.store.snapshots.take(meta, lambda: iter([b"state"]), 1 << 20, lambda *_: None)
    machine.store.close(lambda: None)
    return machine


def find_end(machine: Machine, index: int) -> int:
    """Return the offset after the batch of an entry."""
    return machine.disk.read(machine.segment(0)).index(b"entry %d" % index) + len(b"entry 1\1")


def cut(machine: Machine, size: int) -> None:
    machine.disk.truncate(machine.segment(0), size)


def read_indexes(machine: Machine) -> list[int]:
    return [item.index for item in read_log(machine.disk, DATA).read_entries()]


def test_every_cut_that_loses_an_entry_after_a_clean_stop_is_refused():
    machine = stopped()
    for size in reversed(range(find_end(machine, LAST_INDEX))):
        cut(machine, size)
        with pytest.raises(CorruptionError, match="the entries up to 6 had been synced"):
            machine.start()
        assert machine.disk.size(machine.segment()) == size


def test_cut_of_the_last_seal_loses_nothing():
    machine = stopped()
    cut(machine, find_end(machine, LAST_INDEX) + 10)
    opened = machine.start()
    assert (len(opened.entries), opened.identity.uncertain) == (LAST_INDEX, False)


def test_cut_is_refused_after_a_crash_of_a_log_that_was_never_idle():
    machine = Machine()
    machine.start()
    for index in range(1, 300):
        machine.write([entry(index, data=b"entry %d" % index)])
        machine.clock.advance(0.01)
    machine.disk.crash()
    cut(machine, find_end(machine, 190))
    with pytest.raises(CorruptionError, match="the entries up to 200 had been synced"):
        machine.start()


def test_end_is_recorded_again_after_an_older_version_has_dropped_it():
    machine = stopped()
    vote = VoteFile(machine.disk, DATA)
    vote.write(replace(vote.read(), log_end=LogEnd()))
    machine.start()
    machine.disk.crash()
    cut(machine, find_end(machine, 3))
    with pytest.raises(CorruptionError, match="cut short"):
        machine.start()


def test_every_changed_byte_before_the_snapshot_is_harmless():
    original = stopped(snapshot_index=4)
    for offset in range(find_end(original, 4)):
        machine = Machine(original.disk.copy())
        machine.disk.files[machine.segment()].cached[offset] ^= 1
        assert read_indexes(machine)[-2:] == [5, 6], offset
        assert [item.index for item in machine.start().entries] == [5, 6]
        assert machine.store.damaged_segments == {1}


def test_damage_in_the_first_entry_after_the_snapshot_is_refused():
    machine = stopped(snapshot_index=4)
    machine.disk.files[machine.segment()].cached[find_end(machine, 5) - 3] ^= 1
    with pytest.raises(CorruptionError, match="record 1 of 1 is damaged"):
        machine.start()
    log = read_log(machine.disk, DATA, accepts_loss=True)
    assert (log.last_index, "is damaged" in log.loss) == (4, True)


@pytest.mark.parametrize("index", [2, LAST_INDEX])
def test_damaged_seal_costs_no_entry(index):
    machine = stopped()
    machine.start()
    machine.write([entry(7)])
    machine.disk.crash()
    machine.disk.files[machine.segment(0)].cached[find_end(machine, index) + 20] ^= 1
    assert read_indexes(machine) == list(range(1, 8))
    assert len(machine.start().entries) == 7


@pytest.mark.parametrize("is_missing", [False, True])
def test_log_without_an_end_is_replaced_by_a_snapshot_that_has_its_known_entries(is_missing):
    machine = stopped(snapshot_index=LAST_INDEX)
    cut(machine, find_end(machine, 2))
    if is_missing:
        machine.disk.remove(machine.segment())
    opened = machine.start()
    assert (opened.base.index, opened.identity.uncertain) == (LAST_INDEX, True)
    machine.write([entry(7)])
    assert [item.index for item in machine.power_cycle().entries] == [7]
    assert not machine.store.damaged_segments


def test_log_from_the_first_entry_replaces_a_damaged_snapshot():
    machine = stopped(snapshot_index=4)
    (name,) = machine.disk.names(f"{DATA}/snap")
    machine.disk.truncate(f"{DATA}/snap/{name}", 30)
    opened = machine.start()
    assert (opened.base.index, len(opened.entries)) == (0, LAST_INDEX)


def test_directory_on_a_read_only_file_system_is_locked(tmp_path, monkeypatch):
    path, node, tool, real_open = f"{tmp_path}/lock", RealFileSystem(), RealFileSystem(), os.open
    node.lock(path)

    def open_read_only(path, flags, *args):
        if flags & (os.O_RDWR | os.O_WRONLY):
            raise OSError(errno.EROFS, os.strerror(errno.EROFS), path)
        return real_open(path, flags, *args)

    monkeypatch.setattr(os, "open", open_read_only)
    with pytest.raises(DirectoryLocked):
        tool.lock(path)
    node.unlock(path)
    for _ in ("with the lock file", "without it"):
        tool.lock(path)
        tool.unlock(path)
        (tmp_path / "lock").unlink(missing_ok=True)


def fail_reads(machine: Machine, bad_path: str, bad_offset: int = 0) -> None:
    """Make each read of one byte of a file fail, as on a bad sector."""
    disk, read_at = machine.disk, machine.disk.read_at

    def checked(path: str, offset: int, size: int) -> bytes:
        if path == bad_path and offset <= bad_offset < offset + size:
            raise OSError(errno.EIO, "bad sector")
        return read_at(path, offset, size)

    disk.read_at = checked
    disk.read = lambda path: checked(path, 0, disk.size(path))


@pytest.mark.parametrize("name", ["vote.a", "vote.b"])
def test_bad_sector_in_one_vote_file_does_not_prevent_startup(name):
    machine = stopped()
    fail_reads(machine, f"{DATA}/{name}")
    assert machine.start().entries[-1].index == LAST_INDEX


def test_bad_sector_in_a_covered_segment_does_not_prevent_startup():
    machine = stopped(LAST_INDEX)
    machine.start()
    machine.write([entry(LAST_INDEX + 1)])
    machine.store.close(lambda: None)
    fail_reads(machine, machine.segment(0))
    assert [item.index for item in machine.start().entries] == [LAST_INDEX + 1]
    assert machine.store.damaged_segments == {1}


def test_bad_sector_is_not_taken_for_the_end_of_the_log():
    machine = stopped()
    fail_reads(machine, machine.segment(0), find_end(machine, LAST_INDEX) - 1)
    with pytest.raises(OSError, match="bad sector"):
        machine.start()


def test_node_starts_after_a_tail_that_is_a_whole_segment_was_accepted(tmp_path):
    machine, owner = Machine(), Identity(1, "t", (1, 2, 3))
    machine.store = new_store(machine, RealFileSystem(), str(tmp_path), owner, 1)
    machine.store.open()
    machine.write([entry(1)])
    machine.store.end_segment()
    machine.write([entry(2)])
    directory = shutil.copytree(tmp_path, tmp_path / "crashed")
    machine.store.close(lambda: None)
    newest = max(directory.glob("log/*"))
    newest.write_bytes(b"?" * newest.stat().st_size)
    assert "lifted the voting restriction" in recover(str(directory), accept_tail=True)[-1]
    store = new_store(machine, RealFileSystem(), str(directory), owner, 2)
    opened = store.open()
    store.close(lambda: None)
    assert (opened.entries, opened.identity.uncertain) == ([entry(1)], False)


@pytest.mark.parametrize("directory", ["snap", "bodies", "log"])
@pytest.mark.parametrize("name", ["lost+found", "saved"])
def test_node_starts_beside_a_foreign_directory(tmp_path, directory, name):
    machine, owner = Machine(), Identity(1, "t", (1, 2, 3))
    machine.store = new_store(machine, RealFileSystem(), str(tmp_path), owner, 1)
    machine.store.open()
    machine.write([entry(1)])
    machine.store.close(lambda: None)
    (foreign := tmp_path / directory / name).mkdir(parents=True)
    store = new_store(machine, RealFileSystem(), str(tmp_path), owner, 2)
    opened = store.open()
    store.close(lambda: None)
    assert opened.entries == [entry(1)]
    assert foreign.is_dir()


def test_files_of_the_system_are_neither_earlier_data_nor_part_of_a_copy(tmp_path):
    machine, copies = Machine(), []
    (tmp_path / "snap/lost+found").mkdir(parents=True)
    (tmp_path / "log/lost+found").mkdir(parents=True)
    (tmp_path / "snap/.DS_Store").touch()
    (tmp_path / "log/.DS_Store").touch()
    machine.store = new_store(machine, RealFileSystem(), str(tmp_path), Identity(1, "t", (1,)), 1)
    machine.store.open()
    machine.store.keep_copy(copies.append)
    machine.write([entry(1)])
    machine.store.close(lambda: None)
    assert copies == [f"{tmp_path}/diverged-0"]


def test_snapshot_is_rescued_if_the_log_directory_is_missing():
    machine = stopped(snapshot_index=4)
    machine.start()
    machine.disk.crash()
    machine.disk.remove_directory(f"{DATA}/log")
    with pytest.raises(CorruptionError, match="log is missing"):
        machine.start()
    log = read_log(machine.disk, DATA, accepts_loss=True)
    assert (log.last_index, "is missing" in log.loss) == (4, True)


@pytest.mark.parametrize("name", ["vote.a", "vote.b"])
def test_tools_read_a_directory_with_a_bad_sector_in_one_vote_file(name):
    machine = stopped()
    fail_reads(machine, f"{DATA}/{name}")
    assert read_indexes(machine)[-1] == LAST_INDEX
    assert verify_directory(machine.disk, DATA)[1] == [f"{DATA}: {name} is damaged"]


def test_tools_read_a_directory_with_a_bad_sector_in_a_covered_segment():
    machine = stopped(LAST_INDEX)
    machine.start()
    machine.write([entry(LAST_INDEX + 1)])
    machine.store.close(lambda: None)
    fail_reads(machine, machine.segment(0))
    assert read_indexes(machine) == [LAST_INDEX + 1]
    (problem,) = verify_directory(machine.disk, DATA)[1]
    assert problem.startswith(machine.segment(0))


def test_entries_before_a_bad_sector_in_the_last_segment_are_rescued():
    machine = Machine()
    machine.start()
    machine.write([entry(1)])
    machine.write([entry(2, data=b"x" * 10_000)])
    machine.disk.crash()
    fail_reads(machine, machine.segment(), 9_000)
    with pytest.raises(OSError, match=machine.segment()):
        read_log(machine.disk, DATA)
    log = read_log(machine.disk, DATA, accepts_loss=True)
    assert (list(log.read_entries()), "bad sector" in log.loss) == ([entry(1)], True)


def test_log_from_the_first_entry_replaces_a_snapshot_with_a_bad_sector():
    machine = stopped(snapshot_index=4)
    (name,) = machine.disk.names(f"{DATA}/snap")
    fail_reads(machine, f"{DATA}/snap/{name}")
    (problem,) = verify_directory(machine.disk, DATA)[1]
    assert name in problem
    opened = machine.start()
    assert (opened.base.index, len(opened.entries)) == (0, LAST_INDEX)


@pytest.mark.parametrize("has_write", [False, True])
@pytest.mark.parametrize("name", ["log", "snap"])
def test_running_store_creates_a_removed_subdirectory_again(tmp_path, name, has_write):
    machine, owner = Machine(), Identity(1, "t", (1, 2, 3))
    store = machine.store = new_store(machine, RealFileSystem(), str(tmp_path), owner, 1)
    store.open()
    machine.write([entry(1)])
    shutil.rmtree(tmp_path / name)
    store.end_segment()
    if has_write:
        machine.write([entry(2)])
        store.snapshots.remove_older((), (), lambda: None)
    meta = Meta("t", Configuration(b"", (1, 2, 3)), 1, 1, 0)
    store.snapshots.take(meta, lambda: iter([b"state"]), 1 << 20, lambda *_: None)
    store.purge(1)
    store.close(lambda: None)
    assert machine.failures == []
    log = read_log(RealFileSystem(), str(tmp_path))
    assert (log.meta, log.last_index, log.loss) == (meta, 1 + has_write, "")


def test_snapshot_is_received_although_its_directory_was_removed(tmp_path):
    machine, owner = Machine(), Identity(1, "t", (1, 2, 3))
    store = machine.store = new_store(machine, RealFileSystem(), str(tmp_path), owner, 1)
    store.open()
    shutil.rmtree(tmp_path / "snap")
    offsets = []
    store.incoming.store_chunk(Snapshot(1, 1, 100, 0), 0, b"chunk", offsets.append)
    store.close(lambda: None)
    assert (machine.failures, offsets) == ([], [5])


def test_snapshot_without_votes_and_log_is_not_deleted(tmp_path):
    snapshot = tmp_path / "snap" / "0000000000000001-1.snap"
    snapshot.parent.mkdir()
    snapshot.write_bytes(b"state")
    store = new_store(Machine(), RealFileSystem(), str(tmp_path), Identity(1, "t", (1,)), 1)
    with pytest.raises(CorruptionError, match="may have lost a vote"):
        store.open()
    assert snapshot.exists()
