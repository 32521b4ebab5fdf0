"""Control of worker processes, and simulated evictions."""

from __future__ import annotations

import os
import signal
from contextlib import suppress

from raftd.client.core.core import Core
from raftd.wire import client as w


def kill(worker):
    with suppress(ProcessLookupError):
        os.killpg(worker.pid, signal.SIGKILL)
    worker.wait()


def evict_values(monkeypatch):
    """Make the clients in this process see all values of the result stores as evicted."""
    read = Core.read

    def answer(core, create_request, now_s, deadline_s, done):
        if isinstance(create_request(0), w.UniqueRequest):
            done(w.JobFound(None, is_evicted=True))
        else:
            read(core, create_request, now_s, deadline_s, done)

    monkeypatch.setattr(Core, "read", answer)
