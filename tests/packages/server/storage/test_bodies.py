"""Body files: the page cache, and read errors."""

import errno
import os
from random import Random

import pytest

from raftd.server.storage.bodies import CACHED_FILES, BodyFiles, body_path, is_intact, read_padded
from raftd.server.storage.filesystem import RealFileSystem
from tests.packages.server.storage.harness import ManualWorker


def test_only_a_large_backlog_bypasses_the_page_cache_and_the_advice_may_fail(
    tmp_path, monkeypatch
):
    advised, failures = [], []

    def advise(descriptor, offset, size, advice):
        advised.append((len(files.closed), advice))
        raise OSError(errno.ENOSYS, "not supported")

    monkeypatch.setattr("os.posix_fadvise", advise)
    monkeypatch.setattr("raftd.common.system.files.sync_data", lambda descriptor: None)
    monkeypatch.setattr("raftd.common.system.files.sync", lambda descriptor: None)
    fs, worker = RealFileSystem(), ManualWorker()
    files = BodyFiles(fs, str(tmp_path), Random(1), worker, worker, failures.append)
    for _ in range(CACHED_FILES + 1):
        files.append(b"body", lambda location: None)
        files.close(lambda _: None)
    assert advised == [(CACHED_FILES, os.POSIX_FADV_DONTNEED)]
    assert not failures
    for number, file in files.closed.items():
        assert is_intact(fs, body_path(files.directory, number), file)


def create_read(*errors: int):
    """Return a function that reads ones, after failing once with each of `errors`."""
    remaining = list(errors)

    def read(path, offset, size):
        if remaining:
            raise OSError(remaining.pop(0), "the read fails")
        return b"\1" * size

    return read


def test_bad_sector_costs_only_its_own_page():
    data = read_padded(create_read(errno.EIO, errno.EIO), "path", 4_000, 5_000)
    assert data == bytes(96) + b"\1" * 4_904


@pytest.mark.parametrize("errors", [[errno.EMFILE], [errno.EIO, errno.EMFILE]])
def test_temporary_read_error_is_not_taken_for_damage(errors):
    with pytest.raises(OSError, match="the read fails"):
        read_padded(create_read(*errors), "path", 0, 10)
