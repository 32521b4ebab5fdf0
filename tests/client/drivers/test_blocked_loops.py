"""Test that a job that blocks the event loop is touched each time that it yields."""

from __future__ import annotations

import asyncio
import time
from contextlib import closing
from functools import partial

import pytest
from twisted.internet.defer import Deferred
from twisted.internet.task import deferLater

from raftd.client import Client
from tests.client.variants import VARIANTS
from tests.processes.secure import SecureCluster


@pytest.fixture(scope="module")
def url(tmp_path_factory):
    with SecureCluster(tmp_path_factory.mktemp("blocked"), 1) as cluster:
        cluster.leader()
        yield cluster.url(1)


@pytest.mark.slow
@pytest.mark.parametrize("name", ["AsyncClient", "TwistedClient"])
def test_each_yield_of_a_job_counts(url, name):
    """Two steps exceed the time to run."""

    async def work(job, pause):
        for _ in range(3):
            time.sleep(1.6)  # the job computes
            await pause()
        await job.delete()

    with Client(url) as observer, closing(VARIANTS[name](url)) as queue:
        observer.put(name, "a", ttr=3)
        job = queue.reserve(name).inner
        if name == "AsyncClient":
            queue._wait(lambda: work(job, partial(asyncio.sleep, 0)))
        else:
            pause = partial(deferLater, queue.inner._reactor, 0)
            queue._wait(lambda: Deferred.fromCoroutine(work(job, pause)))
        assert observer.reserve(name, timeout=0) is None


@pytest.mark.parametrize("method", ["delete", "fail", "put"])
@pytest.mark.parametrize("name", ["AsyncClient", "TwistedClient"])
def test_calls_that_do_not_wait_let_the_event_loop_run(url, name, method):
    async def work(queue, call_soon):
        await queue.put_many(tube := name + method, ["a"] * 10)
        jobs, turns = await queue.reserve_many(tube, count=10), []
        open_parent = queue.parent if name == "AsyncClient" else queue.parent_job
        async with open_parent("parents") as parent:
            call_soon(turns.append, True)
            for job in jobs:
                time.sleep(0.01)  # the job computes
                call = partial(parent.put, "t", "a") if method == "put" else getattr(job, method)
                await call(wait=False)
            return list(turns)

    with closing(VARIANTS[name](url)) as queue:
        inner = queue.inner
        if name == "AsyncClient":
            assert queue._wait(lambda: work(inner, asyncio.get_running_loop().call_soon))
        else:
            assert queue._wait(lambda: work(inner, partial(inner._reactor.callLater, 0)))
