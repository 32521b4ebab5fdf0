"""`raftd console` in a pipe and at a terminal, also when a node fails."""

import os
import pty
import re
import select
import socket
import subprocess
import threading
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from raftd.cli.queue.console import find_line_listeners, format_help, readable, run_piped
from raftd.cli.queue.console_connection import LineClient, NotConnected
from raftd.cli.support.cluster_options import ClusterClient
from raftd.client import Client
from raftd.protocol.wire import line
from raftd.protocol.wire.line_reply_parser import ReplyParser
from raftd.testing.local_cluster import LocalCluster, free_ports, wait_for
from tests.packages.cli.harness import RAFTD
from tests.packages.client.harness import url
from tests.support import forks

pytestmark = [pytest.mark.extended, pytest.mark.slow]


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalCluster]:
    with LocalCluster(tmp_path_factory.mktemp("console"), 2) as cluster:
        cluster.leader()
        yield cluster


def format_address(cluster: LocalCluster, node: int = 1) -> str:
    host, port = cluster.line_address(node)
    return f"{host}:{port}"


def run_in_pipe(cluster: LocalCluster, commands: bytes, status: int = 0) -> tuple[bytes, bytes]:
    result = forks.run_bytes("raftd", "console", format_address(cluster), input=commands)
    assert result.returncode == status, result
    return result.stdout, result.stderr


def test_pipe_gets_all_replies(cluster):
    stats, _ = run_in_pipe(cluster, b"stats\n")
    assert stats.startswith(b"OK ")
    assert b"\nnode: 1\n" in stats
    commands = (
        b"use pipe\r\nput 0 0 60 5\r\nhel\nx\r\nput 5 0 60\nno size given\n\nwatch pipe\n"
        b"peek-ready\nreserve\nreserve-with-timeout 1\nnonsense\n"
    )
    output, _ = run_in_pipe(cluster, commands)
    pattern = (
        rb"USING pipe\nINSERTED (\d+)\nINSERTED (\d+)\nWATCHING 2\nFOUND \1 5\r\nhel\nx\r\n"
        rb"RESERVED \1 5\r\nhel\nx\r\nRESERVED \2 13\r\n"
    )
    assert re.fullmatch(pattern + rb"no size given\r\nUNKNOWN_COMMAND\n", output)
    assert run_in_pipe(cluster, b"") == (b"", b"")
    assert run_in_pipe(cluster, b"list-tube-used\nquit\nstats\n") == (b"USING default\n", b"")


def test_incomplete_body_is_not_sent(cluster):
    output, error = run_in_pipe(cluster, b"use short\nput 0 0 60 50\ntoo short\n", status=1)
    assert output == b"USING short\n"
    assert b"put 0 0 60 50: input ended after 10 bytes. The job was not put" in error
    output, error = run_in_pipe(cluster, b"use short\nput 0 0 60\n", status=1)
    assert output == b"USING short\n"
    assert b"put 0 0 60: missing job body" in error


@pytest.mark.parametrize(
    ("body", "size", "ends_after"),
    [
        ("grüße", 5, 7),  # characters
        ("eins\ndrei für", 13, 14),  # the second line is too long
        ("short", 8, 15),  # the size includes the beginning of the next command
    ],
)
def test_wrong_body_size_ends_the_console(cluster, body, size, ends_after):
    commands = f"use umlauts\nput 0 0 60 {size}\n{body}\nuse wrong\nput 0 0 60\nwrong\n"
    output, error = run_in_pipe(cluster, commands.encode(), status=1)
    assert output == b"USING umlauts\n"
    message = f"expected a body of {size} bytes, got {ends_after}."
    assert message.encode() in error
    assert run_in_pipe(cluster, b"use umlauts\npeek-ready\n")[0] == b"USING umlauts\nNOT_FOUND\n"


