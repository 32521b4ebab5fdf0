"""Generation of a new token, which is printed or saved so that it cannot be lost."""

import os
import shlex
from collections.abc import Iterator
from contextlib import contextmanager

import click

from raftd.common.errors import (
    CommandRefused,
    ConfigError,
    LoginFailed,
    NodeUnreachable,
    RaftdError,
)
from raftd.common.new_files import write_secret
from raftd.common.passwords import hash_token, new_token
from raftd.common.terminal.diagnostics import warn

DEFAULT_TOKEN = "first"


@contextmanager
def issue_token(path: str | None, is_quiet: bool = False) -> Iterator[bytes]:
    """Context manager that yields the hash of a new token, and prints or saves the token.

    The token may be the only way to log in. It is therefore written to `path` before the request is
    sent, and discarded only if the request is known to have had no effect. With `is_quiet`,
    the caller explains how to use the file.
    """
    token = new_token()
    if path is not None:
        write_secret(path, token)
    try:
        yield hash_token(token)
    except CommandRefused, ConfigError, LoginFailed, NodeUnreachable:
        if path is not None:
            os.unlink(path)
        raise
    except RaftdError, SystemExit:
        warn("the outcome is unknown: the token is valid only if the request was applied")
        _print_token(token, path)
        raise
    if not is_quiet:
        _print_token(token, path)


def _print_token(token: str, path: str | None) -> None:
    if path is None:
        click.echo(token)
        click.echo(
            "Save this token: it will not be shown again. Commands and clients read it from "
            "$RAFTD_TOKEN, or from token=FILE in the URL:\n    export RAFTD_TOKEN=TOKEN",
            err=True,
        )
        return
    click.echo(
        f"The token was written to {path}. To use it, add token={path} to the URL, or set "
        f"$RAFTD_TOKEN:\n    export RAFTD_TOKEN=$(cat {shlex.quote(path)})",
        err=True,
    )
