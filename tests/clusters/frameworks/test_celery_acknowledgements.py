"""Test how a worker finishes the job of a task that does not end normally."""

from contextlib import suppress
from pickle import dumps, loads
from threading import Lock
from unittest.mock import ANY, Mock, patch
from warnings import catch_warnings

import pytest

from raftd.client import TubeFull
from raftd.client.brokers.follow_ups import record_errors
from raftd.client.calls.attempts import current_attempt
from raftd.protocol.schema.operations import Bury, Fail

pytestmark = pytest.mark.slow

celery = pytest.importorskip("celery", reason="requires Celery: pip install '.[celery]'")
gevent = pytest.importorskip("gevent", reason="requires gevent: pip install gevent")


def receive(trace, callbacks=None, **options):
    from celery.contrib.testing.mocks import TaskMessage
    from celery.worker.request import Request

    from raftd.celery.request import extend_request

    app = celery.Celery(set_as_current=False)
    task = app.task(trace, acks_late=True, shared=False, **options)
    message = TaskMessage(task.name, callbacks=callbacks)
    message.channel.find_job.return_value = Mock(
        id=1, key=(1, 2), expired=False, cancelled=False, time_limit=None
    )
    message.delivery_info, message.properties = {}, {}
    request = type("Request", (Request,), {})(message, app=app, task=task)
    extend_request(request)
    return request


def run_in_pool(request):
    """Run a task in this process, but pickle its outcome as `prefork` does."""
    from celery.concurrency import prefork
    from celery.concurrency.base import apply_target

    from raftd.celery.pools import correct_pool

    def apply(target, *arguments, **options):
        apply_target(lambda *values: loads(dumps(target(*values))), *arguments, **options)

    pool = prefork.TaskPool(1, app=request.app)
    pool.on_apply = apply
    correct_pool(pool)
    with (
        patch("celery.app.trace.current_app", Mock(_get_current_object=lambda: request.app)),
        catch_warnings(action="ignore"),  # Celery warns of an exception in a handler
    ):
        request.execute_using_pool(pool)


def find_verdict(request):
    """Return the operation that has finished the job of a task before its acknowledgement."""
    channel, job = request.message.channel, request.raftd.job
    calls = [call for call in channel.method_calls if call[0].startswith(("finish", "basic_"))]
    (name, (_, verdict), _), _ = calls
    assert name == "finish"
    verdict(job, wait=False)
    return job._apply.call_args.args[0]


def publish(*arguments):
    with record_errors():
        raise TubeFull("the tube is full")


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
def test_task_does_not_run_again_if_its_retry_is_stored(place, retry_id):
    def run():
        current_attempt.get().retry_id = retry_id
        if place == "body":
            publish()
        raise celery.exceptions.Retry

    run_in_pool(request := receive(run, on_retry=publish))
    assert isinstance(find_verdict(request), Bury if retry_id else Fail)


@pytest.mark.parametrize(("place", "operation"), [("body", Fail), ("on_failure", Bury)])
def test_job_is_kept_if_the_exception_of_its_task_cannot_be_pickled(place, operation):
    def run():
        if place == "on_failure":
            raise ValueError
        with suppress(TubeFull):
            publish()
        raise celery.exceptions.Reject(Lock())

    def on_failure(*arguments):
        with suppress(TubeFull):
            publish()
        raise KeyError(Lock())

    run_in_pool(request := receive(run, [{"task": "next"}], on_failure=on_failure))
    assert isinstance(find_verdict(request), operation)


@pytest.mark.parametrize("can_store", [True, False])
def test_task_is_buried_at_its_hard_time_limit_even_if_its_failure_is_not_stored(can_store):
    from billiard.einfo import ExceptionInfo

    def trace():
        raise celery.exceptions.TimeLimitExceeded(1)

    request = receive(trace)
    request.task.backend = Mock()
    request.task.backend.mark_as_failure.side_effect = None if can_store else OSError
    request.execute_using_pool(Mock())
    try:
        trace()
    except celery.exceptions.TimeLimitExceeded:
        with suppress(OSError):  # `prefork` calls both, and logs their errors
            request.on_failure(ExceptionInfo())
    with suppress(OSError):
        request.on_timeout(False, 1)
    assert find_verdict(request).error.startswith("TimeLimitExceeded")


@pytest.mark.parametrize("is_requeued", [True, False])
def test_hard_time_limit_requeues_a_task_only_if_celery_does(is_requeued):
    from celery.worker.request import Request

    def trace():
        pytest.fail("the pool is a mock")

    def decide(request, soft, timeout):
        if is_requeued:
            request.reject(requeue=True)

    request = receive(trace)
    request.execute_using_pool(Mock())
    # Before Celery 5.7, tasks have no `acks_on_timeout`, and gevent calls only `on_timeout`.
    request._task = Mock(spec=["acks_late"], acks_late=True, acks_on_failure_or_timeout=False)
    with patch.object(Request, "on_timeout", decide):
        request.on_timeout(False, 1)
    message = request.message
    message.channel.basic_reject.assert_called_once_with(message.delivery_tag, is_requeued)


