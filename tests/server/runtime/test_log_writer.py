"""A log that cannot be written does not block a node."""

import io
import threading

from twisted.logger import Logger

from raftd.server.runtime.log_format import make_observer
from raftd.server.runtime.log_writer import MAX_BACKLOG_CHARACTERS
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


def test_messages_beyond_the_backlog_are_counted():
    stream = StalledStream()
    log = Logger("raftd", observer=make_observer(stream, is_json=True))
    log.info("first")
    assert stream.is_blocked.wait(10)
    for text in ("x" * MAX_BACKLOG_CHARACTERS, "lost", "lost"):
        log.info("{text}", text=text)
    stream.can_write.set()
    wait_for(lambda: "dropped 2 log messages" in stream.getvalue())
    assert "lost" not in stream.getvalue()


def test_error_is_written_before_the_call_returns():
    stream = io.StringIO()
    Logger("raftd", observer=make_observer(stream, is_json=False)).critical("exiting")
    assert stream.getvalue().endswith("exiting\n")
