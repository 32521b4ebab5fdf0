"""Encrypted backups: they can be read with their passphrase, and changes are detected."""

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from raftd.common.errors import CommandRefused
from raftd.server.backups import encryption
from raftd.server.backups.encryption import EncryptedFiles, encrypt, is_encrypted

CHUNK = 64 << 10


@pytest.fixture(autouse=True)
def cheap_keys(monkeypatch):
    """Make the derivation of keys cheap: it is expensive by design."""
    monkeypatch.setattr(encryption, "_SCRYPT_N", 2)


def write_encrypted(path, parts, passphrase=b"secret"):
    path.write_bytes(b"".join(encrypt(parts, passphrase)))
    return str(path)


@pytest.mark.parametrize("size", [0, 1, CHUNK - 1, CHUNK, CHUNK + 1, 3 * CHUNK, 3 * CHUNK + 7])
def test_encrypted_file_can_be_read(tmp_path, size):
    data = bytes(number % 251 for number in range(size))
    path = write_encrypted(tmp_path / "b", [data[:10], data[10:]])
    files = EncryptedFiles(path, b"secret")
    assert is_encrypted(path)
    assert (files.size(path), files.read(path)) == (size, data)
    assert files.read_at(path, CHUNK - 5, 10) == data[CHUNK - 5 : CHUNK + 5]
    assert files.read_at(path, size, 10) == b""
    # a few bytes can occur by chance
    assert size < 16 or data[:1_000] not in (tmp_path / "b").read_bytes()


@pytest.mark.extended
@settings(max_examples=50)
@given(st.data())
def test_any_part_of_an_encrypted_file_can_be_read(tmp_path_factory, data):
    whole = bytes(number * 7 % 256 for number in range(2 * CHUNK + 100))
    path = write_encrypted(tmp_path_factory.mktemp("b") / "b", [whole])
    files = EncryptedFiles(path, b"secret")
    offset, size = data.draw(st.integers(0, len(whole) + 10)), data.draw(st.integers(0, len(whole)))
    assert files.read_at(path, offset, size) == whole[offset : offset + size]


def test_wrong_passphrase_is_rejected(tmp_path):
    path = write_encrypted(tmp_path / "b", [b"x"])
    with pytest.raises(CommandRefused, match="incorrect passphrase or damaged file"):
        EncryptedFiles(path, b"Secret")


@pytest.mark.parametrize(
    "damage",
    [
        lambda data: data[:-1],  # truncated
        lambda data: data[: -(100 + 16)],  # without the last chunk
        lambda data: data + b"x",
        lambda data: data[:13] + bytes([data[13] ^ 1]) + data[14:],  # the salt
        lambda data: data[:40] + bytes([data[40] ^ 1]) + data[41:],
        lambda data: data[:29] + data[29 + CHUNK + 16 :],  # without the first chunk
        lambda data: (
            data[:29]
            + data[29 + CHUNK + 16 : 29 + 2 * (CHUNK + 16)]
            + data[29 : 29 + CHUNK + 16]
            + data[29 + 2 * (CHUNK + 16) :]
        ),
    ],
    ids=["truncated", "last chunk", "longer", "salt", "one bit", "first chunk", "swapped"],
)
def test_modified_file_is_rejected(tmp_path, damage):
    path = write_encrypted(tmp_path / "b", [bytes(2 * CHUNK + 100)])
    (tmp_path / "b").write_bytes(damage((tmp_path / "b").read_bytes()))

    def read_all() -> bytes:
        return EncryptedFiles(path, b"secret").read(path)

    with pytest.raises(CommandRefused):
        read_all()


def test_files_with_the_same_passphrase_have_different_salts_and_ciphertexts(tmp_path):
    one, two = (write_encrypted(tmp_path / name, [bytes(1_000)]) for name in "ab")
    assert (tmp_path / "a").read_bytes()[13:45] != (tmp_path / "b").read_bytes()[13:45]
    assert EncryptedFiles(one, b"secret").read(one) == EncryptedFiles(two, b"secret").read(two)
