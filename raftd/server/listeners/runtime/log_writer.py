"""Writing log messages without blocking the reactor.

Even a short write can take a long time: a file waits for the journal of a busy file system, and a
pipe for its reader. Messages are therefore written by a thread. The caller waits briefly for it, so
that a message is normally written before the node continues.

Twisted logs in its signal handlers, which can interrupt another call of the observer. The observer
must therefore not hold a lock. `SimpleQueue.put` is reentrant.
"""

import atexit
import os
import threading
from collections.abc import Callable
from contextlib import suppress
from queue import SimpleQueue
from typing import IO, cast

from twisted.logger import ILogObserver, LogEvent, Logger, LogLevel
from twisted.python.logfile import LogFile
from zope.interface import implementer

#: Seconds for which the caller waits for a message to be written, if no other is waiting.
_WAIT_S = 0.04
#: Seconds to wait at exit, and for an error, after which the process may exit immediately.
_FINAL_WAIT_S = 1.0
#: Maximum number of unwritten messages. Further messages are dropped.
MAX_BACKLOG = 10_000


@implementer(ILogObserver)
class LogWriter:
    """An observer that writes the text from `format_event` to `stream`."""

    def __init__(
        self, stream: IO[str] | LogFile, format_event: Callable[[LogEvent], str | None]
    ) -> None:
        self._stream = stream
        self._format_event = format_event
        #: The unwritten messages, each with a lock that is released when it has been written.
        self._backlog: SimpleQueue[tuple[str, threading.Lock]] = SimpleQueue()
        self._is_writing = False
        self._dropped = 0
        self._pid = 0  # the process that has the thread; twistd forks to become a daemon
        atexit.register(self._submit, "", _FINAL_WAIT_S)

    def __call__(self, event: LogEvent) -> None:
        if self._pid != os.getpid():
            self._pid, self._backlog, self._is_writing = os.getpid(), SimpleQueue(), False
            threading.Thread(target=self._write_messages, name="raftd-log", daemon=True).start()
        text = self._format_event(event) or ""
        if event.get("log_level", LogLevel.info) >= LogLevel.error:
            wait_s = _FINAL_WAIT_S
        else:
            wait_s = 0 if self._is_writing or not self._backlog.empty() else _WAIT_S
        if self._backlog.qsize() < MAX_BACKLOG:
            self._submit(text, wait_s)
        else:
            self._dropped += 1

    def _submit(self, text: str, wait_s: float) -> None:
        if self._pid == os.getpid():
            written = threading.Lock()
            written.acquire()
            self._backlog.put((text, written))
            written.acquire(timeout=wait_s)

    def _write_messages(self) -> None:
        backlog, reported = self._backlog, self._dropped
        while True:
            text, written = backlog.get()
            self._is_writing = True
            if backlog.empty() and (count := self._dropped - reported):
                text += self._describe_loss(count)
                reported += count
            with suppress(OSError, ValueError):  # a failure of the log cannot be logged
                self._stream.write(text)
                self._stream.flush()
            self._is_writing = False
            written.release()

    def _describe_loss(self, count: int) -> str:
        events: list[LogEvent] = []
        Logger("raftd", observer=cast(ILogObserver, events.append)).warn(
            "dropped {count} log messages, because the log could not be written in time",
            count=count,
        )
        return self._format_event(events[0]) or ""
