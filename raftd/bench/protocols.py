"""`raftd bench client`: compare the client protocol with the line protocol.

With the client protocol, jobs are put in batches and received through subscriptions.

Each measurement uses a fresh cluster, because leftover jobs would make snapshots expensive.
"""

from __future__ import annotations

import statistics
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory

import msgspec
from rich import box
from rich.console import Console
from rich.table import Table

from raftd.addresses import format_address
from raftd.bench import rates
from raftd.bench.load import Protocol
from raftd.bench.loaders.raftd import BATCH
from raftd.bench.local import LocalCluster
from raftd.bench.rounds import Row
from raftd.bench.servers import Server, raftd_server
from raftd.client.blocking import Client
from raftd.tables import ensure_width

_NODES = 3
_SIZE = 200
#: Measurements to compare: operation, connections, and operations in flight on each connection.
_PUTS: dict[Protocol, Row] = {
    "beanstalkd": Row("put", 64, 64, _SIZE),
    "raftd": Row("put", 16, 4 * BATCH, _SIZE),
}
_ONE_BATCH: dict[Protocol, Row] = {
    "beanstalkd": Row("put", 64, 64, _SIZE),
    "raftd": Row("put", 16, BATCH, _SIZE),
}
_WORK: dict[Protocol, Row] = {
    "beanstalkd": Row("work", 64, 1, _SIZE),
    "raftd": Row("work", 64, 32, _SIZE),
}
_NAMES: dict[Protocol, str] = {"beanstalkd": "line protocol", "raftd": "client protocol"}
PAIRS = (_PUTS, _ONE_BATCH, _WORK)
#: Jobs to preload per second of measurement; more than either protocol can consume.
_JOBS_PER_SECOND = 50_000
_JOBS_PER_PUT = 1_000


class Options(msgspec.Struct, frozen=True):
    """Options for `raftd bench client`."""

    seconds: float
    rounds: int
    data: Path | None

    @property
    def rates(self) -> rates.Options:
        """Options for a single measurement."""
        return rates.Options(
            "put",
            _NODES,
            1,
            1,
            _SIZE,
            None,
            1,
            0,
            0,
            "all",
            self.seconds,
            1,
            1,
            (),
            False,
            self.data,
            None,
            None,
        )


@contextmanager
def _server(directory: Path, protocol: Protocol, row: Row, seconds: float) -> Iterator[Server]:
    """Start three nodes for clients of `protocol`, with enough jobs for the measurement."""
    directory.mkdir()
    cluster = LocalCluster(directory, _NODES)
    with raftd_server(directory, _NODES, cluster) as server:
        addresses = [cluster.address(node, "client") for node in cluster.nodes]
        with Client(
            "raftd://" + ",".join(format_address(*address) for address in addresses)
        ) as client:

            def prepare(tube: str) -> None:
                count = (
                    int((seconds + rates.WARM_UP_S) * _JOBS_PER_SECOND) if row.work == "work" else 0
                )
                for _ in range(0, count, _JOBS_PER_PUT):
                    client.put_many(tube, [b"x" * row.size] * _JOBS_PER_PUT, ttr=3600)
                client.stats(tube)  # wait until the node accepts the next connection

            if protocol == "raftd":
                server = msgspec.structs.replace(server, protocol=protocol, addresses=addresses)
            yield msgspec.structs.replace(server, prepare=prepare)


def run(options: Options, console: Console) -> None:
    """Measure the protocols alternately, and print the medians. Raises LocalError."""
    table = Table(
        caption="200-byte jobs, three nodes, medians. µs: processor time of all nodes per job.",
        box=box.SIMPLE,
    )
    for heading in (
        "line protocol",
        "ops/s",
        "µs",
        "client protocol",
        "ops/s",
        "µs",
        "ratio",
    ):
        table.add_column(
            heading, no_wrap=True, justify="left" if heading.endswith("protocol") else "right"
        )
    with TemporaryDirectory(prefix="raftd-bench-", dir=options.data) as directory:
        top = Path(directory).resolve()
        for number, pair in enumerate(PAIRS):
            results: dict[Protocol, list[tuple[float, float]]] = {protocol: [] for protocol in pair}
            for round_number in range(1, options.rounds + 1):
                for protocol, row in pair.items():
                    with _server(
                        top / f"{number}-{round_number}-{protocol}", protocol, row, options.seconds
                    ) as server:
                        measured = rates.measure(server, row, options.rates)
                    results[protocol].append(
                        (
                            measured.operations / measured.seconds,
                            sum(measured.cpu_s) * 1e6 / max(1, measured.operations),
                        )
                    )
                    rate = f"{results[protocol][-1][0]:10,.0f} /s"
                    line = f"{row.title:26} round {round_number}  {_NAMES[protocol]:16} {rate}"
                    console.print(line, highlight=False, soft_wrap=True)
            medians = {
                protocol: [statistics.median(values) for values in zip(*rounds, strict=True)]
                for protocol, rounds in results.items()
            }
            cells = [
                (pair[protocol].title, f"{rate:,.0f}", f"{cpu_us:.1f}")
                for protocol, (rate, cpu_us) in medians.items()
            ]
            table.add_row(
                *cells[0], *cells[1], f"{medians['raftd'][0] / medians['beanstalkd'][0]:.2f}"
            )
    ensure_width(console).print(table)
