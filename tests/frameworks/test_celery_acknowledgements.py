"""Test how a worker finishes the job of a task that does not end normally."""

from contextvars import copy_context
from unittest.mock import ANY, MagicMock, Mock
from warnings import catch_warnings

import pytest

from raftd.client import Client, TubeFull
from raftd.client.brokers.follow_ups import current_attempt, record_errors

celery = pytest.importorskip("celery", reason="requires Celery: pip install 'raftd[celery]'")
gevent = pytest.importorskip("gevent", reason="requires gevent: pip install gevent")


def receive(trace):
    from celery.contrib.testing.mocks import TaskMessage
    from celery.worker.request import Request

    from raftd.celery.acknowledgements import add_acknowledgements

    app = celery.Celery(set_as_current=False)
    task = app.task(trace, acks_late=True, shared=False)
    return add_acknowledgements(Request)(TaskMessage(task.name), app=app, task=task)


@pytest.mark.parametrize("is_killed", [True, False])
def test_cancelled_task_of_gevent_is_acknowledged_only_if_it_has_finished(is_killed):
    from celery.concurrency.gevent import TaskPool

    def trace():
        request.cancel(pool if is_killed else Mock())
        gevent.sleep(0)  # the kill takes effect here
        return 0, "None", 0.1

    request = receive(trace)
    pool = TaskPool(1)
    pool.start()
    pool.on_apply(trace, (), callback=request.on_success, accept_callback=request.on_accepted).get()
    can_kill = "terminate_job" in vars(TaskPool)  # with Celery 5.3, the task finishes
    assert request.message.channel.basic_ack.called != (is_killed and can_kill)
    assert not request.message.channel.basic_reject.called


def test_task_finishes_if_its_pool_cannot_cancel_it():
    from celery.concurrency.base import BasePool, apply_target

    def trace():
        request.cancel(pool)  # the handler of SIGQUIT interrupts the task
        return 0, "None", 0.1

    request, pool = receive(trace), BasePool()
    apply_target(trace, callback=request.on_success, accept_callback=request.on_accepted)
    assert request.message.channel.basic_ack.called


@pytest.mark.parametrize("retry_id", [0, 9])
@pytest.mark.parametrize("place", ["body", "on_retry"])
def test_task_does_not_run_again_if_its_retry_is_stored(monkeypatch, place, retry_id):
    from celery.app.trace import build_tracer

    from raftd.celery import signals

    def publish(*arguments):
        with record_errors():
            raise TubeFull("the tube is full")

    def run():
        current_attempt.get().retry_id = retry_id
        if place == "body":
            publish()
        raise celery.exceptions.Retry

    monkeypatch.setattr(signals, "persist", persist := Mock())
    app = celery.Celery(set_as_current=False)
    app.connection_for_read = MagicMock()
    task = app.task(run, acks_late=True, shared=False, on_retry=publish)
    request = {"id": "task", "properties": {"raftd_job": signals._JobKey(1, 2)}}
    with catch_warnings(action="ignore"):  # Celery warns of an exception in a handler
        copy_context().run(build_tracer(task.name, task, app=app), "task", (), {}, request)
    ((_, finish),) = (call.args for call in persist.call_args_list)
    assert finish.func == (Client.bury if retry_id else signals.fail_job)


@pytest.mark.parametrize("name", ["WorkerShutdown", "WorkerTerminate"])
def test_task_that_stops_its_worker_is_a_failed_attempt(name):
    from celery.concurrency.base import apply_target

    from raftd.celery.pools import correct_pool

    def trace():
        raise getattr(celery.exceptions, name)

    request, pool = receive(trace), Mock(on_apply=apply_target)
    correct_pool(Mock(pool=pool))
    with pytest.raises(SystemExit):
        pool.on_apply(trace, callback=request.on_success, accept_callback=request.on_accepted)
    message = request.message
    message.channel.basic_reject.assert_called_once_with(message.delivery_tag, True)


@pytest.mark.parametrize("error", [NotImplementedError, gevent.GreenletExit])
def test_task_that_is_terminated_while_it_waits_in_its_pool_is_requeued(error):
    from celery.concurrency.base import apply_target

    from raftd.celery.pools import correct_pool

    def trace():
        pytest.fail("the task has run")

    request = receive(trace)
    pool = Mock(on_apply=apply_target, terminate_job=Mock(side_effect=error))
    correct_pool(Mock(pool=pool))
    request.terminate(pool)
    with pytest.raises(error):
        pool.on_apply(trace, callback=request.on_success, accept_callback=request.on_accepted)
    message = request.message
    message.channel.basic_reject.assert_called_once_with(message.delivery_tag, True)


def test_memory_error_of_a_pool_process_is_a_failed_attempt():
    from billiard.einfo import ExceptionInfo

    def trace():
        raise MemoryError

    request = receive(trace)
    request.on_reject = on_reject = Mock()
    with pytest.raises(MemoryError) as raised:
        trace()
    with pytest.raises(MemoryError):
        request.on_failure(ExceptionInfo((raised.type, raised.value, raised.tb)))
    on_reject.assert_called_once_with(ANY, ANY, True)


@pytest.mark.parametrize("chord", [None, {"task": "callback"}])
def test_member_of_a_chord_runs_again_if_its_process_dies_after_storing_its_result(chord):
    from billiard.einfo import ExceptionInfo

    from raftd.celery.backend import RaftdBackend

    def trace():
        raise celery.exceptions.WorkerLostError

    request = receive(trace)
    request._payload[2]["chord"] = chord
    request.task.reject_on_worker_lost = True
    request.task.backend = backend = RaftdBackend(app=request.app, url="raftd://unused")
    backend._get_task_meta_for = Mock(return_value={"status": "SUCCESS", "result": 1})
    request.on_reject = Mock()
    try:
        trace()
    except celery.exceptions.WorkerLostError:
        request.on_failure(ExceptionInfo())
    assert request.on_reject.called == (chord is not None or celery.VERSION < (5, 7))


def test_task_that_cannot_be_passed_to_its_pool_is_a_failed_attempt():
    def trace():
        raise AssertionError("the task has run")

    request = receive(trace)
    with pytest.raises(RecursionError):  # as from pickling deeply nested arguments
        request.execute_using_pool(Mock(apply_async=Mock(side_effect=RecursionError)))
    message = request.message
    message.channel.basic_reject.assert_called_once_with(message.delivery_tag, True)
