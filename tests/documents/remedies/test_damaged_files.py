"""Remedies for damaged or missing files, and for states that differ."""

import re
import shutil
import time

import pytest
from msgspec.structs import replace

from raftd.server.storage.filesystem import RealFileSystem
from raftd.server.storage.log import parse_name
from raftd.server.storage.vote import LogEnd, VoteFile
from raftd.testing.local_cluster import wait_for
from tests.documents.remedies.operated_cluster import (
    AUTOMATIC,
    TIMEOUT_S,
    OperatedCluster,
    each_membership,
    flip_bit,
    quote,
)
from tests.support import forks

pytestmark = [pytest.mark.load, pytest.mark.long]

NO_START = "repairs a node does not start"
#: Seconds in which nodes that can elect a leader do so.
ELECTIONS_S = 3


def find_command(text, beginning):
    """Return the command that a message recommends."""
    return re.search(f"`({beginning}[^`]*)`", text)[1]


def damage_log(cluster, node, content):
    (segment,) = cluster.data.glob(f"{node}/log/*.log")
    flip_bit(segment, content)


def damage_last_write(cluster, node, content):
    """Damage `content` in the log, as if the node had crashed just after it wrote that."""
    votes = VoteFile(RealFileSystem(), str(cluster.data / str(node)))
    votes.write(replace(votes.read(), log_end=LogEnd()))
    (segment,) = cluster.data.glob(f"{node}/log/*.log")
    data, (_, segment_id) = segment.read_bytes(), parse_name(segment.name)
    segment.write_bytes(data[: data.index(segment_id, data.index(content))])  # at the next batch
    flip_bit(segment, content)


def damage_body(cluster, id, *nodes):
    for node in nodes:
        (path,) = cluster.data.glob(f"{node}/bodies/*.bodies")
        flip_bit(path, cluster.jobs[id])


@each_membership
def test_node_with_a_damaged_log_is_replaced(tmp_path, membership):
    with OperatedCluster(tmp_path, **membership) as cluster:
        cluster.stop(3)
        damage_log(cluster, 3, b"second")
        error = cluster.fail_to_start(3)
        assert "raftd member replace" not in error  # a node in a slot cannot take the new id
        guide = forks.run(*find_command(error, "raftd docs members").split()).stdout
        quote(NO_START, "move the node's directory aside, and [replace the node]")
        cluster.move_aside(3)
        if membership:
            command = re.search(r"raftd serve .* --node 3", guide)[0]
            cluster.running[3] = cluster.spawn(3, command)
            cluster.wait_for_voters(1, 2, 103)
        else:
            assert "#manual-membership" in guide
            cluster.replace_manually(3, 4)
        cluster.kill(1)  # commits now need the new node
        cluster.check_jobs()
        assert (cluster.data / "3.old").exists()


def test_single_node_returns_after_damage_to_its_log_or_snapshot(tmp_path):
    with OperatedCluster(tmp_path, 1) as cluster:
        lost = cluster.put(b"damaged") + cluster.put(b"later")
        cluster.stop(1)
        damage_log(cluster, 1, b"damaged")
        command = quote(NO_START, find_command(cluster.fail_to_start(1), "raftd recover"))
        cluster.start_new_cluster(cluster.run(command))
        for id in lost:
            del cluster.jobs[id]
        cluster.check_jobs()

        cluster.run("raftd backup jobs.raftd")
        cluster.stop(1)
        for snapshot in cluster.data.glob("1/snap/*.snap"):
            flip_bit(snapshot, b"second")
        assert "If no other node has its data, restore a backup" in cluster.fail_to_start(1)
        cluster.move_aside(1)
        cluster.start_new_cluster(cluster.run("raftd restore jobs.raftd"))
        cluster.check_jobs()


