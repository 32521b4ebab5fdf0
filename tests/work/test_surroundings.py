"""A worker copes with unusual exceptions, and with the state of its process and its machine."""

from __future__ import annotations

import logging
import sys

from raftd.client.calls import arguments
from raftd.work.tracebacks import sanitize_traceback


class ResponseError(Exception):
    def __getattr__(self, name):
        return {"status": 500}[name]


def test_exception_that_cannot_be_formatted_keeps_its_frames():
    """Python 3.11 lets the KeyError for `__notes__` escape."""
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
