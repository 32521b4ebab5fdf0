"""The node, the processes and the inputs with which one way is measured."""

import json
import os
import random
import resource
import signal
import subprocess
import sys
import time
import uuid
from collections.abc import Callable
from contextlib import ExitStack, suppress
from functools import cached_property
from itertools import batched, cycle, islice
from pathlib import Path
from select import select
from tempfile import TemporaryDirectory
from typing import Any, NamedTuple

from raftd.client import Client
from raftd.common.errors import LocalError
from raftd.lab.bench.servers.processes import cpu_time_s
from raftd.lab.bench.servers.raftd import RaftdServer
from raftd.testing.local_cluster import wait_for

PROGRAMS = Path(__file__).with_name("programs")
TIMEOUT_S = 120
_ORDERS = 1_000
_WORDS = ("tea", "Größe XL", "茶碗", 'a "large" cup', "spoon", "line\nbreak", "saucer " * 5)

#: A function that prepares one round of a given size, runs it, and returns its cost.
type Way = Callable[[Setup, int], float]


class Row(NamedTuple):
    """A comparison of two ways. `size` is the usual number of `unit`."""

    name: str
    way: Way
    against: str
    best_way: Way
    size: int
    unit: str = "jobs"
    target: float | None = None


def call(program: str, function: str, *arguments: object) -> Way:
    """Return the way that calls a function of a program with the size and `arguments`."""
    return lambda setup, size: setup.time(lambda: setup.call(program, function, size, *arguments))


def _create_order(rng: random.Random) -> dict[str, object]:
    return {
        "id": str(uuid.UUID(int=rng.getrandbits(128))),
        "placed": f"2027-{rng.randint(1, 12):02}-{rng.randint(1, 28):02}T09:30:00Z",
        "note": rng.choice([None, *_WORDS]),
        "items": [
            {"name": rng.choice(_WORDS), "count": rng.randint(1, 9), "price": f"{rng.random():.2f}"}
            for _ in range(rng.randint(1, 5))
        ],
    }


class Setup(ExitStack):
    """A directory with `orders.json`, and the processes that a way has started on first use."""

    def __init__(self, seed: int) -> None:
        super().__init__()
        rng = random.Random(seed)
        self.directory = Path(self.enter_context(TemporaryDirectory()))
        self._orders = [_create_order(rng) for _ in range(_ORDERS)]
        (self.directory / "orders.json").write_text(json.dumps(self._orders))
        self._pids: list[int] = []
        self._results: dict[tuple[object, ...], Any] = {}

    @cached_property
    def node(self) -> RaftdServer:
        server = self.enter_context(RaftdServer(self.directory, nodes=1))
        self._pids += server.processes()
        return server

    @cached_property
    def queue(self) -> Client:
        return self.enter_context(Client(self.node.url, timeout=TIMEOUT_S))

    @cached_property
    def _place(self) -> dict[str, Any]:
        kept = {name: value for name, value in os.environ.items() if not name.startswith("RAFTD_")}
        added = {"RAFTD_URL": self.node.url, "PYTHONPATH": str(PROGRAMS)}
        return {"cwd": self.directory, "env": kept | added}

    def once[T](self, prepare: Callable[..., T], *arguments: object) -> T:
        """Return `prepare(self, *arguments)`, which runs only once for the same arguments."""
        if (key := (prepare, *arguments)) not in self._results:
            self._results[key] = prepare(self, *arguments)
        return self._results[key]

    def time(self, action: Callable[[], object]) -> float:
        """Run an action, and return the CPU time of all processes of this setup."""
        before_s = self._read_clocks_s()
        action()
        return self._read_clocks_s() - before_s

    def _read_clocks_s(self) -> float:
        exited = resource.getrusage(resource.RUSAGE_CHILDREN)
        own_s = time.process_time() + exited.ru_utime + exited.ru_stime
        return own_s + sum(map(cpu_time_s, self._pids))

    def list_orders(self, count: int) -> list[dict[str, object]]:
        return list(islice(cycle(self._orders), count))

    def fill(self, tube: str, count: int, **options: Any) -> list[int]:
        """Put orders, each as the argument `order`. Return the ids."""
        batches = batched(
            [{"order": order} for order in self.list_orders(count)], 1_000, strict=False
        )
        return [id for each in batches for id in self.queue.put_many(tube, json=each, **options)]

    def drain(self, tube: str, send: Callable[[], object]) -> float:
        """Call `send`, and return the CPU time in which a running worker completes those jobs."""
        self.queue.pause(tube)
        send()

        def is_empty() -> bool:
            stats = self.queue.stats(tube)
            return stats is None or not (stats.ready or stats.reserved or stats.delayed)

        def run() -> None:
            self.queue.resume(tube)
            wait_for(is_empty, TIMEOUT_S, f"the jobs of {tube}")

        cost_s = self.time(run)
        if next(self.queue.find(tube, state="failed"), None):
            raise LocalError(f"a job of {tube} has failed")
        return cost_s

    def run(self, *arguments: object) -> None:
        """Run Python with `arguments`, and discard its output."""
        command = [sys.executable, *map(str, arguments)]
        quiet = {"stdout": subprocess.DEVNULL, "stderr": subprocess.PIPE, "text": True}
        done = subprocess.run(command, timeout=TIMEOUT_S, check=False, **quiet, **self._place)
        if done.returncode:
            raise LocalError(f"{arguments} failed: {done.stderr}")

    def start_worker(self, tube: str, command: str) -> None:
        """Start `python -m COMMAND` unless it runs, and wait until it watches `tube`."""
        self.once(Setup._start_module, command)
        wait_for(lambda: (stats := self.queue.stats(tube)) and stats.watching, TIMEOUT_S, command)

    def call(self, program: str, function: str, *arguments: object) -> None:
        """Call a function of a file in `programs`, which keeps running for later calls."""
        process = self.once(Setup._start_program, program)
        assert process.stdout is not None
        print(json.dumps([function, *arguments]), file=process.stdin, flush=True)
        if not (select([process.stdout], [], [], TIMEOUT_S)[0] and process.stdout.readline()):
            raise LocalError(f"{program} has failed in {function}")

    def _start_module(self, command: str) -> None:
        quiet = {"stdout": subprocess.DEVNULL, "stderr": subprocess.DEVNULL}
        self._start([sys.executable, "-m", *command.split()], **quiet)

    def _start_program(self, program: str) -> subprocess.Popen[str]:
        command = [sys.executable, "-m", "serve", program]
        if program.endswith(".mjs"):
            command = ["node", str(PROGRAMS / program)]
        return self._start(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE)

    def _start(self, command: list[str], **streams: Any) -> subprocess.Popen[str]:
        options = {"text": True, "start_new_session": True, **streams, **self._place}
        process = self.enter_context(subprocess.Popen(command, **options))
        self.callback(_kill_group, process.pid)
        self._pids.append(process.pid)
        return process


def _kill_group(pid: int) -> None:
    with suppress(ProcessLookupError):
        os.killpg(pid, signal.SIGKILL)
