"""A log that cannot be written does not block a node."""

import io
import sys
import threading

from twisted.logger import Logger

from raftd.server.listeners.runtime import log_writer
from raftd.server.listeners.runtime.log_format import make_observer
from raftd.testing.local_cluster import wait_for


class StalledStream(io.StringIO):
    def __init__(self):
        super().__init__()
        self.is_blocked = threading.Event()
        self.can_write = threading.Event()

    def write(self, text):
        self.is_blocked.set()
        self.can_write.wait(10)
        return super().write(text)


def test_messages_are_written_in_order_after_a_stall():
    stream = StalledStream()
    log = Logger("raftd", observer=make_observer(stream, is_json=False))
    for number in range(3):
        log.info("message {number}", number=number)
    assert stream.getvalue() == ""
    stream.can_write.set()
    wait_for(lambda: stream.getvalue().count("\n") == 3)
    assert [line[-9:] for line in stream.getvalue().splitlines()] == [
        f"message {number}" for number in range(3)
    ]


def test_messages_beyond_the_backlog_are_counted(monkeypatch):
    monkeypatch.setattr(log_writer, "MAX_BACKLOG", 1)
    stream = StalledStream()
    log = Logger("raftd", observer=make_observer(stream, is_json=True))
    log.info("first")
    assert stream.is_blocked.wait(10)
    for text in ("second", "lost", "lost"):
        log.info("{text}", text=text)
    stream.can_write.set()
    wait_for(lambda: "dropped 2 log messages" in stream.getvalue())
    assert "lost" not in stream.getvalue()


def test_error_is_written_before_the_call_returns():
    stream = io.StringIO()
    Logger("raftd", observer=make_observer(stream, is_json=False)).critical("exiting")
    assert stream.getvalue().endswith("exiting\n")


def test_signal_handler_can_log_while_a_message_is_being_logged():
    """Twisted logs in its handler for SIGTERM, which can run between any two lines."""
    stream = io.StringIO()
    log = Logger("raftd", observer=make_observer(stream, is_json=False))

    def interrupt(frame, event, argument):
        if frame.f_globals is vars(log_writer):
            log.info("signal")
            return interrupt
        return None

    def run():
        sys.settrace(interrupt)
        log.info("interrupted")
        sys.settrace(None)  # the interpreter can crash if a thread ends while it is traced

    thread = threading.Thread(target=run, daemon=True)
    thread.start()
    wait_for(lambda: "interrupted" in stream.getvalue() and not thread.is_alive(), 10)
