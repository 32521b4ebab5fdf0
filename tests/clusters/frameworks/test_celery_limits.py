"""Test Celery's result backend on a node with little memory. The tests act as the workers."""

from concurrent.futures import ThreadPoolExecutor
from functools import partial
from unittest.mock import patch
from uuid import uuid4

import pytest

celery = pytest.importorskip("celery", reason="requires Celery: pip install '.[celery]'")

from raftd.client import Client  # noqa: E402
from raftd.client.brokers.batches import run_steps  # noqa: E402
from raftd.client.brokers.result_store import ResultStore  # noqa: E402
from raftd.testing.local_cluster import LocalCluster  # noqa: E402
from tests.clusters.frameworks.celery_requests import take_requests  # noqa: E402
from tests.packages.client.harness import url  # noqa: E402

pytestmark = [pytest.mark.extended, pytest.mark.slow]

#: A body of this size stays in memory. No budget holds `COUNT` of them.
BODY, COUNT = bytes(500), 1_400


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with LocalCluster(tmp_path_factory.mktemp("limits"), 1, max_memory_bytes=1 << 20) as cluster:
        cluster.leader()
        yield cluster


@pytest.fixture
def app(cluster):
    previous, address = celery.current_app._get_current_object(), url(cluster)
    with celery.Celery(broker=address, backend=address, task_default_queue=str(uuid4())) as app:
        yield app
    previous.set_current()


def create_chord(app, size):
    callback = app.signature("callback").on_error(app.signature("errback"))
    chord = celery.chord([app.signature("member") for _ in range(size)], callback, app=app)
    chord.freeze()
    return chord


def finish(app, requests, result):
    for request in requests:
        app.backend.mark_as_done(request.id, result, request)


def fill(app, store, **options):
    steps = (store.adding(str(uuid4()), BODY, 600, **options) for _ in range(COUNT))
    run_steps(app.backend._client, *steps)


def drop_chord(app, request):
    """Add members as released workers do, which do not notice the tombstone."""
    fill(app, app.backend._chord(request.group)._members, set_name=f"chord-unlock-{request.group}")


def assert_runs_again(app, chord, size):
    chord.delay()
    finish(app, take_requests(app), 2)
    assert [request.args for request in take_requests(app)] == [[[2] * size]]


def test_task_with_a_result_takes_three_entries(app, cluster):
    def count_entries(client):
        before = int(cluster.stats(1)["applied-index"])
        result = app.send_task("task")
        job = client.reserve(app.conf.task_default_queue)
        app.backend.mark_as_done(result.id, 1)
        assert result.get(timeout=1) == 1
        job.delete()
        return int(cluster.stats(1)["applied-index"]) - before - 1  # a worker sends no reserve

    with Client(url(cluster)) as client:
        # New sessions and timers add entries to some runs.
        assert sorted(count_entries(client) for _ in range(9))[4] == 3


@pytest.mark.parametrize("prefix", ["", "not:a:tube:name"])
def test_dropped_chord_fails_once_and_can_run_again(app, prefix):
    app.conf.result_backend_transport_options = {"global_keyprefix": prefix}
    chord = create_chord(app, 4)
    result = chord.delay()
    first, second, *others = take_requests(app)
    finish(app, [first], 1)
    drop_chord(app, first)
    finish(app, [second], 1)
    with pytest.raises(celery.exceptions.ChordError, match="dropped them for lack of memory;"):
        app.AsyncResult(result.id).get(timeout=1)
    assert [request.task for request in take_requests(app)] == ["errback"]
    if prefix:
        fill(app, app.backend._values)  # evicts the tombstone
    finish(app, [second, *others], 1)
    assert take_requests(app) == []
    assert_runs_again(app, chord, 4)


def test_dropped_chord_fails_even_if_its_mark_is_evicted(app):
    chord = create_chord(app, 2)
    result = chord.delay()
    first, second = take_requests(app)
    drop_chord(app, first)
    fill(app, app.backend._values)
    finish(app, [first, second], 1)
    with pytest.raises(celery.exceptions.ChordError, match="lack of memory or disk space"):
        app.AsyncResult(result.id).get(timeout=1)
    assert [request.task for request in take_requests(app)] == ["errback"]
    assert_runs_again(app, chord, 2)


def test_chord_that_is_dropped_after_its_claim_sends_no_callback(app):
    result = create_chord(app, 1).delay()
    (member,), values = take_requests(app), ResultStore.values

    def drop_and_list(store, count):
        drop_chord(app, member)
        return values(store, count)

    with patch.object(ResultStore, "values", drop_and_list):
        finish(app, [member], 1)
    assert isinstance(app.AsyncResult(result.id).result, celery.exceptions.ChordError)
    assert [request.task for request in take_requests(app)] == ["errback"]


def test_custom_states_do_not_stop_puts(app):
    keys = [app.backend.get_key_for_task(f"{uuid4()} {'x' * 190}") for _ in range(COUNT)]
    store = partial(app.backend._set_with_state, value=BODY, state="SKIPPED")
    store(keys[0])
    with ThreadPoolExecutor(32) as pool:  # the threads share their commits
        list(pool.map(store, keys[1:]))
    app.send_task("task")
    assert app.backend.mget([keys[0], keys[-1]]) == [None, BODY]
