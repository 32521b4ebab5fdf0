"""Tracebacks of worker functions. Exception messages can contain text from a job."""

import linecache
import logging
import re
from traceback import TracebackException, walk_tb
from types import FrameType, ModuleType

from raftd.client.errors import describe_error
from raftd.client.retry import Retry
from raftd.common.reporting import printable

_RAISE = re.compile(r"\braise +([\w.]+)")


def is_own_frame(frame: FrameType) -> bool:
    """Return whether the frame runs code of this package."""
    module: str = frame.f_globals.get("__name__") or ""
    return module.startswith("raftd.work.")


def remove_own_frames(error: BaseException) -> BaseException:
    """Remove the frames that called the worker function from an exception's traceback."""
    trace = error.__traceback__
    while trace is not None and is_own_frame(trace.tb_frame):
        trace = trace.tb_next
    return BaseException.with_traceback(error, trace)


def explain_wrong_retry(error: BaseException) -> BaseException:
    """Return `error`, with a better message if its cause is `raise raftd.client.Retry(...)`."""
    if type(error) is TypeError and (frames := list(walk_tb(error.__traceback__))):
        frame, number = frames[-1]
        if raised := _RAISE.search(linecache.getline(frame.f_code.co_filename, number or 0)):
            name, *path = raised[1].split(".")
            found = frame.f_locals.get(name, frame.f_globals.get(name))
            for part in path:
                found = getattr(found, part, None) if isinstance(found, ModuleType) else None
            if found is Retry:
                error.args = (
                    "raftd.client.Retry configures reconnection, and is not an exception; "
                    "to retry the job, raise raftd.work.Retry",
                )
    return error


def sanitize_traceback(record: logging.LogRecord) -> bool:
    """Format the traceback of a log record without control characters. This is a logging filter.

    Formatters use `exc_text` if it is set. Handlers can still read the exception from `exc_info`.
    """
    if record.exc_info and (error := record.exc_info[1]) is not None:
        try:
            report = TracebackException.from_exception(error)
        except Exception:  # the exception's __getattr__ can fail
            substitute = Exception(describe_error(error))
            report = TracebackException(Exception, substitute, error.__traceback__)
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
