"""The credentials and counters of a cluster that `raftd restore` creates from a backup."""

import os
import shutil
import time

import pytest
from click.testing import CliRunner
from msgspec.structs import replace

from raftd.cli.main import main
from raftd.common.errors import CommandRefused, RaftdError
from raftd.common.passwords import hash_token
from raftd.protocol.schema import users as g
from raftd.protocol.schema.users import ALL_TUBES, Grant, Login, Right
from raftd.raft.messages import Configuration, MemberAddress
from raftd.server.backups.recover import create_new_cluster, recover
from raftd.server.backups.restore import restore
from raftd.server.jobs.machine import StateMachine
from raftd.server.jobs.snapshot.read import load
from raftd.server.jobs.snapshot.write import dump
from raftd.server.storage.filesystem import RealFileSystem
from raftd.server.storage.snapshots import Meta, SnapshotReader, encode
from raftd.server.storage.vote import VoteFile
from raftd.testing.local_cluster import free_ports

NOW_MS = int(time.time() * 1000)
DAY_MS = 86_400_000


@pytest.fixture
def directory(tmp_path):
    """Return a directory with a backup that has users, and one without users."""
    machine = StateMachine()
    machine.applied_index = 1
    write_backup(tmp_path / "no-users", machine)
    machine.access.change(
        [
            g.AddUser("root"),
            g.AddGrant("root", Grant(Right.OPERATE, ALL_TUBES)),
            g.AddToken("root", "first", hash_token("one")),
            g.AddUser("mailer"),
            g.AddToken("mailer", "laptop", hash_token("two"), DAY_MS),
            g.AddToken("mailer", "old", hash_token("three"), 1),
        ],
        NOW_MS,
        1,
    )
    write_backup(tmp_path / "backup", machine)
    return tmp_path


def write_backup(path, machine):
    meta = Meta("test", Configuration(b"", (1,)), machine.applied_index, 1, machine.now_ms)
    path.write_bytes(b"".join(encode(meta, dump(machine))))


def restore_backup(directory, name="backup", **options) -> tuple[StateMachine, list[str]]:
    """Restore a backup. Return the state and the warnings."""
    warnings: list[str] = []
    data = directory / "data"
    address = MemberAddress("127.0.0.1", free_ports(1)[0], 0)
    restore(
        str(directory / name),
        str(data),
        1,
        None,
        address,
        lambda *progress: None,
        warn=warnings.append,
        **options,
    )
    (snapshot,) = (data / "snap").iterdir()
    return load(SnapshotReader(RealFileSystem(), str(snapshot)).pieces()), warnings


def find_user(machine, token):
    return machine.access.find_user(Login("token", "", hash_token(token)), NOW_MS + 10)


def test_restore_lists_tokens_that_are_valid_again(directory):
    machine, warnings = restore_backup(directory)
    assert [find_user(machine, token) for token in ("one", "two")] == ["root", "mailer"]
    assert "including those that were removed, changed or revoked after the backup" in warnings[0]
    assert [line.partition(" until ")[0] for line in warnings[1:]] == [
        "token laptop of user mailer is valid",
        "token first of user root is valid and does not expire",
    ]


def test_recover_lists_valid_tokens_of_a_new_cluster(directory):
    """The directory can lack entries that only other nodes had, such as the revocation of a
    token."""
    restore_backup(directory)
    notes: list[str] = []
    create_new_cluster(
        str(directory / "data"), 1, MemberAddress("127.0.0.1", free_ports(1)[0], 0), notes.append
    )
    assert notes[-1] == "token first of user root is valid and does not expire"


def test_recover_reports_a_diverged_state(directory):
    """The report is the basis for choosing among the surviving nodes."""
    machine, _ = restore_backup(directory)
    data = str(directory / "data")
    assert recover(data, accept_tail=False)[1:] == ["no problems found"]
    vote = VoteFile(RealFileSystem(), data)
    vote.write(replace(vote.read(), diverged_index=machine.applied_index))
    (line,) = recover(data, accept_tail=False)[1:]
    assert "differed from the majority" in line


