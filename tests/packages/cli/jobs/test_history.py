"""The client's calls and the commands that read the history of a tube, with a real node."""

import json
from datetime import UTC, datetime, timedelta

import pytest

from raftd.client.errors import Refused


@pytest.fixture
def done(raftd, queue, tube):
    """The id of a done job in a tube with a history."""
    raftd(f"tube set {tube} history=true retain_s=60")
    id = queue.put_unique(tube, "order 7\x1b[2J", "order-7").id
    queue.reserve(tube, timeout=20).delete(result=b"exported")
    return id


def test_one_lookup_covers_the_whole_life_of_a_job(queue, tube, done):
    job = queue.get_job(done)
    assert (job.state, job.outcome, job.result) == ("finished", "done", b"exported")
    assert job.created_at <= job.started_at <= job.finished_at
    assert abs(datetime.now(UTC) - job.finished_at) < timedelta(minutes=1)
    assert queue.get_unique(tube, "order-7").id == done
    assert queue.peek(done) is queue.peek(tube=tube, unique="order-7") is None
    again = queue.put_unique(tube, "again", "order-7").id
    assert queue.get_job(again).state == queue.get_unique(tube, "order-7").state == "ready"
    assert queue.get_job(again + 1) is queue.get_unique(tube, "unknown") is None


def test_history_has_no_states(queue, tube):
    with pytest.raises(Refused, match="outcome"):
        queue.find(tube, state="ready", outcome="done")


def test_commands_show_finished_jobs(raftd, queue, tube, done):
    queue.cancel(cancelled := queue.put(tube, "other"))
    report = " ".join(raftd(f"job {done}").stdout.split())
    assert "outcome done" in report
    assert "body order 7?[2J result exported" in report
    rows = raftd(f"jobs {tube} --outcome any --newest-first").stdout.splitlines()[1:]
    assert [row.split()[:2] for row in rows] == [[str(cancelled), "cancelled"], [str(done), "done"]]
    (job,) = json.loads(raftd(f"jobs {tube} --outcome done --json-array").stdout)
    assert datetime.fromisoformat(job["finished_at"]) == queue.get_job(done).finished_at
    assert "cannot be changed" in raftd(f"jobs {tube} --outcome any --delete", 2).stderr


def test_search_for_dead_records_points_to_the_dead_jobs(raftd, tube, done):
    assert "--state dead" in raftd(f"jobs {tube} --outcome dead").stderr


def test_order_is_no_condition_for_deleting(raftd, tube):
    assert "specify a condition" in raftd(f"jobs {tube} --newest-first --delete", 2).stderr


def test_tube_without_a_history_names_the_remedy(raftd, tube):
    assert "history=true" in raftd(f"jobs {tube} --outcome done").stderr
    assert "requires retain_s" in raftd(f"tube set {tube} history=true", None).stderr
