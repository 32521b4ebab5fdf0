"""The commands for a stopped node warn if it may lack entries, and change nothing unasked."""

import pytest
from msgspec.structs import replace

from raftd.common.errors import CommandRefused, TooOld
from raftd.protocol.schema.levels import FEATURE_LEVEL
from raftd.raft import membership
from raftd.raft.messages import Configuration, Entry, EntryKind
from raftd.server.backups.create import back_up_directory
from raftd.server.backups.recover import create_new_cluster, recover
from raftd.server.backups.restore import restore
from raftd.server.backups.verify import verify_directory
from raftd.server.jobs.model.job import StoredBody
from raftd.server.jobs.snapshot.write import dump
from raftd.server.storage.filesystem import RealFileSystem
from raftd.server.storage.snapshots import Meta, encode
from raftd.server.storage.vote import LogEnd, VoteFile
from tests.packages.server.backups.harness import (
    BODY_BYTES,
    body,
    free_address,
    write_entries,
    write_jobs,
)
from tests.packages.server.jobs.harness import NOW, Queue, put

FS = RealFileSystem()
JOBS = 12


@pytest.fixture
def directory(tmp_path, monkeypatch):
    monkeypatch.setattr("raftd.common.system.files.sync", lambda descriptor: None)
    monkeypatch.setattr("raftd.common.system.files.sync_data", lambda descriptor: None)
    write_jobs(tmp_path / "1", JOBS)
    return tmp_path / "1"


def change_votes(directory, **fields) -> None:
    votes = VoteFile(FS, str(directory))
    votes.write(replace(votes.read(), **fields))


def damage(directory, id: int, pattern: str = "log/*.log") -> None:
    """Flip a bit in the body of a job, in the first file that matches `pattern`."""
    path = min(directory.glob(pattern))
    data = bytearray(path.read_bytes())
    data[data.index(body(id))] ^= 1
    path.write_bytes(data)


def back_up(directory, **options) -> tuple[bool, str]:
    """Return whether a backup is complete, and its warnings."""
    warnings: list[str] = []
    backup = back_up_directory(str(directory), f"{directory}.backup", warnings.append, **options)
    return backup.is_complete, "\n".join(warnings)


def test_voting_restriction_is_reported_and_lifted_only_on_request(directory):
    change_votes(directory, uncertain=True)
    for accept_tail in False, True:
        assert "may have lost entries" in recover(str(directory), accept_tail)[1]
        assert VoteFile(FS, str(directory)).read().uncertain != accept_tail


def test_new_cluster_warns_about_entries_that_may_be_missing(directory):
    change_votes(directory, uncertain=True, diverged_index=3)
    warnings: list[str] = []
    create_new_cluster(str(directory), 1, free_address(), warnings.append)
    assert "may have lost entries" in warnings[0]
    assert "differed from the majority" in warnings[1]


def test_uncertain_tail_is_reported(directory):
    damage(directory, JOBS)
    (segment,) = directory.glob("log/*.log")
    data, segment_id = segment.read_bytes(), bytes.fromhex(segment.stem.partition("-")[2])
    segment.write_bytes(data[: data.rindex(segment_id)])  # without the batch that seals the log
    change_votes(directory, log_end=LogEnd())
    assert "may have lost entries" in recover(str(directory), accept_tail=False)[2]
    assert "left out, even if they were acknowledged" in back_up(directory)[1]


def test_backup_of_a_log_that_has_lost_entries_is_incomplete(directory):
    damage(directory, 4)
    assert "had been synced to disk" in verify_directory(FS, str(directory))[1][0]
    is_complete, warning = back_up(directory, drops_damaged_jobs=True)
    assert (is_complete, "Any changes after entry 5 are left out" in warning) == (False, True)


def test_damaged_snapshot_is_reported(directory):
    create_new_cluster(str(directory), 1, free_address(), pytest.fail)
    damage(directory, 1, "snap/*")
    (problem,) = verify_directory(FS, str(directory))[1]
    assert ".snap" in problem


@pytest.mark.parametrize("outgoing", [(), (1, 2)])
def test_data_of_a_removed_node_is_needed_until_the_removal_is_complete(directory, outgoing):
    data = membership.encode(Configuration(b"i" * 16, (2,), outgoing, removed=(1,)))
    write_entries(directory, [[Entry(1, JOBS + 4, NOW, EntryKind.CONFIG, data)]])
    assert ("no longer needed" in recover(str(directory), accept_tail=False)[0]) == (not outgoing)


def test_state_of_a_newer_version_is_not_saved(tmp_path):
    write_jobs(tmp_path / "1", 1, FEATURE_LEVEL + 1)
    with pytest.raises(TooOld):
        back_up(tmp_path / "1")


def test_restore_does_not_replace_a_data_directory(directory):
    back_up(directory)
    with pytest.raises(CommandRefused, match="is not empty"):
        restore(f"{directory}.backup", str(directory), 1, None, free_address(), lambda *_: None)


def test_backup_that_lacks_a_body_file_is_not_restored(tmp_path):
    queue, path = Queue(), tmp_path / "backup"
    queue.do(put(body=body(1)))
    machine = queue.machine
    machine.bodies.move(machine.jobs[1], StoredBody(7, 0, BODY_BYTES, 0))
    meta = Meta("t", Configuration(b"", (1,)), machine.applied_index, 1, NOW)
    path.write_bytes(b"".join(encode(meta, dump(machine))))
    with pytest.raises(CommandRefused, match="inconsistent"):
        restore(str(path), str(tmp_path / "1"), 1, None, free_address(), lambda *_: None)
