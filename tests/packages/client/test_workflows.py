"""Test groups, parent jobs, atomic steps and replacing with all three clients."""

from contextlib import closing
from datetime import UTC, datetime
from threading import Timer
from time import monotonic
from uuid import uuid4

import pytest

from raftd.client import (
    Client,
    KeyReused,
    LostReservation,
    NotFound,
    Refused,
    ResultGone,
    Successor,
    TooLarge,
    TubeFull,
    TwistedClient,
)
from raftd.client.calls import attempts, children
from raftd.testing.local_cluster import LocalCluster, wait_for
from tests.packages.client.harness import url
from tests.packages.client.variants import VARIANTS, entered

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with LocalCluster(tmp_path_factory.mktemp("workflows"), 1) as cluster:
        cluster.leader()
        yield cluster


@pytest.fixture(scope="module", params=VARIANTS)
def queue(request, cluster):
    with closing(VARIANTS[request.param](url(cluster))) as queue:
        yield queue


@pytest.fixture
def tube():
    return uuid4().hex


@pytest.fixture
def full(queue, tube):
    """A tube that rejects puts."""
    queue.set_policy(name := f"{tube}.full", {"max_jobs": 1})
    queue.put(name, "only")
    return name


@pytest.fixture
def small_batches(monkeypatch):
    monkeypatch.setattr(children, "MAX_JOBS_PER_PUT", 3)


def open_parent(queue, tube, **options):
    def put(client):
        method = client.parent_job if isinstance(client, TwistedClient) else client.parent
        return method(tube, "parent", **options)

    return entered(queue, put)


def test_groups_are_reported(queue, tube):
    queue.set_policy(tube, {"ordered": True})
    first, second = queue.put_many(tube, ["a", "b"], group="large")
    queue.put(tube, "c", group=17, key=tube)
    with pytest.raises(KeyReused):
        queue.put(tube, "c", group=18, key=tube)
    assert [job.group for job in queue.reserve_many(tube, count=3)] == ["large", "17"]
    stats, (largest,) = queue.stats(tube), queue.groups(tube, limit=1)
    assert (stats.ready, stats.blocked, stats.groups) == (0, 1, 2)
    assert (largest.name, largest.blocked_by, largest.blocker) == ("large", "reserved", first)
    found = [(job.id, job.waits_for) for job in queue.find(tube, group="large")]
    assert found == [(first, ""), (second, "group")]


def test_replacing_keeps_the_id(queue, tube):
    assert queue.peek(tube=tube, unique="k") is None
    id, _ = queue.put_unique(tube, "old", "k", delay=60)
    assert queue.put_unique(tube, "new", "k", replace=True, delay=900, max_delay=600) == (id, False)
    job = queue.peek(tube=tube, unique="k")
    assert (job.id, job.text, job.unique, job.left <= 600) == (id, "new", "k", True)


@pytest.mark.parametrize(("key", "keys"), [(0, ["0", "0/1"]), ("", ["", ""]), (None, ["", ""])])
def test_each_batch_of_children_has_its_own_key(small_batches, key, keys):
    calls = children.put_in_batches(1, "t", [b"same"] * 6, {"key": key})
    assert [call.operation.key for call in calls] == keys


def test_parent_runs_after_its_block_and_its_children(queue, tube, small_batches):
    work = f"{tube}.children"
    queue.set_policy(work, {"retain_s": 600, "ordered": True})
    with open_parent(queue, tube) as parent:
        first = parent.put(work, "0", group="g")
        assert {parent.put(work, json=n, group="g", wait=False) for n in range(1, 5)} == {0}
        ids = parent.put_many(work, json=iter(range(5, 9)), group="g", key=tube)
        assert parent.put_many(work, json=range(5, 9), group="g", key=tube) == ids
        with open_parent(parent, work) as inner:
            inner.put_many(work, [])
    assert [job.id for job in queue.find(work, parent=parent.id)] == [*range(first, inner.id + 1)]
    queue.delete(inner.id)
    for number in range(9):
        job = queue.reserve(work, timeout=30)
        assert (job.json, job.parent) == (number, parent.id)
        assert queue.peek(parent.id).waits_for == "children"
        job.delete(job.body)
    job = queue.reserve(tube, timeout=30)
    assert (job.id, job.children.total, job.children.pending) == (parent.id, 10, 0)
    for read in job.child_results, lambda: list(queue.child_results(job.id)):
        with pytest.raises(ResultGone, match="has ended as removed"):
            read()
    for results in job.child_results(partial=True), queue.child_results(job.id, partial=True):
        assert [result.json for result in results if result.body] == list(range(9))
    with pytest.raises(NotFound, match=f"job {job.id} is not a parent that still waits"):
        parent.put(work, "late")


