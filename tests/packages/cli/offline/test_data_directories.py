"""Commands that read or write data directories of real nodes: log, job, backup, restore and
recover."""

import json
import os
import shutil
import signal
import socket
import subprocess
from pathlib import Path

import pytest
from msgspec.structs import replace

from raftd.raft.messages import MemberAddress
from raftd.server.backups.recover import create_new_cluster
from raftd.server.backups.restore import restore
from raftd.server.storage.filesystem import RealFileSystem
from raftd.server.storage.vote import LogEnd, VoteFile
from raftd.testing.local_cluster import free_ports, wait_for
from tests.clusters.harness import ProcessCluster
from tests.packages.cli.harness import RAFTD, run

pytestmark = [pytest.mark.extended, pytest.mark.slow]


@pytest.fixture(scope="module")
def stopped_node(tmp_path_factory):
    """Return the directory of a stopped node with four jobs, their events and a backup."""
    directory = tmp_path_factory.mktemp("lived")
    with ProcessCluster(directory, 1) as cluster:
        cluster.leader()
        client = cluster.client(1)
        client.ask(b"use emails")
        client.ask(b"watch emails")
        worked = client.put(b"worked")
        assert client.reserve(0)[0] == worked
        assert client.ask(b"release %d 5 0" % worked) == b"RELEASED"
        assert client.reserve(0)[0] == worked
        assert client.ask(b"touch %d" % worked) == b"TOUCHED"
        assert client.delete(worked)
        buried = client.put(b"\xff\x00 no text")
        assert client.reserve(0)[0] == buried
        assert client.ask(b"bury %d 7" % buried) == b"BURIED"
        reserved = client.put(b"busy")
        assert client.reserve(0)[0] == reserved
        client.put(b"delayed", delay=3_600)
        result = run("backup", str(directory / "backup"), "--config", str(cluster.config))
        assert (result.returncode, result.stderr) == (0, "")
        assert "of cluster 'test' at entry" in result.stdout
        cluster.running[1].stop()  # raises an exception if the node does not end
        cluster.running.clear()
    return directory


def config_option(directory: Path) -> tuple[str, str]:
    return "--config", str(directory / "cluster.yaml")


def new_node_option(directory: Path) -> tuple[str, str]:
    """Return the option for a new node with data in `directory`/new and a reserved peer port."""
    config = directory / "new.yaml"
    node = f"{{host: 127.0.0.1, peer: {free_ports(1)[0]}}}"
    config.write_text(f"cluster: test\ndata: new\nnodes: {{1: {node}}}\n")
    return "--config", str(config)


# -- log ---------------------------------------------------------------------------------------


def test_log_list_shows_all_files(stopped_node):
    result = run("log", "list", *config_option(stopped_node))
    assert (result.returncode, result.stderr) == (0, "")
    assert "node 1 of cluster 'test'" in result.stdout
    assert "snap/" in result.stdout
    assert "log/00000001-" in result.stdout


def test_log_verify_names_damaged_files(stopped_node, tmp_path):
    valid = run("log", "verify", *config_option(stopped_node))
    assert (valid.returncode, valid.stderr) == (0, "")
    assert valid.stdout.count(": OK, ") == 2
    copy = tmp_path / "copy"
    copy.mkdir()
    for path in sorted((stopped_node / "data").rglob("*")):
        if path.is_file():
            (copy / path.relative_to(stopped_node / "data")).parent.mkdir(
                parents=True, exist_ok=True
            )
            (copy / path.relative_to(stopped_node / "data")).write_bytes(path.read_bytes())
    (segment,) = (copy / "1/log").glob("*.log")
    data = bytearray(segment.read_bytes())
    data[200] ^= 1
    segment.write_bytes(data)
    (snapshot,) = (copy / "1/snap").glob("*.snap")
    snapshot.write_bytes(snapshot.read_bytes()[:-1])
    (copy / "1/vote.a").write_bytes(b"")
    damaged = run("log", "verify", "--data", str(copy))
    assert damaged.returncode == 1
    assert f"{segment}: offset " in damaged.stderr
    assert f"{snapshot}, offset " in damaged.stderr
    assert "vote.a is damaged" in damaged.stderr
    assert run("log", "list", "--data", str(copy)).returncode == 1


