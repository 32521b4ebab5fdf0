"""Test Celery's result backend. The tests take the part of the workers."""

import json
import pickle
from functools import partial
from itertools import count, repeat
from unittest.mock import Mock, patch
from uuid import uuid4

import pytest

celery = pytest.importorskip("celery", reason="requires Celery: pip install '.[celery]'")

from celery.app.task import Context  # noqa: E402

from raftd.celery.chords import ChordState  # noqa: E402
from raftd.client import (  # noqa: E402
    Client,
    OutcomeUnknown,
    Refused,
    ResultGone,
    TubeFull,
    Unreachable,
)
from raftd.client.brokers import batches, result_store  # noqa: E402
from raftd.client.brokers.support import celery_worker_created  # noqa: E402
from raftd.client.calls.attempts import TaskAttempt, current_attempt  # noqa: E402
from raftd.client.core.core import Core  # noqa: E402
from raftd.protocol.schema import replies as r  # noqa: E402
from raftd.protocol.schema.operations import Delete, Put, StoreResultRecord  # noqa: E402
from raftd.testing.local_cluster import LocalCluster, wait_for  # noqa: E402
from tests.clusters.frameworks.celery_requests import take_requests  # noqa: E402
from tests.clusters.frameworks.harness import evict_values  # noqa: E402
from tests.packages.client.harness import record_puts, reject_operations, url  # noqa: E402

pytestmark = [pytest.mark.extended, pytest.mark.slow]

WAIT_S = 20


class Killed(BaseException):
    pass


@pytest.fixture
def app(node_url):
    previous = celery.current_app._get_current_object()
    with celery.Celery(broker=node_url, backend=node_url, task_default_queue=str(uuid4())) as app:
        yield app
    previous.set_current()


def start_chord(app, size, body=None):
    header = celery.group([app.signature("member", [n]) for n in range(size)], app=app)
    result = celery.chord(header, body or app.signature("callback"), app=app).delay()
    return result, take_requests(app)


def finish(app, *requests):
    for request in requests:
        app.backend.mark_as_done(request.id, request.args[0], request)


def count_waits(action):
    """Return how often `action` waits for a call or a list of calls."""
    with (
        patch.object(Client, "_call", autospec=True, side_effect=Client._call) as single,
        patch.object(batches, "call_all", side_effect=batches.call_all) as batch,
    ):
        action()
    return single.call_count + batch.call_count


def test_chord_member_needs_two_round_trips_and_a_result_one(app):
    _, (first, second, _) = start_chord(app, 3)
    second.chord = None
    assert [count_waits(partial(finish, app, request)) for request in (first, second)] == [2, 1]


def test_last_member_of_a_chord_shares_its_round_trips(app):
    _, (first, last) = start_chord(app, 2)
    finish(app, first)
    assert count_waits(partial(finish, app, last)) == 12


def reject_member(monkeypatch, app, number, replies):
    """Answer the puts of the task with the argument `number` with `replies`."""

    def find_reply(operation):
        if not isinstance(operation, Put) or operation.tube != app.conf.task_default_queue:
            return None
        text = json.loads(operation.jobs[0].body)["headers"]["argsrepr"]
        return next(replies, None) if text.strip("[](,)") == str(number) else None

    reject_operations(monkeypatch, find_reply)


@pytest.mark.parametrize("number", [0, 70, 98, 99])
def test_rejected_member_fails_the_sending_of_its_chord(app, monkeypatch, number):
    reject_member(monkeypatch, app, number, repeat(r.TubeFull()))
    with pytest.raises(TubeFull):
        start_chord(app, 100)
    monkeypatch.undo()
    sent = [request.args[0] for request in take_requests(app)]
    assert sent[:number] == list(range(number))
    assert 99 not in sent
    _, requests = start_chord(app, 3)
    assert [request.args for request in requests] == [[0], [1], [2]]


def send_in_part(app, monkeypatch, chord):
    """Send a chord whose member 2 is rejected, and return the requests of the stored members."""
    with monkeypatch.context() as patches:
        reject_member(patches, app, 2, repeat(r.TubeFull()))
        with pytest.raises(TubeFull):
            chord.delay()
    return take_requests(app)


def create_chord(app, size):
    members = [app.signature("member", [number]) for number in range(size)]
    return celery.chord(members, app.signature("callback"), app=app)


