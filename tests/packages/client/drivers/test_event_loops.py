"""Test the clients with third-party event loops and in forked processes."""

import asyncio
import gc
import os
import signal
import socket
import subprocess
import sys
import threading
from collections.abc import Iterator
from contextlib import closing

import pytest
from twisted.internet.testing import MemoryReactorClock

from raftd.client import AsyncClient, Client, Refused, TwistedClient, Unreachable
from raftd.protocol.schema import replies
from raftd.testing.local_cluster import LocalCluster
from tests.packages.client.core.harness import Peer
from tests.packages.client.core.harness import job as make_job
from tests.packages.client.harness import url
from tests.packages.client.variants import VARIANTS

pytestmark = [pytest.mark.extended, pytest.mark.slow]

#: Reserve a job, fork a child that keeps running, and print the number of the child.
_FORKING = {
    "Client": """
import os, sys, time
from raftd.client import Client
queue = Client(sys.argv[1])
job = queue.reserve(sys.argv[2])
child = os.fork()
if child:
    print(child, flush=True)
time.sleep(60)
""",
    "AsyncClient": """
import asyncio, os, sys, time
from raftd.client import AsyncClient
async def work():
    async with AsyncClient(sys.argv[1]) as queue:
        job = await queue.reserve(sys.argv[2])
        child = os.fork()
        if not child:
            time.sleep(60)
        print(child, flush=True)
        await asyncio.sleep(60)
asyncio.run(work())
""",
    "TwistedClient": """
import os, sys, time
from raftd.client import TwistedClient
from twisted.internet import reactor
queue = TwistedClient(sys.argv[1])
queue.startService()
def reserved(job):
    child = os.fork()
    if not child:
        time.sleep(60)
    print(child, flush=True)
queue.reserve(sys.argv[2]).addCallback(reserved)
reactor.run()
""",
}
#: On a signal, fork a child that keeps running, print the number of the child, and exit.
_FORK_ON_SIGNAL = """
import os, signal, time
def fork(*arguments):
    if child := os.fork():
        print(child, flush=True)
    else:
        time.sleep(60)
    os._exit(0)
signal.signal(signal.SIGUSR1, fork)
"""


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalCluster]:
    with LocalCluster(tmp_path_factory.mktemp("loops"), 1, session_timeout_ms=1_000) as cluster:
        cluster.leader()
        yield cluster


@pytest.mark.parametrize("name", _FORKING)
def test_forked_child_does_not_keep_the_session_of_its_parent_open(cluster, name):
    tube = f"fork-{name}"
    with Client(url(cluster)) as queue:
        queue.put(tube, "a", ttr=60)
        parent = subprocess.Popen(
            [sys.executable, "-c", _FORKING[name], url(cluster), tube], stdout=subprocess.PIPE
        )
        child = int(parent.stdout.readline())
        try:
            parent.kill()
            parent.wait()
            job = queue.reserve(tube, timeout=8)
            assert job is not None
            assert job.attempts == 1
            job.delete()
        finally:
            os.kill(child, signal.SIGKILL)
            parent.stdout.close()


@pytest.mark.parametrize("name", _FORKING)
def test_forked_child_does_not_keep_a_socket_that_is_still_connecting(name):
    with socket.create_server(("127.0.0.1", 0)) as server:
        server.settimeout(10)
        address = f"raftds://127.0.0.1:{server.getsockname()[1]}"
        program = _FORK_ON_SIGNAL + _FORKING[name]
        command = [sys.executable, "-c", program, address, "t"]
        with subprocess.Popen(command, stdout=subprocess.PIPE) as parent:
            with server.accept()[0] as connection:
                connection.settimeout(3)
                assert connection.recv(1)  # the TLS handshake has begun
                parent.send_signal(signal.SIGUSR1)
                child = int(parent.stdout.readline())
                try:
                    while connection.recv(4096):  # until no process has the socket
                        pass
                finally:
                    os.kill(child, signal.SIGKILL)