def test_bodies_are_sent_unchanged(cluster):
    commands = "use whole\nput 0 0 60\ngrüße\r\r\n\tput   0 0 60 7\ngrüße\nwatch whole\n"
    output, _ = run_in_pipe(cluster, f"{commands}reserve\nreserve\n".encode())
    bodies = re.findall(rb"RESERVED \d+ (\d+)\r\n(.*?)\r\n(?=RESERVED|$)", output, re.DOTALL)
    assert bodies == [(b"8", "grüße\r".encode()), (b"7", "grüße".encode())]


@pytest.mark.parametrize(
    "put",
    [
        *(b"put", b"put 0 0", b"put x 0 60", b"put 0 0 60 x", b"put 0 0 60 5 5", b"PUT 0 0 60"),
        *(b"put 0 0 4294967296", b"put 1 0 60 " + b"9" * 200, b"put 0 0 60 \xc2\xb2"),
    ],
)
def test_body_of_an_invalid_put_is_not_run_as_a_command(cluster, put):
    output, error = run_in_pipe(cluster, b"use before\n" + put + b"\nuse body\nstats\n", status=1)
    assert output == b"USING before\n"
    assert b"expected 'put PRI DELAY TTR [BYTES]'" in error


def test_unreachable_node_and_invalid_address_are_errors():
    address = f"127.0.0.1:{free_ports(1)[0]}"
    result = forks.run_bytes("raftd", "console", address, input=b"stats\n")
    assert (result.returncode, result.stdout) == (1, b"")
    assert f"raftd: {address}: Connection refused".encode() in result.stderr
    result = forks.run_bytes("raftd", "console", "x:y")
    assert b"HOST:PORT of a line listener" in result.stderr


@pytest.mark.parametrize(
    ("url", "addresses"),
    [
        (None, [("127.0.0.1", 11300)]),
        ("raftd://queue1,queue2", [("queue1", 11300), ("queue2", 11300)]),
        ("raftds://queue1:11312,queue2:11322", [("queue1", 11311), ("queue2", 11321)]),
    ],
)
def test_default_addresses_are_the_nodes_of_the_url(monkeypatch, url, addresses):
    monkeypatch.delenv("RAFTD_URL", raising=False)
    if url is not None:
        monkeypatch.setenv("RAFTD_URL", url)
    assert find_line_listeners(ClusterClient()) == addresses


def test_pipe_connects_to_a_node_of_the_url():
    def reply(server):
        connection, _ = server.accept()
        with connection:
            assert connection.recv(100) == b"stats\r\n"
            connection.sendall(b"OK 0\r\n\r\n")
            connection.recv(1)

    with socket.create_server(("127.0.0.1", 0)) as server:
        host, port = server.getsockname()
        thread = threading.Thread(target=reply, args=(server,))
        thread.start()
        result = subprocess.run(
            [*RAFTD, "console"],
            input=b"stats\n",
            capture_output=True,
            timeout=60,
            check=False,
            env={**os.environ, "RAFTD_URL": f"raftd://{host}:{port + 1}"},
        )
        thread.join(10)
    assert (result.returncode, result.stdout, result.stderr) == (0, b"OK 0\n\n", b"")


def test_closed_output_ends_the_console(cluster):
    command = (
        f"printf 'stats\\n%.0s' $(seq 200) | {' '.join(RAFTD)} console {format_address(cluster)} "
        "| head -n 1"
    )
    result = subprocess.run(
        ["bash", "-c", f"set -o pipefail; {command}"], capture_output=True, timeout=60, check=False
    )
    assert result.stdout.startswith(b"OK ")
    assert (result.returncode, result.stderr) == (128 + 13, b"")


def test_pipe_reports_a_connection_that_is_lost_between_commands():
    class Commands:
        def readline(self, limit):
            with server.accept()[0] as connection:
                connection.shutdown(socket.SHUT_WR)
                assert connection.recv(1) == b""  # the console has noticed the end
            return b"stats\n"

    with socket.create_server(("127.0.0.1", 0)) as server:
        with pytest.raises(NotConnected, match="closed the connection before all replies arrived"):
            run_piped([server.getsockname()], None, Commands())


