"""Control of worker processes."""

from __future__ import annotations

import os
import signal
from contextlib import suppress


def kill(worker):
    with suppress(ProcessLookupError):
        os.killpg(worker.pid, signal.SIGKILL)
    worker.wait()