def test_arrivals_wake_an_event_loop(cluster):
    with Client(url(cluster)) as queue:
        woken = threading.Event()
        jobs = queue.jobs("wake", prefetch=2)
        jobs.on_arrival(woken.set)
        assert woken.is_set()  # jobs can have arrived before
        woken.clear()
        assert jobs.get_nowait() is None
        queue.put("wake", "a")
        assert woken.wait(5)
        assert jobs.get_nowait().text == "a"
        woken.clear()
        jobs.stop()
        assert woken.is_set()
        assert jobs.get_nowait() is None


def test_arrivals_wake_asyncio(cluster):
    async def work():
        async with AsyncClient(url(cluster)) as queue:
            jobs = queue.jobs("wake-asyncio")
            await queue.put("wake-asyncio", "a")
            woken = asyncio.Event()
            jobs.on_arrival(woken.set)
            while (job := jobs.get_nowait()) is None:
                woken.clear()
                await woken.wait()
            await job.delete()
            return job.text

    assert asyncio.run(asyncio.wait_for(work(), 10)) == "a"


def test_prefetch_can_change(cluster):
    def count_reserved(expected):
        for _ in range(100):
            if (reserved := queue.stats("prefetch").reserved) == expected:
                break
            threading.Event().wait(0.05)
        return reserved

    with Client(url(cluster)) as queue:
        queue.put_many("prefetch", map(str, range(10)))
        jobs = queue.jobs("prefetch", prefetch=2)
        assert count_reserved(2) == 2
        jobs.set_prefetch(5)
        assert count_reserved(5) == 5
        jobs.set_prefetch(1)
        for _ in range(4):
            next(jobs).delete()
        assert count_reserved(1) == 1
        for expected in "456789":
            job = next(jobs)
            assert job.text == expected
            job.delete()


def test_connect_waits_for_a_node(cluster, unreachable_url):
    with Client(url(cluster)) as queue:
        queue.connect(timeout=5)
        assert queue.last_error == ""
        assert queue.session > 0
    with Client(unreachable_url) as queue, pytest.raises(Unreachable):
        queue.connect(timeout=0.2)


def test_tubes_start_after_a_name(cluster):
    with Client(url(cluster)) as queue:
        queue.put_many("names.a", ["1"])
        queue.put_many("names.b", ["1"])
        assert next(queue.tubes(after="names.a")).tube == "names.b"


def test_failing_arrival_callback_does_not_stop_the_client(cluster, caplog):
    with Client(url(cluster)) as queue:
        jobs = queue.jobs("callback")
        jobs.on_arrival([None].pop)  # only the first call succeeds
        queue.put("callback", "a")
        jobs.get().delete()
    assert "IndexError" in caplog.text


@pytest.mark.parametrize("name", ["prefetch", "concurrency"])
def test_invalid_subscription_limits_are_rejected(cluster, name):
    with Client(url(cluster)) as queue:
        change = getattr(queue.jobs("limits"), f"set_{name}")
        for value in (2.5, 0, 10**9):
            with pytest.raises(Refused, match=name):
                change(value)


def test_subscription_of_a_closed_client_ends(cluster):
    async def work():
        async with AsyncClient(url(cluster)) as queue:
            await queue.connect()
        return [job async for job in queue.jobs("closed")]

    assert asyncio.run(asyncio.wait_for(work(), 5)) == []


@pytest.mark.parametrize("name", VARIANTS)
def test_subscription_continues_after_a_timeout(cluster, name):
    with closing(VARIANTS[name](url(cluster))) as queue:
        jobs = queue.jobs(name) if name == "Client" else queue.subscribe(name)
        for timeout in (0, 0.05):
            with pytest.raises(TimeoutError):
                jobs.get(timeout)
        queue.put(name, "a")
        assert jobs.get(10).text == "a"


def test_garbage_collector_does_not_enter_the_core(cluster):
    """It can run while the core is half updated, or while a lock of `logging` is held."""
    with Client(url(cluster)) as queue:
        queue.put("collected", "a")
        cycle = [queue.jobs("collected")]
        cycle.append(cycle)
        subscription = cycle[0]._subscription
        queue.flush()
        with queue._lock:
            del cycle
            gc.collect()
            assert not subscription.is_closed
        queue.reserve("collected", timeout=0).delete()


