"""`raftd workers`, with a real node."""

import json

import pytest

from raftd.client import Client, LostReservation
from tests.packages.client.harness import url


def test_ended_worker_loses_its_job_and_continues_with_a_new_session(raftd, cluster, queue, tube):
    id = queue.put(tube, "x")
    with Client(url(cluster), name="[bold]\x1b[2J\nhost") as client:
        jobs = client.jobs(tube)
        first = next(jobs)
        (worker,) = json.loads(raftd("workers --json-array").stdout)
        assert (worker["tubes"], worker["jobs"]) == ([tube], [id])
        _, row = raftd("workers").stdout.splitlines()
        cells = [worker["id"], "[bold]?[2J?host", "-", "1", "connected", "1", str(id)]
        assert row.split()[:7] == cells
        raftd(f"workers --end {worker['id']}")
        second = next(jobs)
        assert (second.id, second.attempts) == (id, first.attempts + 1)
        with pytest.raises(LostReservation):
            first.delete()
        assert "already ended" in raftd(f"workers --end {worker['id']}", 1).stderr
        second.delete()
    assert "end-worker" in raftd("audit").stdout


def test_usage_errors(raftd):
    assert "invalid worker id 'host'" in raftd("workers --end host", 2).stderr
    assert "cannot be combined" in raftd("workers --end 1 --json", 2).stderr