def test_node_starts_once_its_log_has_only_valid_names(tmp_path):
    advice = "Restore the original name, or move the file elsewhere if raftd did not create it"
    with OperatedCluster(tmp_path, 1) as cluster:
        cluster.stop(1)
        (segment,) = cluster.data.glob("1/log/*.log")
        renamed = segment.rename(segment.with_name("renamed.log"))
        foreign = segment.with_name("shell.log")
        foreign.write_text("the output of another program")
        remedies = {
            renamed.name: lambda: renamed.rename(segment),
            foreign.name: lambda: foreign.rename(tmp_path / "shell.txt"),
        }
        while remedies:
            error = cluster.fail_to_start(1)
            assert advice in error
            remedies.pop(re.search(r"(\w+\.log): invalid", error)[1])()
        cluster.start(1)
        cluster.check_jobs()


@pytest.mark.parametrize("name", ["bodies", "snap", "log"])
def test_scrub_rewrites_a_subdirectory_that_was_removed(tmp_path, name):
    place = "repairs a body file" if name == "bodies" else "repairs a node replaces"
    with OperatedCluster(tmp_path, **AUTOMATIC) as cluster:
        cluster.fill_body_files()
        shutil.rmtree(cluster.data / "3" / name)
        command = quote(place, "raftd scrub")
        if cluster.attempt(command).returncode:
            quote("repairs a body file", "may exit with status 70; restart it, and then run")
            assert (name, cluster.wait_for_exit(3)) == ("bodies", 70)
            cluster.start(3)
            cluster.wait_until_ready()
            cluster.run(command)
        # Only the files of node 3 remain to provide the jobs.
        cluster.lose_disks(1, 2)
        cluster.stop(3)
        cluster.start_new_cluster(cluster.run("raftd recover --new-cluster --node 3"))
        cluster.check_jobs()


def test_job_without_an_intact_body_is_put_again_from_a_backup(tmp_path):
    with OperatedCluster(tmp_path, **AUTOMATIC) as cluster:
        (id,) = cluster.put(b"0123456789" * 2_000)
        cluster.fill_body_files()
        cluster.run("raftd backup jobs.raftd")
        cluster.put(b"after the backup")
        damage_body(cluster, id, 1, 2, 3)
        advice = cluster.attempt("raftd scrub").stderr
        assert (f"no intact copy of job {id}" in advice, "restore" in advice) == (True, False)
        assert "raftd peek ID" in forks.run(*find_command(advice, "raftd docs").split()).stdout

        cluster.run(find_command(advice, "raftd delete"), ID=id)
        with cluster.restore_elsewhere("jobs.raftd") as other:
            shown = other.run("raftd peek ID", ID=id)
        saved = shown.split()[-1].encode()
        assert saved == cluster.jobs.pop(id)
        cluster.put(saved)
        cluster.run("raftd scrub")
        cluster.check_jobs()


def test_damaged_survivor_is_passed_over_or_loses_only_the_damaged_job(tmp_path):
    with OperatedCluster(tmp_path, **AUTOMATIC) as cluster:
        id = cluster.fill_body_files()[0]
        cluster.stop(1, 2, 3)
        damage_body(cluster, id, 1)
        report = cluster.run("raftd recover --node 1")
        assert (f"this affects job {id}" in report, "restore" in report) == (True, False)
        for command in ("backup saved --directory data/1", "recover --new-cluster --node 1"):
            assert (
                "Use the data directory of another node, or leave these jobs out with "
                "--drop-damaged-jobs"
            ) in cluster.attempt(f"raftd {command}").stderr

        cluster.run("raftd backup complete --directory data/2")
        with cluster.restore_elsewhere("complete") as other:
            assert other.read_jobs(1) == cluster.jobs
        del cluster.jobs[id]
        cluster.run("raftd backup partial --directory data/1 --drop-damaged-jobs")
        with cluster.restore_elsewhere("partial") as other:
            assert other.read_jobs(1) == cluster.jobs
        cluster.move_aside(2, 3)
        recovered = cluster.run("raftd recover --new-cluster --node 1 --drop-damaged-jobs")
        cluster.start_new_cluster(recovered)
        cluster.check_jobs()


