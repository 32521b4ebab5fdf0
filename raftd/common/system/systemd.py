"""Notifications to systemd (sd_notify(3)). They have no effect under other supervisors."""

import os
import socket
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import IO


def notify(message: str) -> None:
    """Send a notification such as `READY=1`. Errors are ignored, and the call never blocks."""
    address = os.environ.get("NOTIFY_SOCKET")
    if not address:
        return
    if address.startswith("@"):  # the abstract namespace
        address = f"\0{address[1:]}"
    with suppress(OSError), socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as sender:
        sender.sendto(message.encode(), socket.MSG_DONTWAIT, address)


@contextmanager
def reloading() -> Iterator[None]:
    """Context manager that reports the start and the end of a reload."""
    notify(f"RELOADING=1\nMONOTONIC_USEC={time.monotonic_ns() // 1000}")
    try:
        yield
    finally:
        notify("READY=1")


def find_watchdog_interval_s() -> float:
    """Return the seconds between `WATCHDOG=1` notifications, or 0 if there is no watchdog."""
    timeout_us = os.environ.get("WATCHDOG_USEC", "")
    is_watched = os.environ.get("WATCHDOG_PID") in (None, str(os.getpid()))
    return int(timeout_us) / 1e6 / 3 if is_watched and timeout_us.isdecimal() else 0


def is_journal(stream: IO[str]) -> bool:
    """Return whether the stream is connected to the journal."""
    if "JOURNAL_STREAM" not in os.environ:
        return False
    status = os.fstat(stream.fileno())
    return os.environ["JOURNAL_STREAM"] == f"{status.st_dev}:{status.st_ino}"
