"""The conversion of a job's state from the protocol, and the names of its fields."""

import pickle

from msgspec.structs import asdict, astuple

from raftd.client import FailedAttempt, JobInfo
from raftd.client.calls.jobs import peek
from raftd.protocol.wire import client as w


def convert_numbered_job():
    """Return a job whose numbers in the protocol are all different, and the job in the client."""
    fields = {name: 1000 * index for index, name in enumerate(w.JobInfo.__struct_fields__, 1)}
    fields |= {"headers": (("a", "b"),), "failed_attempts": (w.FailedAttemptInfo(500, "w", "e"),)}
    sent = w.JobInfo(**fields)
    return sent, peek(1).to_outcome(w.JobFound(sent))


def test_fields_are_converted_by_name():
    sent, job = convert_numbered_job()
    assert (job.id, job.priority, job.size) == (sent.id, sent.pri, sent.size_bytes)
    assert (job.attempts, job.death_attempts) == (sent.failures, sent.attempts)
    assert job.cancelled == sent.is_cancelled
    times = job.left, job.dead_for, job.buried_for, job.running_for
    times_ms = sent.left_ms, sent.dead_ms, sent.buried_ms, sent.running_ms
    assert [1000 * time for time in times] == list(times_ms)
    assert (job.headers, job.failed_attempts) == ({"a": "b"}, (FailedAttempt(0.5, "w", "e"),))
    assert len(astuple(job)) == len(astuple(sent))


def test_fields_keep_their_released_names_beside_the_aliases():
    _, job = convert_numbered_job()
    fields = asdict(job)
    aliased = job.remaining, job.source_tube, job.dead_reason, job.attempts_at_death
    assert aliased == tuple(fields[name] for name in ("left", "origin", "death", "death_attempts"))
    assert job == JobInfo(**fields) == JobInfo(*astuple(job)) == pickle.loads(pickle.dumps(job))
