"""Argument types shared by several commands: numbers, addresses, job bodies and secret files."""

import json
import os
from collections.abc import Callable
from functools import reduce
from io import BytesIO
from typing import BinaryIO, cast

import click
from click.core import ParameterSource

from raftd.common.addresses import parse_address
from raftd.common.errors import CommandRefused
from raftd.common.terminal.diagnostics import warn
from raftd.common.textfile import UTF16_MARKS, read_all, read_lines
from raftd.protocol.connection.url import HostPort
from raftd.protocol.connection.url_parameters import without_secrets

#: The function that implements a command.
Callback = Callable[..., None]
Decorator = Callable[[Callback], Callback]

ID = click.IntRange(1, (1 << 63) - 1)
PRIORITY = click.IntRange(0, (1 << 32) - 1)
#: The path of an existing file, or - for standard input.
INPUT = click.Path(exists=True, dir_okay=False, allow_dash=True)
_SECRET_FILE_BYTES = 1 << 20

version_option = click.option(
    "--version",
    type=click.IntRange(0),
    help="Expected current version, or 0 if none exists. If the version differs, nothing is "
    "changed.",
)


def combine_options(*options: Decorator) -> Decorator:
    """Return a decorator that adds options and arguments to a command, in this order."""
    return lambda command: reduce(lambda inner, option: option(inner), reversed(options), command)


def is_specified(name: str) -> bool:
    """Return whether the option was given on the command line."""
    return click.get_current_context().get_parameter_source(name) is ParameterSource.COMMANDLINE


def describe_input(path: str) -> str:
    """Return the name of an `INPUT` for messages."""
    return "standard input" if path == "-" else path


def read_input(path: str) -> bytes:
    """Return the job body in an `INPUT`. Raises OSError, or TextFileError if it is too large."""
    name = describe_input(path)
    with click.open_file(path, "rb") as file:
        body = read_all(cast(BinaryIO, file), name)
    if (encoding := json.detect_encoding(body)) != "utf-8" and _is_json(body):
        form = "with a byte order mark" if encoding == "utf-8-sig" else f"in {encoding.upper()}"
        warn(
            f"{name} contains JSON {form}, which is stored unchanged and which `job.json` cannot "
            "decode: save it as UTF-8 without a byte order mark"
        )
    return body


def _is_json(data: bytes) -> bool:
    try:
        json.loads(data)
    except ValueError, RecursionError:
        return False
    return True


def read_secret(option: str, path: str) -> bytes:
    """Return the first line of the text file `path`, which was passed as `option`.

    Raises CommandRefused or TextFileError.
    """
    return find_secret(option, path, read_secret_file(option, path))


def read_secret_file(option: str, path: str) -> bytes:
    """Read at least the first line of a file. Raises CommandRefused.

    The error message includes `path` only if the file exists, because the user may have passed the
    secret itself to `option`.
    """
    try:
        with open(path, "rb") as file:
            line = file.readline(_SECRET_FILE_BYTES)  # a terminal may never send EOF
            return line + file.read(_SECRET_FILE_BYTES) if line.startswith(UTF16_MARKS) else line
    except OSError as error:
        name = f"{option} {path}" if os.path.exists(path) else option
        raise CommandRefused(
            f"{name}: {error.strerror}; specify a file whose first line is the secret"
        ) from None


def find_secret(option: str, path: str, content: bytes) -> bytes:
    """Return the first line of `content` as UTF-8. Raises CommandRefused or TextFileError."""
    secret = next(read_lines(BytesIO(content), path), "").encode()
    if not secret:
        raise CommandRefused(f"{option} {path}: the first line of the file is empty")
    return secret


def parse_endpoint(value: str, default_port: int, listener: str = "client") -> HostPort:
    """Parse HOST[:PORT], the address of a listener. Raises BadParameter."""
    try:
        host, port = parse_address(value)
    except ValueError:
        raise click.BadParameter(
            f"invalid address {without_secrets(value)!r}: expected the HOST:PORT of a {listener} "
            "listener, with brackets around an IPv6 address"
        ) from None
    return host, port or default_port
