"""Encrypted backups.

A file has a header with the 13 bytes "raftd-sealed\\n" and a 16-byte salt, followed by 64 KiB
chunks. Each chunk is encrypted and authenticated with AES-256-GCM, which adds 16 bytes. The last
chunk can be shorter, or empty. The key is derived from the passphrase with scrypt.

A chunk's nonce consists of its number and a last-chunk flag, and the header is authenticated with
every chunk. This detects chunks that were removed, reordered or copied from another file.
"""

import hashlib
import os
from collections.abc import Iterable, Iterator
from functools import lru_cache

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from raftd.common.errors import CommandRefused
from raftd.server.storage.filesystem import RealFileSystem

_MAGIC = b"raftd-sealed\n"
_SALT_BYTES = 16
_HEADER_BYTES = len(_MAGIC) + _SALT_BYTES
_CHUNK_BYTES = 64 << 10
_TAG_BYTES = 16
#: Cost of scrypt: 128 MiB and about half a second per key derivation.
_SCRYPT_N, _SCRYPT_R = 1 << 17, 8


def is_encrypted(path: str) -> bool:
    with open(path, "rb") as file:
        return file.read(len(_MAGIC)) == _MAGIC


def is_correct_passphrase(path: str, passphrase: bytes) -> bool:
    """Return whether the passphrase decrypts the last chunk of the file."""
    try:
        return is_encrypted(path) and bool(EncryptedFiles(path, passphrase))
    except CommandRefused, OSError:
        return False


def encrypt(parts: Iterable[bytes], passphrase: bytes) -> Iterator[bytes]:
    """Encrypt the bytes in `parts`, and yield the contents of the encrypted file."""
    header = _MAGIC + os.urandom(_SALT_BYTES)
    cipher = _create_cipher(header, passphrase)
    yield header
    number, buffer = 0, bytearray()
    for part in parts:
        buffer += part
        while len(buffer) > _CHUNK_BYTES:  # a full chunk may be the last one
            yield cipher.encrypt(_nonce(number, False), bytes(buffer[:_CHUNK_BYTES]), header)
            del buffer[:_CHUNK_BYTES]
            number += 1
    yield cipher.encrypt(_nonce(number, True), bytes(buffer), header)


class EncryptedFiles(RealFileSystem):
    """File system that decrypts the file `path` when it is read.

    The constructor and read methods raise CommandRefused if the passphrase is wrong or the file is
    damaged.
    """

    def __init__(self, path: str, passphrase: bytes) -> None:
        self._path = path
        with open(path, "rb") as file:
            self._header = file.read(_HEADER_BYTES)
        self._cipher = _create_cipher(self._header, passphrase)
        encrypted_size = max(0, super().size(path) - _HEADER_BYTES)
        self._chunks = max(1, -(-encrypted_size // (_CHUNK_BYTES + _TAG_BYTES)))
        self._size = encrypted_size - self._chunks * _TAG_BYTES
        self._number, self._chunk = -1, b""
        # This detects a wrong passphrase and a truncated file immediately.
        self._load_chunk(self._chunks - 1)

    def size(self, path: str) -> int:
        return self._size

    def read_at(self, path: str, offset: int, size: int) -> bytes:
        end = min(offset + size, self._size)
        data = bytearray()
        while offset < end:
            self._load_chunk(offset // _CHUNK_BYTES)
            start = offset % _CHUNK_BYTES
            data += self._chunk[start : start + end - offset]
            offset = min(end, offset - start + _CHUNK_BYTES)
        return bytes(data)

    def read(self, path: str) -> bytes:
        return self.read_at(path, 0, self._size)

    def _load_chunk(self, number: int) -> None:
        if number == self._number:
            return
        position = _HEADER_BYTES + number * (_CHUNK_BYTES + _TAG_BYTES)
        encrypted = super().read_at(self._path, position, _CHUNK_BYTES + _TAG_BYTES)
        try:
            self._chunk = self._cipher.decrypt(
                _nonce(number, number == self._chunks - 1), encrypted, self._header
            )
        except InvalidTag, ValueError:
            raise CommandRefused(
                f"{self._path}: incorrect passphrase or damaged file. Nothing was changed"
            ) from None
        self._number = number


@lru_cache(maxsize=1)  # a backup is verified after it has been written
def _create_cipher(header: bytes, passphrase: bytes) -> AESGCM:
    salt = header[len(_MAGIC) :]
    return AESGCM(
        hashlib.scrypt(
            passphrase, salt=salt, n=_SCRYPT_N, r=_SCRYPT_R, p=1, maxmem=256 << 20, dklen=32
        )
    )


def _nonce(number: int, is_last: bool) -> bytes:
    return number.to_bytes(11, "big") + bytes([is_last])
