"""Remedies for credentials that were stolen, lost or retired. They must end all unwanted access."""

import json
import re
import shutil
from contextlib import contextmanager

import pytest

from raftd.common.errors import NoReply
from raftd.protocol.connection.admin import AdminConnection
from raftd.protocol.connection.credentials import CredentialFiles
from raftd.protocol.wire.client import MembersRequest
from raftd.testing.local_cluster import wait_for
from tests.clusters.auth.instructions import INSTRUCTION, find_steps, find_task
from tests.documents.remedies.certified_cluster import (
    ADMITTED,
    LOGIN_FAILED,
    REFUSED,
    CertifiedCluster,
    find_files,
    try_login,
    wait_for_login,
)
from tests.documents.remedies.operated_cluster import AUTOMATIC, TIMEOUT_S, choose_address, quote

pytestmark = [pytest.mark.load, pytest.mark.long]


def read_token(cluster, name):
    return CredentialFiles(str(cluster.directory / name))


def save_password(cluster, user, name):
    """Write a password to the file `name`, and return the credentials that use it."""
    (cluster.directory / name).write_text(f"password of {name}")
    return CredentialFiles(user=user, password_file=str(cluster.directory / name))


def list_grants(cluster):
    users = json.loads(cluster.run("raftd user list --json"))
    return {user["name"]: user["grants"] for user in users}


def misuse(cluster, files):
    """Make each kind of lasting change with stolen files. Return the credentials that result."""
    url = cluster.url().split("?")[0] + "?ca={}&certificate={}&key={}".format(*files)
    credentials = [save_password(cluster, "shop", "planted-password")]
    for command in (
        "user add planted",
        "grant planted operate *",
        "token create planted --out planted-user",
        "token create operator spare --out planted-token",
        "token revoke shop first",
        "token create shop first --out reused-name",
        "user passwd shop --password-file planted-password",
        "grant shop operate *",
        "member add 9 --host {host} --peer {peer} --client {client}".format(**choose_address()),
        "schedule add planted mail --every 86400",
    ):
        cluster.run(f"raftd {command} --url URL", URL=url)
    names = ("planted-user", "planted-token", "reused-name")
    return credentials + [read_token(cluster, name) for name in names]


def remove_changes(cluster, grants):
    """Follow the procedure on node 1, knowing only the original `grants` of each user."""
    steps = find_steps("Remove the changes of a thief")
    commands = (found["command"] for step in steps for found in INSTRUCTION.finditer(step))
    users, remove_user, revoke, create_token, revoke_token, passwd, *others = commands
    members, remove_member, schedules, remove_schedule, audit = others

    def run(command, **placeholders):
        return cluster.run(command, **placeholders, **{"cluster.yaml": cluster.find_config(1)})

    for user in json.loads(run(f"{users} --json")):
        name = user["name"]
        if name not in grants:
            run(remove_user, USER=name)
            continue
        for grant in user["grants"]:
            if grant not in grants[name]:
                run(revoke, USER=name, RIGHT=grant["right"], TUBES=grant["tubes"])
        run(create_token, USER=name, NEW="second", FILE=f"{name}-second")
        for token in user["tokens"]:
            run(revoke_token, USER=name, OLD=token["name"])
        if user["has_password"]:
            run(f"{passwd} --password-file new-password", USER=name)
    for member in json.loads(run(f"{members} --json"))["members"]:
        if member["node"] not in cluster.nodes:
            run(remove_member, ID=member["node"])
    for schedule in json.loads(run(f"{schedules} --json-array")):
        run(remove_schedule, SCHEDULE=schedule["name"])
    assert re.search(r"add-user +planted", run(audit))


@contextmanager
def lose_node_key(cluster):
    yield (files := find_files(cluster.steal(2), "node-2", cluster.tls / "ca.pem"))
    cluster.follow(find_task("replace a stolen node key"), 2)
    wait_for_login(cluster, files, REFUSED)


@contextmanager
def lose_operator_key(cluster):
    yield (files := find_files(cluster.steal(), "operator"))
    cluster.follow(find_task("revoke a certificate"), "operator")
    cluster.follow(find_task("renew a client certificate"), "operator")
    wait_for_login(cluster, files, REFUSED)


@contextmanager
def lose_authority(cluster):
    stolen, ca = cluster.steal(), cluster.tls / "ca.pem"
    yield (files := find_files(stolen, "node-1", ca))
    address = cluster.nodes[1]["host"], cluster.nodes[1]["client"]
    with AdminConnection(address, TIMEOUT_S, files, CredentialFiles()) as connection:
        quote("access replace", "| `ca.key` was stolen | **all must be new**")
        cluster.replace_authority(needs_new_keys=True)
        connection.send_request(MembersRequest(1))
        quote("access replace", "restart the nodes one at a time")
        cluster.restart_each_node()
        with pytest.raises(NoReply):
            connection.send_request(MembersRequest(1))
    cluster.run("raftd tls renew --directory stolen --config cluster.yaml")
    for key in set(stolen.glob("*.key")) - {stolen / "ca.key"}:
        assert try_login(cluster, find_files(stolen, key.stem, ca)) == {REFUSED}
        # Certificates are public, so a new one must not certify a stolen key.
        assert (cluster.tls / key.name).read_bytes() != key.read_bytes()


