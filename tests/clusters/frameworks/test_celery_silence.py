"""The silence limit of a Celery worker, which returns the jobs of a lost machine behind a proxy."""

import subprocess
import sys

import pytest

pytestmark = [pytest.mark.extended, pytest.mark.slow]

#: Prints the limits in seconds of a worker's main process, and of a process that it forks.
PROGRAM = """
import os, sys
import celery, raftd.celery
from celery.concurrency import get_implementation

app = celery.Celery("shop")
raftd.celery.configure(app, sys.argv[1])
app.WorkController(pool_cls={pool})

def print_limit():
    with app.connection_for_read() as connection:
        print(connection.connect().raftd.core.silence_ms // 1000, flush=True)

print_limit()
if os.fork() == 0:
    print_limit()
    os._exit(0)
os.wait()
"""


@pytest.mark.parametrize(
    ("pool", "limit_s"),
    [
        ("None", 120),
        ("'processes'", 120),
        ("get_implementation('prefork')", 120),
        ("get_implementation('threads')", 86_400),
        ("'solo'", 86_400),
    ],
)
def test_only_a_process_that_runs_no_tasks_has_a_short_limit(node_url, pool, limit_s):
    command = [sys.executable, "-c", PROGRAM.format(pool=pool), node_url]
    assert subprocess.check_output(command, timeout=60).split() == [b"%d" % limit_s, b"86400"]
