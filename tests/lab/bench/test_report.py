"""Test the reports of measurements: tables, files and plots."""

from collections import Counter

import msgspec
import pytest
from rich.console import Console

from raftd.common.errors import LocalError
from raftd.lab.bench import evaluation, host, report
from raftd.lab.bench.rounds import ProcessCounts, Round, Row, ServerResults
from raftd.lab.bench.servers.raftd import RaftdServer

pytestmark = pytest.mark.slow


def measured() -> dict[tuple[Row, str], ServerResults]:
    """Return results of one row in which raftd is twice as fast as another server."""
    row, found = Row("put", 64, 1, 200), {}
    for name, count, counts in (
        ("raftd, 3 nodes", 200, ProcessCounts(4096, 20, 10)),
        ("other", 100, ProcessCounts(2048)),
    ):
        found[row, name] = ServerResults("synced")
        found[row, name].add(Round(Counter({100: count}), 1.0, 0.1, [0.2, 0.1], counts))
    return found


def test_tables_show_ratios_and_costs():
    console = Console(width=140)
    with console.capture() as captured:
        report.show(measured(), console)
    lines = [" ".join(line.split()) for line in captured.get().splitlines()]
    assert "put, 64 conns raftd, 3 nodes 200 200–200 – 1.00 1.00 1.00 1.00" in lines
    assert "put, 64 conns other 100 100–100 ≈ 2.00 1.00 1.00 1.00 1.00" in lines
    assert "put, 64 conns raftd, 3 nodes 1000.0 500.0 1500.0 10% 0.02 0.100 0.050" in lines
    assert "put, 64 conns other 2000.0 1000.0 3000.0 10% 0.02 – –" in lines


def test_summary_is_not_truncated_on_a_narrow_terminal():
    console = Console(width=20)
    with console.capture() as captured:
        report.show_summary(measured(), console)
    assert {" ".join(line.split()) for line in captured.get().splitlines()} >= {
        "| other | synced |",
        "| server | put, 64 conns |",
        "| raftd, 3 nodes | 200 |",
        "| other | 100 |",
        "| other | ≈ 2.00 |",
    }


@pytest.mark.parametrize(
    ("ours", "theirs", "rate", "ratio"),
    [
        ([200, 300, 270], [50, 199, 180], "180 (50–199)", "1.50"),
        ([200, 300, 270], [301, 400, 360], "360 (301–400)", "0.75"),
        # Production is ahead in each round, but by less than the spread.
        ([200, 300, 270], [50, 200, 180], "180 (50–200)", "≈ 1.50"),
        ([200, 300, 270], [290, 400, 360], "360 (290–400)", "≈ 0.75"),
        ([200, 200], [100, 100], "100 (100–100)", "≈ 2.00"),
        ([200, 300, 270], [0, 0, 0], "0 (0–0)", "–"),
    ],
)
def test_summary_claims_no_lead_within_the_spread(ours, theirs, rate, ratio):
    row = Row("put", 64, 1, 200)
    found = {
        (row, "other"): ServerResults(rates=theirs),
        (row, "production"): ServerResults(rates=ours),
    }
    console = Console(width=140)
    with console.capture() as captured:
        report.show_summary(found, console, "production")
    lines = {" ".join(line.split()) for line in captured.get().splitlines()}
    assert lines >= {f"| other | {rate} |", f"| other | {ratio} |"}


def test_snapshots_of_each_round_are_shown():
    row, found = Row("put", 64, 1, 200), {}
    console = Console(width=140)
    with console.capture() as captured:
        for name, counts in (("raftd", [0, 1, 2]), ("other", [None] * 3)):
            result = found[row, name] = ServerResults()
            for snapshots in counts:
                result.add(Round(Counter({1: 90}), 1, 0, [], ProcessCounts(0, 0, 0, snapshots)))
                report.show_round(row, name, result, console)
        report.show_summary(found, console)
    assert {" ".join(line.split()) for line in captured.get().splitlines()} >= {
        "put, 64 conns round 3 raftd 90 /s, 2 snapshots",
        "put, 64 conns round 3 other 90 /s",
        "| raftd | 0, 1, 2 |",
    }


@pytest.mark.parametrize(("options", "warns"), [("'--enable-optimizations'", False), ("", True)])
def test_unoptimized_python_causes_a_warning(options, warns, monkeypatch, capsys):
    monkeypatch.setattr("sys.base_prefix", "/opt/python")
    monkeypatch.setattr("sysconfig.get_config_var", {"CONFIG_ARGS": options}.get)
    host.show_python(Console())
    output = capsys.readouterr().out
    assert ("warning:" in output, "without PGO" in output) == (warns, warns)


def test_missed_rate_of_an_open_loop_is_reported():
    row = Row("put", 64, 1, 200, 500.0)
    one = ServerResults()
    one.add(Round(Counter({100: 400}), 1.0, 0.1, [], ProcessCounts(0), 77))
    console = Console(width=140)
    with console.capture() as captured:
        report.show({(row, "slow"): one}, console)
    assert "slow did not reach this rate; 77 operations were in flight at the end" in captured.get()


def test_json_file_has_all_results(tmp_path):
    report.write_json(measured(), {"nodes": 3}, 0.0002, tmp_path / "figures.json")
    kept = msgspec.json.decode((tmp_path / "figures.json").read_bytes())
    assert kept["sync_ms"] == 0.2
    assert kept["options"] == {"nodes": 3}
    assert [(row["server"], row["rates"], row["operations"]) for row in kept["rows"]] == [
        ("raftd, 3 nodes", [200.0], 200),
        ("other", [100.0], 100),
    ]
    with pytest.raises(LocalError, match="No such file"):
        report.write_json(measured(), {}, 0.0002, tmp_path / "missing" / "figures.json")


@pytest.mark.extended
def test_plot(tmp_path):
    pytest.importorskip("matplotlib", reason="matplotlib, of the extra `plot`, is not installed")
    report.plot(measured(), tmp_path / "rates.svg")
    assert (tmp_path / "rates.svg").read_text().startswith("<?xml")


def test_evaluation_waits_for_every_node(tmp_path):
    with RaftdServer(tmp_path, 1) as server:
        point = evaluation.measure(server, 1, 4, 30)
    assert (point.nodes, point.size, point.messages) == (1, 4, 30)
    assert point.put_s > 0
    assert point.consume_s > 0
