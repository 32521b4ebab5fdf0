"""Write the results of `tools.measure_comparison` to the README and the manual, with their chart.

    python -m tools.generate_comparison

It replaces the lines between `<!-- comparison: NAME -->` and `<!-- end -->`. Each sentence that
depends on the results is generated, so that the other text is true for any run.
"""

import math
import re
import textwrap
from collections.abc import Iterable, Sequence
from pathlib import Path
from statistics import median
from typing import Any

import msgspec

from raftd.lab.bench.failover import Fault
from raftd.lab.bench.loaders.generator import Work
from raftd.lab.bench.report import pyplot
from raftd.lab.bench.rounds import ServerResults

ROOT = Path(__file__).parent.parent
RESULTS = ROOT / "tools/comparison.json"
PAGES = (ROOT / "README.md", ROOT / "docs/start/performance.md")
CHART = ROOT / "docs/images/comparison.svg"

#: The title of each system, by its name for `raftd bench --against`.
SYSTEMS = {
    "raftd-production": "raftd",
    "nats-fsync-tls": "NATS JetStream",
    "rabbitmq-tls": "RabbitMQ",
    "postgresql-standby-tls": "PostgreSQL",
}
#: The work, connections, and requests in flight on each connection, by title.
WORKLOADS: dict[str, tuple[Work, int, int]] = {
    "empty a backlog": ("backlog", 8, 128),
    "put": ("put", 256, 1),
    "put, reserve and delete": ("cycle", 256, 1),
    "put, pipelined": ("put", 64, 64),
    "put, one client": ("put", 1, 1),
}
#: The workloads that are also measured on slow disks, and shown in the chart.
MAIN_WORKLOADS = list(WORKLOADS)[:3]
_README_WORKLOADS = [*MAIN_WORKLOADS, "put, one client"]
_FAULTS: dict[Fault, str] = {
    "kill": "killed",
    "pause": "paused",
    "isolation": "isolated",
    "leadership transfer": "transfers leadership",
}
_BLOCK = re.compile(r"(<!-- comparison: ([a-z ]+) -->\n).*?(?=<!-- end -->)", re.DOTALL)


class Settings(msgspec.Struct, frozen=True):
    """The number and duration of rounds, the size of the backlog, and the trials of each fault."""

    rounds: int = 3
    seconds: float = 2.5
    jobs: int = 100_000
    trials: int = 5


class Disk(msgspec.Struct, frozen=True):
    """The results on one kind of disk.

    For each workload, `rates` has the jobs per second of each server in each round. The servers are
    in the order of `SYSTEMS`.
    """

    sync_ms: float
    servers: list[str]
    rates: dict[str, list[list[int]]]


class Outages(msgspec.Struct, frozen=True):
    """The downtime in each trial of a fault."""

    server: str
    fault: Fault
    times_ms: list[int]

    @property
    def system(self) -> str:
        return next(title for title in SYSTEMS.values() if self.server.startswith(title))


class Run(msgspec.Struct, frozen=True):
    """The contents of `RESULTS`."""

    settings: Settings
    version: str
    python: str
    cores: int
    local_disk: Disk
    slow_disk: Disk
    failover: list[Outages]


def read_run() -> Run:
    return msgspec.json.decode(RESULTS.read_bytes(), type=Run)


def format_number(value: float) -> str:
    """Return an integer with at most three significant digits."""
    return f"{float(f'{value:.3g}'):,.0f}"


def format_spread(values: Sequence[int]) -> str:
    middle, low, high = map(format_number, (median(values), min(values), max(values)))
    return f"{middle} ({low}–{high})"


def format_rates(rates: list[list[int]]) -> list[str]:
    """Return a cell for each server. The fastest is bold if its range overlaps no other."""
    results = [ServerResults(rates=list(rounds)) for rounds in rates]
    best = max(results, key=lambda result: result.rate)
    leads = all(best.differs_from(other) for other in results if other is not best)
    return [
        f"**{format_spread(rounds)}**" if leads and result is best else format_spread(rounds)
        for rounds, result in zip(rates, results, strict=True)
    ]


def format_table(headings: Sequence[str], rows: Iterable[Sequence[str]]) -> str:
    header, *body = (f"| {' | '.join(cells)} |" for cells in (headings, *rows))
    return "\n".join([header, "|---" * len(headings) + "|", *body])


