"""The imitation of a cloud volume. It cannot be undone, so it runs in another process."""

import subprocess
import sys

import pytest

pytestmark = [pytest.mark.extended, pytest.mark.slow]

PROGRAM = """
import os, subprocess, sys, time
from concurrent.futures import ThreadPoolExecutor
from raftd.lab.bench.servers.slow_disk import delay_syncs

def sync(function):
    began_s = time.monotonic()
    with open(__file__) as file:
        function(file.fileno())
    print(f"{began_s} {time.monotonic()}\\n", end="")

if sys.argv[1:]:
    list(ThreadPoolExecutor().map(sync, [os.fsync, os.fdatasync]))
else:
    delay_syncs(0.5)
    subprocess.run([sys.executable, __file__, "child"], check=True)
"""


def test_syncs_in_the_threads_of_a_child_are_delayed_concurrently(tmp_path):
    (path := tmp_path / "program.py").write_text(PROGRAM)
    output = subprocess.check_output([sys.executable, path], text=True, timeout=30)
    (began_s, ended_s), (other_began_s, other_ended_s) = sorted(
        tuple(map(float, line.split())) for line in output.splitlines()
    )
    assert min(ended_s - began_s, other_ended_s - other_began_s) >= 0.5
    assert other_began_s < ended_s
