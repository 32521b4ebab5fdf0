"""Tracebacks for the log of a worker. Exception messages can contain text from a job."""

from __future__ import annotations

import logging
from traceback import TracebackException

from raftd.client.admin_connection import printable


def sanitize_traceback(record: logging.LogRecord) -> bool:
    """Format the traceback of a log record without control characters. This is a logging filter.

    Formatters use `exc_text` if it is set. Handlers can still read the exception from `exc_info`.
    """
    if record.exc_info and (error := record.exc_info[1]) is not None:
        report = TracebackException.from_exception(error)
        pending = [report]
        while pending:
            part = pending.pop()
            _join_message_lines(part)
            pending += filter(None, (part.__cause__, part.__context__, *(part.exceptions or ())))
        lines = "".join(report.format()).removesuffix("\n").split("\n")
        record.exc_text = "\n".join(map(printable, lines))
    return True


def _join_message_lines(part: TracebackException) -> None:
    """Put an exception's message and notes on one line, so that they cannot forge a log line."""
    message = printable("".join(part.format_exception_only()).removesuffix("\n"))
    vars(part)["format_exception_only"] = lambda **options: [f"{message}\n"]
