"""Writing log messages without blocking the reactor.

Even a short write can take a long time: a file waits for the journal of a busy file system, and a
pipe for its reader. Messages are therefore written by a thread. The caller waits briefly for it, so
that a message is normally written before the node continues.
"""

from __future__ import annotations

import threading
from collections.abc import Callable
from contextlib import suppress
from typing import Any, cast

from twisted.logger import ILogObserver, LogEvent, Logger, LogLevel
from zope.interface import implementer

#: Seconds for which the caller waits for a message to be written.
_WAIT_S = 0.01
#: The same for an error, after which the process may exit at once.
_ERROR_WAIT_S = 1.0
#: Maximum total length of the unwritten messages. Further messages are dropped.
MAX_BACKLOG_CHARACTERS = 1 << 20


@implementer(ILogObserver)
class LogWriter:
    """An observer that writes the text from `format_event` to `stream`.

    The thread exists only while there are messages, so it does not interfere with daemonizing.
    """

    def __init__(self, stream: Any, format_event: Callable[[LogEvent], str | None]) -> None:
        self._stream = stream
        self._format_event = format_event
        self._lock = threading.Lock()
        self._backlog = ""
        self._dropped = 0
        self._thread: threading.Thread | None = None

    def __call__(self, event: LogEvent) -> None:
        is_error = event.get("log_level", LogLevel.info) >= LogLevel.error
        text = self._format_event(event) or ""
        with self._lock:
            if len(self._backlog) < MAX_BACKLOG_CHARACTERS:
                self._backlog += text
            else:
                self._dropped += 1
            is_idle = self._thread is None or not self._thread.is_alive()
            thread = self._start_thread() if is_idle else self._thread
        if thread is None:
            self._write_backlog()
        elif is_idle or is_error:
            thread.join(_ERROR_WAIT_S if is_error else _WAIT_S)

    def _start_thread(self) -> threading.Thread | None:
        self._thread = threading.Thread(target=self._write_backlog, name="log writer")
        try:
            self._thread.start()
        except RuntimeError:  # memory is exhausted, or the interpreter is exiting
            self._thread = None
        return self._thread

    def _write_backlog(self) -> None:
        while text := self._take_backlog():
            with suppress(OSError, ValueError):  # there is no other place to report this
                self._stream.write(text)
                self._stream.flush()

    def _take_backlog(self) -> str:
        with self._lock:
            text, self._backlog = self._backlog, ""
            dropped, self._dropped = self._dropped, 0
            if not text:
                self._thread = None
        return text + self._describe_loss(dropped) if dropped else text

    def _describe_loss(self, count: int) -> str:
        events: list[Any] = []
        Logger("raftd", observer=cast(ILogObserver, events.append)).warn(
            "dropped {count} log messages, because the log could not be written in time",
            count=count,
        )
        return self._format_event(events[0]) or ""