def test_restore_follows_a_link_to_another_disk(directory):
    (directory / "disk/node").mkdir(parents=True)
    (directory / "data").symlink_to("disk/node")
    restore_backup(directory)
    assert (directory / "data").is_symlink()
    assert (directory / "disk/node/snap").is_dir()


def test_recover_follows_a_link_to_another_disk(directory):
    (directory / "disk/node").mkdir(parents=True)
    (directory / "data").symlink_to("disk/node")
    restore_backup(directory)
    address = MemberAddress("127.0.0.1", free_ports(1)[0], 0)
    kept, meta = create_new_cluster(str(directory / "data"), 1, address, print)
    assert (directory / "data").is_symlink()
    (snapshot,) = (directory / "disk/node/snap").iterdir()
    assert SnapshotReader(RealFileSystem(), str(snapshot)).meta == meta
    assert [str(path) for path in (directory / "disk").glob("node.*")] == [kept]


@pytest.mark.parametrize("existing", ["lost+found", "log/lost+found"])
def test_restore_fills_a_new_volume(directory, monkeypatch, existing):
    data = directory / "data"
    (data / existing).mkdir(parents=True)
    inode = data.stat().st_ino
    monkeypatch.setattr("os.path.ismount", lambda path: path == str(data))
    restore_backup(directory)
    assert set(os.listdir(data)) - {"lost+found"} == {"snap", "bodies", "log", "vote.a", "vote.b"}
    assert (data.stat().st_ino, data.stat().st_mode & 0o777) == (inode, 0o700)
    assert (data / existing).is_dir()
    assert recover(str(data), accept_tail=False)[-1] == "no problems found"
    with pytest.raises(CommandRefused, match="is not empty"):
        restore_backup(directory)


def test_failed_restore_leaves_a_volume_empty(directory, monkeypatch):
    def rename(self, path, to):
        if to.endswith("vote.b"):
            raise OSError("the disk has failed")
        os.rename(path, to)

    (directory / "data/lost+found").mkdir(parents=True)
    monkeypatch.setattr(RealFileSystem, "rename", rename)
    with pytest.raises(OSError, match="the disk has failed"):
        restore_backup(directory)
    assert os.listdir(directory / "data") == ["lost+found"]


def test_recover_refuses_a_mount_point_before_any_work(directory, monkeypatch):
    restore_backup(directory)
    before, address = sorted(directory.rglob("*")), MemberAddress("127.0.0.1", free_ports(1)[0], 0)
    monkeypatch.setattr("os.path.ismount", lambda path: path == str(directory / "data"))
    remedy = f"is a mount point.*mount its file system at {directory},"
    with pytest.raises(CommandRefused, match=remedy):
        create_new_cluster(str(directory / "data"), 1, address, print)
    assert sorted(directory.rglob("*")) == before


def test_restore_can_replace_all_tokens_with_one_for_an_operator(directory):
    machine, warnings = restore_backup(directory, new_token_file=str(directory / "token"))
    assert [find_user(machine, token) for token in ("one", "two")] == [None, None]
    assert find_user(machine, (directory / "token").read_text().strip()) == "root"
    assert (directory / "token").stat().st_mode & 0o777 == 0o600
    assert warnings[1:] == ["token restored of user root is valid and does not expire"]


def test_restore_does_not_overwrite_a_token_file(directory):
    (directory / "token").write_text("precious")
    with pytest.raises(CommandRefused, match="token already exists"):
        restore_backup(directory, new_token_file=str(directory / "token"))
    assert (directory / "token").read_text() == "precious"
    assert not (directory / "data").exists()


def test_restore_changes_nothing_if_the_token_file_cannot_be_written(directory):
    with pytest.raises(RaftdError, match="none/token: No such file or directory"):
        restore_backup(directory, new_token_file=str(directory / "none/token"))
    assert {path.name for path in directory.iterdir()} == {"backup", "no-users"}


