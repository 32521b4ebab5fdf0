"""Create files without overwriting existing ones."""

import os

from raftd.common.errors import CommandRefused
from raftd.common.system import files


def check_does_not_exist(path: str) -> None:
    """Raise CommandRefused if the path exists."""
    if os.path.lexists(path):
        raise CommandRefused(f"{path} already exists: choose another name. Nothing was changed")


def write_secret(path: str, secret: str) -> None:
    """Write a secret to a new file that only its owner can read. Raises CommandRefused."""
    check_does_not_exist(path)
    try:
        with open(os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600), "wb") as file:
            file.write(f"{secret}\n".encode())
            file.flush()
            files.sync(file.fileno())
    except OSError as error:
        raise CommandRefused(
            f"cannot write {path}: {error.strerror}. Nothing was changed"
        ) from None
