"""The figures that `tools.generate_comparison` writes to the README and the manual."""

import re
from statistics import median

import pytest

from raftd.cli.docs import read_section
from raftd.lab.bench.report import COMPARISON
from tools import generate_comparison as comparison


def test_results_come_from_a_full_run():
    assert comparison.read_run().settings == comparison.Settings()


@pytest.mark.parametrize("page", comparison.PAGES, ids=lambda page: page.name)
def test_page_is_current(page):
    text = page.read_text()
    assert text == comparison.update_page(text, comparison.read_run())


def test_each_block_is_on_one_page():
    text = "".join(page.read_text() for page in comparison.PAGES)
    names = re.findall(r"<!-- comparison: (.*) -->", text)
    assert sorted(names) == sorted(comparison.format_blocks(comparison.read_run()))


def test_chart_is_current():
    run = comparison.read_run()
    disks = (run.local_disk, run.slow_disk)
    bars = [one for disk in disks for name in comparison.MAIN_WORKLOADS for one in disk.rates[name]]
    bars += [outages.times_ms for outages in run.failover]
    labels = re.findall(r"> +([\d,]+)</text>", comparison.CHART.read_text())
    assert labels == [comparison.format_number(median(values)) for values in bars]


@pytest.mark.parametrize("title", comparison.WORKLOADS)
def test_manual_describes_the_workload(title):
    _, *counts = workload = comparison.WORKLOADS[title]
    assert workload in COMPARISON
    description = re.search(rf"^\| {title} \|(.*)", read_section("performance"), re.MULTILINE)[1]
    assert re.findall(r"\d+", description) == [str(count) for count in counts if count > 1]


@pytest.mark.parametrize(
    ("rates", "cells"),
    [
        ([[5, 6, 7], [8, 12_345, 9]], ["6 (5–7)", "**9 (8–12,300)**"]),
        ([[5, 6, 8], [8, 10, 9]], ["6 (5–8)", "9 (8–10)"]),
        ([[1, 1, 1], [1, 2, 9], [7, 8, 9]], ["1 (1–1)", "2 (1–9)", "8 (7–9)"]),
    ],
)
def test_figure_is_bold_only_if_its_range_is_above_all_others(rates, cells):
    assert comparison.format_rates(rates) == cells
