"""Synchronous wrappers of the three clients, so that all can run the same tests."""

import asyncio
import inspect
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial, partialmethod
from typing import Any

from twisted.internet.defer import Deferred
from twisted.internet.epollreactor import EPollReactor

from raftd.client import AsyncClient, AsyncJob, Client, Job, TwistedClient, TwistedJob

#: Longer than any call in the tests.
TIMEOUT_S = 60


class _Synchronous:
    """A wrapper of a client or job whose methods wait for their results, and wrap returned jobs."""

    def __init__(self, inner: Any, wait: Callable[[Callable[[], Any]], Any]) -> None:
        self.inner = inner
        self._wait = wait

    def __getattr__(self, name: str) -> Any:
        value = getattr(self.inner, name)
        if not callable(value):
            return value
        return lambda *args, **keywords: self._wrap(self._wait(lambda: value(*args, **keywords)))

    def _wrap(self, result: Any) -> Any:
        if isinstance(result, list):
            return [self._wrap(one) for one in result]
        return (
            _Synchronous(result, self._wait)
            if isinstance(result, AsyncJob | TwistedJob)
            else result
        )

    def jobs(self, *tubes: str, prefetch: int = 1) -> Iterator[Any]:
        if isinstance(self.inner, AsyncClient):

            async def begin() -> Any:
                return self.inner.jobs(*tubes, prefetch=prefetch)

            async def stop() -> None:
                jobs.stop()

            jobs = self._wait(begin)
            try:
                while True:
                    yield self._wrap(self._wait(jobs.__anext__))
            except StopAsyncIteration:
                return
            finally:
                self._wait(stop)
        found = self._wait(lambda: self.inner.jobs(*tubes, prefetch=prefetch))
        try:
            while True:
                yield self._wrap(self._wait(found.get))
        finally:
            self._wait(found.stop)

    def subscribe(self, tube: str) -> Any:
        """Return the wrapped result of `jobs`."""

        async def begin() -> Any:
            return self.inner.jobs(tube)

        is_async = isinstance(self.inner, AsyncClient)
        jobs = self._wait(begin if is_async else lambda: self.inner.jobs(tube))
        return _Synchronous(jobs, self._wait)

    def _collect(self, name: str, *arguments: Any, **options: Any) -> list[Any]:
        """Return the items of a method that reads pages."""
        read = partial(getattr(self.inner, name), *arguments, **options)

        async def collect() -> list[Any]:
            return [item async for item in read()]

        return self._wait(collect if isinstance(self.inner, AsyncClient) else read)

    def child_results(self, *arguments: Any, **options: Any) -> list[Any]:
        if arguments:
            return self._collect("child_results", *arguments, **options)
        return self._wait(partial(self.inner.child_results, **options))  # a job returns a list

    find = partialmethod(_collect, "find")
    policies = partialmethod(_collect, "policies")
    schedules = partialmethod(_collect, "schedules")
    tubes = partialmethod(_collect, "tubes")
    workers = partialmethod(_collect, "workers")


def _run_in_asyncio() -> Callable[[Callable[[], Any]], Any]:
    loop = asyncio.new_event_loop()
    threading.Thread(target=loop.run_forever, daemon=True).start()

    def wait(call: Callable[[], Any]) -> Any:
        async def awaited() -> Any:
            result = call()
            return await result if inspect.isawaitable(result) else result

        return asyncio.run_coroutine_threadsafe(awaited(), loop).result(TIMEOUT_S)

    return wait


def _run_in_reactor() -> tuple[Any, Callable[[Callable[[], Any]], Any]]:
    reactor = EPollReactor()
    threading.Thread(target=reactor.run, args=(False,), daemon=True).start()

    def wait(call: Callable[[], Any]) -> Any:
        completed = threading.Event()
        result: list[Any] = []

        def done(value: Any) -> None:
            result.append(value)
            completed.set()

        def begin() -> None:
            try:
                value = call()
                if inspect.iscoroutine(value):
                    value = Deferred.fromCoroutine(value)
            except Exception as error:  # raise it in the waiting thread
                done(error)
                return
            if isinstance(value, Deferred):
                value.addCallbacks(done, lambda failure: done(failure.value))
            else:
                done(value)

        reactor.callFromThread(begin)
        assert completed.wait(TIMEOUT_S)
        if isinstance(result[0], BaseException):
            raise result[0]
        return result[0]

    return reactor, wait


def process(job: Any, block: Callable[[Any], object]) -> None:
    """Call `block` with the job inside `with job:` or `async with job:`."""

    async def run() -> None:
        async with job.inner:
            block(job.inner)

    if isinstance(job, _Synchronous):
        job._wait(run)
    else:
        with job:
            block(job)


@contextmanager
def entered(queue: Any, create: Callable[[Any], Any] = lambda job: job) -> Iterator[Any]:
    """Enter a job, or the context manager that `create` returns for a client or a parent."""
    if not isinstance(queue, _Synchronous):
        with create(queue) as value:
            yield value
        return
    manager = create(queue.inner)
    value = _Synchronous(queue._wait(manager.__aenter__), queue._wait)
    try:
        yield value
    except BaseException as error:
        if not queue._wait(partial(manager.__aexit__, type(error), error, None)):
            raise
    else:
        queue._wait(partial(manager.__aexit__, None, None, None))


def blocking(url: str, **options: Any) -> Any:
    return Client(url, **options)


def asynchronous(url: str, **options: Any) -> Any:
    return _Synchronous(AsyncClient(url, **options), _run_in_asyncio())


def deferred(url: str, **options: Any) -> Any:
    reactor, wait = _run_in_reactor()
    client: Any = _Synchronous(TwistedClient(url, reactor=reactor, **options), wait)
    client.startService()
    client.close = client.stopService
    return client


VARIANTS = {"Client": blocking, "AsyncClient": asynchronous, "TwistedClient": deferred}
__all__ = ["VARIANTS", "Job", "entered", "process"]
