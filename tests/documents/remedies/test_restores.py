"""Remedies that take or restore a backup, also under systemd's user and after an upgrade."""

import os
import re
import shutil
import socket
import subprocess
import sys

import pytest

from raftd.protocol.schema.levels import FEATURE_LEVEL
from raftd.testing.local_cluster import wait_for
from tests.documents.remedies.operated_cluster import (
    AUTOMATIC,
    TIMEOUT_S,
    OperatedCluster,
    each_membership,
    quote,
)
from tests.documents.remedies.service_cluster import USER, run_service
from tests.releases.versions import RELEASED, find_package
from tests.support.paths import ROOT

pytestmark = [pytest.mark.load, pytest.mark.long]

BACKUP = "raftd backup jobs.raftd --config cluster.yaml"
RESTORE = "raftd restore jobs.raftd --config cluster.yaml --node 1"
MAIN = "from raftd.cli.main import main; main(prog_name='raftd')"


@each_membership
def test_restore_undoes_a_mistake(tmp_path, membership):
    with OperatedCluster(tmp_path, **membership) as cluster:
        first = 1
        if membership:
            cluster.lose_disks(1)
            cluster.start(1)
            cluster.wait_for_voters(first := 101, 2, 3)
            quote("backups restore", "or `data/101` after a replacement")
        parent = cluster.run("raftd parent open reports sum").strip()
        cluster.run(quote("backups take", BACKUP))
        cluster.run("raftd tube clear mail ready")
        assert not cluster.read_jobs(1)

        cluster.stop(1, 2, 3)
        assert f"data/{first} is not empty" in cluster.attempt(RESTORE).stderr
        cluster.move_aside(first, 2, 3)
        output = cluster.run(quote("backups restore", RESTORE))
        cluster.start_new_cluster(output)
        cluster.check_jobs()

        close = re.search(rf"job {parent}: a parent .* `(raftd parent close)`", output)[1]
        cluster.run(f"{close} {parent}")
        assert cluster.attempt("raftd reserve reports").stdout == "sum"


def test_second_restore_with_a_correct_clock_issues_no_id_again(tmp_path):
    with OperatedCluster(tmp_path, 1) as cluster:
        cluster.run(BACKUP)
        issued = cluster.run("raftd put mail later")
        cluster.stop(1)
        cluster.move_aside(1)
        in_1970 = f"import time; time.time = time.time_ns = lambda: 0; {MAIN}"
        command = [sys.executable, "-c", in_1970, *RESTORE.split()[1:]]
        result = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=True)
        assert "if the clock is wrong, set it and restore again" in result.stderr
        cluster.start_new_cluster(result.stdout)
        assert cluster.run("raftd put mail again") == issued

        cluster.lose_disks(1)
        cluster.start_new_cluster(cluster.run(RESTORE))
        assert int(cluster.run("raftd put other again")) > int(issued)
        cluster.check_jobs()


def test_stopped_leader_is_backed_up_if_all_nodes_are_low_on_space(tmp_path):
    with OperatedCluster(tmp_path, **AUTOMATIC) as cluster:
        cluster.stop(1, 2, 3)
        cluster.settings["min_free_disk_bytes"] = 1 << 60
        cluster.write_config()
        cluster.start(1, 2, 3)
        for node in cluster.nodes:
            cluster.wait_for_log(node, "disk space is low")
        refused = cluster.attempt("raftd backup saved --url URL", URL=cluster.url())
        assert "raftd backup --directory" in refused.stderr

        quote("cluster-behavior backup files", "stop the leader, and back it up with `--directory`")
        leader = wait_for(lambda: cluster.list_members()["leader"], TIMEOUT_S)
        cluster.stop(leader)
        cluster.run(f"raftd backup saved --directory data/{leader}")
        with cluster.restore_elsewhere("saved") as other:
            assert other.read_jobs(1) == cluster.jobs


@pytest.fixture
def service():
    with run_service() as cluster:
        yield cluster


