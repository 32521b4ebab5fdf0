"""`raftd console`: an interactive line protocol client, with history, completion and help."""

import os
import sys
from pathlib import Path
from typing import BinaryIO

import click

from raftd.cli.queue.console_connection import LineClient, NotConnected
from raftd.cli.support.argument_types import parse_endpoint
from raftd.cli.support.cluster_options import ClusterClient, cluster_options, find_listeners
from raftd.cli.support.output import printable_text
from raftd.common.addresses import format_address
from raftd.common.errors import CommandRefused
from raftd.common.limits import MAX_JOB_BYTES_CEILING
from raftd.common.reporting import printable
from raftd.protocol.connection.tls import TlsFiles
from raftd.protocol.connection.url import HostPort
from raftd.protocol.wire.line import VERBS, LineParser

#: The arguments and the description of each command.
COMMANDS = {name: (verb.arguments, verb.summary) for name, verb in VERBS.items()} | {
    "put": (
        "PRI DELAY TTR [BYTES]",
        "put a job; its body is the next line, or the next BYTES bytes",
    ),
    "help": ("[COMMAND]", "show the commands"),
}
_WIDTH = max(len(f"{name} {arguments}") for name, (arguments, _) in COMMANDS.items()) + 2
_PUT_ARGS_BEFORE_SIZE = 3
LINE_PORT = 11300


def find_line_listeners(cluster: ClusterClient) -> list[HostPort]:
    """Return the line protocol addresses of the nodes in a configuration file or URL.

    A URL contains only client ports. The line port is assumed to be the client port minus one, as
    in the configuration files in `conf`. Raises ConfigError.
    """
    if cluster.config is not None:
        return find_listeners(cluster.config, "line")
    return [(host, port - 1) for host, port in cluster.addresses]


def format_help(name: str) -> str:
    """Return the help for a command, or for all commands if `name` is not a command."""
    rows = COMMANDS if name not in COMMANDS else {name: COMMANDS[name]}
    return "\n".join(
        f"{f'{command} {arguments}':{_WIDTH}}{text}" for command, (arguments, text) in rows.items()
    )


def readable(reply: bytes) -> str:
    """Return a reply as text for a terminal, without control characters."""
    text = reply.decode(errors="backslashreplace").replace("\r\n", "\n").removesuffix("\n")
    return printable_text(text)


def put_command(words: list[bytes], body: bytes) -> bytes:
    """Return the put command in `words`, with the size of `body` as its last argument."""
    return b" ".join([*words[: 1 + _PUT_ARGS_BEFORE_SIZE], b"%d" % len(body)])


def _is_valid_put(words: list[bytes]) -> bool:
    """Return whether the put is valid, allowing the size to be omitted.

    If a node rejected the command, it would interpret the body as the next command.
    """
    parser = LineParser(max_job_size=MAX_JOB_BYTES_CEILING)
    size = words[1 + _PUT_ARGS_BEFORE_SIZE :] or [b"0"]
    parser.feed(b" ".join([*words[: 1 + _PUT_ARGS_BEFORE_SIZE], *size]) + b"\r\n")
    return parser.next_request() is None  # the parser is waiting for the body


def has_body_line(words: list[bytes]) -> bool:
    """Return whether `words` is a put that omits the size, so that the next line is the body."""
    return len(words) == 1 + _PUT_ARGS_BEFORE_SIZE and words[0] == b"put" and _is_valid_put(words)


def body_bytes(words: list[bytes]) -> int | None:
    """Return the body size that a put command declares, or None for any other input."""
    is_put = len(words) == 2 + _PUT_ARGS_BEFORE_SIZE and words[0] == b"put" and _is_valid_put(words)
    return int(words[-1]) if is_put else None


# -- standard input from a pipe or file ---------------------------------------------------------


def _read_line(commands: BinaryIO) -> bytes:
    """Return the next line, or b"" at the end. Raises CommandRefused if it is too long."""
    limit = MAX_JOB_BYTES_CEILING + len(b"\r\n")
    line = commands.readline(limit + 1)
    if len(line) > limit:
        raise CommandRefused(
            f"a line is too long: the maximum is {MAX_JOB_BYTES_CEILING:,} bytes. This command and "
            "the following lines were not sent"
        )
    return line


def read_body(words: list[bytes], commands: BinaryIO) -> bytes:
    """Read the body that follows the put in `words`.

    Raises CommandRefused if the put is invalid or its size does not match the body. In this case,
    the following lines must not be sent as commands, because they may be part of the body.
    """
    put = b" ".join(words).decode(errors="replace")
    if has_body_line(words):
        line = _read_line(commands)
        if not line:
            raise CommandRefused(f"{put}: missing job body. The job was not put")
        return line.removesuffix(b"\n").removesuffix(b"\r")
    size = body_bytes(words)
    if size is None:
        raise CommandRefused(
            f"{put}: invalid command: expected 'put PRI DELAY TTR [BYTES]' with integer "
            "arguments; this job and the following lines were not sent"
        )
    body = commands.read(size)
    if len(body) < size:
        raise CommandRefused(f"{put}: input ended after {len(body)} bytes. The job was not put")
    rest = _read_line(commands)
    if rest not in (b"", b"\n", b"\r\n"):
        ends_after = size + len(rest.removesuffix(b"\n").removesuffix(b"\r"))
        raise CommandRefused(
            f"{put}: expected a body of {size} bytes, got {ends_after}. "
            "This job and the following lines were not sent. To use the next line as the body, "
            "omit BYTES"
        )
    return body