def test_failed_block_does_not_close_the_parent(queue, tube):
    with pytest.raises(ZeroDivisionError), open_parent(queue, tube) as parent:
        raise ZeroDivisionError
    assert queue.peek(parent.id).children.is_open
    with pytest.raises(NotFound, match="not an open parent"), open_parent(queue, tube) as parent:
        queue.cancel(parent.id)


def test_parent_is_not_closed_if_a_child_is_missing(queue, tube, full):
    with pytest.raises(TubeFull), open_parent(queue, tube) as parent:
        parent.put(full, "rejected later", wait=False)
    assert queue.peek(parent.id).children.is_open


def test_step_puts_successors_only_with_its_reservation(queue, tube):
    queue.put(tube, "first")
    job = queue.reserve(tube)
    ids = job.delete(put=(Successor(tube, json=number, group="g") for number in range(2)))
    with pytest.raises(LostReservation):
        queue.delete(job.id, job.token, put=[Successor(tube, "again")])
    assert [(job.id, job.json) for job in queue.find(tube, group="g")] == [(ids[0], 0), (ids[1], 1)]
    assert queue.stats(tube).total_jobs == 3


def test_rejected_step_keeps_the_job_reserved(queue, tube, full):
    queue.put(tube, "first")
    job = queue.reserve(tube)
    with entered(job):
        with pytest.raises(TubeFull, match=f"job {job.id} was not deleted"):
            job.delete(put=[Successor(tube, "a"), Successor(full, "b")])
        with pytest.raises(NotFound, match=f"job {job.id} is not a parent"):
            job.delete(put=[Successor(tube, "a", parent=job.id)])
        with pytest.raises(TooLarge):
            job.delete(bytes(2 << 20), put=[Successor(tube, "a")])
        assert job.is_held
        job.delete(put=[Successor(tube, "next")])
    assert [job.text for job in queue.find(tube)] == ["next"]


def test_step_without_room_is_postponed_unless_it_is_repeated(queue, tube, full, monkeypatch):
    monkeypatch.setattr(attempts, "ROOM_TIMEOUT_S", 0.05)
    ids, step = queue.put_many(tube, ["raised", "ignored", "background"]), [Successor(full, "b")]
    raised, ignored, background = queue.reserve_many(tube, count=3)
    with pytest.raises(TubeFull), entered(raised):
        raised.delete(put=step)
    with entered(ignored), pytest.raises(TubeFull):
        ignored.delete(put=step)
    errors = []
    with entered(background):
        background.on_finished(errors.append)
        background.delete(put=step, wait=False)
    wait_for(lambda: errors, 30)
    queue.flush()
    assert list(map(type, errors)) == [TubeFull]
    assert {(job.state, job.attempts) for job in map(queue.peek, ids)} == {("delayed", 0)}


@pytest.mark.extended
def test_step_waits_for_room(queue, cluster, tube, full):
    queue.put(tube, "first")
    job = queue.reserve(tube)
    with Client(url(cluster)) as other:
        timer = Timer(0.3, other.clear, (full, "ready"))
        timer.start()
        assert len(job.delete(put=[Successor(full, "next")])) == 1
        timer.join()


@pytest.mark.extended
def test_step_does_not_wait_for_its_own_worker_or_beyond_its_time_limit(queue, tube, full):
    queue.put(tube, "served", priority=0)
    queue.put(tube, "limited", time_limit=4)
    for tubes in (tube, full), (tube,):
        job, began_s = queue.reserve(*tubes), monotonic()
        with pytest.raises(TubeFull), entered(job):
            job.delete(put=[Successor(full, "next")])
        assert monotonic() - began_s < attempts.ROOM_TIMEOUT_S / 2
        assert queue.peek(job.id).attempts == 0