@pytest.mark.parametrize("lost_nodes", [(3,), (2, 3)], ids=["one lost", "two lost"])
def test_survivors_with_a_truncated_log_elect_a_leader(tmp_path, lost_nodes):
    with OperatedCluster(tmp_path, **AUTOMATIC) as cluster:
        cluster.kill(1, 2, 3)
        for node in lost_nodes:
            shutil.rmtree(cluster.data / str(node))
        last = max(cluster.jobs)
        damage_last_write(cluster, 1, cluster.jobs[last])

        advice = cluster.run("raftd recover --node 1")
        survivors = sorted(cluster.nodes.keys() - lost_nodes)
        cluster.start(*survivors)
        cluster.wait_for_log(1, "removed the last")
        time.sleep(ELECTIONS_S)  # no event shows that an election will not succeed
        assert not any(map(cluster.is_ready, survivors))
        cluster.stop(1)
        if len(survivors) > 1:
            assert "lift the voting restriction with --accept-tail" in advice
            cluster.run(quote("repairs the raft log", "raftd recover --accept-tail") + " --node 1")
            cluster.start(1)
        else:
            assert "If a majority are lost, use --new-cluster" in advice
            cluster.recover(1)
            del cluster.jobs[last]
        cluster.check_jobs()


def restart_with_other_job(cluster, node):
    """Give the first job another body on one node, and return that body."""
    cluster.stop(node)
    cluster.change_body(node, min(cluster.jobs), b"only on one node")
    cluster.start(node)
    return b"only on one node"


def put_missing_jobs(cluster, backup):
    """Put the jobs that only this backup has, and return their bodies."""
    with cluster.restore_elsewhere(backup) as other:
        missing = set(other.read_jobs(1).values()) - set(cluster.read_jobs(1).values())
    cluster.put(*missing)
    return missing


def test_job_of_a_diverged_node_is_put_again_and_its_copy_is_removed(tmp_path):
    with OperatedCluster(tmp_path, **AUTOMATIC) as cluster:
        cluster.fill_body_files()
        body = restart_with_other_job(cluster, 3)
        cluster.wait_for_log(3, "serves clients again")
        (copy,) = cluster.data.glob("3/diverged-*")
        command = quote("repairs a node has diverged", "raftd backup FILE --directory COPY")
        cluster.run(command, FILE="saved", COPY=copy)
        assert put_missing_jobs(cluster, "saved") == {body}

        shutil.rmtree(copy)  # its files are links to those of the node
        cluster.stop(3)
        cluster.start(3)
        cluster.check_jobs()
        cluster.run("raftd scrub")


@each_membership
def test_dispute_ends_with_the_chosen_state_and_the_jobs_of_the_other(tmp_path, membership):
    place = "repairs the state is disputed"
    with OperatedCluster(tmp_path, **membership) as cluster:
        cluster.write_snapshots()
        cluster.lose_disks(3)
        id, chosen = min(cluster.jobs), restart_with_other_job(cluster, 2)
        cluster.wait_until_ready()
        wait_for(lambda: "different states" in cluster.attempt("raftd status").stdout, TIMEOUT_S)
        for node in (1, 2):
            command = quote(place, "raftd backup FILE --url URL")
            cluster.run(command, FILE=f"node-{node}", URL=cluster.url(node))
        with cluster.restore_elsewhere("node-2") as other:
            assert other.read_jobs(1)[id] == chosen

        quote(place, "Stop all nodes, and [recover]")
        cluster.stop(1, 2)
        cluster.recover(2)
        discarded, cluster.jobs[id] = cluster.jobs[id], chosen
        assert put_missing_jobs(cluster, "node-1") == {discarded}
        cluster.check_jobs()
        cluster.run("raftd scrub")
