"""A worker copes with unusual exceptions, and with the state of its process and its machine."""

import asyncio
import logging
import os
import signal
import sys
import threading
from dataclasses import dataclass
from unittest.mock import Mock

import pytest
from msgspec.structs import replace

from raftd.client.calls import arguments
from raftd.protocol.connection.url import url_or_default
from raftd.protocol.connection.url_parameters import parse_parameters
from raftd.testing import make_async_job, make_job
from raftd.work import signals, supervisor
from raftd.work.commands.runner import CommandRunner
from raftd.work.options import WorkOptions
from raftd.work.outcome import Attempt
from raftd.work.runners.executor import PoolCalls
from raftd.work.startup import launch, loading
from raftd.work.tracebacks import sanitize_traceback

pytestmark = pytest.mark.slow


class ResponseError(Exception):
    def __getattr__(self, name):
        return {"status": 500}[name]


def test_exception_that_cannot_be_formatted_keeps_its_frames():
    try:
        raise ResponseError("down\nforged")
    except ResponseError:
        record = logging.makeLogRecord({"exc_info": sys.exc_info()})
    stored = arguments.traceback(record.exc_info[1])
    assert sanitize_traceback(record)
    for text in (stored, record.exc_text):
        assert "raise ResponseError" in text
        assert "ResponseError: down" in text
    assert "\nforged" not in record.exc_text


def test_stop_signal_that_is_delivered_twice_counts_once(monkeypatch):
    handlers, received, clock = {}, [], Mock()
    monkeypatch.setattr(signals, "signal", Mock(signal=handlers.__setitem__))
    monkeypatch.setattr(signals, "_registered", [signal.SIGTERM])
    monkeypatch.setattr(signals, "time", clock, raising=False)
    signals.handle_stop_signals(lambda number: received.append(clock.monotonic()))
    term, interrupt = signal.SIGTERM, signal.SIGINT
    for now_s, number in (0, term), (0.01, term), (0.02, interrupt), (0.5, term):
        clock.monotonic.return_value = now_s
        handlers[number](number, None)
    assert received == [0, 0.02, 0.5]


def test_supervisor_retries_if_a_fork_fails_while_processes_run(monkeypatch, capfd):
    monkeypatch.setattr(os, "fork", Mock(side_effect=BlockingIOError("too many processes")))
    processes = supervisor.Processes(0, Mock(), Mock(concurrency=1))
    lineage = supervisor._Lineage()
    processes._running[1] = Mock()
    mask = signal.pthread_sigmask(signal.SIG_BLOCK, [])
    try:
        processes._start(lineage)
    finally:
        assert signal.pthread_sigmask(signal.SIG_SETMASK, mask) == mask
    assert [pending for _, pending in processes._starts] == [lineage]
    assert "too many processes" in capfd.readouterr().err
    processes._running.clear()
    with pytest.raises(BlockingIOError):
        processes._start(lineage)


def test_commands_have_a_status_although_the_parent_ignored_sigchld():
    former = signal.signal(signal.SIGCHLD, signal.SIG_IGN)
    try:
        CommandRunner(["false"])
        assert os.waitstatus_to_exitcode(os.system("exit 3")) == 3
    finally:
        signal.signal(signal.SIGCHLD, former)


@dataclass(frozen=True)
class FrozenError(Exception):
    status: int


def test_frozen_exception_is_the_error_of_its_attempt():
    def work(job):
        raise FrozenError(500)

    attempt = Attempt(make_job())
    attempt.call(work)
    assert attempt.error == FrozenError(500)
    assert attempt.error.__traceback__.tb_frame.f_code is work.__code__


def test_modules_are_found_after_a_function_changes_directory(monkeypatch, tmp_path):
    (tmp_path / "imported_late.py").touch()
    monkeypatch.setattr(sys, "path", sys.path.copy())
    monkeypatch.chdir(tmp_path)
    find_spec = loading.load_object("importlib.util:find_spec")
    monkeypatch.chdir(tmp_path.parent)
    assert find_spec("imported_late") is not None


@pytest.mark.parametrize("source", ["option", "variable", "module"])
def test_files_in_the_url_are_found_after_an_import_changes_directory(
    source, monkeypatch, tmp_path
):
    start, url = tmp_path / "a+b&c%20", "raftds://127.0.0.1?ca=ca.pem&token=later&user=ca.pem"
    start.mkdir()
    (start / "ca.pem").touch()
    monkeypatch.chdir(start)
    monkeypatch.setenv("RAFTD_URL", url if source == "variable" else "raftd://127.0.0.1")

    def load_function(name):
        monkeypatch.chdir(tmp_path)
        if source == "module":
            monkeypatch.setenv("RAFTD_URL", url)
        return print

    worker = Mock(side_effect=InterruptedError)
    monkeypatch.setattr(launch, "JobWorker", worker)
    monkeypatch.setattr(loading, "load_object", load_function)
    monkeypatch.setattr(launch, "_keep_loggers_enabled", Mock())
    monkeypatch.setattr(launch, "_set_up_log", Mock())
    options = WorkOptions(**dict.fromkeys(WorkOptions.__struct_fields__))
    options = replace(options, url=url if source == "option" else None, concurrency=1, tubes=())
    with pytest.raises(InterruptedError):
        launch._run(options, {"tube": ["tasks:work"]}, None, None)
    ca = "ca.pem" if source == "module" else str(start / "ca.pem")
    parameters = parse_parameters(url_or_default(worker.call_args.args[0].url))
    assert parameters == {"ca": ca, "token": "later", "user": "ca.pem"}


def test_async_function_that_returns_a_coroutine_fails():
    async def work(job):
        return asyncio.sleep(0)

    attempt = Attempt(make_async_job())
    with asyncio.Runner(loop_factory=asyncio.new_event_loop) as runner:
        runner.run(attempt.call_async(work, attempt.job, Mock()))
    assert "coroutine object that will never be run" in str(attempt.error)


def run_in_threads(count, function, *arguments):
    """Return the results or exceptions of `count` calls in the default pool of a worker."""

    async def run():
        PoolCalls(asyncio.get_running_loop(), count)
        calls = [asyncio.to_thread(function, *arguments) for _ in range(count)]
        return await asyncio.wait_for(asyncio.gather(*calls, return_exceptions=True), 20)

    with asyncio.Runner(loop_factory=asyncio.new_event_loop) as runner:
        return runner.run(run())


def test_each_running_job_can_have_a_thread():
    barrier = threading.Barrier(50, timeout=10)
    assert set(run_in_threads(barrier.parties, barrier.wait)) == set(range(barrier.parties))


def test_stop_iteration_in_a_thread_becomes_an_error_that_a_task_can_receive():
    [error] = run_in_threads(1, next, iter(()))
    assert (type(error), type(error.__cause__)) == (RuntimeError, StopIteration)
