"""Middleware, `retry_on`, and tasks that handle the dead jobs of other tasks."""

import asyncio
import threading
from contextlib import asynccontextmanager, contextmanager, nullcontext, suppress
from contextvars import ContextVar
from functools import partial, wraps
from unittest.mock import patch

import pytest

from raftd.tasks import App, Retry, Snooze, TaskFailed, current_failure
from raftd.tasks.clients import SharedClients
from raftd.testing import run_tasks

pytestmark = pytest.mark.slow

either_kind = pytest.mark.parametrize("is_async", [False, True], ids=["def", "async def"])


def with_middleware(app, *middleware):
    return App(app.name, url=app.url, middleware=middleware)


def declare(app, function, is_async, **options):
    @wraps(function)
    async def call(**arguments):
        return function(**arguments)

    return app.task(**options)(call if is_async else function)


def list_outcomes(app):
    runs = run_tasks(app.url, app, raise_errors=False, skip_backoff=True)
    return [run.outcome for run in runs]


@either_kind
def test_middleware_surrounds_the_task_in_its_thread_and_context(app, is_async):
    events, tenant = [], ContextVar("tenant")

    @contextmanager
    def trace(name, job):
        events.append(f"enter {name}")
        previous = tenant.set((job.headers["tenant"], threading.get_ident()))
        try:
            yield
        except KeyError as error:
            events.append(f"{name} saw {error}")
            raise
        finally:
            tenant.reset(previous)

    def fail() -> None:
        events.append(tenant.get() == ("17", threading.get_ident()))
        raise KeyError("card")

    app = with_middleware(app, partial(trace, "outer"), partial(trace, "inner"))
    declare(app, fail, is_async, retry_on=OSError).using(headers={"tenant": "17"}).put_sync()
    assert list_outcomes(app) == ["dead-lettered"]
    assert events == ["enter outer", "enter inner", True, "inner saw 'card'", "outer saw 'card'"]


def test_successors_are_put_only_after_asynchronous_middleware_has_committed(app, queue):
    can_commit = False

    @asynccontextmanager
    async def transaction(job):
        yield
        await asyncio.sleep(0)
        if not can_commit:
            raise OSError("the commit has failed")

    app = with_middleware(app, transaction)

    @app.task
    async def second() -> None: ...

    @app.task
    async def first() -> int:
        second.put_on_success()
        second.using(unique="debounced").put_on_success()
        return 7

    job = first.put_sync()
    assert list_outcomes(app) == ["failed"]
    assert not list(queue.find(second.tube))
    can_commit = True
    assert list_outcomes(app) == ["done"] * 3
    assert job.result_sync(20) == 7


@either_kind
def test_middleware_can_suppress_an_exception(app, is_async):
    app = with_middleware(app, lambda job: suppress(ZeroDivisionError))
    job = declare(app, lambda: 1 / 0, is_async, name="divide").put_sync()
    assert list_outcomes(app) == ["done"]
    assert job.status_sync().state == "done"


@asynccontextmanager
async def asynchronous(job):
    yield


class AsynchronousClass:
    def __init__(self, job): ...
    async def __aenter__(self): ...
    async def __aexit__(self, *_): ...


def undecorated(job):
    yield


@pytest.mark.parametrize(
    ("middleware", "problem"),
    [
        (asynchronous, "it is asynchronous"),
        (partial(asynchronous), "it is asynchronous"),
        (AsynchronousClass, "it is asynchronous"),
        (undecorated, "decorate it with contextlib"),
        (nullcontext(), "it is not a function"),
    ],
)
def test_middleware_that_cannot_wrap_a_task_is_an_error_at_startup(middleware, problem):
    app = App("shop", middleware=[middleware])
    app.task(name="send")(lambda: None)
    with pytest.raises(TypeError, match=f"cannot wrap task shop.send: {problem}"):
        app.list_handlers()


@pytest.mark.parametrize("middleware", [lambda job: asynchronous(job), lambda job: None])
def test_middleware_that_fails_when_it_is_called_is_not_skipped(app, middleware):
    app, calls = with_middleware(app, middleware), []
    job = app.task(name="send", retry_on=OSError)(lambda: calls.append(1)).put_sync()
    assert (list_outcomes(app), calls) == (["failed"], [])
    assert "cannot wrap task" in job.status_sync().error


@either_kind
@pytest.mark.parametrize(
    ("error", "outcome"),
    [
        (ConnectionResetError(), "failed"),
        (ExceptionGroup("", [KeyError(), ExceptionGroup("", [OSError()])]), "failed"),
        (Retry(0), "failed"),
        (Snooze(600), "snoozed"),
        (KeyError("card"), "dead-lettered"),
        (ExceptionGroup("", [KeyError("card")]), "dead-lettered"),
    ],
)
def test_retry_on_selects_the_exceptions_that_are_retried(app, queue, is_async, error, outcome):
    def charge() -> None:
        raise error

    job = declare(app, charge, is_async, retry_on=(OSError, TimeoutError)).put_sync()
    assert list_outcomes(app) == [outcome]
    if isinstance(error, KeyError):
        assert job.status_sync().error == "KeyError: 'card'"
        assert "in charge" in queue.peek(job.id).traceback


def test_job_that_a_newer_worker_may_understand_is_retried_despite_retry_on(app, queue):
    task = app.task(name="send", retry_on=OSError)(lambda: None)
    queue.put(task.tube, json={"language": "de"})
    assert list_outcomes(app) == ["failed"]


def test_retry_on_must_name_classes(app):
    with pytest.raises(TypeError, match="retry_on must be an exception class"):
        app.task(name="send", retry_on=OSError())(lambda: None)


def test_coroutine_behind_an_ordinary_decorator_is_not_reported_as_having_run(app):
    async def send() -> None: ...

    job = app.task(wraps(send)(lambda: send())).put_sync()
    assert list_outcomes(app) == ["dead-lettered"]
    assert "coroutine object that will never be run" in job.status_sync().error


@either_kind
def test_dead_letter_task_receives_the_arguments_that_it_declares_and_the_error(app, is_async):
    seen = []

    def refund(order: int) -> None:
        seen.append((order, current_failure()))
        if len(seen) == 1:
            raise OSError("the bank is down")

    handler = declare(app, refund, is_async)

    @app.task(max_attempts=2, dead_letter=handler)
    def ship(order: int, address: str) -> int:
        raise KeyError(address)

    job = ship.put_sync(7, "nowhere")
    with patch.multiple(SharedClients, find=None, find_async=None):  # no second connection
        while len(seen) < 2:
            assert list_outcomes(app)
    for order, failure in seen:
        assert (order, failure.tube, failure.attempts) == (7, ship.tube, 2)
        assert failure.error == "KeyError: 'nowhere'"
    assert "in ship" in seen[0][1].traceback
    assert job.status_sync().state == "dead"
    with pytest.raises(TaskFailed):
        job.result_sync(20)

    handler.put_sync(8)
    assert (list_outcomes(app), seen[-1]) == (["done"], (8, None))