def test_step_that_can_never_fit_fails(queue, tube, full):
    id = queue.put(tube, "first")
    job = queue.reserve(tube)
    with pytest.raises(TooLarge, match=f"max_jobs or max_bytes of tube '{full}'"), entered(job):
        job.delete(put=[Successor(full, "a"), Successor(full, "b")])
    assert queue.peek(id).attempts == 1


def test_explicit_delay_of_zero_means_zero(queue, tube):
    queue.put(tube, "again")
    for _ in range(4):
        queue.reserve(tube, timeout=0).fail("again", delay=0)
        queue.reserve(tube, timeout=0).snooze(0)
    queue.reserve(tube, timeout=0).fail("again")
    assert queue.stats(tube).delayed == 1


def test_reserve_takes_turns_on_request(queue, tube):
    queue.put_many(tube, ["a"] * 4)
    queue.put_many(other := f"{tube}.other", ["b"] * 2)
    jobs = queue.reserve_many(other, tube, count=2)
    jobs += queue.reserve_many(other, tube, count=4, takes_turns=True)
    assert "".join(job.text for job in jobs) == "aaabab"


def test_children_and_successors_continue_the_trace(cluster, tube, spans):
    with Client(url(cluster)) as queue:
        with queue.parent(f"{tube}.parent", "parent") as parent:
            parent.put(tube, "child", wait=False)
        with queue.reserve(tube) as job:
            job.delete(put=[Successor(tube, "successor")], wait=False)
        with queue.reserve(tube):
            pass
    _, child, step, first, second = sorted(spans(), key=lambda s: (s.name[0] == "p", s.start_time))
    chain = [child, first, step, second]
    assert [span.parent.span_id for span in chain[1:]] == [s.context.span_id for s in chain[:-1]]
    assert step.attributes["messaging.message.id"] == second.attributes["messaging.message.id"]


@pytest.mark.parametrize(
    ("call", "message"),
    [
        (lambda queue: queue.put("t", "a", group="g" * 256), "group"),
        (lambda queue: queue.put("t", "a", group=None), "group must be a string"),
        (lambda queue: queue.put_unique("t", "a", "k", max_delay=1), "requires replace"),
        (lambda queue: queue.peek(1, tube="t", unique="k"), "either an id"),
        (lambda queue: queue.parent("t", "a", timeout=0), "timeout must be greater than 0"),
        (lambda queue: queue.delete(1, put=[Successor("t", "a")]), "requires the token"),
        (lambda queue: queue.delete(1, 1, put=Successor("t", "a")), "a list of successors"),
        (lambda queue: queue.delete(1, 1, put=[("t", "a")]), "Successor objects"),
        (lambda queue: queue.delete(1, 1, put=[Successor("t", "a")] * 1_001), "1,?000"),
    ],
)
def test_invalid_arguments_are_rejected_without_a_request(call, message, unreachable_url):
    with Client(unreachable_url) as queue, pytest.raises(Refused, match=message):
        call(queue)


def test_parent_needs_no_body(queue, tube):
    queue.close_parent(queue.open_parent(tube))
    name = "parent_job" if isinstance(getattr(queue, "inner", None), TwistedClient) else "parent"
    with entered(queue, lambda client: getattr(client, name)(tube)) as outer:
        with entered(outer, lambda parent: parent.parent(tube)):
            pass
    assert [job.body for job in queue.find(tube)] == [b""] * 3


def test_replayed_child_can_repeat_a_sibling_with_run_at(queue, tube):
    options = {"key": tube, "run_at": datetime(2090, 1, 1, 0, 0, 0, 123_000, UTC)}
    queue.put(tube, "child", parent=queue.open_parent(f"{tube}.parents"))
    job = queue.reserve(tube)
    sibling = job.put_sibling(tube, "sibling", **options)
    job.dead_letter()
    queue.kick_job(job.id)
    job = queue.reserve(tube)
    assert (job.parent, job.put_sibling(tube, "sibling", **options)) == (0, sibling)
    job.delete()
