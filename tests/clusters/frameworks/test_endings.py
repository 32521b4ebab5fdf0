"""Test the results of tasks whose jobs end without running."""

import asyncio
from functools import reduce
from uuid import uuid4

import pytest

celery = pytest.importorskip("celery", reason="requires Celery: pip install '.[celery]'")
dramatiq = pytest.importorskip("dramatiq", reason="requires pip install '.[dramatiq]'")
taskiq = pytest.importorskip("taskiq", reason="requires pip install '.[taskiq]'")

from celery.exceptions import ChordError, TaskError, TaskRevokedError  # noqa: E402
from dramatiq.results import ResultFailure, ResultMissing, Results  # noqa: E402

import raftd.dramatiq as raftd_dramatiq  # noqa: E402
import raftd.taskiq as raftd_taskiq  # noqa: E402
from raftd.client import RaftdError, Unreachable  # noqa: E402
from tests.packages.client.harness import record_puts  # noqa: E402

pytestmark = [pytest.mark.extended, pytest.mark.slow]

WAIT_S = 20


@pytest.fixture
def tube():
    return f"q{uuid4()}"


@pytest.fixture
def app(node_url, tube):
    previous = celery.current_app._get_current_object()
    with celery.Celery(broker=node_url, backend=node_url, task_default_queue=tube) as app:
        app.conf.result_backend_transport_options = {"namespace": tube}
        yield app
    previous.set_current()


def cancel(raftd, tube):
    raftd.cancel(raftd.peek_next(tube).id)


def declare_dead(raftd, tube):
    raftd.set_policy(tube, {"dead_letter": f"{tube}.dead"})
    raftd.reserve(tube, timeout=WAIT_S).dead_letter("no memory")


@pytest.mark.parametrize(
    ("end", "state", "error", "text"),
    [
        (declare_dead, "FAILURE", TaskError, "is dead: no memory"),
        (cancel, "REVOKED", TaskRevokedError, "was cancelled"),
        (lambda raftd, tube: raftd.clear(tube, "ready"), "REVOKED", TaskRevokedError, "removed"),
    ],
    ids=["dead", "cancelled", "removed"],
)
def test_celery_reports_the_outcome_of_the_job(app, raftd, tube, end, state, error, text):
    result = app.send_task("task")
    assert result.state == "PENDING"
    end(raftd, tube)
    assert app.AsyncResult(result.id).state == state
    with pytest.raises(error, match=text):
        result.get(timeout=WAIT_S)
    result.forget()
    assert result.state == "PENDING"


def test_celery_reports_a_job_that_expires_during_the_wait(app, raftd, tube):
    raftd.set_policy(tube, {"ttl_s": 0.2})
    with pytest.raises(TaskRevokedError, match="has expired"):
        app.send_task("task").get(timeout=WAIT_S)


def test_wait_for_a_chain_outlasts_an_outage(app, monkeypatch):
    result = (app.signature("first") | app.signature("second")).delay()
    read_state, reads = app.backend.get_task_meta, []

    def fail_during_the_wait(task_id, cache=True):
        reads.append(task_id)
        if len(reads) == 2:  # the first read precedes the wait
            app.backend.mark_as_done(result.id, 7)
            raise Unreachable("no quorum")
        return read_state(task_id, cache)

    monkeypatch.setattr(app.backend, "get_task_meta", fail_during_the_wait)
    assert result.get(timeout=WAIT_S, interval=0.01) == 7
    assert reads[:2] == [result.parent.id] * 2


def test_wait_for_a_chain_can_begin_during_an_outage(app, monkeypatch):
    result = (app.signature("first") | app.signature("second")).delay()
    app.backend.mark_as_done(result.id, 7)

    def fail(task_id, cache=True):
        raise Unreachable("no quorum")

    monkeypatch.setattr(app.backend, "get_task_meta", fail)
    assert result.get(timeout=WAIT_S) == 7


def test_celery_follows_a_retry_and_a_replay(app, raftd, tube):
    id = app.send_task("task").id
    first = raftd.reserve(tube)
    app.send_task("task", task_id=id)
    app.backend.mark_as_retry(id, KeyError())
    first.delete()
    declare_dead(raftd, tube)
    assert app.AsyncResult(id).state == "FAILURE"
    raftd.replay_jobs(raftd.find(f"{tube}.dead"))
    assert app.AsyncResult(id).state == "RETRY"


def test_worker_has_time_to_store_the_error_of_a_job_that_it_buries(app, raftd, tube, monkeypatch):
    result = app.send_task("task")
    raftd.reserve(tube).bury("rejected")
    assert result.state == "PENDING"
    monkeypatch.setattr("raftd.client.brokers.result_links._BURIED_S", 0)
    assert result.state == "FAILURE"


def test_chord_fails_if_a_step_of_a_member_is_cancelled(app, raftd, tube):
    header = [app.signature("first") | app.signature("second"), app.signature("other")]
    result = celery.chord(header, app.signature("callback"), app=app).delay()
    assert not result.ready()
    cancel(raftd, tube)
    with pytest.raises(ChordError, match="was cancelled"):
        app.AsyncResult(result.id).get(timeout=WAIT_S)
    with pytest.raises(TaskRevokedError):
        result.get(timeout=WAIT_S)