def run_piped(addresses: list[HostPort], tls: TlsFiles | None, commands: BinaryIO) -> None:
    """Send the commands, and print their replies.

    Raises NotConnected. If a put is invalid or a line is too long, raises CommandRefused after
    printing the replies to all earlier commands.
    """
    client = LineClient(addresses, _print_reply, lambda text: None, reconnects=False, tls=tls)
    client.connect()
    try:
        while line := _read_line(commands):
            line = line.rstrip(b"\r\n")
            words = line.split()
            if not words:
                continue
            if words == [b"quit"]:
                break
            if words[0].lower() != b"put":
                client.send(line)
                continue
            body = read_body(words, commands)
            client.send(put_command(words, body), body)
        is_complete = client.wait()
    except NotConnected:
        is_complete = False
    except CommandRefused:
        client.wait()
        raise
    finally:
        client.close()
    if not is_complete:
        raise NotConnected(
            f"{format_address(*client.address)} closed the connection before all replies arrived. "
            "Check that this is a line listener, and whether it requires TLS or a different "
            "certificate"
        )


def _print_reply(reply: bytes) -> None:
    if sys.stdout.isatty():
        print(readable(reply), flush=True)
        return
    sys.stdout.buffer.write(
        reply.replace(b"\r\n", b"\n") if not reply.startswith((b"RESERVED ", b"FOUND ")) else reply
    )
    sys.stdout.buffer.flush()


# -- terminal -----------------------------------------------------------------------------------


def run_interactive(addresses: list[HostPort], tls: TlsFiles | None) -> None:
    """Read commands from the terminal until `quit`, Ctrl-D or Ctrl-C.

    Raises NotConnected if no node is reachable initially.
    """
    from prompt_toolkit import PromptSession
    from prompt_toolkit.auto_suggest import AutoSuggestFromHistory
    from prompt_toolkit.completion import WordCompleter
    from prompt_toolkit.history import FileHistory
    from prompt_toolkit.patch_stdout import patch_stdout

    class History(FileHistory):
        def store_string(self, string: str) -> None:
            if not string.lstrip().startswith("auth "):  # the command contains a token
                super().store_string(string)

    client = LineClient(
        addresses,
        lambda reply: print(readable(reply), flush=True),
        lambda text: print(f"({printable(text)})", flush=True),
        tls=tls,
    )
    client.connect()
    print(
        f"connected to {format_address(*client.address)}; type `help` for help, Ctrl-D to exit",
        flush=True,
    )
    completer = WordCompleter(
        list(COMMANDS),
        meta_dict={name: f"{arguments}: {text}" for name, (arguments, text) in COMMANDS.items()},
        sentence=True,
    )
    session: PromptSession[str] = PromptSession(
        history=History(str(_history_file())),
        completer=completer,
        auto_suggest=AutoSuggestFromHistory(),
        complete_while_typing=False,
    )
    try:
        with patch_stdout():
            while True:
                text = session.prompt("raftd> ").strip()
                if text == "quit":
                    return
                if text.split(" ")[0] in ("help", "?"):
                    print(format_help(text.partition(" ")[2].strip()), flush=True)
                elif text:
                    _send(client, text)
    except EOFError, KeyboardInterrupt:
        return
    finally:
        client.close()


def _send(client: LineClient, text: str) -> None:
    from prompt_toolkit import prompt

    command = text.encode(errors="surrogateescape")
    words, size = command.split(), body_bytes(command.split())
    body: bytes | None = None
    if size is not None or has_body_line(words):
        body = prompt("body> ").encode(errors="surrogateescape")
        if size is None:
            size = len(body)
        while len(body) < size:
            body += b"\r\n" + prompt("  ... ").encode(errors="surrogateescape")
        if len(body) > size:
            print(
                f"(expected {size} body bytes, got {len(body)}; the job was not put. To use the "
                "next line as the body, omit BYTES)",
                flush=True,
            )
            return
        command = put_command(words, body)
    try:
        client.send(command, body)
    except NotConnected as error:
        print(f"({error})", flush=True)


def _history_file() -> Path:
    """Create the history file, readable only by this user, and return its path."""
    state = Path(os.environ.get("XDG_STATE_HOME") or Path.home() / ".local" / "state") / "raftd"
    state.mkdir(parents=True, exist_ok=True, mode=0o700)
    path = state / "console-history"
    path.touch(mode=0o600)
    return path


@click.command(short_help="Send line protocol commands interactively.")
@click.argument("addresses", nargs=-1, metavar="[HOST:PORT]...")
@cluster_options(None)
def console(addresses: tuple[str, ...], cluster: ClusterClient) -> None:
    """Connect to the line listener at HOST:PORT, failing over to the next address if necessary.

    By default, connect to the nodes in --config or in --url. For --url, the line port is assumed to
    be the client port minus one.

    If you omit the size in a `put` command, the next line is the body. On a terminal, the console
    provides command history, completion (Tab) and `help`. Otherwise, it reads commands from
    standard input, as in `echo stats | raftd console`.
    """
    endpoints = [parse_endpoint(address, LINE_PORT, "line") for address in addresses]
    endpoints = endpoints or find_line_listeners(cluster)
    if sys.stdin.isatty() and sys.stdout.isatty():
        run_interactive(endpoints, cluster.tls)
    else:
        run_piped(endpoints, cluster.tls, sys.stdin.buffer)
