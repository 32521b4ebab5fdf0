"""A single node that the tests of an application share, and that is emptied between them."""

import atexit
import os
import re
import shutil
import subprocess
import tempfile
from collections.abc import Iterator
from contextlib import closing, contextmanager
from functools import cache
from http.client import HTTPConnection
from pathlib import Path

from raftd.client.blocking import Client
from raftd.common.errors import RaftdError
from raftd.protocol.connection.admin import AdminConnection
from raftd.protocol.wire import client as w
from raftd.testing.local_cluster import LocalCluster, wait_for
from raftd.work.startup.application import WorkerApplication

_TIMEOUT_S = 20.0
#: A metric without labels.
_SAMPLE = re.compile(r"^(\w+) (\S+)$", re.MULTILINE)
#: A shell script that kills the process `$0` and removes the directory `$1` when its own standard
#: input is closed.
_KILL_AT_END_OF_INPUT = 'read line; kill -KILL "$0"; rm -rf "$1"'
#: The environment variables that `empty_node` changes.
VARIABLES = ("RAFTD_URL", "RAFTD_TOKEN")


@contextmanager
def empty_node() -> Iterator[str]:
    """Return a context manager that provides the URL of an empty raftd node.

    Within the block, $RAFTD_URL and each `App` use the node, and $RAFTD_TOKEN is unset. With
    unittest or Django, pass the context manager to `enterContext` or `enterClassContext`.

    A process has one node, which starts at the first use and stops when the process exits. Each
    block empties it at the start, including a block within another block.
    """
    node = _find_node(os.getpid())
    node.reset()
    variables = {name: os.environ.pop(name) for name in VARIABLES if name in os.environ}
    test_url = WorkerApplication.test_url
    os.environ["RAFTD_URL"] = WorkerApplication.test_url = node.url
    try:
        yield node.url
    finally:
        WorkerApplication.test_url = test_url
        for name in VARIABLES:
            os.environ.pop(name, None)
        os.environ.update(variables)


@cache
def _find_node(pid: int) -> ScratchNode:
    """Return the node of the process `pid`. Parallel test runners fork, and must not share it."""
    directory = Path(tempfile.mkdtemp(prefix="raftd-"))
    node = ScratchNode(directory)

    @atexit.register
    def remove_node() -> None:
        if os.getpid() == pid:
            node.close()
            shutil.rmtree(directory, ignore_errors=True)

    return node


class ScratchNode:
    """A node that owns `directory`, and keeps its files there. Its URL never changes."""

    def __init__(self, directory: Path) -> None:
        self._cluster = LocalCluster(directory, 1, min_free_disk_bytes=0)
        self._guard: subprocess.Popen[bytes] | None = None
        self._bytes_without_keys: int | None = None
        self._schedule_version = 0
        host, port = self._cluster.address(1, "client")
        self.url = f"raftd://{host}:{port}"

    def reset(self) -> None:
        """Return when the node is running and empty. Raises LocalError if it cannot start.

        Deleting the contents takes milliseconds. If something remains that a client cannot delete,
        the node starts again with a new data directory.
        """
        try:
            if self._cluster.running and self._cluster.stats(1) and self._delete_contents():
                return
        except RaftdError, OSError:
            pass  # the last test has stopped the node or enabled authentication
        self.close()
        shutil.rmtree(self._cluster.directory / "data", ignore_errors=True)
        self._schedule_version = 0
        self._cluster.start(1)
        # The guard cleans up if the test process is killed, or exits without running `atexit`.
        pid = self._cluster.running[1].process.pid
        self._guard = subprocess.Popen(
            ["/bin/sh", "-c", _KILL_AT_END_OF_INPUT, str(pid), self._cluster.directory],
            stdin=subprocess.PIPE,
            stdout=subprocess.DEVNULL,
            stderr=subprocess.DEVNULL,
            start_new_session=True,
        )
        self._cluster.leader()

    def close(self) -> None:
        """Stop the node."""
        if self._guard is not None:
            with self._guard:
                self._guard.kill()
            self._guard = None
        self._cluster.close()

    def _delete_contents(self) -> bool:
        """Delete schedules, policies, jobs, pauses and declarations. Return whether that is all."""
        with Client(self.url, timeout=_TIMEOUT_S) as queue:
            if not self._delete_schedules(queue):
                return False
            for policy in list(queue.policies()):
                queue.set_policy(policy.tube, None)
            for stats in list(queue.tubes()):
                if stats.reserved:
                    return False
                if stats.pause_left:
                    queue.pause(stats.tube, 0)
                # Delayed jobs come first, because they can become ready.
                queue.clear(stats.tube, "delayed")
                queue.clear(stats.tube, "ready")
                queue.clear(stats.tube, "buried")
            for stats in list(queue.tubes(only_declared=True)):
                queue.undeclare(stats.tube)
        return not self._has_idempotency_keys()

    def _delete_schedules(self, queue: Client) -> bool:
        """Delete the schedules. Return False if others were set, which the node may remember."""
        names = [schedule.name for schedule in queue.schedules()]
        # Each change increments the version, even the removal of a schedule that does not exist.
        expected = self._schedule_version + 2 * len(names) + 1
        for name in [*names, "none"]:
            self._schedule_version = queue.set_schedule(name, None)
        return self._schedule_version == expected

    def _has_idempotency_keys(self) -> bool:
        """Return whether the node stores idempotency keys.

        Only the metrics show them, and a node caches its metrics for a moment. To avoid waiting
        after every test, read them only if the size of the queue in memory has changed.
        """
        with AdminConnection(self._cluster.address(1, "client"), _TIMEOUT_S) as connection:
            status = connection.send_request(w.StatusRequest(0)).reply
            usage = connection.send_request(w.SnapshotsRequest(0)).reply
        assert isinstance(status, w.Status)
        assert isinstance(usage, w.SnapshotFailures)
        if usage.memory_bytes != self._bytes_without_keys:
            metrics = wait_for(lambda: self._fetch_metrics(status.applied_index), _TIMEOUT_S)
            if metrics["raftd_idempotency_keys"]:
                return True
            self._bytes_without_keys = usage.memory_bytes
        return False

    def _fetch_metrics(self, min_index: int) -> dict[str, float] | None:
        """Return the metrics, or None if they are older than the log entry `min_index`."""
        address = self._cluster.address(1, "http")
        with closing(HTTPConnection(*address, timeout=_TIMEOUT_S)) as connection:
            connection.request("GET", "/metrics")
            text = connection.getresponse().read().decode()
        metrics = {name: float(value) for name, value in _SAMPLE.findall(text)}
        return metrics if metrics["raftd_applied_index"] >= min_index else None
