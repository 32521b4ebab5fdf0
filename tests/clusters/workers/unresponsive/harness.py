"""A trial: all cells of one event run at the same time on one cluster, each in its own tube.

A trial changes routing rules, so it runs in its own namespaces. Its processes end with them.
"""

import fcntl
import json
import os
import signal
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import cache
from pathlib import Path

import pytest

from raftd.client import Client
from raftd.common.errors import LocalError
from raftd.protocol.connection.admin import AdminConnection
from raftd.protocol.wire.client import JobEventsRequest
from raftd.testing.local_cluster import wait_for
from tests.clusters.membership.statefulset import ISOLATED, run
from tests.clusters.secure import SecureCluster
from tests.clusters.workers.unresponsive.cells import KINDS, Cell, Observation
from tests.protocols.languages.harness import require
from tests.support import forks
from tests.support.paths import ROOT

#: Seconds for which the quorum is lost. Periods of up to 20 seconds end during the outage.
OUTAGE_S = 22
#: Seconds after the end of the event at which each tube gets a second job, and at which the workers
#: that are alive return. `raftd work` replaces a process that has been frozen for a minute.
SECOND_JOB_S = 10
RETURN_S = 25

_WAIT_S = 90
_TRIAL_TIMEOUT_S = 600
_POLL_S = 0.25
#: Number of workers that start at the same time. More would starve the nodes.
_CONCURRENT_STARTS = 4
_PROGRAMS = "tests.clusters.workers.failed_jobs.programs"


def isolate(module, directory, *arguments):
    """Run a module in new namespaces, and return the observations that it writes to `directory`."""
    require("ip")
    if os.geteuid() != 0:
        pytest.skip("network namespaces require root")
    if subprocess.run([*ISOLATED, "true"]).returncode:
        pytest.skip("this system does not permit new namespaces")
    command = [*ISOLATED, sys.executable, "-m", module, directory, *arguments]
    subprocess.run(command, cwd=ROOT, check=True, timeout=_TRIAL_TIMEOUT_S)
    return json.loads((directory / "observations.json").read_text())


def run_trial(directory, cells):
    """Return the observation of each cell. All cells must have the same event."""
    rows = isolate(__name__, directory, json.dumps(cells))
    return {cell: Observation(*row) for cell, row in zip(cells, rows, strict=True)}


@cache
def _find_fork_server(imports):
    return forks.start_server("-m", _PROGRAMS, *imports.split())


def _find_local_ports(session):
    """Return the ports of the TCP sockets of all processes in a session."""
    files = set()
    for process in Path("/proc").glob("[0-9]*"):
        with suppress(ProcessLookupError, FileNotFoundError):
            if os.getsid(int(process.name)) == session:
                for descriptor in (process / "fd").iterdir():
                    with suppress(FileNotFoundError):
                        files.add(os.readlink(descriptor))
    rows = map(str.split, Path("/proc/net/tcp").read_text().splitlines()[1:])
    return {int(row[1][-4:], 16) for row in rows if f"socket:[{row[9]}]" in files}


def _sleep_until(time_s):
    time.sleep(max(0, time_s - time.time()))


