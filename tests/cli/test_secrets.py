"""Secrets that are read from files: an error must not contain a secret that was given instead of a
file name."""

from __future__ import annotations

import pytest
from click.testing import CliRunner

from raftd import signals
from raftd.cli.cluster import Cluster
from raftd.cli.common import read_secret
from raftd.cli.main import main
from raftd.errors import CommandRefused
from raftd.jobs.replies import AccessRefused
from raftd.passwords import new_token


def test_secret_is_the_first_line_of_the_file(tmp_path):
    path = tmp_path / "secret"
    path.write_bytes(b"two words \r\nmore\n")
    assert read_secret("--passphrase-file", str(path)) == b"two words "
    path.write_bytes(b"\n")
    with pytest.raises(CommandRefused, match="the first line of the file is empty"):
        read_secret("--passphrase-file", str(path))


@pytest.mark.parametrize("secret", ["correct horse", "x" * 300, "a/b", "dGVzdA=="])
def test_error_does_not_contain_a_secret_given_as_file_name(secret):
    with pytest.raises(CommandRefused) as error:
        read_secret("--passphrase-file", secret)
    assert str(error.value).startswith("--passphrase-file: ")
    assert secret not in str(error.value)


def test_error_contains_the_name_of_an_existing_file(tmp_path):
    with pytest.raises(CommandRefused, match=f"--passphrase-file {tmp_path}: Is a directory"):
        read_secret("--passphrase-file", str(tmp_path))


@pytest.mark.parametrize(
    ("password", "problem"),
    [
        ("correct horse ", "without leading or trailing spaces"),
        ("\tcorrect horse", "without leading or trailing spaces"),
        ("correct größe".encode("latin-1"), "line 1 is not UTF-8 text"),
        ("short", "must be 8 to 1,024 bytes"),
    ],
)
def test_password_that_clients_could_not_use_is_rejected(password, problem, tmp_path, monkeypatch):
    monkeypatch.setattr(signals, "exit_on_signals", lambda: None)
    monkeypatch.setattr(Cluster, "connect", lambda *_: pytest.fail("the password was accepted"))
    path = tmp_path / "password"
    path.write_bytes(password if isinstance(password, bytes) else password.encode())
    done = CliRunner().invoke(main, ["user", "passwd", "eve", "--password-file", str(path)])
    assert done.exit_code == 1
    assert problem in done.output


def test_error_does_not_contain_a_token_given_as_user_name(monkeypatch):
    token = new_token()
    monkeypatch.setattr(signals, "exit_on_signals", lambda: None)
    monkeypatch.setattr(Cluster, "request", lambda *_: AccessRefused(why="no-user", user=token))
    done = CliRunner().invoke(main, ["token", "revoke", "--force", token])
    assert done.output == "raftd: user raftd-[redacted] does not exist\n"
