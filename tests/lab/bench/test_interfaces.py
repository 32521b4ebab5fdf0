"""Test `python -m tools.measure_interfaces`."""

import re
import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = [pytest.mark.load, pytest.mark.measured, pytest.mark.wide, pytest.mark.slow]

ROWS = ["tasks.run.sync", "twisted.consume", "dramatiq.results", "http.search", "command.put"]


def test_a_row_of_each_interface_has_a_ratio_for_both_sizes():
    command = [sys.executable, "-m", "tools.measure_interfaces", "--rounds", "1", *ROWS]
    root = Path(__file__).parents[3]
    done = subprocess.run(command, cwd=root, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    assert re.findall(r"(?m)^(\S+)(?: +[\d,]+ \w+: +\d+\.\d\d){2}", done.stdout) == ROWS