def test_closed_output_ends_a_send_in_progress():
    def show(reply):
        raise BrokenPipeError("the output is closed")

    def reply_once(server):
        connection, _ = server.accept()
        with connection:
            connection.recv(1)
            connection.sendall(b"INSERTED 1\r\n")
            sent.wait(10)

    sent = threading.Event()
    with socket.create_server(("127.0.0.1", 0)) as server:
        threading.Thread(target=reply_once, args=(server,)).start()
        client = LineClient([server.getsockname()], show, print, reconnects=False)
        client.connect()
        with pytest.raises(BrokenPipeError, match="the output is closed"):
            client.send(b"put 0 0 60 100000000", bytes(100_000_000))
        sent.set()


def test_replies_are_read_while_commands_are_sent(cluster):
    """The node stops reading from a client that does not read replies, so both could wait for each
    other."""
    with Client(url(cluster)) as queue:
        queue.put("large", bytes(60_000))
    output, _ = run_in_pipe(cluster, b"use large\n" + b"peek-ready\n" * 2_000)
    assert output.count(b"FOUND ") == 2_000


def test_invalid_reply_size_is_not_parsed():
    digits = b"9" * 5_000
    assert ReplyParser().feed(b"OK " + digits + b"\r\n") == [b"OK " + digits + b"\r\n"]


class Terminal:
    """`raftd console` at a pseudoterminal."""

    def __init__(self, home: Path, *arguments: str) -> None:
        self._terminal, theirs = pty.openpty()
        environment = {
            **os.environ,
            "XDG_STATE_HOME": str(home),
            "TERM": "xterm",
            "COLUMNS": "100",
            "LINES": "40",
            "NO_COLOR": "1",
        }
        with open(theirs, "r+b", 0) as terminal:
            self.process = forks.ForkedProcess(
                ["raftd", "console", *arguments], (terminal, terminal, terminal), env=environment
            )
        self._output = ""

    def type(self, text: str) -> None:
        os.write(self._terminal, text.encode())

    def wait_for(self, pattern: str) -> re.Match[str]:
        """Read until the pattern matches. Later calls search only the output after the match."""
        deadline = time.monotonic() + 20
        while (match := re.search(pattern, self._output)) is None:
            poll = select.poll()  # `select.select` rejects descriptors above 1,023
            poll.register(self._terminal, select.POLLIN)
            ready = poll.poll(max(0, deadline - time.monotonic()) * 1_000)
            assert ready, f"{pattern!r} is not in {self._output!r}"
            try:
                data = os.read(self._terminal, 65_536)
            except OSError:
                data = b""
            assert data, f"{pattern!r} is not in {self._output!r}"
            if b"\x1b[6n" in data:  # the program requests the position of the cursor
                os.write(self._terminal, b"\x1b[1;1R")
            self._output += re.sub(r"\x1b\[[0-9;?]*[A-Za-z]", "", data.decode(errors="replace"))
        self._output = self._output[match.end() :]
        return match

    def close(self) -> int:
        status = self.process.wait(20)
        os.close(self._terminal)
        return status


