"""`raftd bench client`: compare the client protocol with the line protocol.

With the client protocol, jobs are put in batches and received through subscriptions.

Each measurement uses a fresh cluster, because leftover jobs would make snapshots expensive.
"""

from pathlib import Path

import msgspec
from rich import box
from rich.console import Console
from rich.table import Table

from raftd.common.console_width import ensure_width
from raftd.lab.bench.host import show_python
from raftd.lab.bench.loaders.generator import Protocol
from raftd.lab.bench.loaders.raftd import BATCH
from raftd.lab.bench.measurement import LoadOptions, measure
from raftd.lab.bench.rounds import Row, ServerResults
from raftd.lab.bench.servers.raftd import RaftdServer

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
_JOBS_PER_SECOND = 100_000


class ClientBenchOptions(msgspec.Struct, frozen=True):
    """Options for `raftd bench client`."""

    seconds: float
    rounds: int
    data: Path | None


class _PreloadedServer(RaftdServer):
    """A cluster that fills each tube with `jobs` jobs before it is measured."""

    def __init__(self, data: Path | None, protocol: Protocol, jobs: int) -> None:
        super().__init__(data, protocol=protocol)
        self._jobs = jobs

    def prepare(self, tube: str) -> None:
        self.fill(tube, self._jobs, b"x" * _SIZE)
        super().prepare(tube)


def run(options: ClientBenchOptions, console: Console) -> None:
    """Measure the protocols alternately, and print the medians. Raises LocalError."""
    show_python(console)
    table = Table(
        caption="200-byte jobs, three nodes, medians. µs: CPU time of all nodes per job.",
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
    load = LoadOptions(seconds=options.seconds)
    jobs = int((load.warm_up + load.seconds) * _JOBS_PER_SECOND)
    for pair in PAIRS:
        results = {protocol: ServerResults() for protocol in pair}
        for round_number in range(1, options.rounds + 1):
            for protocol, row in pair.items():
                preloaded = jobs if row.work == "work" else 0
                with _PreloadedServer(options.data, protocol, preloaded) as server:
                    results[protocol].add(measure(server, row, load))
                rate = f"{results[protocol].rates[-1]:10,.0f} /s"
                line = f"{row.title:26} round {round_number}  {_NAMES[protocol]:16} {rate}"
                console.print(line, highlight=False, soft_wrap=True)
        cells = [
            (pair[protocol].title, f"{result.rate:,.0f}", f"{result.total_us or 0:.1f}")
            for protocol, result in results.items()
        ]
        ratio = results["raftd"].rate / results["beanstalkd"].rate
        table.add_row(*cells[0], *cells[1], f"{ratio:.2f}")
    ensure_width(console).print(table)