def test_log_dump_prints_text_or_json_with_filters(stopped_node):
    text = run("log", "dump", *config_option(stopped_node)).stdout
    assert "put pri=0 delay_ms=0 ttr_ms=60000 6 bytes 'worked' (session " in text
    entries = [
        json.loads(line)
        for line in run("log", "dump", *config_option(stopped_node), "--json").stdout.splitlines()
    ]
    assert [entry["entry"] for entry in entries] == list(range(1, len(entries) + 1))
    assert {"config", "settings", "open-gateway", "features", "batch"} <= {
        entry["kind"] for entry in entries
    }
    assert not any(entry["replaced"] for entry in entries)
    bodies = [
        command.get("body")
        for entry in entries
        if entry["kind"] == "batch"
        for command in entry["data"]["commands"]
    ]
    assert "worked" in bodies
    assert {"base64": "/wAgbm8gdGV4dA=="} in bodies
    job_entries = [
        json.loads(line)
        for line in run(
            "log", "dump", *config_option(stopped_node), "--json", "--job", "1"
        ).stdout.splitlines()
    ]
    assert [entry["data"]["commands"][0]["command"] for entry in job_entries] == [
        "release",
        "touch",
        "delete",
    ]
    selected = run(
        "log", "dump", *config_option(stopped_node), "--json", "--from", "2", "--to", "4"
    ).stdout.splitlines()
    assert [json.loads(line)["entry"] for line in selected] == [2, 3, 4]
    kinds = run(
        "log", "dump", *config_option(stopped_node), "--json", "--kind", "features"
    ).stdout.splitlines()
    assert [json.loads(line)["kind"] for line in kinds] == ["features"]
    invalid_kind = run("log", "dump", *config_option(stopped_node), "--kind", "nonsense")
    assert (invalid_kind.returncode, "one of noop, config" in invalid_kind.stderr) == (2, True)


def test_commands_reject_a_directory_without_data(tmp_path):
    for command in (
        ("log", "list"),
        ("log", "verify"),
        ("log", "dump"),
        ("job", "1"),
        ("recover",),
    ):
        result = run(*command, "--data", str(tmp_path))
        assert result.returncode == 1, command
        assert str(tmp_path) in result.stderr + result.stdout
        assert "Traceback" not in result.stderr
    assert list(tmp_path.iterdir()) == []


def copy_data(stopped_node: Path, tmp_path: Path) -> Path:
    shutil.copytree(stopped_node / "data", tmp_path / "copy")
    return tmp_path / "copy"


@pytest.mark.parametrize("missing", ["log", "a segment"])
def test_commands_report_missing_log_files(stopped_node, tmp_path, missing):
    data = copy_data(stopped_node, tmp_path)
    if missing == "a segment":
        for path in (data / "1/log").glob("*.log"):
            path.unlink()
    else:
        shutil.rmtree(data / "1" / missing)
    for command in (("log", "list"), ("log", "verify"), ("job", "1"), ("recover",)):
        result = run(*command, "--data", str(data))
        assert result.returncode == 1, command
        assert "missing" in result.stderr + result.stdout, command
        assert "Traceback" not in result.stderr
    result = run("backup", str(tmp_path / "backup"), "--directory", str(data / "1"))
    assert (result.returncode, "missing" in result.stderr) == (1, True)
    assert not (tmp_path / "backup").exists()


