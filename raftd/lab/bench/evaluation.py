"""`raftd bench evaluation`: sequential puts and deletes for several cluster sizes.

One client puts messages, then reserves and deletes them, with one request in flight. The benchmark
repeats this for several cluster and message sizes on one machine. After the puts, it checks that
every node has all messages.
"""

import time
from pathlib import Path

import msgspec
from rich import box
from rich.console import Console
from rich.table import Table

from raftd.common.errors import LocalError
from raftd.lab.bench.loaders.beanstalkd import BeanstalkdConnection
from raftd.lab.bench.report import pyplot
from raftd.lab.bench.servers.base import Server
from raftd.lab.bench.servers.raftd import RaftdServer
from raftd.protocol.connection.admin import NoReply
from raftd.testing.local_cluster import wait_for
from raftd.testing.node_stats import fetch_stats

NODES = (3, 5, 7, 13)
SIZES = (4, 200, 640)
MESSAGES = (50, 100, 200, 500, 1000, 2000)
_STATS_TIMEOUT_S = 5.0


class EvaluationOptions(msgspec.Struct, frozen=True):
    """Options for `raftd bench evaluation`."""

    nodes: tuple[int, ...]
    messages: tuple[int, ...]
    data: Path | None
    plot: Path | None


class Point(msgspec.Struct, frozen=True):
    """The result of a measurement."""

    nodes: int
    size: int
    messages: int
    put_s: float
    consume_s: float


def measure(server: Server, nodes: int, size: int, messages: int) -> Point:
    """Put and consume `messages` messages.

    Raises LocalError if a node does not have all messages after the puts.
    """
    connection = BeanstalkdConnection(
        server.addresses[0], f"evaluation-{size}-{messages}", b"x" * size
    )
    try:
        started_s = time.perf_counter()
        for _ in range(messages):
            connection.put(1)
            _wait_for_count(connection, "puts_done")
        put_s = time.perf_counter() - started_s
        wait_for(
            lambda: all(_count_ready(address) == messages for address in server.addresses),
            description=f"{messages} messages on every node",
        )
        started_s = time.perf_counter()
        for _ in range(messages):
            connection.reserve(1)
            _wait_for_count(connection, "deletes_done")
        return Point(nodes, size, messages, put_s, time.perf_counter() - started_s)
    finally:
        connection.close()


def _wait_for_count(connection: BeanstalkdConnection, count: str) -> None:
    while not getattr(connection, count):
        connection.receive()
    setattr(connection, count, 0)


def _count_ready(address: tuple[str, int]) -> int:
    try:
        return int(fetch_stats(address, _STATS_TIMEOUT_S)["current-jobs-ready"])
    except NoReply as error:
        raise LocalError(str(error)) from None


def run(options: EvaluationOptions, console: Console) -> None:
    """Run the benchmark and report the results. Raises LocalError, OSError or LoadError."""
    # Fail early if matplotlib is not installed.
    plt = pyplot() if options.plot is not None else None
    points = []
    for nodes in options.nodes:
        with RaftdServer(options.data, nodes) as server:
            for size in SIZES:
                for messages in options.messages:
                    with console.status(f"{nodes} nodes, {messages} messages of {size} bytes"):
                        points.append(measure(server, nodes, size, messages))
            server.check()
    table = Table(
        caption="Time to put and to consume all messages, with one request in flight.",
        box=box.SIMPLE,
    )
    for heading in (
        "nodes",
        "bytes",
        "messages",
        "put s",
        "consume s",
        "ms per put",
        "ms per consume",
    ):
        table.add_column(heading, justify="right", no_wrap=True)
    for point in points:
        per_message = (
            f"{1e3 * seconds / point.messages:.2f}" for seconds in (point.put_s, point.consume_s)
        )
        table.add_row(
            str(point.nodes),
            str(point.size),
            f"{point.messages:,}",
            f"{point.put_s:.2f}",
            f"{point.consume_s:.2f}",
            *per_message,
        )
    console.print(table)
    if options.plot is None or plt is None:
        return
    figure, panes = plt.subplots(2, len(SIZES), figsize=(9, 5), squeeze=False, sharex=True)
    for column, size in enumerate(SIZES):
        for pane, field in zip(
            (panes[0][column], panes[1][column]), ("put_s", "consume_s"), strict=True
        ):
            for nodes in options.nodes:
                line = [point for point in points if (point.nodes, point.size) == (nodes, size)]
                pane.plot(
                    [point.messages for point in line],
                    [getattr(point, field) for point in line],
                    marker=".",
                    label=f"{nodes} nodes",
                )
            pane.set_title(f"{'put' if field == 'put_s' else 'consume'}, {size} bytes", fontsize=8)
            pane.tick_params(labelsize=7)
    panes[0][0].set_ylabel("s", fontsize=8)
    panes[1][0].set_xlabel("messages", fontsize=8)
    panes[0][0].legend(fontsize=7, frameon=False)
    figure.tight_layout()
    figure.savefig(options.plot, format="svg")
