"""Make Python behave as on macOS, in every process with this directory in $PYTHONPATH.

The differences are taken from Apple's manual pages and kernel. If $SYNC_DIRECTORY is set, each sync
is appended to its file `calls`, and F_FULLFSYNC of the log waits while its file `hold` exists.
"""

import ctypes
import errno
import fcntl
import os
import random
import resource
import select
import selectors
import socket
import sys
import time
from importlib import import_module

#: Modules of the standard library that would load the libraries of macOS.
LIBRARIES = "shutil subprocess urllib.request uuid zoneinfo"
ONLY_LINUX = {
    os: """fdatasync posix_fadvise posix_fallocate POSIX_FADV_DONTNEED pipe2 sched_getaffinity
        sched_setaffinity pidfd_open eventfd memfd_create getxattr splice waitid O_DIRECT O_NOATIME
        O_PATH O_TMPFILE""",
    resource: "prlimit RLIMIT_RTTIME",
    select: "epoll POLLRDHUP",
    selectors: "EpollSelector",
    socket: "TCP_KEEPIDLE TCP_USER_TIMEOUT TCP_INFO TCP_CORK TCP_QUICKACK SO_PEERCRED",
    time: "CLOCK_BOOTTIME",
}
OPEN_MAX = 10_240
#: The ports for port 0. Linux assigns higher ones, so other tests cannot take a port that is free.
PORTS = range(21_000, 22_000)


def fail(number):
    raise OSError(number, os.strerror(number))


def replaces(owner):
    """Replace the attribute with the function's name. The function receives the original first."""

    def decorate(function):
        original = getattr(owner, function.__name__)
        setattr(owner, function.__name__, lambda *a, **named: function(original, *a, **named))

    return decorate


def hide_files(event, arguments):
    has_path = event in ("open", "os.listdir", "os.scandir", "os.stat")
    if has_path and f"{arguments[0]}/".startswith(("/proc/", "/sys/")):
        fail(errno.ENOENT)


def record(call, descriptor):
    if directory := os.environ.get("SYNC_DIRECTORY"):
        path, hold = os.readlink(f"/proc/self/fd/{descriptor}"), f"{directory}/hold"
        # Holding another file, or a sync that was recorded earlier, would keep the log waiting.
        is_held = call == "F_FULLFSYNC" and path.endswith(".log") and os.path.exists(hold)
        with open(f"{directory}/calls", "a") as calls:
            calls.write(f"{call} {path}\n")
        while is_held and os.path.exists(hold):
            time.sleep(0.01)  # another process removes the file


def replace_calls():
    @replaces(ctypes.CDLL)
    def __getitem__(original, library, name):
        if name in ("prctl", "mallopt", "malloc_trim"):
            raise AttributeError(f"dlsym(RTLD_DEFAULT, {name}): symbol not found")
        return original(library, name)

    @replaces(os)
    def stat(original, path, **options):
        hide_files("os.stat", [path])
        return original(path, **options)

    @replaces(os)
    def unlink(original, path, **options):
        try:
            original(path, **options)
        except IsADirectoryError:
            fail(errno.EPERM)

    @replaces(os)
    def fsync(original, descriptor):
        record("fsync", descriptor)
        original(descriptor)

    @replaces(resource)
    def setrlimit(original, kind, limits):
        if kind == resource.RLIMIT_NOFILE and not 0 <= limits[0] <= OPEN_MAX:
            raise ValueError("current limit exceeds maximum limit")
        original(kind, limits)

    @replaces(socket.socket)
    def bind(original, self, address):
        if self.family == socket.AF_UNIX or address[1]:
            return original(self, address)
        for port in random.sample(PORTS, len(PORTS)):
            try:
                return original(self, (address[0], port))
            except OSError as error:
                if error.errno != errno.EADDRINUSE:
                    raise
        return fail(errno.EADDRINUSE)

    @replaces(socket.socket)
    def setsockopt(original, self, level, option, value):
        # A bound socket keeps servers from its address, whether or not it has this option.
        if (level, option) != (socket.SOL_SOCKET, socket.SO_REUSEADDR) or not self.getsockname()[1]:
            original(self, level, option, value)


def add_full_sync(control=fcntl.fcntl, sync=os.fsync):
    def call(descriptor, command, *arguments):
        if command != fcntl.F_FULLFSYNC:
            return control(descriptor, command, *arguments)
        record("F_FULLFSYNC", descriptor)
        return sync(descriptor)

    fcntl.F_FULLFSYNC, fcntl.fcntl = 51, call


def remove_names(missing):
    for module, names in missing.items():
        for name in names.split():
            vars(module).pop(name, None)


def imitate_macos():
    socket.TCP_KEEPALIVE = socket.TCP_KEEPIDLE
    remove_names(ONLY_LINUX)
    for library in LIBRARIES.split():
        import_module(library)
    sys.platform = "darwin"
    selectors.DefaultSelector = selectors.PollSelector
    add_full_sync()
    replace_calls()
    sys.addaudithook(hide_files)


if __name__ == "sitecustomize":
    imitate_macos()