@pytest.mark.parametrize("size", [3, 5])
def test_chord_with_a_rejected_member_leaves_no_tube(app, raftd, monkeypatch, size):
    requests = send_in_part(app, monkeypatch, create_chord(app, size))
    finish(app, *requests)
    assert not [stats for stats in raftd.tubes() if requests[0].group in stats.tube]
    assert take_requests(app) == []


def test_chord_whose_generator_fails_leaves_no_tube(app, raftd):
    requests = []

    def generate():
        yield from (app.signature("member", [number]) for number in range(5))
        requests.extend(take_requests(app))
        finish(app, *requests)
        raise KeyError

    with pytest.raises(KeyError):
        celery.chord(generate(), app.signature("callback"), app=app).delay()
    assert not [stats for stats in raftd.tubes() if requests[0].group in stats.tube]


def test_abandoned_chord_can_be_sent_again_while_a_member_finishes(app, monkeypatch):
    chord = create_chord(app, 3)
    chord.freeze()
    late, _ = send_in_part(app, monkeypatch, chord)
    deleting, others = result_store.ResultStore.deleting, []

    def send_again_and_delete(store, *keys):
        monkeypatch.undo()
        chord.delay()
        first, *rest = take_requests(app)
        assert first.group == late.group
        finish(app, first)
        others.extend(rest)
        return deleting(store, *keys)

    monkeypatch.setattr(result_store.ResultStore, "deleting", send_again_and_delete)
    finish(app, late)
    finish(app, *others)
    assert [request.args for request in take_requests(app)] == [[[0, 1, 2]]]


@pytest.mark.parametrize("failures", [1, 2], ids=["by the batch", "by kombu"])
@pytest.mark.parametrize("number", [0, 3, 4])
def test_member_without_a_reply_is_put_again(app, monkeypatch, failures, number):
    errors = repeat(Unreachable("no node"), failures)
    reject_member(monkeypatch, app, number, errors)
    _, requests = start_chord(app, 5)
    assert not list(errors)
    assert sorted(request.args[0] for request in requests) == [0, 1, 2, 3, 4]


def test_nested_chord_does_not_hide_a_rejected_member(app, monkeypatch):
    reject_member(monkeypatch, app, 0, repeat(r.TubeFull()))
    members = [app.signature("member", [number]) for number in range(4)]
    inner = celery.chord(members[1:3], app.signature("inner"), app=app)
    with pytest.raises(TubeFull):
        celery.chord([members[0], inner, members[3]], app.signature("outer"), app=app).delay()


def test_members_of_a_group_are_checked_together(app, raftd):
    members = [app.signature("member", [number]) for number in range(100)]
    result = celery.chord(members, app.signature("callback"), app=app).delay()
    assert count_waits(result.parent.maybe_throw) == 2
    raftd.cancel(raftd.peek_next(app.conf.task_default_queue, "ready").id)
    with pytest.raises(celery.exceptions.TaskRevokedError):
        result.parent.maybe_throw()


def test_slow_check_is_followed_by_a_longer_pause(monkeypatch):
    monkeypatch.setattr(result_store, "monotonic", lambda: 100)
    planned = [result_store._plan_check(began_s, 0.5) for began_s in (100, 99.75, 70)]
    assert planned == [100.5, 101, 105]


def test_states_results_and_tracebacks_are_stored(app):
    result = app.AsyncResult(str(uuid4()))
    assert result.state == "PENDING"
    app.backend.mark_as_started(result.id, pid=1)
    assert (result.state, result.info) == ("STARTED", {"pid": 1})
    with pytest.raises(celery.exceptions.TimeoutError):
        result.get(timeout=0.01)
    app.backend.mark_as_failure(result.id, KeyError("a"), "the traceback")
    with pytest.raises(KeyError):
        result.get(timeout=WAIT_S)
    assert result.traceback == "the traceback"
    result.forget()
    assert result.state == "PENDING"


def test_redelivery_does_not_replace_a_success(app):
    app.backend.mark_as_done("succeeded", 1)
    app.backend.mark_as_started("succeeded")
    assert app.AsyncResult("succeeded").get(timeout=WAIT_S) == 1


def interleave(monkeypatch, writes, action):
    """Send the next writes one at a time, and call `action` after this number of them."""
    call_all, counter = batches.call_all, count()

    def call_each(client, calls, until_s):
        results = []
        for call in calls:
            if next(counter) == writes:
                action()
            results += call_all(client, [call], until_s)
        return results

    monkeypatch.setattr(batches, "call_all", call_each)


