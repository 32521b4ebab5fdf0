"""Encodings and line endings of the text files that raftd reads."""

import codecs
from io import BytesIO

import pytest

from raftd.cli.backups.passphrase import read_passphrase
from raftd.cli.support.argument_types import read_secret
from raftd.common.errors import ConfigError
from raftd.common.limits import MAX_JOB_BYTES_CEILING
from raftd.common.textfile import TextFileError, read_lines, read_text
from raftd.protocol.connection.credentials import CredentialFiles, parse_credentials
from raftd.server.backups.encryption import encrypt
from raftd.server.config import load

TEXT = "first ü\n\nthird 漢字\n"
SAVED = {
    "as it is": TEXT.encode(),
    "byte-order mark": TEXT.encode("utf-8-sig"),
    "Windows": TEXT.replace("\n", "\r\n").encode("utf-8-sig"),
    "UTF-16": TEXT.replace("\n", "\r\n").encode("utf-16"),
    "big-endian UTF-16": codecs.BOM_UTF16_BE + TEXT.encode("utf-16-be"),
    "old Mac": TEXT.replace("\n", "\r").encode(),
    "without a newline at the end": TEXT.removesuffix("\n").encode(),
    "joined files": b"\xef\xbb\xbffirst \xc3\xbc\n\n\xef\xbb\xbf" + "third 漢字\n".encode(),
}
INVALID = {
    "Latin-1": (TEXT[:8].encode() + "zweite ü".encode("latin-1"), "line 2 is not UTF-8 text"),
    "UTF-16 without a mark": ("a\n".encode("utf-16-le"), "line 1 contains a NUL character"),
    "damaged UTF-16": (codecs.BOM_UTF16_LE + b"a", "invalid UTF-16 after line 0"),
    "too long": (b"a\n" + b"x" * (MAX_JOB_BYTES_CEILING + 3), "line 2 is too long"),
}


@pytest.mark.parametrize("saved", SAVED)
def test_text_is_independent_of_encoding_and_line_endings(saved, tmp_path):
    assert [*read_lines(BytesIO(SAVED[saved]), "f")] == ["first ü", "", "third 漢字"]
    (tmp_path / "f").write_bytes(SAVED[saved])
    assert read_text(str(tmp_path / "f")) == TEXT


@pytest.mark.parametrize("saved", INVALID)
def test_error_names_the_file_the_line_and_the_cause(saved):
    data, problem = INVALID[saved]
    with pytest.raises(TextFileError, match=f"^name: {problem}"):
        list(read_lines(BytesIO(data), "name"))


def test_long_utf_16_line_is_rejected_before_its_end():
    file = BytesIO("a\n".encode("utf-16") + bytes(4 * MAX_JOB_BYTES_CEILING))
    with pytest.raises(TextFileError, match="line 2 is too long"):
        list(read_lines(file, "f"))
    assert file.tell() < 3 * MAX_JOB_BYTES_CEILING


@pytest.mark.parametrize("saved", SAVED)
def test_file_can_be_read_again(saved):
    file = BytesIO(SAVED[saved])
    first = next(read_lines(file, "f"))
    file.seek(0)
    assert next(read_lines(file, "f")) == first


def test_long_lines_and_carriage_returns_in_a_line_are_preserved():
    long = "ü" * 200_000
    for encoding in ("utf-8", "utf-16"):
        data = f"{long}\na\rb\n".encode(encoding)
        assert [*read_lines(BytesIO(data), "f")] == [long, "a\rb"]
    assert [*read_lines(BytesIO(b""), "f")] == []


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16"])
def test_secrets_and_the_configuration_can_have_a_byte_order_mark(encoding, tmp_path):
    path = tmp_path / "f"
    path.write_bytes("sécret\r\n".encode(encoding))
    assert read_secret("--password-file", str(path)) == "sécret".encode()
    assert parse_credentials(f"raftd://a?token={path}").read().token == "sécret"
    assert parse_credentials(f"raftd://a?user=eve&password={path}").read().password == "sécret"
    node = "nodes: {1: {host: 127.0.0.1, peer: 9}}"
    path.write_bytes(f"cluster: Größe\r\ndata: d\r\n{node}\r\n".encode(encoding))
    assert load(str(path)).cluster == "Größe"


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16"])
def test_passphrase_can_have_a_byte_order_mark(encoding, tmp_path):
    (tmp_path / "f").write_bytes("sécret\r\n".encode(encoding))
    assert read_passphrase(str(tmp_path / "f")) == "sécret".encode()


def test_latin_1_is_rejected_with_the_line_number(tmp_path):
    path = tmp_path / "f"
    path.write_bytes("data: d\ncluster: Größe\n".encode("latin-1"))
    with pytest.raises(ConfigError, match=f"^{path}: line 2 is not UTF-8 text"):
        load(str(path))
    path.write_bytes("Größe\n".encode("latin-1"))
    for read in (
        lambda: read_secret("--password-file", str(path)),
        lambda: parse_credentials(f"raftd://a?user=eve&password={path}"),
        lambda: parse_credentials(f"raftd://a?token={path}"),
    ):
        with pytest.raises(TextFileError, match=f"^{path}: line 1 is not UTF-8 text"):
            read()


@pytest.mark.parametrize("content", [b"", b"\n", b" \r\ntoken\n", b"\xef\xbb\xbf\n"])
def test_empty_token_and_password_files_are_rejected(content, tmp_path):
    path = tmp_path / "f"
    path.write_bytes(content)
    for parameters in (f"token={path}", f"user=eve&password={path}"):
        with pytest.raises(ValueError, match=f"{path}: the first line is empty"):
            parse_credentials(f"raftd://a?{parameters}")


def test_token_stays_valid_while_its_file_is_rewritten(tmp_path):
    path = tmp_path / "f"
    path.write_text("one\n")
    files = CredentialFiles(str(path))
    path.write_text("")
    assert files.read().token == "one"
    path.write_text("two\n")
    assert files.read().token == "two"


@pytest.mark.parametrize("line", [b"\xef\xbb\xbfsecret", b"\xff\xfes\0e\0", b"\x80\x81"])
def test_passphrase_of_an_earlier_backup_remains_valid(line, tmp_path, monkeypatch):
    """Earlier versions used all bytes of the first line."""
    monkeypatch.setattr("raftd.server.backups.encryption._SCRYPT_N", 2)
    (tmp_path / "passphrase").write_bytes(line + b"\n")
    (tmp_path / "earlier").write_bytes(b"".join(encrypt([b"x"], line)))
    passphrase, backup = str(tmp_path / "passphrase"), str(tmp_path / "earlier")
    assert read_passphrase(passphrase, backup) == line
    new = {b"\xef\xbb\xbfsecret": b"secret"}.get(line, line)
    assert read_passphrase(passphrase) == new
    (tmp_path / "new").write_bytes(b"".join(encrypt([b"x"], new)))
    assert read_passphrase(passphrase, str(tmp_path / "new")) == new


def test_space_after_a_new_passphrase_causes_a_warning(tmp_path, capsys):
    (tmp_path / "f").write_text("secret \n")
    assert read_passphrase(str(tmp_path / "f")) == b"secret "
    assert "whitespace is treated as part of the passphrase" in capsys.readouterr().err
