"""The output of `raftd member`."""

from contextlib import nullcontext
from types import SimpleNamespace

import pytest
from click.testing import CliRunner

from raftd.cli.cluster import member
from raftd.cli.main import main
from raftd.cli.support.cluster_options import ClusterClient
from raftd.common.errors import LoginFailed
from raftd.protocol.wire.client import Done, Members
from raftd.raft.messages import Configuration

CONFIG = "cluster: demo\ndata: d\nnodes: {1: {host: 127.0.0.1, peer: 7, client: 8}}\n"
TLS = "tls: {ca: own/ca.pem, certificate: own/node.pem, key: own/node.key}\n"
REVOKE = "    raftd tls revoke {0}tls/node-4.pem --config {0}{1}"


@pytest.fixture
def removing_node(monkeypatch, tmp_path):
    """Simulate a node that removes each member, and write two configuration files."""
    connection = SimpleNamespace(send_request=lambda request: SimpleNamespace(reply=Done()))
    monkeypatch.setattr(ClusterClient, "connect", lambda *arguments: nullcontext(connection))
    monkeypatch.chdir(tmp_path)
    (tmp_path / "plain.yaml").write_text(CONFIG)
    (tmp_path / "secure.yaml").write_text(CONFIG + TLS)


@pytest.mark.parametrize(
    ("leader", "is_settled", "outgoing", "is_changing"),
    [
        (0, False, (), False),  # started without a majority: no entry is known to be committed
        (0, False, (1, 2, 4), True),
        (1, False, (), True),
        (1, True, (), False),
    ],
)
def test_member_list_shows_changes_and_a_missing_leader(
    leader, is_settled, outgoing, is_changing, capsys
):
    configuration = Configuration(b"", (1, 2, 3), outgoing)
    member.show(Members("c", leader, is_settled, configuration, 1, 1))
    output = capsys.readouterr().out
    assert ("a membership change is in progress" in output) is is_changing
    assert ("no leader is known" in output) is (not leader)


@pytest.mark.parametrize(
    ("options", "url", "command"),
    [
        (["-c", "plain.yaml"], None, None),
        (["-c", "secure.yaml"], None, REVOKE.format("", "secure.yaml")),
        (["-c", "./secure.yaml"], None, REVOKE.format("./", "secure.yaml")),
        ([], "raftd://a", None),
        ([], "raftds://a?ca=tls/ca.pem", REVOKE.format("", "cluster.yaml")),
    ],
)
def test_member_remove_prints_the_command_to_revoke_the_certificate(
    removing_node, options, url, command
):
    result = CliRunner().invoke(main, ["member", "remove", "4", *options], env={"RAFTD_URL": url})
    assert result.exit_code == 0
    first, *lines = result.output.splitlines()
    assert first == "node 4 has been removed"
    assert lines[1:] == ([command] if command is not None else [])


@pytest.mark.parametrize(
    ("arguments", "file", "can_be_shared"),
    [
        ("104 -c secure.yaml", "node-104.pem", False),
        ("104 -c auto.yaml", "node-4.pem", True),
        ("104 --url raftds://a?ca=ca.pem", "node-N.pem", True),
        ("4 --url raftds://a?ca=ca.pem", "node-4.pem", True),
        ("100 --url raftds://a?ca=ca.pem", "node-100.pem", False),
    ],
)
def test_revocation_hint_considers_slots(removing_node, tmp_path, arguments, file, can_be_shared):
    (tmp_path / "auto.yaml").write_text(CONFIG + TLS + "auto_membership: {}\n")
    output = CliRunner().invoke(main, f"member remove {arguments}").output
    assert f"revoke tls/{file} " in output
    assert ("only if you retire the slot" in output) is can_be_shared
    assert ("4 if auto_membership is on, otherwise 104" in output) is (file == "node-N.pem")


def test_member_remove_reports_a_failed_login_without_retrying(monkeypatch):
    def connect(cluster):
        raise LoginFailed("authentication failed")

    monkeypatch.setattr(ClusterClient, "connect", connect)
    result = CliRunner().invoke(main, "member remove 4")
    assert (result.exit_code, result.output) == (1, "raftd: authentication failed\n")
