"""Test jobs that hang, or that block the event loop."""

import asyncio
import time
from contextlib import closing
from functools import partial

import pytest
from twisted.internet.defer import Deferred
from twisted.internet.task import deferLater

from raftd.client import Client
from raftd.testing.local_cluster import wait_for
from tests.clusters.secure import SecureCluster
from tests.packages.client.variants import VARIANTS

pytestmark = [pytest.mark.extended, pytest.mark.slow]


@pytest.fixture(scope="module")
def url(tmp_path_factory):
    with SecureCluster(tmp_path_factory.mktemp("blocked"), 1) as cluster:
        cluster.leader()
        yield cluster.url(1)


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


@pytest.mark.parametrize("name", VARIANTS)
def test_loop_that_hangs_receives_no_job_until_it_returns(url, name):
    with closing(VARIANTS[name](url)) as queue:
        queue.set_policy(tube := f"hang-{name}", {"max_attempts": 1})
        queue.put(tube, "hangs", time_limit=0.05)
        jobs = queue.subscribe(tube) if name != "Client" else queue.jobs(tube)
        hung = jobs.get(10)
        wait_for(lambda: hung.timed_out, 10)
        id = queue.put(tube, "next")
        assert queue.peek(id).state == "ready"
        assert jobs.get(10).id == id


@pytest.mark.parametrize("name", VARIANTS)
def test_loop_that_hands_its_jobs_on_receives_a_replacement(url, name):
    with closing(VARIANTS[name](url)) as queue:
        queue.set_policy(tube := f"hand-on-{name}", {"max_attempts": 1})
        ids = queue.put_many(tube, ["hangs", "next"], time_limit=0.1)
        jobs = queue.subscribe(tube) if name != "Client" else queue.jobs(tube)
        assert [jobs.get(10).id for _ in ids] == ids


@pytest.mark.parametrize("step", ["take", "start", "outcome"])
@pytest.mark.parametrize("name", ["AsyncClient", "TwistedClient"])
def test_requests_are_sent_before_a_handler_blocks(url, name, step):
    async def work(queue):
        jobs = queue.jobs(tube, auto_start=step == "take")
        job = await jobs.get()
        if step == "start":
            job.start()
        elif step == "outcome":
            await job.bury(wait=False)
        wait_for(lambda: observer.peek(job.id).state == "buried", 3)

    with Client(url) as observer, closing(VARIANTS[name](url)) as queue:
        observer.set_policy(tube := f"{step}-{name}", {"max_attempts": 1})
        observer.put(tube, "a", time_limit=0.05)
        queue._wait(lambda: work(queue.inner))
