"""The scripts in this directory. `harness.py` describes their commands."""

import os
from pathlib import Path

import pytest

from tests.lab.cluster_scripts.harness import run_script

SCRIPTS = sorted(Path(__file__).parent.glob("*.txt"))


@pytest.mark.parametrize("path", SCRIPTS, ids=lambda path: path.stem)
def test_script_has_the_expected_output(path):
    expected, current = run_script(path, rewrite=bool(os.environ.get("RAFTD_REWRITE")))
    assert current == expected
