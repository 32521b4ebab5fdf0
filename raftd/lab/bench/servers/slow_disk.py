"""Imitate a cloud volume: delay each fsync of this thread, and of all processes that it starts.

A seccomp filter suspends the caller of fsync or fdatasync, and a thread of this process resumes it
after the delay. Unlike a preloaded library, the filter also applies to programs that are written in
Go. Unlike strace, it does not slow down other system calls.

Concurrent calls are delayed concurrently. Limits on operations or bytes per second are not
imitated.
"""

import ctypes
import fcntl
import os
import platform
import select
import struct
import time
from collections import deque
from contextlib import suppress
from threading import Thread

from raftd.common.errors import LocalError

#: The numbers of the system calls seccomp, fsync and fdatasync.
_SYSTEM_CALLS = {"x86_64": (317, 74, 75), "aarch64": (277, 82, 83)}

# The following constants are described in seccomp(2) and seccomp_unotify(2).
_NO_NEW_PRIVILEGES = 38
_SET_MODE_FILTER = 1
#: Return a listener, keep the speculation settings, and let no signal restart a delay.
_FILTER_FLAGS = 1 << 3 | 1 << 2 | 1 << 5
_LOAD, _JUMP_IF_EQUAL, _RETURN = 0x20, 0x15, 0x06
_ALLOW, _NOTIFY = 0x7FFF0000, 0x7FC00000
_RECEIVE, _SEND = 0xC0502100, 0xC0182101
_NOTIFICATION = struct.Struct("Q72x")  # id
_RESPONSE = struct.Struct("Q12xI")  # id, flags
_CONTINUE = 1


def delay_syncs(delay_s: float) -> None:
    """Delay each later fsync and fdatasync by `delay_s`. Raises LocalError if that is impossible.

    The delay cannot be removed, and the calls of child processes fail once this process has ended.
    """
    listener = _install_filter()
    Thread(target=_resume_calls, args=(listener, delay_s), name="slow disk", daemon=True).start()


def _install_filter() -> int:
    """Install the filter, and return the file descriptor that receives its notifications."""
    problem = "--slow-disk requires Linux 5.19 or later on x86-64 or ARM64"
    if platform.system() != "Linux" or platform.machine() not in _SYSTEM_CALLS:
        raise LocalError(problem)
    seccomp, fsync, fdatasync = _SYSTEM_CALLS[platform.machine()]
    # (code, instructions to skip if true, and if false, value)
    instructions = [
        (_LOAD, 0, 0, 0),  # the number of the system call
        (_JUMP_IF_EQUAL, 2, 0, fsync),
        (_JUMP_IF_EQUAL, 1, 0, fdatasync),
        (_RETURN, 0, 0, _ALLOW),
        (_RETURN, 0, 0, _NOTIFY),
    ]
    code = ctypes.create_string_buffer(b"".join(struct.pack("HBBI", *i) for i in instructions))
    program = struct.pack("HP", len(instructions), ctypes.addressof(code))
    libc = ctypes.CDLL(None, use_errno=True)
    libc.prctl(_NO_NEW_PRIVILEGES, *map(ctypes.c_ulong, (1, 0, 0, 0)))
    listener: int = libc.syscall(seccomp, _SET_MODE_FILTER, _FILTER_FLAGS, program)
    if listener < 0:
        raise LocalError(f"{problem}: {os.strerror(ctypes.get_errno())}")
    return listener


def _resume_calls(listener: int, delay_s: float) -> None:
    """Resume each suspended call after `delay_s`. A call disappears if its process is killed."""
    suspended: deque[tuple[float, int]] = deque()  # (due time, id)
    while True:
        timeout_s = max(0, suspended[0][0] - time.monotonic()) if suspended else None
        if select.select([listener], [], [], timeout_s)[0]:
            with suppress(FileNotFoundError):
                notification = fcntl.ioctl(listener, _RECEIVE, bytes(_NOTIFICATION.size))
                (id,) = _NOTIFICATION.unpack(notification)
                suspended.append((time.monotonic() + delay_s, id))
        while suspended and suspended[0][0] <= time.monotonic():
            with suppress(FileNotFoundError):
                fcntl.ioctl(listener, _SEND, _RESPONSE.pack(suspended.popleft()[1], _CONTINUE))