@pytest.mark.parametrize("state", ["SENT", "REVOKED"])
@pytest.mark.parametrize(("earlier", "size"), [(None, 0), ("STARTED", 0), ("STARTED", 600_000)])
def test_concurrent_state_does_not_replace_a_success(app, monkeypatch, state, earlier, size):
    id = str(uuid4())
    if earlier:
        app.backend.store_result(id, None, earlier)
    interleave(monkeypatch, 0, partial(app.backend.mark_as_done, id, 1))
    app.backend.store_result(id, None, state, traceback="x" * size)
    assert (app.AsyncResult(id).state, app.AsyncResult(id).result) == ("SUCCESS", 1)


@pytest.mark.parametrize("size", [1, 600_000])
def test_state_is_readable_while_it_is_replaced(app, monkeypatch, size):
    app.backend.mark_as_started(id := str(uuid4()))
    seen = []
    interleave(monkeypatch, 1, lambda: seen.append(app.AsyncResult(id).state))
    app.backend.store_result(id, "x" * size, "PROGRESS")
    assert app.AsyncResult(id).state == "PROGRESS"
    assert "PENDING" not in seen


def test_failure_replaces_a_concurrent_state(app, monkeypatch):
    app.backend.mark_as_started(id := str(uuid4()))
    interleave(monkeypatch, 0, partial(app.backend.store_result, id, None, "SENT"))
    app.backend.mark_as_failure(id, KeyError("a"))
    assert app.AsyncResult(id).state == "FAILURE"


def test_progress_of_a_running_task_is_always_readable(app, monkeypatch):
    request, seen = celery.app.task.Context(id=str(uuid4())), []
    app.backend.mark_as_started(request.id)
    interleave(monkeypatch, 1, lambda: seen.append(app.AsyncResult(request.id).state))
    with TaskAttempt().activate():
        for _ in range(2):
            app.backend.store_result(request.id, None, "PROGRESS", request=request)
    assert "PENDING" not in seen
    assert app.AsyncResult(request.id).state == "PROGRESS"


def test_state_needs_two_round_trips(app):
    store = partial(app.backend.store_result, str(uuid4()), None, "PROGRESS")
    assert [count_waits(store) for _ in range(2)] == [2, 2]


def test_user_who_may_not_delete_replaces_a_state(app, monkeypatch):
    app.backend.mark_as_started(id := str(uuid4()))
    reject_operations(monkeypatch, lambda it: r.NotAuthorized() if type(it) is Delete else None)
    app.backend.store_result(id, None, "PROGRESS")
    assert app.AsyncResult(id).state == "PROGRESS"


def test_results_expire(app):
    app.conf.result_expires = 0.001
    app.backend.mark_as_done("expires", 1)
    wait_for(lambda: app.AsyncResult("expires").state == "PENDING", WAIT_S)


def test_get_reports_progress_without_polling(app):
    states = []

    def on_message(meta):
        states.append(meta["status"])
        app.backend.mark_as_done("progress", 1)

    app.backend.store_result("progress", {"done": 0.5}, "PROGRESS")
    assert app.AsyncResult("progress").get(WAIT_S, interval=600, on_message=on_message) == 1
    assert states == ["PROGRESS", "SUCCESS"]


def test_group_is_restored_and_fails_with_its_first_failure(app):
    app.GroupResult("group", [app.AsyncResult(f"member-{n}") for n in range(2)]).save()
    app.backend.mark_as_failure("member-1", KeyError())
    with pytest.raises(KeyError):
        app.GroupResult.restore("group", app=app).get(timeout=WAIT_S)


def test_backend_hides_its_parameters_and_can_be_pickled():
    app = celery.Celery(backend="raftds://a,b:1?token=secret", set_as_current=False)
    assert app.backend.as_uri() == "raftds://a,b:1"
    assert pickle.loads(pickle.dumps(app.backend)).url == app.backend.url


def test_redelivered_members_count_once(app, raftd):
    _, (first, second, third) = start_chord(app, 3)
    finish(app, third, third, first, first)
    assert take_requests(app) == []
    finish(app, second, second, first)
    assert [request.args for request in take_requests(app)] == [[[0, 1, 2]]]
    assert not [tube for tube in raftd.tubes() if first.group in tube.tube]


