"""Secrets that are read from files: an error must not contain a secret that was given instead of a
file name."""

from types import SimpleNamespace

import pytest
from click.testing import CliRunner

from raftd.cli.main import main
from raftd.cli.support.argument_types import read_secret
from raftd.cli.support.cluster_options import ClusterClient
from raftd.common import exit_signals
from raftd.common.errors import CommandRefused, NoReply
from raftd.common.passwords import hash_token, new_token
from raftd.protocol.schema.users import AddToken, Quota
from raftd.protocol.wire.client import Failed, UserInfo, UsersFound, UsersRequest, WhoAmIRequest
from raftd.raft.admin_results import AdminOutcome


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
        ("correct horse ", "without leading or trailing whitespace"),
        ("\tcorrect horse", "without leading or trailing whitespace"),
        ("correct größe".encode("latin-1"), "line 1 is not UTF-8 text"),
        ("short", "must be between 8 and 1,024 bytes"),
    ],
)
def test_password_that_clients_could_not_use_is_rejected(password, problem, tmp_path, monkeypatch):
    monkeypatch.setattr(exit_signals, "exit_on_signals", lambda: None)
    monkeypatch.setattr(
        ClusterClient, "connect", lambda *_: pytest.fail("the password was accepted")
    )
    path = tmp_path / "password"
    path.write_bytes(password if isinstance(password, bytes) else password.encode())
    done = CliRunner().invoke(main, ["user", "passwd", "eve", "--password-file", str(path)])
    assert done.exit_code == 1
    assert problem in done.output


def test_error_does_not_contain_a_token_given_as_user_name(monkeypatch):
    token = new_token()
    monkeypatch.setattr(exit_signals, "exit_on_signals", lambda: None)
    monkeypatch.setattr(ClusterClient, "request", lambda *_: UsersFound([], False))
    done = CliRunner().invoke(main, ["token", "revoke", "--force", token])
    assert done.output == "raftd: user raftd-[redacted] does not exist\n"


@pytest.fixture(params=["init root", "token create root"])
def issue_token(request, monkeypatch):
    """Return a function that runs a failing command, and returns its output and the sent hashes."""
    monkeypatch.setattr(exit_signals, "exit_on_signals", lambda: None)

    def run(reply, *options):
        digests = []

        def send_request(message):
            if isinstance(message, WhoAmIRequest):
                return SimpleNamespace(reply=UsersFound([], False))
            if isinstance(message, UsersRequest):
                root = UserInfo("root", False, [], [], Quota())
                return SimpleNamespace(reply=UsersFound([root], False))
            digests.extend(item.digest for item in message.changes if isinstance(item, AddToken))
            if isinstance(reply, Exception):
                raise reply
            return SimpleNamespace(reply=reply)

        monkeypatch.setattr(ClusterClient, "connection", SimpleNamespace(send_request=send_request))
        result = CliRunner().invoke(main, [*request.param.split(), *map(str, options)])
        assert (result.exit_code, type(result.exception)) == (1, SystemExit)
        return result.stdout, digests

    return run


def test_cluster_is_not_changed_if_the_token_cannot_be_saved(issue_token, tmp_path):
    assert issue_token(None, "--out", tmp_path / "missing/token") == ("", [])


@pytest.mark.parametrize("reply", [NoReply("timed out"), Failed(AdminOutcome.UNKNOWN, "no leader")])
def test_token_is_kept_if_the_outcome_is_unknown(issue_token, tmp_path, reply):
    output, digests = issue_token(reply)
    assert digests == [hash_token(output.strip())]
    _, digests = issue_token(reply, "--out", tmp_path / "token")
    assert digests == [hash_token((tmp_path / "token").read_text().strip())]


def test_token_file_is_removed_if_the_request_is_rejected(issue_token, tmp_path):
    issue_token(Failed(AdminOutcome.NOT_AUTHORIZED, "not allowed"), "--out", tmp_path / "token")
    assert not (tmp_path / "token").exists()
