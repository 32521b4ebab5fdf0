"""Measure one round: run load generators against a server, and verify their results."""

import math
import subprocess
import sys
import time
import uuid
from collections import Counter
from contextlib import ExitStack
from typing import Literal

import msgspec

from raftd.common import exit_signals
from raftd.common.errors import LoadError, LocalError
from raftd.lab.bench.loaders.generator import LoadResult, Spec
from raftd.lab.bench.rounds import Round, Row
from raftd.lab.bench.servers.base import Server
from raftd.lab.bench.servers.processes import cpu_time_s

_POLL_S = 0.1
#: Seconds to wait for the expected job count. Some servers update it asynchronously.
_COUNT_TIMEOUT_S = 10.0
#: A server is idle when it uses less than this fraction of a core between two polls.
_IDLE_USAGE = 0.1
#: A snapshot of millions of jobs takes several seconds.
_MAX_IDLE_POLLS = 100


class LoadOptions(msgspec.Struct, frozen=True, kw_only=True):
    """Options for one round, named as on the command line."""

    seconds: float
    warm_up: float = 1.0
    to: Literal["all", "leader", "followers"] = "all"
    tubes: int = 1
    processes: int = 1


def measure(server: Server, row: Row, options: LoadOptions) -> Round:
    """Run one round in new tubes and return its measurements. Raises LocalError."""
    try:
        return _measure(server, row, options)
    except (LocalError, LoadError, OSError) as error:
        server.check()  # if a server has exited, report that instead
        raise LocalError(f"{server.name}: {error}") from None


def _measure(server: Server, row: Row, options: LoadOptions) -> Round:
    specs = _prepare(server, row, options)
    if row.work == "backlog":
        for tube in specs[0].tubes:
            server.fill(tube, _count_backlog(specs[0]), b"x" * row.size)
        _wait_until_idle(server.processes())
    with ExitStack() as stack:
        if row.work == "put":  # in other workloads, the load generators are the workers
            server.attach_workers(specs[0].tubes[0], stack)
        generators = [_Generator(spec, stack) for spec in specs]
        pids = server.processes()
        for generator in generators:
            generator.read_line()  # connected
        if row.work != "backlog":
            _begin(generators)
        before, counts = [cpu_time_s(pid) for pid in pids], server.counts()
        if row.work == "backlog":  # it has no warm-up, so the counters must be read first
            _begin(generators)
        results = [
            msgspec.json.decode(generator.read_line(), type=LoadResult) for generator in generators
        ]
        cpu_s = [cpu_time_s(pid) - start_s for pid, start_s in zip(pids, before, strict=True)]
        counts = server.counts().since(counts)
        check_job_count(server, specs[0], results)
    server.check()
    _wait_until_idle(pids)
    return Round(
        sum((Counter(result.latencies) for result in results), Counter()),
        max(result.seconds for result in results),
        max(result.cpu_s / result.seconds for result in results),
        cpu_s if server.processes() == pids else [],
        counts,
        sum(result.unanswered for result in results),
    )


def _begin(generators: list[_Generator]) -> None:
    """Start the load, and wait for the end of its warm-up."""
    for generator in generators:
        generator.begin()
    for generator in generators:
        generator.read_line()


def _prepare(server: Server, row: Row, options: LoadOptions) -> list[Spec]:
    """Create the tubes, and return the options for each load generator."""
    run = uuid.uuid4().hex
    tubes = tuple(f"bench-{run}-{number}" for number in range(min(options.tubes, row.connections)))
    for tube in tubes:
        server.prepare(tube)
    protocol, listeners = server.protocol, server.addresses
    if row.work in ("cycle", "backlog"):
        protocol, listeners = server.find_worker_listeners()
    leader, *followers = listeners
    choices = {"all": listeners, "leader": [leader], "followers": followers or [leader]}
    addresses = choices[options.to]
    return [
        Spec(
            addresses[number % len(addresses) :] + addresses[: number % len(addresses)],
            len(range(number, row.connections, options.processes)),
            row.in_flight,
            row.size,
            row.work,
            options.warm_up,
            options.seconds,
            tubes,
            row.rate / options.processes if row.rate is not None else None,
            protocol,
            server.tls,
            row.jobs,
        )
        for number in range(options.processes)
    ]


def _count_backlog(spec: Spec) -> int:
    """Return the number of jobs to put into each tube of a backlog.

    It includes the jobs that the workers have prefetched at the end. Without these jobs, the last
    reserves would wait forever, and in some protocols block the deletes that follow them.
    """
    return math.ceil((spec.jobs + spec.connections * spec.in_flight) / len(spec.tubes))


def check_job_count(server: Server, spec: Spec, results: list[LoadResult]) -> None:
    """Raise LocalError unless the server's job count matches the completed puts and deletes."""
    completed = sum(result.completed for result in results)
    unanswered = sum(result.unanswered for result in results)
    if spec.work == "backlog":
        maximum = _count_backlog(spec) * len(spec.tubes) - completed
        # RabbitMQ does not count prefetched jobs, and can deliver them before they are requested.
        minimum = max(0, maximum - spec.connections * spec.in_flight)
    else:
        minimum = completed if spec.work == "put" else 0
        maximum = minimum + unanswered
    deadline_s = time.monotonic() + _COUNT_TIMEOUT_S
    while not minimum <= (count := sum(map(server.count_jobs, spec.tubes))) <= maximum:
        if time.monotonic() > deadline_s:
            raise LocalError(f"found {count:,} jobs, but expected {minimum:,} to {maximum:,}")
        time.sleep(_POLL_S)  # the server's statistics may lag


def _wait_until_idle(pids: list[int]) -> None:
    """Let background work, such as a snapshot, finish before the next server is measured."""
    for _ in range(_MAX_IDLE_POLLS):
        before_s = sum(map(cpu_time_s, pids))
        time.sleep(_POLL_S)  # the interval over which CPU usage is measured
        if sum(map(cpu_time_s, pids)) - before_s < _IDLE_USAGE * _POLL_S:
            return


class _Generator:
    """A load generator process, killed when `stack` closes. `load.main` describes its output."""

    def __init__(self, spec: Spec, stack: ExitStack) -> None:
        command = [
            sys.executable,
            "-m",
            "raftd.lab.bench.loaders.generator",
            msgspec.json.encode(spec).decode(),
        ]
        pipe = subprocess.PIPE
        with exit_signals.delay_signals():
            self._process = subprocess.Popen(command, stdin=pipe, stdout=pipe, stderr=pipe)
            stack.enter_context(self._process)
            stack.callback(self._process.kill)

    def begin(self) -> None:
        assert self._process.stdin is not None
        self._process.stdin.write(b"\n")
        self._process.stdin.flush()

    def read_line(self) -> bytes:
        """Wait for the next line of output. Raises LocalError if the generator fails."""
        assert self._process.stdout is not None
        if line := self._process.stdout.readline():
            return line
        _, errors = self._process.communicate()
        raise LocalError(f"the load generator failed: {errors.decode(errors='replace').strip()}")