def format_disk(disk: Disk, workloads: Sequence[str]) -> str:
    columns = (format_rates(disk.rates[name]) for name in workloads)
    return format_table(["system", *workloads], zip(SYSTEMS.values(), *columns, strict=True))


def format_paragraph(text: str) -> str:
    return textwrap.fill(text, 100, break_on_hyphens=False)


def format_blocks(run: Run) -> dict[str, str]:
    """Return the text of each generated block, by name."""
    settings = run.settings
    versions = [re.match(r"[^,]+", server)[0] for server in run.local_disk.servers[1:]]
    killed = next(outages.times_ms for outages in run.failover if outages.fault == "kill")
    failover = (
        (outages.system, _FAULTS[outages.fault], format_spread(outages.times_ms))
        for outages in run.failover
    )
    return {
        "summary": format_disk(run.local_disk, _README_WORKLOADS)
        + "\n\n"
        + format_paragraph(
            f"Servers and clients shared one machine with {run.cores} cores. When raftd's leader "
            f"was killed, requests paused for {format_spread(killed)} ms."
        ),
        "run": format_paragraph(
            f"The run compared raftd {run.version} with {', '.join(versions[:-1])} and "
            f"{versions[-1]}. raftd ran on {run.python}. The servers and the load generator shared "
            f"{run.cores} cores. The systems took turns in {settings.rounds} rounds, each of "
            f"{settings.seconds:g} seconds or with a backlog of {settings.jobs:,} jobs."
        ),
        "local disk": f"A write with fsync took {run.local_disk.sync_ms:.2g} ms.\n\n"
        + format_disk(run.local_disk, list(WORKLOADS)),
        "slow disk": f"With the delay, a write with fsync took {run.slow_disk.sync_ms:.2g} ms.\n\n"
        + format_disk(run.slow_disk, MAIN_WORKLOADS),
        "failover": format_table(
            ["system", "leader", f"downtime in ms: median and range of {settings.trials} trials"],
            failover,
        ),
    }


def update_page(text: str, run: Run) -> str:
    blocks = format_blocks(run)
    return _BLOCK.sub(lambda match: f"{match[1]}\n{blocks[match[2]]}\n\n", text)


def draw_bars(pane: Any, title: str, values: dict[str, list[int]]) -> None:
    """Draw a bar for each median, with a line for the range."""
    for position, (label, rounds) in enumerate(values.items()):
        color = "#1f6feb" if label.startswith("raftd") else "#afb8c1"
        pane.barh(position, median(rounds), color=color)
        pane.hlines(position, min(rounds), max(rounds), color="black", linewidth=1)
        pane.annotate(f"  {format_number(median(rounds))}", (max(rounds), position), va="center")
    pane.set_title(title, loc="left")
    pane.set_yticks(range(len(values)), values if pane.get_subplotspec().is_first_col() else [])
    pane.set_xlim(0, math.ceil(1.3 * max(map(max, values.values()))))
    pane.set_xticks([])
    pane.invert_yaxis()
    pane.tick_params(left=False)
    pane.spines[["top", "right", "bottom"]].set_visible(False)


def draw_chart(run: Run, path: Path) -> None:
    # Without a fixed salt and date, the same results would give different files.
    style = {"svg.hashsalt": "raftd", "svg.fonttype": "none", "font.size": 9, "axes.titlesize": 9}
    with pyplot().rc_context(style):
        figure = pyplot().figure(figsize=(9, 5.6), layout="constrained")
        local, slow, failover = figure.subfigures(3)
        for part, title, disk in ((local, "Local", run.local_disk), (slow, "Slow", run.slow_disk)):
            part.suptitle(f"{title} disks: jobs per second", weight="bold")
            panes = part.subplots(1, len(MAIN_WORKLOADS))
            for pane, name in zip(panes, MAIN_WORKLOADS, strict=True):
                draw_bars(pane, name, dict(zip(SYSTEMS.values(), disk.rates[name], strict=True)))
        failover.suptitle("Failover: downtime in ms (shorter is better)", weight="bold")
        times = {f"{one.system}, {_FAULTS[one.fault]}": one.times_ms for one in run.failover}
        draw_bars(failover.subplots(), "", times)
        figure.savefig(path, metadata={"Date": None})


def main() -> None:
    run = read_run()
    for page in PAGES:
        page.write_text(update_page(page.read_text(), run))
    draw_chart(run, CHART)


if __name__ == "__main__":
    main()