def test_log_dump_prints_readable_entries_of_a_damaged_log(stopped_node, tmp_path):
    data = copy_data(stopped_node, tmp_path)
    (segment,) = (data / "1/log").glob("*.log")
    raw = bytearray(segment.read_bytes())
    raw[len(raw) // 2] ^= 1
    segment.write_bytes(raw)
    result = run("log", "dump", "--data", str(data), "--json")
    assert result.returncode == 1
    assert 0 < len(result.stdout.splitlines()) < 18
    assert "later data shows that this write had been synced to disk" in result.stderr


def test_log_dump_works_with_damaged_vote_files(stopped_node, tmp_path):
    """With a single node, this can be the only way to read its jobs."""
    data = copy_data(stopped_node, tmp_path)
    complete = run("log", "dump", "--data", str(data), "--json")
    for slot in ("vote.a", "vote.b"):
        (data / "1" / slot).write_bytes(b"")
    result = run("log", "dump", "--data", str(data), "--json")
    assert result.returncode == 1
    assert result.stdout == complete.stdout
    assert "vote.a is damaged; vote.b is damaged" in result.stderr


def test_log_dump_can_select_puts_by_tube(stopped_node):
    lines = run(
        "log", "dump", *config_option(stopped_node), "--json", "--tube", "emails"
    ).stdout.splitlines()
    types = [
        command["command"] for line in lines for command in json.loads(line)["data"]["commands"]
    ]
    assert types.count("put") == 4


def test_closed_pipe_is_not_an_error(stopped_node):
    result = subprocess.run(
        f"{RAFTD[0]} log dump {' '.join(config_option(stopped_node))} | head -n 1",
        shell=True,
        capture_output=True,
        text=True,
        check=False,
    )
    assert result.stderr == ""


# -- job ---------------------------------------------------------------------------------------


def list_events(*arguments: str) -> list[str]:
    return [json.loads(line)["what"] for line in run(*arguments, "--json").stdout.splitlines()]


def test_job_prints_the_events_of_a_job(stopped_node):
    events = list_events("job", "1", *config_option(stopped_node))
    prefixes = [
        "put by client",
        "reserved by client",
        "released by client",
        "reserved by client",
        "touched by client",
        "deleted by client",
    ]
    assert [event.startswith(prefix) for event, prefix in zip(events, prefixes, strict=True)] == [
        True
    ] * 6
    assert list_events("job", "2", *config_option(stopped_node))[-1].endswith("buried in 'emails'")
    assert list_events("job", "3", *config_option(stopped_node))[-1].startswith(
        ("reserved by", "released")
    )
    assert "delayed until" in list_events("job", "4", *config_option(stopped_node))[-1]
    text = run("job", "1", *config_option(stopped_node)).stdout.splitlines()
    assert (
        text[-1]
        == "(the log starts with the first entry of the cluster; the newest entries may not be "
        "committed)"
    )
    unknown = run("job", "99", *config_option(stopped_node))
    assert (unknown.returncode, unknown.stdout) == (1, "")
    assert "has no events for job 99" in unknown.stderr


def test_job_events_start_with_the_snapshot_after_compaction(tmp_path):
    with ProcessCluster(tmp_path, 1, snapshot_log_bytes=1 << 20) as cluster:
        client = cluster.client(1)
        kept = client.put(b"kept")

        def write_and_check():
            # The number of writes that two snapshots need depends on how long each takes.
            client.delete(client.put(b"x" * 60_000))
            client.ask(b"kick-job %d" % kept)
            return not any((tmp_path / "data/1/log").glob("00000001-*"))

        wait_for(write_and_check, description="the removal of the first segment")
        assert client.reserve_and_delete(kept)
        result = run("job", str(kept), "--config", str(cluster.config))
    assert "in the snapshot: ready in 'default'" in result.stdout
    assert "deleted by client" in result.stdout
    assert "events are available from entry" in result.stdout


# -- backup and restore ------------------------------------------------------------------------


def test_backup_is_restored_as_a_new_cluster(stopped_node, tmp_path):
    with ProcessCluster(tmp_path, 1) as cluster:
        cluster.leader()
        cluster.close()  # its directory is not empty
        refused = run("restore", str(stopped_node / "backup"), "--config", str(cluster.config))
        assert refused.returncode == 1
        assert f"{tmp_path}/data/1 is not empty" in refused.stderr
        restored = run(
            "restore",
            str(stopped_node / "backup"),
            "--config",
            str(cluster.config),
            "--data",
            str(tmp_path / "new"),
        )
        assert (restored.returncode, restored.stderr) == (0, "")
        raw = cluster.config.read_text().replace("data: data", "data: new")
        cluster.config.write_text(raw)
        cluster.start(1)
        client = cluster.client(1)
        client.ask(b"watch emails")
        assert client.reserve(0) == (3, b"busy")  # ready again, as its client is disconnected
        assert client.ask(b"peek 2") == b"FOUND 2 10"
        assert client.read_body(10) == b"\xff\x00 no text"
        assert client.put(b"new") > 4
        stats = client.stats()
        assert (stats["current-jobs-buried"], stats["current-jobs-delayed"], stats["nodes"]) == (
            "1",
            "1",
            "1",
        )
        members = json.loads(
            run("member", "list", "--json", "--config", str(cluster.config)).stdout
        )
        assert [row["node"] for row in members["members"]] == [1]


def test_backup_of_a_directory_can_be_restored(stopped_node, tmp_path):
    result = run("backup", str(tmp_path / "offline"), "--directory", str(stopped_node / "data/1"))
    assert (result.returncode, result.stderr) == (0, "")
    restored = run("restore", str(tmp_path / "offline"), *new_node_option(tmp_path))
    assert restored.returncode == 0
    # a restore disconnects all clients
    assert "ready in 'emails'" in list_events("job", "3", "--data", str(tmp_path / "new"))[0]


@pytest.mark.load
def test_backup_with_keep_leaves_the_newest_backup_after_a_failure(tmp_path):
    backups = tmp_path / "backups"
    with ProcessCluster(tmp_path, 1) as cluster:
        cluster.leader()
        command = ("backup", str(backups), *config_option(tmp_path))
        outputs = [run(*command, "--keep", "1").stdout for _ in range(2)]
    assert "no node is reachable" in run(*command, "--keep", "1").stderr
    assert "use --keep" in run(*command).stderr
    (kept,) = backups.iterdir()
    assert [str(kept) in output for output in outputs] == [False, True]
    assert run("restore", str(kept), *new_node_option(tmp_path)).returncode == 0


def test_encrypted_backup_requires_its_passphrase(stopped_node, tmp_path):
    for name in ("right", "wrong"):
        (tmp_path / name).write_text(f"{name}\n")
    encrypted = str(tmp_path / "encrypted")
    result = run(
        "backup",
        encrypted,
        "--directory",
        str(stopped_node / "data/1"),
        "--passphrase-file",
        str(tmp_path / "right"),
    )
    assert (result.returncode, result.stderr) == (0, "")
    assert b"emails" not in (tmp_path / "encrypted").read_bytes()
    assert (tmp_path / "encrypted").stat().st_mode & 0o777 == 0o600
    new_node = new_node_option(tmp_path)
    without = run("restore", encrypted, *new_node)
    assert (
        without.stderr
        == f"raftd: {encrypted} is encrypted: specify its passphrase with --passphrase-file. "
        "Nothing was changed\n"
    )
    wrong = run("restore", encrypted, *new_node, "--passphrase-file", str(tmp_path / "wrong"))
    assert (
        wrong.stderr == f"raftd: {encrypted}: incorrect passphrase or damaged file. Nothing was "
        "changed\n"
    )
    plain = run(
        "restore",
        str(stopped_node / "backup"),
        *new_node,
        "--passphrase-file",
        str(tmp_path / "right"),
    )
    assert (
        plain.stderr
        == f"raftd: {stopped_node / 'backup'} is not encrypted: omit --passphrase-file. Nothing "
        "was changed\n"
    )
    assert (
        run(
            "restore", encrypted, *new_node, "--passphrase-file", str(tmp_path / "right")
        ).returncode
        == 0
    )
    assert "ready in 'emails'" in list_events("job", "3", *new_node)[0]


def test_start_removes_permissions_of_other_users_from_the_data_directory(tmp_path):
    with ProcessCluster(tmp_path, 1) as cluster:
        cluster.leader()
        cluster.kill(1)
        directory = tmp_path / "data/1"
        assert directory.stat().st_mode & 0o777 == 0o700
        assert {path.stat().st_mode & 0o777 for path in directory.rglob("*") if path.is_file()} == {
            0o600
        }
        directory.chmod(0o755)
        cluster.start(1)
        cluster.leader()
        assert directory.stat().st_mode & 0o777 == 0o700
        assert f"{directory} was accessible to other users; restricted" in cluster.log(1)


@pytest.mark.parametrize("damage", ["a bit", "cut", "empty", "another file"])
def test_restore_rejects_a_damaged_backup(stopped_node, tmp_path, damage):
    data = bytearray((stopped_node / "backup").read_bytes())
    if damage == "a bit":
        data[len(data) // 2] ^= 4
    elif damage == "cut":
        del data[-10:]
    elif damage == "empty":
        data.clear()
    else:
        data[:] = b"not a backup" * 100
    (tmp_path / "damaged").write_bytes(data)
    refused = run("restore", str(tmp_path / "damaged"), *new_node_option(tmp_path))
    assert refused.returncode == 1
    assert "is not a raftd backup, or it is damaged" in refused.stderr
    assert refused.stderr.endswith("Nothing was changed\n")
    assert not (tmp_path / "new").exists()


def test_restore_is_rejected_while_the_node_runs(stopped_node, tmp_path):
    """A process on the peer listener of the node is assumed to be the node, which could write to
    the new directory."""
    cluster = ProcessCluster(tmp_path, 1)
    with socket.create_server(cluster.address(1, "peer")):
        refused = run("restore", str(stopped_node / "backup"), "--config", str(cluster.config))
    assert (refused.returncode, "the node's peer address 127.0.0.1:" in refused.stderr) == (
        1,
        True,
    )
    assert not (tmp_path / "data").exists()


def test_backup_and_restore_do_not_follow_symlinks(stopped_node, tmp_path):
    target = tmp_path / "target"
    target.write_text("mine")
    for name in ("backup.part", "new/1.restoring"):
        (tmp_path / name).parent.mkdir(exist_ok=True)
        (tmp_path / name).symlink_to(target)
    assert (
        run(
            "backup", str(tmp_path / "backup"), "--directory", str(stopped_node / "data/1")
        ).returncode
        == 0
    )
    assert not (tmp_path / "backup").is_symlink()
    assert (tmp_path / "backup").stat().st_mode & 0o007 == 0
    assert run("restore", str(tmp_path / "backup"), *new_node_option(tmp_path)).returncode == 0
    assert target.read_text() == "mine"
    assert (tmp_path / "new/1.restoring").is_symlink()


def test_errors_of_backup_and_restore(stopped_node, tmp_path):
    repeated = run(
        "backup", str(stopped_node / "backup"), "--directory", str(stopped_node / "data/1")
    )
    assert (repeated.returncode, "already exists" in repeated.stderr) == (1, True)
    unreachable = run("backup", str(tmp_path / "file"), "--url", f"127.0.0.1:{free_ports(1)[0]}")
    assert (unreachable.returncode, "no node is reachable: 127.0.0.1:" in unreachable.stderr) == (
        1,
        True,
    )
    missing_backup = run("restore", str(tmp_path / "none"), "--data", str(tmp_path / "new"))
    assert (missing_backup.returncode, "does not exist" in missing_backup.stderr) == (1, True)
    both = run("backup", str(tmp_path / "file"), "--directory", "x", "--url", "127.0.0.1:1")
    assert both.returncode == 2
    missing = run("backup", str(tmp_path / "file"), "--directory", str(tmp_path / "nothing"))
    assert (missing.returncode, "is not a raftd data directory" in missing.stderr) == (1, True)
    assert list(tmp_path.iterdir()) == []


# -- recover -----------------------------------------------------------------------------------


def test_recover_finds_no_problems(stopped_node):
    result = run("recover", *config_option(stopped_node))
    assert (result.returncode, result.stderr) == (0, "")
    assert result.stdout.endswith("no problems found\n")


def test_node_votes_again_after_accept_tail(tmp_path):
    with ProcessCluster(tmp_path, 3) as cluster:
        cluster.leader()
        client = cluster.client(1)
        for number in range(5):
            client.put(b"job %d" % number)
        cluster.close()
        # The tail is uncertain only if the node was killed before it recorded the end of its log.
        votes = VoteFile(RealFileSystem(), str(tmp_path / "data/1"))
        votes.write(replace(votes.read(), log_end=LogEnd()))
        (segment,) = (tmp_path / "data/1/log").glob("*.log")
        data = bytearray(segment.read_bytes())
        # in the last batch, which is followed by allocated space
        data[len(data.rstrip(b"\0")) - 60] ^= 1
        segment.write_bytes(data)
        result = run("recover", "--config", str(cluster.config), "--node", "1")
        if "may have lost entries" not in result.stdout:
            pytest.fail(f"no uncertain log tail: {result.stdout}{result.stderr}")
        assert "lift the voting restriction with --accept-tail" in result.stdout
        assert segment.read_bytes() == data  # without options, recover is read-only
        result_of_accept = run(
            "recover", "--config", str(cluster.config), "--node", "1", "--accept-tail"
        )
        assert result_of_accept.returncode == 0
        assert "lifted the voting restriction" in result_of_accept.stdout
        assert list((tmp_path / "data/1/log").glob("*doubtful-at*"))
        repeated = run("recover", "--config", str(cluster.config), "--node", "1")
        assert repeated.stdout.endswith("no problems found\n")
        cluster.start(1)
        cluster.start(2)  # both votes are needed to elect a leader
        wait_for(lambda: cluster.find_leader() or None, description="a leader")


def test_one_node_of_three_can_become_a_new_cluster(tmp_path):
    with ProcessCluster(tmp_path, 3) as cluster:
        cluster.leader()
        client = cluster.client(1)
        ids = [client.put(b"job %d" % number) for number in range(5)]
        # A stopped node has written its complete log; a killed node can lack entries that a
        # majority has.
        cluster.running[1].process.send_signal(signal.SIGTERM)
        cluster.running.pop(1).process.wait(timeout=10)
        cluster.close()
        for node in (2, 3):
            shutil.rmtree(tmp_path / f"data/{node}")
        both = run(
            "recover",
            "--config",
            str(cluster.config),
            "--node",
            "1",
            "--new-cluster",
            "--accept-tail",
        )
        assert (both.returncode, "cannot be combined" in both.stderr) == (2, True)
        result = run("recover", "--config", str(cluster.config), "--node", "1", "--new-cluster")
        assert (result.returncode, result.stderr) == (0, "")
        assert "node 1 is the only member of the new cluster 'test'" in result.stdout
        (kept,) = (tmp_path / "data").glob("1.before-*")
        assert str(kept) in result.stdout
        assert list(kept.glob("log/*.log"))
        assert not list((tmp_path / "data").glob("*.backup"))
        cluster.start(1)
        client = cluster.client(1)
        assert [client.reserve(0) for _ in ids] == [
            (id, b"job %d" % number) for number, id in enumerate(ids)
        ]
        assert client.stats()["nodes"] == "1"


def test_new_cluster_can_be_created_without_a_configuration_file(tmp_path):
    with ProcessCluster(tmp_path, 3) as cluster:
        cluster.leader()
        cluster.client(1).put(b"a job")
        wait_for(
            lambda: cluster.client(2).stats()["current-jobs-ready"] == "1" or None,
            description="the job at node 2",
        )
        cluster.close()
    result = run("recover", "--data", str(tmp_path / "data"), "--node", "2", "--new-cluster")
    assert (result.returncode, result.stderr) == (0, "")
    assert "Start the node with its previous options" in result.stdout
    result = run("recover", "--data", str(tmp_path / "data"), "--node", "2")
    assert "no problems found" in result.stdout
    assert " (term " in result.stdout


def test_restore_and_recover_find_the_data_of_an_automatic_id(stopped_node, tmp_path):
    backup, directory = str(stopped_node / "backup"), str(tmp_path / "new/101")
    address = MemberAddress("127.0.0.1", free_ports(1)[0], 0)
    restore(backup, directory, 101, None, address, lambda *progress: None)
    options = (*new_node_option(tmp_path), "--node", "1")
    with open(options[1], "a") as config:
        config.write("auto_membership: {}\n")
    assert f"{directory} is not empty" in run("restore", backup, *options).stderr
    output = run("recover", "--new-cluster", *options).stdout
    assert f"raftd serve {' '.join(options)}\n" in output
    assert "--join" not in output


def test_failed_new_cluster_changes_no_files(stopped_node, tmp_path, monkeypatch):
    data = copy_data(stopped_node, tmp_path)
    before = sorted(path.relative_to(data) for path in data.rglob("*"))
    rename, renamed = os.rename, []

    def fail_last_rename(source: str, target: str) -> None:
        if ".new-" in source and target == str(data / "1"):
            renamed.append(source)
            raise OSError("no")
        rename(source, target)

    monkeypatch.setattr(os, "rename", fail_last_rename)
    with pytest.raises(OSError, match="no"):
        create_new_cluster(
            str(data / "1"), 1, MemberAddress("127.0.0.1", free_ports(1)[0], 0), lambda text: None
        )
    assert len(renamed) == 1
    assert sorted(path.relative_to(data) for path in data.rglob("*")) == before


def test_new_cluster_requires_a_data_directory(tmp_path):
    result = run("recover", "--new-cluster", "--data", str(tmp_path))
    assert (result.returncode, "contains no raftd data directory" in result.stderr) == (1, True)
    assert list(tmp_path.iterdir()) == []


def test_recover_rejects_a_data_directory_in_use(tmp_path):
    with ProcessCluster(tmp_path, 1) as cluster:
        cluster.leader()
        result = run("recover", "--config", str(cluster.config))
        assert (
            result.returncode,
            "the data directory is in use by another raftd process; stop it first" in result.stderr,
        ) == (1, True)
