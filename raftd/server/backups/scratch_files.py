"""Temporary files that leave nothing readable behind, even if the command is killed."""

import os
from tempfile import TemporaryFile

from cryptography.hazmat.primitives.ciphers import Cipher
from cryptography.hazmat.primitives.ciphers.algorithms import AES
from cryptography.hazmat.primitives.ciphers.modes import CTR

from raftd.server.storage.filesystem import File, RealFileSystem

_KEY_BYTES = 32
_BLOCK_BYTES = 16
#: All files stay open, and Python 3.14 would give each a buffer of 128 KiB.
_BUFFER_BYTES = 4 << 10


class _ScratchFile:
    """A file without a name, encrypted with a key of its own. Each byte is written once."""

    def __init__(self, directory: str) -> None:
        # The file stays open until `ScratchFiles.remove`, because closing it deletes it.
        self.file = TemporaryFile(buffering=_BUFFER_BYTES, dir=directory)  # noqa: SIM115
        self._key = AES(os.urandom(_KEY_BYTES))

    def _apply_cipher(self, offset: int, data: bytes) -> bytes:
        block, skipped = divmod(offset, _BLOCK_BYTES)
        cipher = Cipher(self._key, CTR(block.to_bytes(_BLOCK_BYTES))).encryptor()
        cipher.update(bytes(skipped))
        return cipher.update(data)

    def write(self, offset: int, data: bytes) -> None:
        self.file.seek(offset)
        self.file.write(self._apply_cipher(offset, data))

    def read(self, offset: int, size: int) -> bytes:
        self.file.seek(offset)
        return self._apply_cipher(offset, self.file.read(size))

    def sync(self) -> None:
        """Do nothing, because the file does not outlive the process."""

    def evict(self) -> None:
        """Do nothing, because the file is about to be read."""

    def truncate(self, size: int) -> None:
        self.file.truncate(size)

    def close(self) -> None:
        self.file.flush()


class ScratchFiles(RealFileSystem):
    """A file system whose files last until `close`. They use the disk of their directory.

    The files are encrypted, because they are next to a backup that may be encrypted.
    """

    def __init__(self) -> None:
        self._files: dict[str, _ScratchFile] = {}

    def open(self, path: str) -> File:
        self._files[path] = _ScratchFile(os.path.dirname(path))
        return self._files[path]

    def read_at(self, path: str, offset: int, size: int) -> bytes:
        return self._files[path].read(offset, size)

    def remove(self, path: str) -> None:
        self._files.pop(path).file.close()

    def close(self) -> None:
        """Remove all files."""
        for path in list(self._files):
            self.remove(path)
