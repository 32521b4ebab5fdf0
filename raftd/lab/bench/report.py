"""Present `raftd bench` results as tables, JSON and plots."""

import math
import sys
from pathlib import Path
from typing import Any

import msgspec
from rich import box
from rich.console import Console
from rich.table import Column, Table

from raftd.common.errors import LocalError
from raftd.lab.bench.host import describe_python
from raftd.lab.bench.loaders.generator import Work
from raftd.lab.bench.rounds import MIN_ROUNDS, Row, ServerResults

QUANTILES = (0.5, 0.99, 0.999, 1.0)

#: Rows for `--comparison`: work, connections, and in-flight requests per connection.
COMPARISON: tuple[tuple[Work, int, int], ...] = (
    ("backlog", 8, 128),
    ("put", 64, 64),
    ("put", 256, 1),
    ("put", 64, 1),
    ("cycle", 64, 1),
    ("cycle", 256, 1),
    ("put", 1, 1),
)

_NO_LEAD = f"≈: no lead, because the ranges overlap or there are fewer than {MIN_ROUNDS} rounds."
_RATES_CAPTION = (
    "ops/s: median throughput across rounds. Ratio: throughput of raftd divided by that of the "
    f"server. {_NO_LEAD} A cycle is a put, a reserve and a delete. A handoff is a put at one "
    "node, then a reserve and a delete at another. In a backlog, workers reserve and delete jobs "
    "that were put before the round."
)
_SUMMARY_CAPTION = "Operations per second: the median and the range of the rounds."
_RATIOS_CAPTION = f'Median throughput of "{{}}" divided by that of the server. {_NO_LEAD}'
_SNAPSHOTS_CAPTION = "Snapshots completed in each round after the warm-up, summed over all nodes."
_COSTS_CAPTION = (
    "CPU time per operation in µs for the leader, each follower and all processes. "
    "Load: CPU usage of the busiest load generator. KB written, fsyncs and loop iterations: "
    "per operation, across all processes."
)


def _format_number(value: float | None, form: str) -> str:
    return "–" if value is None else format(value, form)


def show_round(row: Row, name: str, result: ServerResults, console: Console) -> None:
    """Print a line with the result of the latest round."""
    line = f"{row.title:23} round {len(result.rates)}  {name:35} {result.rates[-1]:8,.0f} /s"
    if result.snapshots and (count := result.snapshots[-1]):
        line += f", {count} snapshot{'s' if count > 1 else ''}"
    console.print(line, highlight=False, soft_wrap=True)


def show(measured: dict[tuple[Row, str], ServerResults], console: Console) -> None:
    """Print the results in two tables: performance and resource usage."""
    quantiles = [f"p{100 * fraction:g} ms" if fraction < 1 else "max ms" for fraction in QUANTILES]
    rates, costs = (
        _create_table(_RATES_CAPTION, "ops/s", "range", "ratio", *quantiles),
        _create_table(
            _COSTS_CAPTION, "leader", "follower", "all", "load", "KB", "fsyncs", "iterations"
        ),
    )
    raftd_results: dict[Row, ServerResults] = {}  # raftd is the first server of each row
    for (row, name), result in measured.items():
        raftd_result = raftd_results.setdefault(row, result)
        ratio = "–" if result is raftd_result else _format_ratio(raftd_result, result)
        latencies = (f"{result.quantile_s(fraction) * 1e3:.2f}" for fraction in QUANTILES)
        throughput = f"{result.rate:,.0f}", _format_range(result)
        rates.add_row(row.title, name, *throughput, ratio, *latencies)
        per_operation = (
            _format_number(result.leader_us, ".1f"),
            _format_number(result.follower_us, ".1f"),
            _format_number(result.total_us, ".1f"),
            f"{result.generator_cpu:.0%}",
            _format_number((result.per_operation(result.counts.written_bytes) or 0) / 1024, ".2f"),
            _format_number(result.per_operation(result.counts.fsyncs), ".3f"),
            _format_number(result.per_operation(result.counts.loop_iterations), ".3f"),
        )
        costs.add_row(row.title, name, *per_operation)
    _print_table(rates, console)
    _print_table(costs, console)
    for (row, name), result in measured.items():
        if row.rate is not None and result.rate < 0.99 * row.rate:
            console.print(
                f"{row.title}: {name} did not reach this rate; "
                f"{result.unanswered:,} operations were in flight at the end",
                highlight=False,
            )


