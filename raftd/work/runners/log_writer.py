"""The runner for log handlers and filters, which are application code: they can block or fail."""

import asyncio
import logging
import os
import queue
import time
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from contextvars import copy_context
from functools import partial
from typing import Any

from raftd.client.calls.attempts import current_attempt
from raftd.client.errors import describe_error
from raftd.work.control import start_daemon
from raftd.work.options import LOGGERS, write_error

#: Seconds for which the thread collects records after a write. This saves thread switches.
_PAUSE_S = 0.005


class LogRunner:
    """The records of the worker's loggers, which `loop` or else a thread passes to their handlers.

    A record is handled in the context in which it was logged, or else in that of the import.
    """

    def __init__(self, loop: asyncio.AbstractEventLoop | None) -> None:
        self._loop = loop
        self._context = copy_context()
        self._pid: int | None = os.getpid()
        self._calls: deque[Callable[[], object]] = deque()
        self._is_due = False
        self._wakeups: queue.SimpleQueue[None] = queue.SimpleQueue()
        start_daemon(self._run, "log")
        for logger in map(logging.getLogger, LOGGERS):
            vars(logger)["handle"] = partial(self._record_logged, logger)
            vars(logger)["makeRecord"] = partial(_make_record, logger)

    def __len__(self) -> int:
        return len(self._calls)

    def post(self, call: Callable[..., object], *arguments: object) -> None:
        """Run `call` after the records that have been logged so far."""
        self._calls.append(partial(call, *arguments))
        if not self._is_due:
            self._is_due = True
            if self._loop is None:
                self.use_thread()
            else:
                self._loop.call_soon_threadsafe(self._write)

    def use_thread(self) -> None:
        """Handle the waiting records in the thread, even if they were meant for the loop."""
        if self._wakeups.empty():
            self._wakeups.put(None)

    def close(self) -> None:
        """Handle further records where they are logged."""
        self._pid = None

    def _record_logged(self, logger: logging.Logger, record: logging.LogRecord) -> None:
        if self._pid != os.getpid() or current_attempt.get() is not None:  # a function can wait
            _handle(logger, record)
        else:
            self.post((copy_context() or self._context.copy()).run, _handle, logger, record)

    def _run(self) -> None:
        while True:
            self._wakeups.get()
            self._write()
            time.sleep(_PAUSE_S)

    def _write(self) -> None:
        self._is_due = False
        with suppress(IndexError):  # the loop and the thread can compete for the last record
            for _ in range(len(self._calls)):
                self._calls.popleft()()


def _handle(logger: logging.Logger, record: logging.LogRecord) -> None:
    try:
        type(logger).handle(logger, record)
    except BaseException as error:  # application code can raise any exception
        with suppress(Exception):  # standard error can be the cause
            write_error(f"{record.getMessage()} (logging has failed: {describe_error(error)})")


def _make_record(logger: logging.Logger, *arguments: Any) -> logging.LogRecord:
    try:
        return type(logger).makeRecord(logger, *arguments)
    except Exception:  # the application's record factory has failed
        return logging.LogRecord(*arguments[:7])