@pytest.mark.parametrize("step", ["values", "end", "_remove"])
@pytest.mark.parametrize("tasks", [1, 2])
def test_callback_is_sent_once_if_the_last_worker_is_killed(app, step, tasks):
    group = celery.group([app.signature("callback") for _ in range(tasks)], app=app)
    _, (first, last) = start_chord(app, 2, group if tasks > 1 else None)
    finish(app, first)
    owner = result_store.ResultStore if step == "values" else ChordState
    with patch.object(owner, step, side_effect=Killed), pytest.raises(Killed):
        finish(app, last)
    finish(app, first, last)
    assert [request.args for request in take_requests(app)] == [[[0, 1]]] * tasks


@pytest.mark.parametrize("step", ["end", "_remove"])
def test_callback_is_sent_once_if_kept_data_is_evicted_before_the_redelivery(tmp_path, step):
    previous = celery.current_app._get_current_object()
    with LocalCluster(tmp_path, 1, max_memory_bytes=1 << 20) as cluster:
        cluster.leader()
        with celery.Celery(broker=url(cluster), backend=url(cluster)) as app:
            _, (first, last) = start_chord(app, 2)
            finish(app, first)
            with patch.object(ChordState, step, side_effect=Killed), pytest.raises(Killed):
                finish(app, last)
            values = app.backend._values
            values.set("oldest", b"", None)
            while values.get("oldest") is not None:
                for _ in range(100):
                    values.add(str(uuid4()), bytes(500), None)
            finish(app, last)
            assert [request.args for request in take_requests(app)] == [[[0, 1]]]
    previous.set_current()


@pytest.mark.parametrize(("is_redelivered", "callbacks"), [(False, 2), (True, 1)])
def test_frozen_chord_runs_again_unless_its_sender_is_redelivered(app, is_redelivered, callbacks):
    member = app.signature("member", [1])
    member.freeze()
    chord = celery.chord([member, member], app.signature("callback"), app=app)
    chord.freeze()
    sender = Mock(request=Context(delivery_info={"redelivered": is_redelivered}))
    sent = []
    for _ in range(2):
        with patch.object(type(app), "current_worker_task", sender):
            chord.delay()
        finish(app, *take_requests(app))
        sent += take_requests(app)
    assert [request.args for request in sent] == [[[1, 1]]] * callbacks


@pytest.mark.parametrize("error", [Unreachable, OutcomeUnknown])
@pytest.mark.parametrize(
    "action",
    [
        lambda app: start_chord(app, 2),
        lambda app: app.AsyncResult("id").state,
        lambda app: app.AsyncResult("id").forget(),
        lambda app: app.GroupResult("id", []).save(),
        lambda app: app.control.ping(),
        lambda app: app.control.purge(),
    ],
    ids=["chord", "state", "forget", "save", "ping", "purge"],
)
def test_outage_raises_the_errors_of_both_kombu_and_the_client(app, monkeypatch, action, error):
    with app.pool.acquire() as connection:  # kombu itself converts the errors of connecting
        assert connection.default_channel
    with monkeypatch.context() as patches:
        patches.setattr(Core, "read", lambda *arguments: arguments[4](error("outage")))
        reject_operations(patches, lambda operation: error("outage"))
        with pytest.raises(error, match="outage") as raised:
            action(app)
    assert isinstance(pickle.loads(pickle.dumps(raised.value)), celery.exceptions.OperationalError)


@pytest.mark.parametrize("state", ["SUCCESS", "FAILURE"])
@pytest.mark.parametrize(
    ("field", "size"), [("children", 1_100_000), ("children", 18_000_000), ("args", 1_100_000)]
)
def test_result_is_stored_without_details_that_do_not_fit(app, caplog, field, size, state):
    app.conf.result_extended = True
    request = Context(id=str(uuid4()), args=["x" * size if field == "args" else ""])
    request.children.append(app.AsyncResult("x" * size if field == "children" else "child"))
    previous = current_attempt.set(attempt := TaskAttempt())
    try:
        app.backend.store_result(
            request.id, KeyError() if state == "FAILURE" else 1, state, "trace", request
        )
    finally:
        current_attempt.reset(previous)
    meta = app.backend.get_task_meta(request.id)
    assert (meta["status"], meta["traceback"], attempt.error) == (state, "trace", None)
    assert not meta[field]
    assert f"{field}, because it exceeded max_job_size" in caplog.text


