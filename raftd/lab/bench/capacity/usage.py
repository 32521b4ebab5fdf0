"""The memory and disk usage of processes, and the pauses of a node."""

import json
import os
import re
import threading
import time
from collections.abc import Callable, Iterable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path
from typing import Any, Self

from raftd.lab.bench.capacity.load import TIMEOUT_S, Address
from raftd.protocol.connection.admin import AdminConnection
from raftd.protocol.connection.tls import TlsFiles
from raftd.protocol.wire.client import PingRequest

_PING_INTERVAL_S = 0.001
_SAMPLE_INTERVAL_S = 0.05
#: Listing the data directories is slower than reading the memory usage.
_SAMPLES_PER_DISK_SAMPLE = 10


class PeakUsage:
    """A context manager that samples the highest usage of any process, child and directory."""

    def __init__(
        self, get_pids: Callable[[], Iterable[int]], directories: Iterable[Path] = ()
    ) -> None:
        self.memory_bytes = 0
        #: The memory of a child process includes the pages that it shares with its parent.
        self.child_memory_bytes = 0
        self.disk_bytes = 0
        self._get_pids = get_pids
        self._directories = list(directories)
        self._stopped = threading.Event()
        self._thread = threading.Thread(target=self._run, daemon=True)

    def __enter__(self) -> Self:
        self._thread.start()
        return self

    def __exit__(self, *exception: object) -> None:
        self._stopped.set()
        self._thread.join()
        self._sample(with_disk=True)

    def _run(self) -> None:
        count = 0
        while not self._stopped.wait(_SAMPLE_INTERVAL_S):
            count += 1
            self._sample(with_disk=count % _SAMPLES_PER_DISK_SAMPLE == 0)

    def _sample(self, with_disk: bool) -> None:
        for pid in self._get_pids():
            self.memory_bytes = max(self.memory_bytes, measure_memory(pid))
            for child in find_children(pid):
                self.child_memory_bytes = max(self.child_memory_bytes, measure_memory(child))
        if with_disk:
            self.disk_bytes = max([self.disk_bytes, *map(measure_disk, self._directories)])


class SlowestPing:
    """A context manager that pings a node, and stores the longest time between replies in `ms`.

    This is an upper bound for the node's pauses. Nodes report only the longest since startup.
    """

    def __init__(self, address: Address, tls: TlsFiles | None = None) -> None:
        self.ms = 0.0
        self._connection = AdminConnection(address, TIMEOUT_S, tls)
        self._stopped = threading.Event()
        self._executor = ThreadPoolExecutor(1)

    def __enter__(self) -> Self:
        self._pinging = self._executor.submit(self._ping)
        return self

    def __exit__(self, *exception: object) -> None:
        self._stopped.set()
        self._executor.shutdown()
        self._pinging.result()

    def _ping(self) -> None:
        with self._connection as connection:
            replied_s = time.monotonic()
            while not self._stopped.wait(_PING_INTERVAL_S):
                connection.send_request(PingRequest(1))
                before_s, replied_s = replied_s, time.monotonic()
                self.ms = max(self.ms, (replied_s - before_s) * 1000)


def measure_memory(pid: int) -> int:
    """Return the resident anonymous memory of a process in bytes, or 0 if it has exited."""
    try:
        found = re.search(rb"RssAnon:\s*(\d+) kB", Path(f"/proc/{pid}/status").read_bytes())
    except OSError:
        return 0
    return int(found[1]) << 10 if found else 0


def find_children(pid: int) -> list[int]:
    """Return the IDs of the processes that the main thread of a process has started."""
    try:
        return [*map(int, Path(f"/proc/{pid}/task/{pid}/children").read_text().split())]
    except OSError:
        return []


def measure_disk(directory: Path) -> int:
    """Return the total size in bytes of the files under `directory`.

    Files that are deleted during the call are ignored.
    """
    total = 0
    for path in _list_files(directory):
        with suppress(FileNotFoundError):
            total += path.stat().st_size
    return total


def evict_from_page_cache(directory: Path) -> None:
    """Remove the files under `directory` from the page cache."""
    for path in _list_files(directory):
        with suppress(FileNotFoundError), path.open("rb") as file:
            os.fdatasync(file.fileno())  # the kernel keeps dirty pages
            os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)


def _list_files(directory: Path) -> list[Path]:
    return [Path(parent, name) for parent, _, names in os.walk(directory) for name in names]


def find_snapshot_events(log: str) -> list[dict[str, Any]]:
    """Return the events in a JSON log that report the cost of writing a snapshot."""
    *lines, _incomplete = log.split("\n")
    events = (json.loads(line) for line in lines if line.startswith("{"))
    return [event for event in events if "private_mb" in event]