class Absentee:
    """The worker of a cell, and its two jobs."""

    def __init__(self, cell, cluster, queue):
        self.cell, self._kind = cell, KINDS[cell.kind]
        self._url, self._queue = cluster.url(), queue
        self._tube = f"{cell.kind}.{cell.way}"
        self._directory = cluster.directory / self._tube
        self._directory.mkdir()
        self._log = (self._directory / "log").open("a")
        self._lock = (self._directory / "lock").open("w")
        self._fork_server = _find_fork_server(self._kind.worker.imports)
        (self._directory / "started").touch()

    def begin(self):
        """Start the worker, and wait until it runs the first job. The second job is delayed."""
        self._queue.set_policy(self._tube, {"default_ttr_s": self._kind.ttr_s})
        application = f"{_PROGRAMS}.{self._kind.worker.application}"
        sender = self._fork(f"{_PROGRAMS}.sender", application, "second", "absence")
        assert sender.wait(_WAIT_S) == 0, f"the sender has failed; see {self._directory}"
        second = self._queue.reserve(self._tube, timeout=_WAIT_S)
        second.release(delay=_TRIAL_TIMEOUT_S)
        self._second, self._first = second.id, self._queue.peek_next(self._tube).id
        self._start_worker()
        self._wait(self._count_runs, "the first run")

    def leave(self):
        way, group = self.cell.way, self._worker.pid
        if way == "killed":
            os.killpg(group, signal.SIGKILL)
        elif way in ("stopped", "lost"):
            os.killpg(group, signal.SIGSTOP)
        else:
            fcntl.flock(self._lock, fcntl.LOCK_EX)
            (self._directory / "lock").rename(self._directory / "leave")
            self._wait((self._directory / "blocked").exists, "the blocking call")
        self._left_s = time.time()
        if way == "killed":
            self._wait(lambda: not _find_local_ports(group), "the end of the connections")
        elif way == "lost":
            for port in _find_local_ports(group):
                run(f"ip rule add priority 1 ipproto tcp sport {port} blackhole")
        self._ttr_end_s = self._queue.peek(self._first).left + time.time()

    def offer_second_job(self):
        self._queue.kick_job(self._second)

    def has_second_job(self):
        job = self._queue.peek(self._second)
        return job is None or job.reserves > 1

    def has_lost_first_job(self):
        return self._queue.peek(self._first).state != "reserved"

    def come_back(self):
        """Let the worker continue, or replace it if it is dead."""
        self._has_received_job = self.has_second_job()
        (self._directory / "return").touch()
        self._lock.close()
        if self.cell.is_dead:
            self._start_worker()
        elif self.cell.way == "stopped":
            os.killpg(self._worker.pid, signal.SIGCONT)

    def has_finished(self):
        return not (self._queue.peek(self._first) or self._queue.peek(self._second))

    def observe(self, connection, event_s, event_end_s):
        events = connection.send_request(JobEventsRequest(0, self._first)).reply.events
        ends = (event for event in events if event.what not in ("put", "reserved", "touched"))
        end = next(ends, None)
        return Observation(
            event_s - self._left_s,
            event_end_s - self._left_s,
            self._ttr_end_s - self._left_s,
            end.time_ms / 1_000 - self._left_s if end and end.what != "deleted" else None,
            self._has_received_job,
            self._count_runs(),
            self.has_finished(),
        )

    def _count_runs(self):
        return (self._directory / "started").read_text().split().count("absence")

    def _wait(self, condition, description):
        wait_for(condition, _WAIT_S, f"{description}; see {self._directory}", _POLL_S)

    def _start_worker(self):
        values = {"tube": self._tube, "programs": ROOT / _PROGRAMS.replace(".", "/")}
        words = self._kind.worker.command.split()
        self._worker = self._fork(*(word.format(**values) for word in words))

    def _fork(self, *arguments):
        environment = os.environ | {
            "TUBE": self._tube,
            "WAY": self.cell.way,
            "BROKER_URL": self._url,
            "RAFTD_URL": self._url,
            "PYTHON": sys.executable,
        }
        with open(os.devnull) as nothing:
            files = nothing, self._log, self._log
            directory, server = self._directory, self._fork_server
            return forks.ForkedProcess(arguments, files, directory, environment, server)


