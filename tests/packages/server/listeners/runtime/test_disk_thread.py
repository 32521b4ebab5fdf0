"""The disk thread runs long tasks; the reactor thread runs short writes to a fast disk."""

import threading
from collections import deque
from collections.abc import Callable

import pytest

from raftd.server.listeners.runtime.disk_thread import DiskThread


class ManualReactor:
    """A reactor that runs scheduled calls when the test calls `run_call`."""

    def __init__(self) -> None:
        self.call_soon: deque[Callable[[], None]] = deque()
        self.added = threading.Semaphore(0)

    def callLater(self, seconds: float, call: Callable[..., None], *args: object) -> None:
        assert seconds == 0
        self.call_soon.append(lambda: call(*args))
        self.added.release()

    def callFromThread(self, call: Callable[..., None], *args: object) -> None:
        self.callLater(0, call, *args)

    def run_call(self) -> None:
        assert self.added.acquire(timeout=10)
        self.call_soon.popleft()()


class Tasks:
    """A disk thread and its reactor."""

    def __init__(self) -> None:
        self.reactor = ManualReactor()
        self.disk = DiskThread(self.reactor, "test-disk")

    def run(self, is_small: bool = True, work: Callable[[], None] = lambda: None) -> bool:
        """Run a task and return whether it ran in the reactor thread."""
        in_reactor: list[bool] = []
        results: list[BaseException | None] = []

        def task() -> None:
            in_reactor.append(threading.current_thread() is threading.main_thread())
            work()

        self.disk.run(task, results.append, is_small)
        assert not in_reactor or not in_reactor[0]  # never before the next loop iteration
        while not results:
            self.reactor.run_call()
        self.error = results[0]
        return in_reactor[0]

    def run_until_in_reactor(self) -> None:
        """Run small tasks until one runs in the reactor thread."""
        for _ in range(1_000):  # some may be slow on a busy machine
            if self.run():
                return
        raise AssertionError("no small task ran in the reactor thread")


@pytest.fixture
def taking(monkeypatch):
    """Return a function that creates work of a given duration on a simulated clock."""
    durations = []
    monkeypatch.setattr(
        "raftd.server.listeners.runtime.disk_thread.perf_counter", lambda: sum(durations)
    )
    return lambda seconds: lambda: durations.append(seconds)


def test_small_tasks_run_in_reactor_thread_if_disk_is_fast():
    tasks = Tasks()
    assert not tasks.run()
    tasks.run_until_in_reactor()
    assert not tasks.run(is_small=False)


def test_tasks_after_stall_run_in_disk_thread(taking):
    tasks = Tasks()
    tasks.run_until_in_reactor()
    tasks.run(work=taking(0.02))
    assert not tasks.run()
    tasks.run_until_in_reactor()


def test_occasional_delays_keep_tasks_in_reactor_thread(taking):
    tasks = Tasks()
    tasks.run_until_in_reactor()
    assert all(tasks.run(work=taking(seconds)) for seconds in [0.003, 0.002, 0.0002] * 20)


def test_tasks_for_slow_disk_run_in_disk_thread(taking):
    tasks = Tasks()
    tasks.run_until_in_reactor()
    in_reactor = [tasks.run(work=taking(0.001)) for _ in range(60)]
    assert not any(in_reactor[20:])


def test_exceptions_of_both_threads_are_reported():
    def fail() -> None:
        raise OSError("disk failure")

    tasks = Tasks()
    assert not tasks.run(work=fail)
    assert isinstance(tasks.error, OSError)
    tasks.run_until_in_reactor()
    tasks.run(work=fail)
    assert isinstance(tasks.error, OSError)