def test_restore_without_users_has_no_warnings(directory):
    assert restore_backup(directory, "no-users")[1] == []


def test_restore_without_users_writes_no_token(directory):
    token = str(directory / "token")
    assert restore_backup(directory, "no-users", new_token_file=token)[1] == [
        f"the backup has no users: {token} was not written"
    ]
    assert not (directory / "token").exists()


def test_restore_command_prints_warnings_and_drops_tokens(directory, monkeypatch):
    monkeypatch.chdir(directory)
    (directory / "c.yaml").write_text(
        f"cluster: t\ndata: d\nnodes: {{1: {{host: 127.0.0.1, peer: {free_ports(1)[0]}}}}}\n"
    )
    command = ["restore", "backup", "-c", "c.yaml", "--drop-tokens", "token"]
    result = CliRunner().invoke(main, command)
    assert result.exit_code == 0, result.output
    assert "\nraftd: WARNING: token restored of user root is valid and" in result.output
    assert (directory / "token").exists()


def read_counters(machine):
    versions = machine.policies.last_version, machine.schedules.last_version
    return machine.last_id, machine.last_token, *versions


@pytest.fixture
def restore_at(tmp_path, monkeypatch):
    """Return a function that restores a state at a given time."""

    def restore_at(now_ms, machine):
        monkeypatch.setattr(time, "time_ns", lambda: now_ms * 1_000_000)
        shutil.rmtree(tmp_path / "data", ignore_errors=True)
        write_backup(tmp_path / "backup", machine)
        return restore_backup(tmp_path)

    return restore_at


def work_for_a_day(machine, start_ms):
    """Advance all counters by 500,000 per second."""
    machine.now_ms = start_ms + DAY_MS
    machine.last_id += 500 * DAY_MS
    machine.last_token += 500 * DAY_MS
    machine.policies.last_version += 500 * DAY_MS
    machine.schedules.last_version += 500 * DAY_MS


@pytest.mark.parametrize("backups", ["oldest", "newest", "oldest, then a later one"])
def test_counters_exceed_those_of_all_earlier_clusters(restore_at, backups):
    first, later, running = StateMachine(), StateMachine(), StateMachine()
    first.now_ms = NOW_MS
    work_for_a_day(running, NOW_MS)
    later.now_ms = running.now_ms
    for day in (1, 2, 3):
        now_ms = NOW_MS + day * DAY_MS
        backup = {"oldest": first, "newest": running}.get(backups, first if day == 1 else later)
        restored, warnings = restore_at(now_ms, backup)
        assert min(read_counters(restored)) > max(read_counters(running))
        assert warnings == []
        running = restored
        work_for_a_day(running, now_ms)


def test_counters_are_exact_in_javascript_for_two_centuries(restore_at):
    restored, _ = restore_at(NOW_MS + 200 * 365 * DAY_MS, StateMachine())
    assert max(read_counters(restored)) < 2**53


def test_restore_warns_about_a_clock_that_is_behind_the_backup(restore_at):
    running, _ = restore_at(NOW_MS, StateMachine())
    work_for_a_day(running, NOW_MS)
    restored, (warning,) = restore_at(0, running)
    assert min(read_counters(restored)) >= max(read_counters(running))
    assert warning.startswith("the clock of this machine is behind the time of the backup")


def test_counters_advance_after_a_restore_with_a_clock_in_the_future(restore_at):
    backup, _ = restore_at(NOW_MS + 1000 * DAY_MS, StateMachine())
    backup.now_ms = NOW_MS
    restored, _ = restore_at(NOW_MS + DAY_MS, backup)
    work_for_a_day(backup, NOW_MS)
    assert min(read_counters(restored)) > max(read_counters(backup))


def test_restore_explains_that_it_cannot_read_a_pipe(directory):
    os.mkfifo(directory / "pipe")
    with pytest.raises(CommandRefused, match="pipe is not a regular file"):
        restore_backup(directory, "pipe")
