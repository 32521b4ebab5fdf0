"""The option `--passphrase-file` of `raftd backup` and `raftd restore`."""

import click

from raftd.cli.support.argument_types import find_secret, read_secret_file
from raftd.common.terminal.diagnostics import warn
from raftd.common.textfile import TextFileError

passphrase_option = click.option(
    "--passphrase-file",
    type=click.Path(),
    metavar="FILE",
    help="File whose first line is the backup's encryption passphrase.",
)


def read_passphrase(path: str | None, backup: str | None = None) -> bytes | None:
    """Read the passphrase from `path`. `backup` is the file to decrypt, or None if encrypting.

    Earlier versions used the raw bytes of the first line, including any byte-order mark. For
    existing backups, such passphrases remain valid. Binary files are also accepted.
    """
    from raftd.server.backups.encryption import is_correct_passphrase

    if path is None:
        return None
    option = "--passphrase-file"
    content = read_secret_file(option, path)
    line = content.partition(b"\n")[0].rstrip(b"\r")
    try:
        passphrase = find_secret(option, path, content)
    except TextFileError as error:
        if backup is None:
            warn(f"{error}. The raw bytes of the first line are used as the passphrase")
        return line
    if backup is None and passphrase != passphrase.strip():
        warn(f"{path}: leading or trailing whitespace is treated as part of the passphrase")
    is_legacy = backup is not None and line != passphrase and is_correct_passphrase(backup, line)
    return line if is_legacy else passphrase
