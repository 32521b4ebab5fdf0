"""The tasks of all applications, their faults, and a stand-in for an error tracker."""

import logging
import os
import signal
import time
from contextlib import suppress
from pathlib import Path

#: Seconds for which the task `slow` runs.
SLOW_S = 1.5


def run(name):
    append("started", name)
    if name == "exception":
        raise ValueError("invalid order")
    if name == "kill":
        os.kill(os.getpid(), signal.SIGKILL)
    if name == "slow":
        time.sleep(SLOW_S)  # the task exceeds its time limit
    while name.startswith("blocked") and not Path(name).exists():
        time.sleep(0.01)  # the test creates the file in another process


def fail_once(fault, kind=ConnectionError):
    """Raise an exception if the test has created the file `fault`."""
    with suppress(FileNotFoundError):
        os.remove(fault)
        raise kind("the database is down")


def append(name, line):
    with open(name, "a") as file:
        file.write(f"{line}\n")


class Tracker(logging.Handler):
    def emit(self, record):
        append("errors", f"{record.name}: {record.getMessage()!r}")


# The other frameworks log each exception of a task themselves, even if its job does not die.
for name in "raftd", "django_tasks":
    logging.getLogger(name).addHandler(Tracker(logging.ERROR))
