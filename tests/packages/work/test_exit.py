"""Test that nothing that a function leaves behind prevents the exit of a worker process."""

import asyncio
import sys
from unittest.mock import Mock

import pytest

from raftd.work import options
from raftd.work.startup import launch

pytestmark = pytest.mark.slow


def test_exit_is_limited_before_the_loop_waits_for_remaining_tasks(monkeypatch):
    """Closing the loop can take forever, and the supervisor would never replace the process."""
    events, background = [], []

    async def linger():
        try:
            await asyncio.Event().wait()
        finally:
            events.append("loop is closing")

    def create_worker(options, functions, heartbeat, loop, *others):
        background.append(loop.create_task(linger()))
        return Mock(run=lambda until: 0, has_stuck_calls=False)

    monkeypatch.setattr(launch, "JobWorker", create_worker)
    monkeypatch.setattr(launch, "_set_up_log", Mock())
    monkeypatch.setattr(sys, "path", sys.path.copy())
    monkeypatch.setattr(launch, "exit_later", lambda *arguments: events.append(arguments))
    unset = options.WorkOptions(**dict.fromkeys(options.WorkOptions.__struct_fields__))
    assert launch._run(unset, {"a": ["asyncio:sleep"]}, None, child=Mock()) == 0
    assert events == [(10, 0), "loop is closing"]


def test_forced_exit_does_not_depend_on_standard_output(monkeypatch):
    stdout = Mock(flush=Mock(side_effect=BrokenPipeError))
    monkeypatch.setattr(options, "sys", Mock(stdout=stdout))
    monkeypatch.setattr(options, "logging", Mock())
    monkeypatch.setattr(options, "threading", Mock())
    monkeypatch.setattr(options, "os", Mock(_exit=sys.exit))
    with pytest.raises(SystemExit, match="75"):
        options.exit_now(75)
