"""Error messages, warnings and exit statuses of all commands."""

import os
from collections.abc import Iterator
from contextlib import contextmanager

import click

from raftd.common.errors import (
    LocalError,
    LoginFailed,
    NodeNotListening,
    NodeUnreachable,
    NoReply,
    RaftdError,
)
from raftd.common.passwords import redact_tokens
from raftd.common.reporting import printable

#: 128 plus the number of SIGPIPE, which Windows does not define.
_BROKEN_PIPE_STATUS = 141


@contextmanager
def handle_errors(status: int = 1) -> Iterator[None]:
    """Context manager that prints an expected error and exits with `status`.

    Usage errors are left to click, which exits with status 2.
    """
    try:
        yield
    except BrokenPipeError:  # the reader of standard output, such as `head`, has exited
        os.dup2(os.open(os.devnull, os.O_WRONLY), 1)
        raise SystemExit(_BROKEN_PIPE_STATUS) from None
    except (OSError, RaftdError) as error:
        # A LocalError includes the output of a child process.
        lines = str(error).split("\n") if isinstance(error, LocalError) else [_describe(error)]
        for line in lines:
            print_error(line)
        raise SystemExit(status) from None


def _describe(error: Exception) -> str:
    if isinstance(error, NodeNotListening):
        return (
            f"no node is reachable: {error}. Start the nodes, or specify their client listeners "
            "with --url or $RAFTD_URL"
        )
    if isinstance(error, NodeUnreachable):
        return f"no node is reachable: {error}"
    if isinstance(error, NoReply) and not isinstance(error, LoginFailed):
        return f"no reply: {error}"
    return str(error)


def print_error(text: str) -> None:
    """Print a line to standard error, without tokens or control characters."""
    click.echo(f"raftd: {printable(redact_tokens(text))}", err=True)


def warn(text: str) -> None:
    print_error(f"WARNING: {text}")
