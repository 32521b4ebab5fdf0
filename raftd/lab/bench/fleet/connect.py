"""`raftd bench connect`: the cost of a client that connects for a single put.

Each client logs in with a certificate, as in a PHP script or a serverless function. The clients
run one after another, so their puts do not share log entries.
"""

import socket
from collections.abc import Callable
from contextlib import ExitStack, closing
from functools import partial
from pathlib import Path
from statistics import median
from typing import NamedTuple
from urllib.parse import urlencode

from rich import box
from rich.console import Console
from rich.table import Table

from raftd.client.blocking import Client
from raftd.common.addresses import format_address
from raftd.common.terminal.console_width import ensure_width
from raftd.lab.bench.host import show_python
from raftd.lab.bench.loaders.connection import REPLY_TIMEOUT_S, LoadConnection, unexpected_reply
from raftd.lab.bench.loaders.http import HttpConnection
from raftd.lab.bench.loaders.nats import NatsConnection
from raftd.lab.bench.loaders.tls import TlsSocket
from raftd.lab.bench.servers.base import NotInstalled, Server
from raftd.lab.bench.servers.nats import NatsServer
from raftd.lab.bench.servers.processes import cpu_time_s
from raftd.lab.bench.servers.production import ProductionServer

_TUBE = "bench-connect"
_BODY = b"x" * 200


class _Case(NamedTuple):
    """A kind of client. `put` connects to the leader of `server`, puts a job and disconnects."""

    name: str
    server: Server
    put: Callable[[], None]


def _put_with_line_protocol(server: Server, address: tuple[str, int]) -> None:
    assert server.tls is not None
    put = b"put 0 0 3600 %d\r\n%b" % (len(_BODY), _BODY)
    with socket.create_connection(address, REPLY_TIMEOUT_S) as plain:
        plain.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        connection = TlsSocket(plain, server.tls)
        for request, expected in (b"use " + _TUBE.encode(), b"USING "), (put, b"INSERTED "):
            connection.sendall(request + b"\r\n")
            if not (reply := connection.recv(1_024)).startswith(expected):
                raise unexpected_reply(reply)


def _put_with_client(url: str) -> None:
    with Client(url) as client:
        client.put(_TUBE, _BODY)


def _put(kind: Callable[..., LoadConnection], server: Server, address: tuple[str, int]) -> None:
    with closing(kind(address, _TUBE, _BODY, server.tls)) as connection:
        connection.put(1)
        while not connection.puts_done:
            connection.receive()


def _start(data: Path | None, with_nats: bool, stack: ExitStack, console: Console) -> list[_Case]:
    raftd = stack.enter_context(ProductionServer(data))
    raftd.prepare(_TUBE)
    assert raftd.tls is not None
    address = partial(raftd.cluster.address, raftd.cluster.leader())
    url = f"raftds://{format_address(*address('client'))}?{urlencode(raftd.tls._asdict())}"
    cases = [
        _Case("Python client", raftd, partial(_put_with_client, url)),
        _Case("line protocol", raftd, partial(_put_with_line_protocol, raftd, address("line"))),
        _Case("HTTP", raftd, partial(_put, HttpConnection, raftd, address("http"))),
    ]
    if with_nats:
        try:
            nats = stack.enter_context(NatsServer(data, fsync=True, use_tls=True))
        except NotInstalled as error:
            console.print(f"skipped: {error}", highlight=False, soft_wrap=True)
            return cases
        nats.prepare(_TUBE)
        cases.append(_Case(nats.name, nats, partial(_put, NatsConnection, nats, nats.addresses[0])))
    return cases


def _measure(case: _Case, connections: int) -> list[float]:
    """Return the CPU time per connection of each node in milliseconds, leader first."""
    processes = case.server.processes()
    before_s = list(map(cpu_time_s, processes))
    for _ in range(connections):
        case.put()
    return [
        1000 * (cpu_time_s(process) - start_s) / connections
        for process, start_s in zip(processes, before_s, strict=True)
    ]


def run(
    connections: int, rounds: int, with_nats: bool, data: Path | None, console: Console
) -> None:
    """Measure the kinds of clients alternately, and print the medians. Raises LocalError."""
    show_python(console)
    table = Table(caption="CPU time per connection with one put, medians", box=box.SIMPLE)
    table.add_column("client")
    for heading in ("leader, ms", "all nodes, ms"):
        table.add_column(heading, justify="right")
    with ExitStack() as stack:
        cases = _start(data, with_nats, stack, console)
        measured = [[_measure(case, connections) for case in cases] for _ in range(rounds)]
    for case, *results in zip(cases, *measured, strict=True):
        leader_ms, total_ms = median(each[0] for each in results), median(map(sum, results))
        table.add_row(case.name, f"{leader_ms:.2f}", f"{total_ms:.2f}")
    ensure_width(console).print(table)
