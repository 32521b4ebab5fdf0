"""Test follow-up puts, and results that are rejected or missing."""

from uuid import uuid4

import pytest

from raftd.client import Client, OverQuota, ResultGone, Successor, TubeFull
from raftd.client.calls import jobs as job_calls
from raftd.client.calls.attempts import TaskAttempt
from raftd.protocol.schema import replies as r
from raftd.protocol.wire import client as w
from raftd.testing.local_cluster import LocalCluster, wait_for
from tests.packages.client.harness import record_puts, reject_operations, url

pytestmark = pytest.mark.slow

REMEDY = "allowance for running tasks is used up.*max_memory_bytes.*raftd docs sizing memory"


@pytest.fixture(scope="module")
def queue(tmp_path_factory):
    with LocalCluster(tmp_path_factory.mktemp("limits"), 1) as cluster:
        cluster.leader()
        with Client(url(cluster)) as queue:
            yield queue


@pytest.fixture
def tube():
    return uuid4().hex


def test_sibling_is_a_follow_up(queue, tube, monkeypatch):
    puts = record_puts(monkeypatch)
    with queue.parent(f"{tube}.parent", "") as parent:
        parent.put(tube, "")
    job = queue.reserve(tube, timeout=0)
    job.put_sibling(tube, "")
    queue.put(tube, "")
    assert [put.is_follow_up for put in puts] == [None, None, True, None]
    assert [put.running_job for put in puts] == [0, 0, job.id, 0]


def test_follow_up_repeats_the_put_of_a_producer(queue, tube):
    id = queue.put(tube, "", key=tube)
    with TaskAttempt().activate():
        assert queue.put(tube, "", key=tube) == id


def test_rejection_of_a_follow_up_names_the_remedy(queue, tube, monkeypatch):
    queue.put(tube, "")
    job = queue.reserve(tube, timeout=0)
    reject_operations(monkeypatch, lambda operation: r.OutOfMemory())
    with pytest.raises(TubeFull, match=REMEDY):
        job.delete(put=[Successor(tube, "")])
    causes = REMEDY.replace(".*", ", or the user may not work.*", 1)
    with pytest.raises(TubeFull, match=causes), TaskAttempt().activate():
        queue.put(tube, "")
    with pytest.raises(TubeFull, match="jobs: the cluster is low on memory or disk space"):
        queue.put(tube, "")


@pytest.mark.parametrize(("reply", "kind"), [(r.OutOfMemory(), TubeFull), (OverQuota(), OverQuota)])
def test_job_stays_reserved_if_its_result_is_rejected(queue, tube, monkeypatch, reply, kind):
    id = queue.put(tube, "")
    job = queue.reserve(tube, timeout=0)
    reject_operations(monkeypatch, lambda op: reply if getattr(op, "result", b"") else None)
    with pytest.raises(kind):
        job.delete("result")
    assert job.is_held
    with pytest.raises(kind):
        queue.delete(id, token=job.token, result="result")
    job.delete("result", wait=False)  # no caller can handle this rejection
    wait_for(lambda: queue.peek(id).attempts == 1)


def test_wait_says_that_a_result_is_gone():
    call = job_calls.wait(7, None)
    result = call.parse(w.Waited("done", "mail", error="the result is gone"))
    assert (result.result_gone, result.error) == (True, "the result is gone")
    with pytest.raises(ResultGone, match="the result is gone"):
        _ = result.json
    assert "upgrade all nodes" in call.parse(w.Waited("done", "mail")).error  # at level 12
    assert not call.parse(w.Waited("done", "mail", result=b"")).result_gone
    assert not call.parse(w.Waited("dead", "mail", error="ValueError")).result_gone


@pytest.mark.parametrize("is_retained", [True, False])
def test_child_that_returns_nothing_is_listed_only_with_retain_s(queue, tube, is_retained):
    if is_retained:
        queue.set_policy(tube, {"retain_s": 600})
    with queue.parent(f"{tube}.parent", "") as parent:
        parent.put_many(tube, ["result", ""])
    for job in queue.reserve_many(tube, count=2, timeout=0):
        job.delete(job.body)
    results = queue.reserve(f"{tube}.parent", timeout=5).child_results()
    assert len(results) == len(list(queue.child_results(parent.id))) == 1 + is_retained