def show_summary(
    measured: dict[tuple[Row, str], ServerResults], console: Console, baseline: str | None = None
) -> None:
    """Print each server's durability, and tables with one column per workload.

    The ratios compare the server named `baseline`, by default the first, with the others.
    """
    rows = list(dict.fromkeys(row for row, _ in measured))
    durabilities = {name: result.durability for (_, name), result in measured.items()}
    if baseline not in durabilities:
        baseline = next(iter(durabilities))
    guarantees = Table("server", "an acknowledged job is", box=box.MARKDOWN)
    rates, ratios, snapshots = (
        Table(
            "server",
            *(Column(row.title, justify="right") for row in rows),
            caption=caption,
            box=box.MARKDOWN,
        )
        for caption in (_SUMMARY_CAPTION, _RATIOS_CAPTION.format(baseline), _SNAPSHOTS_CAPTION)
    )
    for name, durability in durabilities.items():
        results = [measured[row, name] for row in rows]
        guarantees.add_row(name, durability)
        rates.add_row(name, *map(_format_rate, results))
        if name != baseline:
            baselines = (measured[row, baseline] for row in rows)
            ratios.add_row(name, *map(_format_ratio, baselines, results, strict=False))
        if results[0].snapshots:
            snapshots.add_row(name, *(", ".join(map(str, result.snapshots)) for result in results))
    for table in (guarantees, rates, ratios, snapshots):
        if table.row_count:
            _print_table(table, console)


def _format_rate(result: ServerResults) -> str:
    spread = f" ({_format_range(result)})" if len(result.rates) > 1 else ""
    return f"{result.rate:,.0f}{spread}"


def _format_range(result: ServerResults) -> str:
    return f"{min(result.rates):,.0f}–{max(result.rates):,.0f}"


def _format_ratio(baseline: ServerResults, other: ServerResults) -> str:
    if not other.rate:
        return "–"
    mark = "" if baseline.differs_from(other) else "≈ "
    return f"{mark}{baseline.rate / other.rate:.2f}"


def _print_table(table: Table, console: Console) -> None:
    """Print a table without truncating its cells, even if it is wider than the terminal."""
    unlimited = console.options.update_width(sys.maxsize)
    table.width = console.measure(table, options=unlimited).maximum
    console.print(table, crop=False)


def _create_table(caption: str, *headings: str) -> Table:
    table = Table(caption=caption, box=box.SIMPLE)
    table.add_column("", no_wrap=True)
    table.add_column("server", no_wrap=True)
    for heading in headings:
        table.add_column(heading, no_wrap=True, justify="right")
    return table


def write_json(
    measured: dict[tuple[Row, str], ServerResults], options: object, sync_s: float, path: Path
) -> None:
    """Write the options and all results to a JSON file. Raises LocalError.

    `cpu_us` has one list per round, giving each process's CPU time per operation, leader first.
    """
    rows = [
        {
            "row": row,
            "server": name,
            "durability": result.durability,
            "rates": result.rates,
            "snapshots": result.snapshots,
            "latencies_ms": {
                f"{100 * fraction:g}": result.quantile_s(fraction) * 1e3 for fraction in QUANTILES
            },
            "cpu_us": result.cpu_us,
            "load": result.generator_cpu,
            "operations": result.operations,
            "counts": result.counts,
            "unanswered": result.unanswered,
        }
        for (row, name), result in measured.items()
    ]
    document = {
        "options": options,
        "python": describe_python(),
        "sync_ms": sync_s * 1e3,
        "rows": rows,
    }
    try:
        path.write_bytes(msgspec.json.format(msgspec.json.encode(document)) + b"\n")
    except OSError as error:
        raise LocalError(f"cannot write {path}: {error.strerror}") from None


def pyplot() -> Any:
    """Return matplotlib.pyplot. Raises LocalError if it is not installed."""
    try:
        import matplotlib

        matplotlib.use("svg")
        from matplotlib import pyplot
    except ImportError:
        raise LocalError("--plot requires matplotlib: pip install matplotlib") from None
    return pyplot


def plot(measured: dict[tuple[Row, str], ServerResults], path: Path) -> None:
    """Plot the throughput as bars, with a group for each row. Raises LocalError."""
    rows = list(dict.fromkeys(row for row, _ in measured))
    names = list(dict.fromkeys(name for _, name in measured))
    figure, panes = pyplot().subplots(
        1, len(rows), figsize=(2.2 * len(rows) + 1, 3.2), squeeze=False
    )
    for pane, row in zip(panes[0], rows, strict=True):
        for position, name in enumerate(names):
            result = measured.get((row, name))
            if result is not None:
                pane.bar(position, result.rate, color=f"C{position}", label=name)
        pane.set_title(row.title, fontsize=8)
        pane.set_xticks([])
        pane.tick_params(labelsize=7)
    panes[0][0].set_ylabel("operations per second", fontsize=8)
    figure.legend(
        *panes[0][0].get_legend_handles_labels(),
        loc="lower center",
        ncols=min(len(names), len(rows)),
        fontsize=8,
        frameon=False,
    )
    figure.tight_layout(rect=(0, 0.06 * math.ceil(len(names) / len(rows)), 1, 1))
    try:
        figure.savefig(path, format="svg")
    except OSError as error:
        raise LocalError(f"cannot write {path}: {error.strerror}") from None