@pytest.mark.parametrize("lose", [lose_node_key, lose_operator_key, lose_authority])
def test_thief_loses_the_key_and_everything_that_was_created_with_it(tmp_path, lose):
    """`lose` provides the stolen files, and replaces them when its block ends."""
    with CertifiedCluster(tmp_path) as cluster:
        cluster.run("raftd token create shop first --out shop-first")
        grants, laptop = list_grants(cluster), cluster.find_client("laptop")
        with lose(cluster) as files:
            planted = misuse(cluster, files)
        for credentials in planted:
            assert try_login(cluster, laptop, credentials) == {ADMITTED}

        password = save_password(cluster, "shop", "new-password")
        remove_changes(cluster, grants)
        cluster.check_jobs()  # each node has now applied the changes
        for credentials in planted:
            assert try_login(cluster, laptop, credentials) == {LOGIN_FAILED}
        assert list_grants(cluster) == grants
        assert json.loads(cluster.run("raftd schedule list --json-array")) == []
        cluster.wait_for_voters(1, 2, 3)
        for credentials in (password, read_token(cluster, "shop-second")):
            assert try_login(cluster, laptop, credentials) == {ADMITTED}
        assert try_login(cluster, cluster.find_client("shop")) == {ADMITTED}


def test_operator_regains_access_after_losing_the_workstation(tmp_path):
    with CertifiedCluster(tmp_path) as cluster:
        lost = find_files(cluster.steal(), "operator", cluster.tls / "ca.pem")
        shutil.rmtree(cluster.tls)
        quote("access regain", "(#replace-the-authority) with new keys instead")
        quote("access replace", "create it with `ca.pem` and `crl.pem` from a node")
        cluster.tls.mkdir()
        for name in ("ca.pem", "crl.pem"):
            shutil.copy(cluster.find_tls(1) / name, cluster.tls)
        cluster.replace_authority(needs_new_keys=True)
        cluster.run("raftd user add second --url URL", URL=cluster.url())
        assert try_login(cluster, lost) == {REFUSED}
        assert try_login(cluster, cluster.find_client("shop")) == {ADMITTED}


def test_removed_user_and_retired_node_cannot_return(tmp_path):
    with CertifiedCluster(tmp_path, **AUTOMATIC) as cluster:
        revoke = re.search("`(raftd tls revoke)`", cluster.run("raftd user remove shop"))[1]
        cluster.run(f"{revoke} tls/shop.pem")
        output = cluster.run("raftd member remove 3")
        cluster.wait_for_exit(3)
        assert "copy crl.pem to each node" in output
        cluster.run(re.search("raftd tls revoke .*", output)[0])
        for node in cluster.running:
            cluster.copy(["crl.pem"], node)

        url = re.search("raftds://[^']*", cluster.run("raftd user add shop --out new"))[0]
        wait_for_login(cluster, cluster.find_client("shop"), REFUSED)
        assert "shop" in cluster.run("raftd user whoami --url URL", URL=url)

        cluster.start(3)
        wait_for(lambda: "revoked" in cluster.log(3), TIMEOUT_S, "a refused attempt to join")
        cluster.kill(3)
        assert try_login(cluster, find_files(cluster.find_tls(3), "node-3")) == {REFUSED}
        cluster.wait_for_voters(1, 2)
        cluster.check_jobs()


def test_restore_does_not_revive_credentials(tmp_path):
    with CertifiedCluster(tmp_path, **AUTOMATIC) as cluster:
        old = [save_password(cluster, "shop", "old-password")]
        password = save_password(cluster, "shop", "new-password")
        cluster.run("raftd user passwd shop --password-file old-password")
        cluster.run("raftd token create shop --out old-token")
        old.append(read_token(cluster, "old-token"))
        grants = list_grants(cluster)
        cluster.run("raftd grant shop read secrets")
        cluster.run("raftd user add former --out former")
        cluster.run("raftd backup jobs.raftd")
        changes = {
            "raftd user remove": "former",
            "raftd user passwd": "shop --password-file new-password",
            "raftd revoke": "shop read secrets",
        }
        for command, arguments in {**changes, "raftd token revoke": "shop"}.items():
            cluster.run(f"{command} {arguments}")
        cluster.follow(find_task("revoke a certificate"), "former")

        cluster.stop(1, 2, 3)
        cluster.move_aside(1, 2, 3)
        option = quote("access data-at-rest", "--drop-tokens FILE")
        cluster.run(f"raftd restore jobs.raftd --node 1 {option}", FILE="new-token")
        for node in cluster.nodes:
            cluster.start(node)
            cluster.wait_until_ready()
        assert "former" in cluster.run(quote("access data-at-rest", "raftd user list"))
        for command, arguments in changes.items():
            cluster.run(f"{quote('access data-at-rest', command)} {arguments}")

        cluster.check_jobs()
        laptop = cluster.find_client("laptop")
        assert try_login(cluster, find_files(tmp_path / "former", "former")) == {REFUSED}
        for credentials in old:
            assert try_login(cluster, laptop, credentials) == {LOGIN_FAILED}
        for credentials in (password, read_token(cluster, "new-token")):
            assert try_login(cluster, laptop, credentials) == {ADMITTED}
        assert list_grants(cluster) == grants