def test_failed_member_fails_the_chord(app):
    result, (first, second) = start_chord(app, 2)

    def fail():
        app.backend.mark_as_failure(first.id, KeyError("a"), request=first)
        finish(app, second)

    app.backend.mark_as_started(result.id)
    with pytest.raises(KeyError):
        result.get(WAIT_S, on_message=lambda meta: meta["status"] == "STARTED" and fail())
    assert isinstance(result.result, celery.exceptions.ChordError)
    assert first.id in str(result.result)
    assert take_requests(app) == []


def test_success_of_a_member_takes_precedence_over_its_failures(app):
    _, (first, second) = start_chord(app, 2)
    app.backend.mark_as_failure(first.id, KeyError(), request=first)
    finish(app, first)
    app.backend.mark_as_failure(first.id, KeyError(), request=first)
    finish(app, second)
    assert [request.args for request in take_requests(app)] == [[[0, 1]]]


def test_chord_waits_for_added_members(app):
    _, (first,) = start_chord(app, 1)
    added = Context(vars(first), id="added", args=[1])
    app.backend.add_to_chord(first.group, app.AsyncResult("added"))
    finish(app, first)
    assert take_requests(app) == []
    finish(app, added)
    assert [request.args for request in take_requests(app)] == [[[0, 1]]]


def test_only_values_of_unfinished_chords_are_pinned(app, monkeypatch):
    values = record_puts(monkeypatch, StoreResultRecord)
    _, (member,) = start_chord(app, 1)
    app.backend.mark_as_started(member.id)
    app.backend.add_to_chord(member.group, app.AsyncResult("extra"))
    finish(app, member, Context(vars(member), id="extra", args=[1]))
    chord, task = f"chord-unlock-{member.group}", f"celery-task-meta-{member.id}"
    assert [(value.key.split()[-1], value.set_name, value.is_final) for value in values[1:]] == [
        ("members", "", True),
        ("size", chord, False),
        (task, "", False),
        ("extra", chord, False),
        (task, "", True),  # finds the earlier state
        ("0", chord, False),
        (task, "", True),
        ("celery-task-meta-extra", "", True),
        ("0", chord, False),
        ("claim", chord, False),
        ("claim", "", True),
    ]


@pytest.mark.skipif(
    celery.VERSION < (5, 4),
    reason="Celery 5.3 overwrites the size of a chord with that of its nested group",
)
def test_nested_chord_needs_no_stored_results(app):
    members = [app.signature("member", [n]) for n in range(4)]
    header = celery.group([members[0], members[1] | celery.group(members[2:], app=app)], app=app)
    celery.chord(header, app.signature("callback"), app=app).delay()
    first, second = take_requests(app)
    app.signature(second.chain[0]).delay()
    for request in (*reversed(take_requests(app)), first):
        app.backend.mark_as_done(request.id, request.args[0], request, store_result=False)
    assert [request.args for request in take_requests(app)] == [[[0, [2, 3]]]]


def test_get_of_an_evicted_result_fails(app, monkeypatch):
    evict_values(monkeypatch)
    result = app.AsyncResult("evicted")
    for waiting in (result, app.GroupResult("group", [result])):
        with pytest.raises(ResultGone, match="celery-task-meta-evicted"):
            waiting.get(timeout=WAIT_S)
    assert (result.state, result.ready(), result.successful()) == ("EVICTED", True, False)
    result.maybe_throw()  # as a later task of its workflow does


def test_only_puts_of_workers_are_follow_ups(app, monkeypatch):
    puts = record_puts(monkeypatch)
    app.send_task("producer")
    task = Mock(request=Context())
    celery.signals.task_prerun.send(task)
    app.send_task("task")
    celery.signals.task_postrun.send(task, state="SUCCESS", retval=None)
    app.send_task("producer")
    monkeypatch.setattr(celery_worker_created, "is_set", lambda: True)
    app.send_task("errback")
    assert [put.is_follow_up for put in puts] == [False, True, False, True]


@pytest.mark.parametrize("prefix", ["", "not:a:tube:name"])
def test_namespace_contains_all_values(app, monkeypatch, prefix):
    app.conf.result_backend_transport_options = {"namespace": "shop", "global_keyprefix": prefix}
    puts = record_puts(monkeypatch, StoreResultRecord)
    _, requests = start_chord(app, 2)
    finish(app, *requests)
    assert [request.args for request in take_requests(app)] == [[[0, 1]]]
    values, members = sorted({put.tube for put in puts})
    assert (values, members[:13]) == ("results;shop", "results;shop;")