def test_terminal_has_completion_help_history_and_body_prompts(cluster, tmp_path):
    terminal = Terminal(tmp_path, format_address(cluster))
    terminal.wait_for("connected to 127.0.0.1")
    terminal.type("help put\r")
    terminal.wait_for(r"PRI DELAY TTR \[BYTES\] +put a job")
    terminal.type("use termi\r")
    terminal.wait_for("USING termi")
    terminal.type("put 0 0 60\r")
    terminal.wait_for("body>")
    terminal.type("hello there\r")
    terminal.wait_for(r"INSERTED \d+")
    terminal.type("put x 0 60\r")
    # it does not prompt for a body, which would be the next command
    terminal.wait_for("BAD_FORMAT")
    terminal.type("auth eve secret-token\r")
    terminal.wait_for("NOT_AUTHORIZED|AUTHORIZED")
    terminal.type("list-tube-u\t")
    # the terminal draws only new characters
    terminal.wait_for("sed")
    terminal.type("\r")
    terminal.wait_for("USING termi")
    terminal.type("peek-ready\r")
    terminal.wait_for(r"FOUND \d+ 11\s+hello there")
    with Client(url(cluster)) as queue:
        terminal.type("watch later\r")
        terminal.wait_for("WATCHING 2")
        terminal.type("reserve\r")
        queue.put("later", "\x1b[31mred")
        # control characters in a body are replaced
        terminal.wait_for(r"RESERVED \d+ 8\s+\?\[31mred")
    terminal.type("quit\r")
    assert terminal.close() == 0
    history = tmp_path / "raftd" / "console-history"
    assert "peek-ready" in history.read_text()
    assert "secret-token" not in history.read_text()
    assert history.stat().st_mode & 0o777 == 0o600
    terminal = Terminal(tmp_path, format_address(cluster))
    terminal.wait_for("connected to")
    terminal.type("\x1b[A\x1b[A\x1b[A\x1b[A\r")  # quit, reserve, watch later, peek-ready
    terminal.wait_for("NOT_FOUND")
    terminal.wait_for("raftd>")  # otherwise no program would read Ctrl-D
    terminal.type("\x04")
    assert terminal.close() == 0


def test_console_reconnects_to_another_node(tmp_path):
    nodes = tmp_path / "nodes"
    nodes.mkdir()
    with LocalCluster(nodes, 3) as cluster:
        cluster.leader()
        terminal = Terminal(tmp_path, format_address(cluster, 1), format_address(cluster, 2))
        terminal.wait_for("connected to")
        terminal.type("reserve\r")
        with Client(url(cluster)) as queue:
            wait_for(lambda: queue.stats("default").waiting == 1, 20, "the waiting reserve")
        cluster.kill(1)
        terminal.wait_for(
            rf"\(lost the connection to {format_address(cluster, 1)}; no reply to: reserve\)"
        )
        terminal.wait_for(rf"\(connected to {format_address(cluster, 2)}; repeat your `use`")
        terminal.type("list-tube-used\r")
        terminal.wait_for("USING default")
        terminal.wait_for("raftd>")
        terminal.type("\x03")
        assert terminal.close() == 0
        commands = b"stats\nreserve\n"
        process = subprocess.Popen(
            [*RAFTD, "console", format_address(cluster, 2)],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
        )
        assert process.stdin is not None
        assert process.stdout is not None
        process.stdin.write(commands)
        process.stdin.close()
        process.stdin = None
        assert process.stdout.readline().startswith(b"OK")
        cluster.kill(2)
        _, error = process.communicate(timeout=20)
        assert process.returncode == 1
        assert b"closed the connection before all replies arrived" in error


def test_replies_are_parsed_from_parts_of_any_size():
    data = (
        b"INSERTED 1\r\nRESERVED 7 4\r\na\r\nb\r\nOK 2\r\n{}\r\nFOUND 8 0\r\n\r\nOK x\r\n"
        b"DELETED\r\n"
    )
    expected = [
        b"INSERTED 1\r\n",
        b"RESERVED 7 4\r\na\r\nb\r\n",
        b"OK 2\r\n{}\r\n",
        b"FOUND 8 0\r\n\r\n",
        b"OK x\r\n",
        b"DELETED\r\n",
    ]
    for size in range(1, 12):
        replies = ReplyParser()
        assert [
            reply
            for start in range(0, len(data), size)
            for reply in replies.feed(data[start : start + size])
        ] == expected
    assert readable(b"RESERVED 7 5\r\n\x1b\xff\r\nb\r\n") == "RESERVED 7 5\n?\\xff\nb"


def test_help_has_all_commands_of_the_protocol():
    assert [row.split()[0] for row in format_help("").splitlines()] == [*line.VERBS, "help"]