def test_garbage_collector_of_another_thread_does_not_use_the_event_loop(cluster):
    async def work():
        async with AsyncClient(url(cluster)) as queue:
            await queue.put("collected-asyncio", "a")
            iterators, ended, threads = [queue.jobs("collected-asyncio")], asyncio.Event(), set()
            await queue.flush()
            iterators[0].on_arrival(lambda: (threads.add(threading.get_ident()), ended.set()))
            subscription = iterators[0]._subscription
            await asyncio.to_thread(iterators.clear)
            while not subscription.is_closed:  # without any further call
                ended.clear()
                await ended.wait()
            return threads

    assert asyncio.run(asyncio.wait_for(work(), 30)) == {threading.get_ident()}


def test_cancelled_close_sends_the_remaining_deletes(cluster, monkeypatch):
    monkeypatch.setattr("raftd.client.drivers.asyncio.END_TIMEOUT_S", 60, raising=False)
    monkeypatch.setattr("raftd.client.core.pending_requests._MAX_IN_FLIGHT", 1)
    errors = []

    async def work():
        queue = AsyncClient(url(cluster))
        await queue.put_many("cancelled-close", ["a", "b", "c"])
        for job in await queue.reserve_many("cancelled-close", count=3):
            job.on_finished(errors.append)
            await job.delete(wait=False)
        task = asyncio.create_task(queue.close())
        while not task.done():  # as in a cancelled scope of anyio
            await asyncio.sleep(0)
            task.cancel()
        assert task.cancelled()

    asyncio.run(work())
    assert errors == [None] * 3


@pytest.mark.filterwarnings("ignore::ResourceWarning")  # a closed loop cannot close its transport
def test_close_releases_jobs_after_the_event_loop_has_ended(cluster):
    with Client(url(cluster)) as observer:
        observer.put("second-run", "a")
        queue = AsyncClient(url(cluster))
        asyncio.run(queue.reserve("second-run"))
        asyncio.run(queue.close())
        assert observer.reserve("second-run", timeout=30).attempts == 0
        gc.collect()


@pytest.mark.parametrize(("has_delete", "timeout_s"), [(False, 2), (True, 30)])
def test_close_waits_for_a_delete_whose_caller_was_cancelled(has_delete, timeout_s):
    reactor, peer = MemoryReactorClock(), Peer()
    queue = TwistedClient("raftd://127.0.0.1:1", reactor=reactor)
    queue.core = peer.core
    peer.attach()
    reserved = queue.reserve("mail")
    peer.reply(peer.core._last_id, replies.Jobs([make_job(1)]))
    if has_delete:
        reserved.result.delete().addErrback(lambda failure: None).cancel()
    closed = queue.stopService()
    reactor.advance(timeout_s - 1)
    assert not closed.called
    reactor.advance(1)
    assert closed.called


@pytest.mark.parametrize(
    ("method", "arguments", "waits"),
    [
        ("delete", (), True),
        ("fail", (), True),
        ("bury", (), True),
        ("dead_letter", (), True),
        ("snooze", (60,), True),
        ("release", (), False),
    ],
)
def test_flush_and_close_wait_for_each_outcome_during_a_failover(method, arguments, waits):
    reactor, peer = MemoryReactorClock(), Peer()
    queue = TwistedClient("raftd://127.0.0.1:1", reactor=reactor)
    queue.core = peer.core
    peer.attach()
    reserved = queue.reserve("mail")
    peer.reply(peer.core._last_id, replies.Jobs([make_job(1)]))
    peer.core.lost(0, "the node has failed")
    getattr(reserved.result, method)(*arguments).addErrback(lambda failure: None).cancel()
    flushed = []
    queue.flush().addBoth(flushed.append)
    closed = queue.stopService()
    reactor.advance(29)
    assert (not flushed, not closed.called) == (waits, waits)


def test_flush_waits_for_a_put_during_a_failover():
    queue, peer = TwistedClient("raftd://127.0.0.1:1", reactor=MemoryReactorClock()), Peer()
    queue.core = peer.core
    queue.put("mail", "a")
    queue.flush().addBoth(peer.results.append)
    (put,) = peer.attach()
    peer.reply(put.id, replies.InsertedMany(1, 1, False))
    assert peer.results == []
    peer.reply(peer.sent()[0].id, replies.UnchangedJobs([0]))
    assert peer.results == [None]