@pytest.mark.parametrize("namespace", ["", "a;b", "a b", 1])
def test_invalid_namespace_is_rejected(app, namespace):
    app.conf.result_backend_transport_options = {"namespace": namespace}
    with pytest.raises(celery.exceptions.ImproperlyConfigured, match="invalid namespace"):
        _ = app.backend


def test_expiration_time_can_be_text(app, monkeypatch):
    app.conf.result_expires = "3600"
    puts = record_puts(monkeypatch, StoreResultRecord)
    app.backend.mark_as_done("text", 1)
    assert [put.ttl_ms for put in puts] == [3_600_000]


@pytest.mark.parametrize("expires", ["an hour", -1, "nan", [1]])
def test_invalid_expiration_time_is_rejected(app, expires):
    app.conf.result_expires = expires
    with pytest.raises(celery.exceptions.ImproperlyConfigured, match="invalid expiration time"):
        _ = app.backend


def test_task_does_not_repeat_a_rejected_put(app, monkeypatch):
    replies = iter([Refused("invalid request")])
    reject_operations(monkeypatch, lambda operation: next(replies, None))
    previous = current_attempt.set(TaskAttempt())
    try:
        with pytest.raises(Refused, match="invalid request"):
            app.backend.mark_as_done("rejected", 1)
    finally:
        current_attempt.reset(previous)


def test_worker_calls_errbacks_if_it_cannot_store_a_failure(app, monkeypatch, caplog):
    monkeypatch.setattr(celery_worker_created, "is_set", lambda: True)
    request = Context(id="large", errbacks=[app.signature("errback")], delivery_info={})
    app.backend.mark_as_failure("large", KeyError("x" * 1_100_000), request=request)
    assert [request.task for request in take_requests(app)] == ["errback"]
    assert "could not store the state of task large: TooLarge" in caplog.text


def test_worker_fails_the_chord_of_a_task_whose_job_is_already_dead(app, monkeypatch):
    header = [app.signature("first") | app.signature("second")]
    result = celery.chord(header, app.signature("callback"), app=app).delay()
    with app.connection_for_read() as connection:
        message = connection.SimpleQueue(app.conf.task_default_queue).get(timeout=WAIT_S)
        message.reject()
    monkeypatch.setattr("raftd.client.brokers.result_links._BURIED_S", 0)
    monkeypatch.setattr(celery_worker_created, "is_set", lambda: True)
    request = Context(message.headers | message.payload[2])
    app.backend.mark_as_failure(request.id, KeyError("too slow"), request=request)
    assert "too slow" in str(app.AsyncResult(result.id).get(timeout=WAIT_S, propagate=False))


def test_group_checks_its_timeout_between_batches_of_members(app, monkeypatch):
    group = app.GroupResult("large", [app.AsyncResult(f"large-{n}") for n in range(1_000)])
    puts = record_puts(monkeypatch, Put | StoreResultRecord)
    with (
        patch.object(Core, "read", autospec=True, side_effect=Core.read) as read,
        pytest.raises(celery.exceptions.TimeoutError),
    ):
        group.get(timeout=1e-6)
    assert (len(puts), read.call_count <= 100) == (0, True)


def test_finished_group_is_returned_after_its_timeout(app):
    app.backend.mark_as_done("finished", 1)
    assert app.GroupResult("finished", [app.AsyncResult("finished")]).get(timeout=1e-6) == [1]


def test_group_calls_its_callbacks_and_keeps_the_results_of_its_members(app):
    group = celery.group([app.signature("member", [n]) for n in range(2)], app=app).delay()
    called = []
    for result in (group, *group.results):
        result.then(lambda result: called.append(result.id))
    finish(app, *take_requests(app))
    assert group.get(timeout=WAIT_S) == [0, 1]
    assert sorted(called) == sorted(result.id for result in (group, *group.results))
    for member in group.results:
        app.backend.forget(member.id)
    assert group.successful()
    assert group.get(timeout=WAIT_S) == [0, 1]


def test_get_many_applies_max_iterations_and_ready_states(app):
    app.backend.mark_as_done("many-done", 1)
    app.backend.mark_as_started("many-started")
    get_many = partial(app.backend.get_many, ["many-done", "many-started"], 5, 0.001)
    assert dict(get_many(max_iterations=2)).keys() == {"many-done"}
    assert len(dict(get_many(READY_STATES={"SUCCESS", "STARTED"}))) == 2