class Trial:
    """Three nodes with TLS and a user, and workers that are all connected to one of them."""

    def __init__(self, cluster, cells):
        self._cluster, self._event = cluster, cells[0].event
        leader = cluster.wait_for_followers()
        command = [sys.executable, "-m", "raftd", "init", "tester", "--config"]
        subprocess.run([*command, cluster.find_config(1)], check=True, capture_output=True)
        self._node = min(set(cluster.nodes) - {leader})
        self._others = [node for node in cluster.nodes if node != self._node]
        #: A node that runs throughout.
        self._witness = self._node if self._event == "outage" else leader
        self._queue = Client(cluster.url(self._node), timeout=_WAIT_S)
        self._absentees = [Absentee(cell, cluster, self._queue) for cell in cells]

    def run(self):
        self._begin()
        with ThreadPoolExecutor(len(self._absentees)) as pool:
            list(pool.map(Absentee.leave, self._absentees))
        # After this write, the node has reported the closed connections to the cluster.
        self._queue.put("barrier", "")
        event_s, event_end_s = self._cause_event()
        self._end(event_end_s)
        address = self._cluster.address(self._witness, "client")
        with AdminConnection(address, _WAIT_S, self._cluster.tls) as connection:
            return [each.observe(connection, event_s, event_end_s) for each in self._absentees]

    def _begin(self):
        """Start the workers. Meanwhile, they can reach only one of the nodes in their URL."""
        ports = [self._cluster.address(node, "client")[1] for node in self._others]
        rules = [f"priority 1 ipproto tcp dport {port} prohibit" for port in ports]
        for rule in rules:
            run(f"ip rule add {rule}")
        with ThreadPoolExecutor(_CONCURRENT_STARTS) as pool:
            list(pool.map(Absentee.begin, self._absentees))
        for rule in rules:
            run(f"ip rule delete {rule}")

    def _cause_event(self):
        """Return the times at which the event began and ended."""
        cluster = self._cluster
        if self._event == "restart":
            cluster.signal(self._node, signal.SIGTERM)
            event_s = time.time()
            cluster.running[self._node].process.wait(_WAIT_S)
            cluster.start(self._node)
            return event_s, event_s
        for node in {"none": [], "kill": [self._node], "outage": self._others}[self._event]:
            cluster.kill(node)
        event_s = time.time()
        if self._event != "outage":
            return event_s, event_s
        time.sleep(OUTAGE_S)
        for node in self._others:
            cluster.start(node)
        cluster.leader()
        return event_s, time.time()

    def _end(self, event_end_s):
        """Offer the second jobs, end the absences, and wait until all jobs have finished."""
        dead = [each for each in self._absentees if each.cell.is_dead]
        running = [each for each in self._absentees if each.cell.is_client_running]
        silent = [each for each in self._absentees if each not in dead + running]
        _sleep_until(event_end_s + SECOND_JOB_S)
        for absentee in self._absentees:
            absentee.offer_second_job()
        _sleep_until(event_end_s + RETURN_S)
        for absentee in silent:
            absentee.come_back()
        _wait_for_all(running, Absentee.has_second_job, RETURN_S)
        for absentee in running:
            absentee.come_back()
        _wait_for_all(dead, Absentee.has_lost_first_job, _WAIT_S)
        for absentee in dead:
            absentee.come_back()
        _wait_for_all(self._absentees, Absentee.has_finished, _WAIT_S)


def _wait_for_all(absentees, condition, timeout_s):
    """Wait until each absentee has met the condition. After a timeout, only its cell fails."""
    remaining = list(absentees)

    def have_all_met():
        while remaining and condition(remaining[-1]):
            remaining.pop()
        return not remaining

    with suppress(LocalError):
        wait_for(have_all_met, timeout_s, interval_s=_POLL_S)


def main(directory, cells):
    assert os.getpid() == 1, "not in separate namespaces"
    run("ip link set lo up")
    run("ip rule add priority 100 table local")  # after the rules that discard packets
    run("ip rule delete priority 0")
    with SecureCluster(directory, 3) as cluster:
        observations = Trial(cluster, cells).run()
    (directory / "observations.json").write_text(json.dumps(observations))


if __name__ == "__main__":
    main(Path(sys.argv[1]), [Cell(*cell) for cell in json.loads(sys.argv[2])])
