"""Log observers for a node: text, or one JSON object per line with `--log-format json`.

Control characters are escaped and tokens are redacted, because messages can contain names and
values from clients.

A JSON object has the fields `time`, `level`, `system` and `message`, and a field for each value in
the message. Events that are also sent on `/events` include the same fields, plus their name in
`event`.
"""

import json
import sys
from collections.abc import Callable
from datetime import UTC, datetime
from functools import partial
from typing import IO, Any, cast

from twisted.logger import (
    ILogObserver,
    LegacyLogObserverWrapper,
    LogEvent,
    eventAsText,
    formatEvent,
)
from twisted.python.logfile import LogFile
from zope.interface import directlyProvides

from raftd.common.passwords import redact_tokens
from raftd.common.system.systemd import is_journal
from raftd.server.listeners.runtime.log_writer import LogWriter

_RESERVED_FIELDS = ("time", "level", "system", "message")
#: Syslog priorities by log level.
_PRIORITIES = {"critical": 2, "error": 3, "warn": 4, "info": 6, "debug": 7}


def escape(text: str) -> str:
    """Backslash-escape control characters, so that log output cannot manipulate a terminal."""
    if text.isprintable():
        return text
    return "".join(
        character if character.isprintable() else character.encode("unicode_escape").decode()
        for character in text
    )


def _escape_lines(text: str) -> list[str]:
    return [escape(line) for line in text.split("\n")]


def _split_lines(event: LogEvent, text: str) -> list[str]:
    """Split the text of an event into lines without control characters.

    Only tracebacks and messages from Twisted's legacy log can have several lines. In other
    messages, a line break is escaped, because it comes from a value and could forge a log message.
    """
    has_lines = "log_failure" in event or "log_legacy" in event
    return _escape_lines(text) if has_lines else [escape(text)]


def as_text(event: LogEvent) -> str | None:
    """Return the event in Twisted's text format, or None if it has no text."""
    text = redact_tokens(eventAsText(event))
    return "\n\t".join(_split_lines(event, text)) + "\n" if text else None


def as_json(event: LogEvent) -> str:
    """Return the event as one line of JSON."""
    level = event.get("log_level")
    line: dict[str, object] = {
        "time": datetime.fromtimestamp(event.get("log_time", 0), UTC)
        .isoformat(timespec="milliseconds")
        .replace("+00:00", "Z"),
        "level": level.name if level is not None else "info",
        "system": str(event.get("log_namespace", "-")),
        "message": "\n".join(_split_lines(event, formatEvent(event))),
    }
    failure = event.get("log_failure")
    if failure is not None:
        line["traceback"] = "\n".join(_escape_lines(failure.getTraceback()))
    for name, value in event.items():
        # Events from Twisted's legacy log have different keys, and repeat the message in `text`.
        if (
            not name.startswith("log_")
            and name not in _RESERVED_FIELDS
            and name != "text"
            and "log_legacy" not in event
        ):
            line[name] = value if isinstance(value, (str, int, float, list)) else str(value)
    return redact_tokens(json.dumps(line, default=str)) + "\n"


def _as_journal_lines(is_json: bool, event: LogEvent) -> str:
    """Format the event for the systemd journal, prefixing each line with its syslog priority."""
    lines = as_json(event).splitlines() if is_json else _message_lines(event)
    priority = _PRIORITIES[event["log_level"].name]
    return "".join(f"<{priority}>{line}\n" for line in lines)


def _message_lines(event: LogEvent) -> list[str]:
    """Return the lines of an event without its time and source."""
    text = eventAsText(event, includeTimestamp=False, includeSystem=False)
    return _split_lines(event, redact_tokens(text)) if text else []


def make_observer(stream: IO[str] | LogFile, is_json: bool) -> LogWriter:
    """Return an observer that writes to a standard stream or a log file."""
    if not isinstance(stream, LogFile) and is_journal(stream):
        return LogWriter(stream, partial(_as_journal_lines, is_json))
    return LogWriter(stream, as_json if is_json else as_text)


#: The observer factory for twistd, whose `--logger` option accepts only an importable name.
twistd_logger: Callable[[], object]


def configure_twistd(options: dict[str, Any], is_json: bool) -> None:
    """Make twistd use the observers of this module."""
    global twistd_logger
    twistd_logger = partial(_make_twistd_observer, options, is_json)
    options["logger"] = f"{__name__}.twistd_logger"


def _make_twistd_observer(options: dict[str, Any], is_json: bool) -> object:
    if options.get("syslog"):
        return _make_syslog_observer(options["prefix"])
    is_daemon = not options.get("nodaemon")
    path = options.get("logfile") or ("twistd.log" if is_daemon else "-")
    if path == "-" and is_daemon:
        sys.exit("a daemon cannot log to standard output; use --logfile FILE or --nodaemon")
    return make_observer(sys.stdout if path == "-" else LogFile.fromFullPath(path), is_json)


def _make_syslog_observer(prefix: str) -> Callable[[LogEvent], None]:
    from twisted.python.syslog import SyslogObserver

    syslog = LegacyLogObserverWrapper(cast(Any, SyslogObserver(prefix).emit))

    def emit(event: LogEvent) -> None:
        if lines := _message_lines(event):
            syslog({**event, "message": ("\n".join(lines),)})

    directlyProvides(emit, ILogObserver)
    return emit