def test_service_starts_after_root_has_restored_or_recovered(service):
    def hand_over_and_start(instructions):
        assert "Permission denied" in service.fail_to_start(1)
        quote("deployment maintain", "as root, and `chown -R raftd: /var/lib/raftd` before")
        subprocess.run(["chown", "-R", f"{USER.pw_name}:", service.data], check=True)
        service.start_new_cluster(instructions)
        service.check_jobs()

    unit = (ROOT / "conf/systemd/raftd-backup.service").read_text()
    periodic = re.search("ExecStart=/opt/raftd/bin/(.*)", unit)[1]
    paths = {"/etc/raftd/raftd.yaml": "cluster.yaml", "/var/lib/raftd-backups": "backups"}
    assert service.spawn("backup", periodic, **paths).wait(TIMEOUT_S) == 0
    (backup,) = service.directory.glob("backups/*.raftd")
    shutil.copy(backup, service.directory / "jobs.raftd")  # now private to root
    service.stop(1)
    service.move_aside(1)
    hand_over_and_start(service.run(RESTORE))

    service.stop(1)
    hand_over_and_start(service.run("raftd recover --new-cluster"))


class UpgradedCluster(OperatedCluster):
    """Nodes that run the last release with a lower feature level, until they are upgraded."""

    level = max(level for level in RELEASED if level < FEATURE_LEVEL)

    def __init__(self, directory, source):
        super().__init__(directory, **AUTOMATIC)
        self.source = source
        self.upgraded = set()

    def spawn(self, name, command, **placeholders):
        if int(name) in self.upgraded:
            return super().spawn(name, command, **placeholders)
        with (self.directory / f"{name}.log").open("w") as log:
            return subprocess.Popen(
                [sys.executable, "-c", MAIN, *self.split(command, **placeholders)[1:]],
                stdout=log,
                stderr=log,
                cwd=self.directory,
                env={**os.environ, "PYTHONPATH": str(self.source)},
            )

    def upgrade(self, node):
        self.stop(node)
        self.upgraded.add(node)
        self.start(node)
        self.wait_until_ready()

    def read_levels(self):
        status = self.attempt("raftd status --timeout 15").stdout
        return {int(level) for level in re.findall(r"\d \((\d+)\)", status)}

    def run_old(self, command):
        assert self.spawn(0, command).wait(TIMEOUT_S) == 0, self.log(0)
        return self.log(0)


@pytest.fixture
def old_cluster(tmp_path):
    source = find_package(RELEASED[UpgradedCluster.level])
    with UpgradedCluster(tmp_path, source) as cluster:
        yield cluster


def test_upgrade_continues_after_a_failed_start_and_is_undone_with_the_backup(old_cluster):
    cluster = old_cluster
    cluster.run_old(quote("upgrades prepare", "raftd backup before-upgrade.raftd"))
    saved = dict(cluster.jobs)
    cluster.stop(3)
    cluster.upgraded.add(3)
    with socket.create_server(("127.0.0.1", cluster.nodes[3]["health"])):
        assert "cannot listen" in cluster.fail_to_start(3)
    assert "is not responding" in cluster.attempt(quote("upgrades check", "raftd status")).stdout
    quote("upgrades check", "start that node first")
    cluster.start(3)
    cluster.check_jobs()
    for node in (1, 2):
        cluster.stop(node)
        cluster.check_jobs()
        cluster.upgraded.add(node)
        cluster.start(node)
        cluster.check_jobs()
    wait_for(lambda: cluster.read_levels() == {FEATURE_LEVEL}, TIMEOUT_S)

    cluster.stop(1)
    cluster.upgraded.clear()
    cluster.start(1)
    cluster.wait_for_log(1, f"uses level {FEATURE_LEVEL}")
    cluster.kill(1, 2, 3)
    quote("upgrades downgrade", "with the old `raftd` command, and lose the later changes")
    cluster.move_aside(1, 2, 3)
    cluster.start_new_cluster(cluster.run_old("raftd restore before-upgrade.raftd --node 1"))
    cluster.jobs = saved
    cluster.check_jobs()
    assert cluster.read_levels() == {cluster.level}


def test_level_rises_without_the_offline_member_and_its_replacement_must_be_upgraded(old_cluster):
    cluster = old_cluster
    cluster.upgrade(1)
    cluster.upgrade(2)
    cluster.lose_disks(3)
    cluster.check_jobs()
    assert cluster.read_levels() == {cluster.level}
    quote("upgrades check", "An offline member prevents this until you")
    cluster.run(quote("members remove", "raftd member remove") + " 3")
    wait_for(lambda: cluster.read_levels() == {FEATURE_LEVEL}, TIMEOUT_S)

    cluster.start(3)
    cluster.wait_for_log(3, "upgrade node 103")
    cluster.upgrade(3)
    cluster.wait_for_voters(1, 2, 103)
    cluster.check_jobs()