def test_task_that_fails_at_its_soft_time_limit_is_deleted():
    def run():
        raise celery.exceptions.SoftTimeLimitExceeded

    run_in_pool(request := receive(run))
    request.message.channel.basic_ack.assert_called_once()
    assert not request.message.channel.finish.called


def test_task_is_buried_if_its_soft_time_limit_replaces_its_result():
    from billiard.einfo import ExceptionInfo

    def return_verdict():
        raise celery.exceptions.SoftTimeLimitExceeded

    request = receive(return_verdict)
    request.execute_using_pool(Mock())
    try:
        return_verdict()
    except celery.exceptions.SoftTimeLimitExceeded:
        request.on_failure(ExceptionInfo())  # as `prefork` does if the pool's function raises
    assert "SoftTimeLimitExceeded" in find_verdict(request).error


def test_terminated_task_is_acknowledged_before_its_process_ends():
    def trace():
        pytest.fail("the pool is a mock")

    request, pool = receive(trace), Mock()
    request.execute_using_pool(pool)
    request.on_accepted(1, 0)
    assert not request.message.channel.basic_ack.called
    request.terminate(pool)
    request.message.channel.basic_ack.assert_called_once()


@pytest.mark.parametrize("name", ["WorkerShutdown", "WorkerTerminate"])
def test_task_that_stops_its_worker_is_a_failed_attempt(name):
    from celery.concurrency.base import apply_target

    from raftd.celery.pools import correct_pool

    def trace():
        raise getattr(celery.exceptions, name)

    request, pool = receive(trace), Mock(on_apply=apply_target)
    correct_pool(pool)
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
    correct_pool(pool)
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


def create_broken_backend(*states):
    """Return a result backend that cannot store the `states`."""
    from celery.backends.base import DisabledBackend

    def store_result(task_id, result, state, **options):
        if state in states:
            try:
                raise OSError("connection refused")
            except OSError as error:
                raise LookupError("the database is down") from error

    backend = DisabledBackend(celery.Celery(set_as_current=False))
    backend.store_result = Mock(side_effect=store_result)
    return backend


@pytest.mark.parametrize("states", [["STARTED"], ["STARTED", "FAILURE"]])
def test_task_that_cannot_start_is_retried_without_failing_its_workflow(states):
    def run():
        pytest.fail("the task has run")

    backend, on_failure = create_broken_backend(*states), Mock()
    options = {"backend": backend, "track_started": True, "on_failure": on_failure}
    run_in_pool(request := receive(run, [{"task": "next"}], **options))
    verdict = find_verdict(request)
    assert isinstance(verdict, Fail)
    assert verdict.default_backoff
    assert verdict.error == "LookupError: the database is down"
    assert [call.args[2] for call in backend.store_result.call_args_list] == ["STARTED"]
    assert not on_failure.called


@pytest.mark.parametrize("state", ["SUCCESS", "FAILURE"])
def test_task_that_has_run_is_not_repeated_if_another_backend_loses_its_result(state):
    def run():
        if state == "FAILURE":
            raise ValueError

    request = receive(run, backend=create_broken_backend(state), track_started=True)
    with suppress(LookupError):  # the worker tries to store the failure again
        run_in_pool(request)
    request.message.channel.basic_ack.assert_called_once()
    assert not request.message.channel.finish.called


@pytest.mark.parametrize("place", ["function", "before_start"])
@pytest.mark.parametrize("hook", ["on_failure", "on_retry", "after_return"])
@pytest.mark.parametrize("is_same_error", [True, False])
def test_failed_task_is_not_repeated_if_its_hook_raises_an_error(place, hook, is_same_error):
    error, calls = celery.exceptions.Retry() if hook == "on_retry" else ValueError(), []

    def run(*arguments):
        calls.append("run")
        raise error

    def raise_again(*arguments):
        calls.append(hook)
        raise error if is_same_error else KeyError

    options = {hook: raise_again} | ({place: run} if place == "before_start" else {})
    run_in_pool(request := receive(run, **options))
    assert calls[:2] == ["run", hook]
    request.message.channel.basic_ack.assert_called_once()
    assert not request.message.channel.finish.called


def test_task_whose_retry_is_stored_is_not_buried_if_another_backend_is_down():
    def run():
        current_attempt.get().retry_id = 9
        raise celery.exceptions.Retry

    backend = create_broken_backend("RETRY", "FAILURE")
    request = receive(run, backend=backend, acks_on_failure_or_timeout=False)
    with suppress(LookupError):  # the worker tries to store the failure again
        run_in_pool(request)
    channel = request.message.channel
    channel.basic_ack.assert_called_once()
    assert not channel.finish.called
    assert not channel.basic_reject.called


def test_task_with_invalid_arguments_is_buried():
    def run():
        pytest.fail("the task has run")

    request = receive(run)
    request._body = b"[[], 1, {}]"
    run_in_pool(request)
    verdict = find_verdict(request)
    assert isinstance(verdict, Bury)
    assert "keyword arguments is not a mapping" in verdict.traceback
