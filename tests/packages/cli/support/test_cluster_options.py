"""The options that name a cluster, which all commands that connect to nodes have."""

from collections.abc import Iterator

import click
import pytest
from click.testing import CliRunner

from raftd.cli.main import main
from raftd.cli.support.cluster_options import cluster_options
from raftd.common.terminal.diagnostics import handle_errors
from raftd.protocol.connection.tls import TlsFiles

CONFIG = """
cluster: demo
data: d
nodes:
  1: {host: a, peer: 1, client: 2}
  2: {host: "::1", peer: 3, client: 4}
  3: {host: c, peer: 5}
"""
TLS = "tls: {ca: ca.pem, certificate: 'node {node}.pem', key: '{node}.key'}\n"
#: Commands that read only files, or start their own nodes.
LOCAL = {
    "docs",
    "example",
    "log",
    "restore",
    "recover",
    "tls",
    "demo",
    "bench",
    "sim",
    "chaos",
    "serve",
}


@click.command
@handle_errors()
@cluster_options(None)
def show_nodes(cluster):
    click.echo(repr((cluster.addresses, cluster.tls, *cluster.find_credentials().read())))


def show(*arguments: str, status: int = 0, **environment: str) -> object:
    env = {"RAFTD_URL": None, "RAFTD_TOKEN": None, **environment}
    result = CliRunner().invoke(show_nodes, arguments, env=env)
    assert result.exit_code == status, result.output
    return eval(result.stdout, {"TlsFiles": TlsFiles}) if not status else result.stderr


def find_commands(group: click.Group) -> Iterator[click.Command]:
    for name, command in group.commands.items():
        if group is main and name in LOCAL:
            continue
        if isinstance(command, click.Group):
            yield from find_commands(command)
        else:
            yield command


@pytest.mark.parametrize("command", [*find_commands(main)], ids=lambda command: command.name)
def test_every_command_has_the_same_options(command):
    names = {name for parameter in command.params for name in parameter.opts}
    assert {"--url", "--config", "-c"} <= names


def test_url_selects_nodes():
    assert show() == ([("127.0.0.1", 11301)], None, "", "", "")
    assert show("--url", "raftd://a,b:1") == ([("a", 1), ("b", 1)], None, "", "", "")
    assert show("--url", "::1", RAFTD_TOKEN="t") == ([("::1", 11301)], None, "t", "", "")
    # An address without a scheme has the certificates of $RAFTD_URL.
    assert show("--url", "b:1", RAFTD_URL="raftds://a?ca=ca.pem") == (
        *([("b", 1)], TlsFiles("ca.pem")),
        *("", "", ""),
    )


def test_configuration_selects_nodes_and_certificates(tmp_path, monkeypatch):
    monkeypatch.setattr("raftd.server.config.is_this_machine", lambda host: host == "::1")
    config, addresses = tmp_path / "cluster.yaml", [("::1", 4), ("a", 2)]  # the local node first
    config.write_text(CONFIG)
    option = ("--config", str(config))
    assert show(*option, RAFTD_TOKEN="t") == (addresses, None, "t", "", "")
    config.write_text(CONFIG + TLS)
    ca = f"{tmp_path}/ca.pem"
    assert show(*option, RAFTD_TOKEN="t") == (addresses, TlsFiles(ca), "t", "", "")
    # With the certificate of a node, the token is not needed and may have expired.
    (tmp_path / "2.key").touch()
    files = TlsFiles(ca, f"{tmp_path}/node 2.pem", f"{tmp_path}/2.key")
    assert show(*option, RAFTD_TOKEN="t") == (addresses, files, "", "", "")


def test_invalid_options_are_rejected(tmp_path):
    both = ("--url", "raftd://a", "--config", "c")
    assert "--url and --config cannot be combined" in show(*both, status=2)
    assert "expected the HOST:PORT" in show("--url", "a:b", status=2)
    missing = show("--config", f"{tmp_path}/none", status=1)
    assert missing == f"raftd: {tmp_path}/none: No such file or directory\n"
