"""The observations across restarts."""

import errno
import os
from pathlib import Path
from types import SimpleNamespace

import pytest
from twisted.internet.defer import Deferred
from twisted.internet.task import Clock
from twisted.logger import capturedLogs

from raftd.protocol.schema import operations as o
from raftd.server.listeners.observation_service import SAVE_INTERVAL_S, ObservationService
from tests.packages.server.node.monitoring.harness import Queue


class ImmediateWorker:
    def run(self, job, done):
        try:
            job()
        except OSError as error:
            done(error)
        else:
            done(None)


class Process(Queue):
    """A node with a observations service, which starts at log time `now_s`."""

    def __init__(self, directory: Path, now_s: int) -> None:
        super().__init__()
        self.machine.now_ms = now_s * 1_000
        self.clock, self.job_events = Clock(), self.events
        self.store = SimpleNamespace(directory=str(directory), free_bytes=1 << 40)
        self.config = SimpleNamespace(min_free_disk_bytes=1 << 20)
        self.service = ObservationService(self, self.clock, ImmediateWorker())
        self.service.startService()

    def fail_job(self, tube: str = "mail") -> None:
        self.put(tube, 1)
        self.finish(o.Bury([(self.reserve(tube), 0)], error="no"))

    def count_failures(self) -> int:
        return self.observations.between("mail", 3_600).failed


def test_vacuum_removes_the_errors_of_removed_jobs_from_memory_and_from_the_file(tmp_path):
    process = Process(tmp_path, 6_000)
    for tube in "sampled", "kept", "unsampled":
        process.put(tube, 1)
        process.finish(o.Bury([(id := process.reserve(tube), 0)], error=f"error of {tube}"))
        process.observations.retries[id] = 1, f"error of {tube}".encode()
        if tube != "kept":
            process.finish(o.Delete([(id, 0)]))
        if tube != "unsampled":
            process.clock.advance(SAVE_INTERVAL_S)
    assert b"error of sampled" in (tmp_path / "history").read_bytes()
    done = Deferred.fromCoroutine(process.service.vacuum())
    process.clock.advance(0)
    assert done.result is None
    assert b"error of sampled" not in (tmp_path / "history").read_bytes()
    process.clock.advance(SAVE_INTERVAL_S)
    saved = (tmp_path / "history").read_bytes()
    assert (b"of sampled" in saved, b"of unsampled" in saved) == (False, False)
    assert [job.error for job in process.observations.ended("kept")] == ["error of kept"]
    assert [tube for tube, _ in process.observations.errors.kinds] == ["kept"]


def test_stopped_node_continues_its_history_after_a_gap(tmp_path):
    first = Process(tmp_path, 6_000)
    first.fail_job()
    first.observations.retries[7] = 1, b"no"
    first.service.stopService()
    second = Process(tmp_path, 6_020)
    second.fail_job()
    second.clock.advance(5)
    expected = [0, 0.2, None, None, 0, 0.2]
    assert second.observations.tube_series("mail", "15m").failed == expected
    assert second.observations.series[0].points("failed") == expected
    assert second.observations.recent("mail").failed == len(second.observations.ended("mail")) == 2
    assert [kind.count for kind in second.observations.errors.find("mail", 0)] == [2]
    assert second.observations.retries == {7: (1, b"no")}
    assert (tmp_path / "history").stat().st_mode & 0o077 == 0


def test_crashed_node_has_the_last_save_and_does_not_count_its_errors_again(tmp_path):
    first = Process(tmp_path, 6_000)
    first.fail_job()
    first.clock.pump([5] * (SAVE_INTERVAL_S // 5))
    second = Process(tmp_path, 6_000)
    assert second.count_failures() == 1
    second.fail_job()  # the same entries
    assert [kind.count for kind in second.observations.errors.find("mail", 0)] == [1]


def test_full_disk_keeps_the_last_file(tmp_path, monkeypatch):
    def write_to_full_disk(self, data):
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    first = Process(tmp_path, 6_000)
    first.fail_job()
    first.clock.advance(SAVE_INTERVAL_S)
    first.fail_job()
    monkeypatch.setattr(ObservationService, "_write_part", write_to_full_disk)
    with capturedLogs() as events:
        first.clock.pump([SAVE_INTERVAL_S] * 2)
        assert first.service.stopService().called
    assert (len(events), os.listdir(tmp_path), first.count_failures()) == (1, ["history"], 2)
    assert Process(tmp_path, 6_300).count_failures() == 1


def test_node_that_is_low_on_disk_saves_only_at_shutdown(tmp_path):
    process = Process(tmp_path, 6_000)
    process.store.free_bytes = process.config.min_free_disk_bytes
    process.clock.advance(SAVE_INTERVAL_S)
    assert os.listdir(tmp_path) == []
    process.service.stopService()
    assert os.listdir(tmp_path) == ["history"]


@pytest.mark.parametrize(
    "damage",
    [
        lambda data: b"",
        lambda data: data[:20],
        lambda data: data[:-1],
        lambda data: data[:100] + b"\xff\x01" + data[102:],
        lambda data: data[:16] + bytes(len(data) - 16),
        lambda data: data.replace(b"history 1", b"history 2"),
    ],
)
def test_node_starts_with_a_damaged_file_and_replaces_it(tmp_path, damage):
    first, path = Process(tmp_path, 6_000), tmp_path / "history"
    first.fail_job()
    first.service.stopService()
    path.write_bytes(damage(path.read_bytes()))
    with capturedLogs() as events:
        second = Process(tmp_path, 6_020)
        second.fail_job()
        second.service.stopService()
        assert Process(tmp_path, 6_040).count_failures() == 1
    assert len(events) == 1
