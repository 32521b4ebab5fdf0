"""Test that errors about a URL contain no secret that was given instead of a file name."""

import pytest
from click.testing import CliRunner

from raftd.cli.main import main
from raftd.common import exit_signals
from raftd.protocol.connection.credentials import parse_credentials
from raftd.protocol.connection.tls import parse_tls_files
from raftd.protocol.connection.url import parse_addresses

pytestmark = pytest.mark.slow

SECRET = "dGhlIHRva2Vu"


@pytest.mark.parametrize(
    "url",
    [
        f"raftd://queue.example?token={SECRET}",
        f"raftd://queue.example?user=eve&password={SECRET}",
        f"raftd://queue.example?password={SECRET}",
        f"raftd://queue.example?token={SECRET}&user=eve",
        f"raftd://queue.example?token={SECRET}&token={SECRET}",
        f"raftd://queue.example?{SECRET}",
        f"raftd://queue.example?{SECRET}==",
        f"raftd://eve:{SECRET}@queue.example",
        f"raftd://{SECRET}@queue.example",
        f"raftd://queue.example:x?token={SECRET}",
        f"raftds://queue.example?key={SECRET}",
        f"raftds://queue.example?certificate=node.pem&key={SECRET}",
    ],
)
def test_error_contains_no_secret(url):
    def use() -> None:
        parse_addresses(url)
        parse_credentials(url)
        parse_tls_files(url).context()

    with pytest.raises(ValueError, match=r".") as error:
        use()
    assert SECRET not in str(error.value)


def test_error_contains_the_name_of_an_existing_file(tmp_path):
    with pytest.raises(ValueError, match=str(tmp_path)):
        parse_credentials(f"raftd://queue.example?token={tmp_path}")


def test_password_instead_of_a_file(monkeypatch):
    monkeypatch.setattr(exit_signals, "exit_on_signals", lambda: None)
    arguments = ["user", "passwd", "eve", "--password-file", SECRET]
    done = CliRunner().invoke(main, arguments)
    assert done.exit_code == 1
    assert "--password-file: No such file or directory" in done.output
    assert SECRET not in done.output