@pytest.mark.parametrize("end", [cancel, declare_dead])
def test_chord_stays_failed_if_another_member_is_replayed(app, raftd, tube, end):
    other = f"{tube}.other"
    header = [app.signature("first"), app.signature("second").set(queue=other)]
    result = celery.chord(header, app.signature("callback"), app=app).delay()
    end(raftd, tube)
    declare_dead(raftd, other)
    raftd.replay(raftd.count_dead(f"{other}.dead")[1])
    assert raftd.stats(other).ready == 1
    assert app.AsyncResult(result.id).state == "FAILURE"


#: Workflows that start with the task `a`, and the state of their last tasks if it is cancelled.
WORKFLOWS = {
    "chain": (lambda s: s("a") | s("b") | s("c"), "REVOKED"),
    "chain to group": (lambda s: s("a") | celery.group(s("b"), s("c")), "REVOKED"),
    "chain to large group": (
        lambda s: s("a") | celery.group([s("b") for _ in range(20)]),
        "REVOKED",
    ),
    "chain to chord": (lambda s: s("a") | celery.group(s("b"), s("c")) | s("d"), "REVOKED"),
    "chord to chain": (lambda s: celery.chord([s("a"), s("b")], s("c") | s("d")), "FAILURE"),
    "chord to group": (
        lambda s: celery.chord([s("a"), s("b")], celery.group(s("c"), s("d"))),
        "FAILURE",
    ),
    "nested chord": (
        lambda s: celery.chord([celery.chord([s("a"), s("b")], s("c")), s("d")], s("e")),
        "FAILURE",
    ),
    "deeply nested chord": (
        lambda s: reduce(
            lambda inner, name: celery.chord([inner, s("x")], s(name)), "bcdef", s("a")
        ),
        "FAILURE",
    ),
    "generated header": (lambda s: celery.chord((s(name) for name in "abc"), s("d")), "FAILURE"),
    "generated chains": (
        lambda s: celery.chord((s(name) | s("c") for name in "ab"), s("d")),
        "FAILURE",
    ),
}


@pytest.mark.parametrize(("create", "state"), WORKFLOWS.values(), ids=WORKFLOWS)
def test_last_tasks_of_a_workflow_report_a_cancelled_job(app, raftd, tube, create, state):
    result = create(app.signature).delay()
    assert not result.ready()
    cancel(raftd, tube)
    for last in getattr(result, "results", [result]):
        reader = app.AsyncResult(last.id)  # it has no parents, as in another process
        assert "was cancelled" in str(reader.get(timeout=WAIT_S, propagate=False))
        assert reader.state == state


def test_group_returns_the_errors_of_its_cancelled_members(app, raftd, tube):
    group = celery.group([app.signature("member") for _ in range(2)], app=app).delay()
    cancel(raftd, tube)
    app.backend.mark_as_done(group[1].id, 1)
    first, second = group.get(timeout=WAIT_S, propagate=False)
    assert (type(first), second) == (TaskRevokedError, 1)


def test_link_is_removed_with_the_result(app, raftd, tube):
    app.send_task("task", ignore_result=True)
    result = app.send_task("task")
    assert raftd.stats(f"results;{tube}") is None
    raftd.clear(tube, "ready")
    assert raftd.stats(f"results;{tube}").delayed == 1
    app.backend.mark_as_done(result.id, 1)
    assert raftd.stats(f"results;{tube}").delayed == 1


def test_workflow_is_pending_when_it_is_sent_again(app, raftd, tube):
    for create, _ in (WORKFLOWS["chain"], WORKFLOWS["chord to chain"]):
        workflow = create(app.signature)
        id = workflow.freeze().id
        workflow.delay()
        raftd.clear(tube, "ready")
        assert app.AsyncResult(id).ready()
        workflow.delay()
        assert app.AsyncResult(id).state == "PENDING"


def test_job_in_another_cluster_has_no_links(app, tube, monkeypatch):
    monkeypatch.setattr(app.backend, "url", "raftd://127.0.0.1:1")
    puts = record_puts(monkeypatch)
    app.send_task("task")
    assert [(put.tube, put.link_keys) for put in puts] == [(tube, None)]


@pytest.mark.parametrize("end", [cancel, declare_dead])
def test_dramatiq_reports_the_outcome_of_the_job(node_url, raftd, tube, end):
    broker, backend = (
        raftd_dramatiq.RaftdBroker(node_url),
        raftd_dramatiq.RaftdResultBackend(node_url),
    )
    broker.add_middleware(Results(backend=backend))
    actor = dramatiq.actor(print, broker=broker, queue_name=tube, store_results=True)
    message = actor.send()
    with pytest.raises(ResultMissing):
        backend.get_result(message)
    end(raftd, tube)
    for block in (False, True):
        with pytest.raises(ResultFailure, match=r"cancelled|no memory"):
            backend.get_result(message, block=block)


@pytest.mark.parametrize("end", [cancel, declare_dead])
def test_taskiq_reports_the_outcome_of_the_job(node_url, raftd, tube, end):
    broker = raftd_taskiq.RaftdBroker(node_url, tube=tube)
    broker.with_result_backend(raftd_taskiq.RaftdResultBackend(node_url))

    async def run():
        async with broker:
            task = await broker.task("task")(lambda: None).kiq()
            assert not await task.is_ready()
            end(raftd, tube)
            return await task.wait_result(0.01, WAIT_S)

    with pytest.raises(RaftdError, match=r"cancelled|no memory"):
        asyncio.run(run()).raise_for_error()
