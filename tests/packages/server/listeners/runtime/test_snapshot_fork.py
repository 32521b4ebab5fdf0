"""Forked child processes that write snapshots."""

import os
import platform
import select
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path

import pytest
import pytest_twisted
from twisted.internet import reactor
from twisted.internet.defer import Deferred
from twisted.internet.testing import MemoryReactorClock
from twisted.python.failure import Failure

from raftd.server.listeners.runtime.snapshot_fork import ForkSnapshotWriter
from raftd.testing.local_cluster import wait_for


def write(copier: ForkSnapshotWriter, path: str, parts) -> Deferred[object]:
    done: Deferred[object] = Deferred()
    copier.write(path, parts, done.callback)
    return done.addTimeout(20, reactor)


@pytest_twisted.inlineCallbacks
def test_forked_child_writes_file(tmp_path):
    path = str(tmp_path / "file")
    assert (yield write(ForkSnapshotWriter(reactor), path, lambda: iter([b"one ", b"two"]))) is None
    with open(path, "rb") as file:
        assert file.read() == b"one two"


@pytest_twisted.inlineCallbacks
def test_exception_in_forked_child_is_reported(tmp_path):
    def parts() -> Iterator[bytes]:
        yield b"one"
        raise OSError("disk failure")

    error = yield write(ForkSnapshotWriter(reactor), str(tmp_path / "file"), parts)
    assert isinstance(error, OSError)
    assert "disk failure" in str(error)


@pytest.mark.extended
@pytest_twisted.inlineCallbacks
def test_hanging_child_is_killed_and_next_write_succeeds(tmp_path):
    pids = tmp_path / "pid"

    def parts() -> Iterator[bytes]:
        pids.write_text(str(os.getpid()))
        yield b"one"
        time.sleep(600)  # a hanging disk

    copier = ForkSnapshotWriter(reactor, stall_s=1.5)
    error = yield write(copier, str(tmp_path / "file"), parts)
    assert isinstance(error, OSError)
    assert "no data written for 1.5 s" in str(error)
    assert (yield write(copier, str(tmp_path / "file"), lambda: iter([b"again"]))) is None
    waited = Deferred()
    reactor.callLater(0.2, waited.callback, None)
    yield waited
    assert not os.path.exists(f"/proc/{pids.read_text()}"), (
        "the copy that hung is gone, and was waited for"
    )


#: Numbers of the system calls in the systemd group @resources on x86-64.
RESOURCES = [141, 142, 144, 160, 203, 237, 238, 251, 256, 279, 314]

SANDBOXED = """
import ctypes, struct, sys
libc, action = ctypes.CDLL(None), int(sys.argv[2])
program = [(0x20, 0, 0, 0)]  # load the number of the system call
for number in map(int, sys.argv[3:]):
    program += [(0x15, 0, 1, number), (0x06, 0, 0, action)]
program.append((0x06, 0, 0, 0x7FFF0000))  # allow
code = ctypes.create_string_buffer(b"".join(struct.pack("HBBI", *step) for step in program))
head = ctypes.create_string_buffer(struct.pack("HxxxxxxP", len(program), ctypes.addressof(code)))
assert libc.prctl(38, 1, 0, 0, 0) == 0, "PR_SET_NO_NEW_PRIVS"
assert libc.prctl(22, 2, head, 0, 0) == 0, "PR_SET_SECCOMP"

from twisted.internet import reactor
from raftd.server.listeners.runtime.snapshot_fork import ForkSnapshotWriter

def done(error):
    print(error)
    reactor.stop()

ForkSnapshotWriter(reactor).write(sys.argv[1], lambda: iter([b"written"]), done)
reactor.run()
"""


@pytest.mark.extended
@pytest.mark.skipif(platform.machine() != "x86_64", reason="the numbers are those of x86-64")
@pytest.mark.parametrize("action", [0x0005_0001, 0x8000_0000], ids=["EPERM", "kill"])
def test_child_works_in_sandbox_that_forbids_priority_changes(tmp_path, action):
    file = tmp_path / "file"
    done = subprocess.run(
        [sys.executable, "-c", SANDBOXED, str(file), str(action), *map(str, RESOURCES)],
        capture_output=True,
        text=True,
        timeout=60,
        check=False,
    )
    assert done.stdout == "None\n", done
    assert file.read_bytes() == b"written"


@pytest_twisted.inlineCallbacks
def test_child_is_first_to_be_killed_when_memory_runs_out(tmp_path):
    score = Path("/proc/self/oom_score_adj")
    before = score.read_bytes()
    yield write(ForkSnapshotWriter(reactor), str(tmp_path / "file"), lambda: [score.read_bytes()])
    assert (tmp_path / "file").read_bytes() == b"1000\n"
    assert score.read_bytes() == before


def test_computation_returns_its_last_result_although_it_outlasts_the_stall_timeout(tmp_path):
    steps = [tmp_path / name for name in "abc"]

    def work() -> Iterator[bytes]:
        for step in steps:
            yield b""
            wait_for(step.exists)
        yield b"\n.digest"

    clock, results = MemoryReactorClock(), []
    ForkSnapshotWriter(clock, stall_s=1).compute(work, results.append)
    (pipe,) = clock.getReaders()
    for step in steps:
        read_when_ready(pipe)
        clock.advance(1)
        step.touch()
    while not (reason := read_when_ready(pipe)):
        continue
    pipe.connectionLost(Failure(reason))
    assert results == [b"\n.digest"]


def read_when_ready(pipe):
    """Read from the child as a reactor does. Return the reason if the pipe is closed."""
    poll = select.poll()
    poll.register(pipe)
    assert poll.poll(20_000)
    return pipe.doRead()


@pytest_twisted.inlineCallbacks
def test_computation_that_fails_has_no_result():
    def fail() -> Iterator[bytes]:
        raise MemoryError

    done: Deferred[object] = Deferred()
    ForkSnapshotWriter(reactor).compute(fail, done.callback)
    assert (yield done.addTimeout(20, reactor)) is None
