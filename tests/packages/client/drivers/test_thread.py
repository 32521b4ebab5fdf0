"""Test the blocking client: forked processes and shared clients."""

import os
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from unittest.mock import Mock

import pytest

from raftd.client import Client, Unreachable
from raftd.client.calls.jobs import change_reserved
from raftd.client.calls.puts import put_one
from raftd.client.core import deletes, pending_requests
from raftd.client.drivers import thread
from raftd.client.drivers.mailbox import Mailbox
from raftd.protocol.schema import operations
from raftd.testing.local_cluster import LocalCluster, wait_for
from tests.packages.client.core.harness import job as make_job
from tests.packages.client.harness import url

pytestmark = [pytest.mark.extended, pytest.mark.slow]


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalCluster]:
    with LocalCluster(tmp_path_factory.mktemp("blocking"), 1) as cluster:
        cluster.leader()
        yield cluster


def test_delete_of_a_short_job_waits_for_no_tick(cluster, monkeypatch):
    monkeypatch.setattr(deletes, "SEPARATE_DELETES", -1)
    monkeypatch.setattr(thread, "_SHORT_JOB_S", 60)
    with Client(url(cluster)) as observer, Client(url(cluster)) as queue:
        observer.put_many("short", ["a", "b"])
        jobs = queue.jobs("short", prefetch=64)
        first = next(jobs)
        monkeypatch.setattr(pending_requests, "_TICK_S", 60)
        wait_for(lambda: queue._wake_at_s > queue._now_s + 30 and not queue.core.expects_reply)
        first.delete(wait=False)
        assert observer.wait(first.id, timeout=10).outcome == "done"


def delay_method(monkeypatch, queue, name):
    """Let other threads run before each call of a method. Return a list of the finished calls."""
    method, calls = getattr(queue, name), []

    def call_late(*arguments):
        time.sleep(0.05)  # the I/O thread loses its processor
        calls.append(method(*arguments))

    monkeypatch.setattr(queue, name, call_late)
    return calls


def test_background_delete_is_sent_before_the_program_continues(cluster, monkeypatch):
    with Client(url(cluster)) as queue:
        queue.put("sent", "a")
        job = queue.reserve("sent")
        flushes = delay_method(monkeypatch, queue, "_flush")
        job.delete(wait=False)
        assert flushes


def test_client_is_closed_before_its_closing_call_continues(cluster, monkeypatch):
    """A signal can interrupt the call as soon as the reply has arrived."""

    def invoke(method, *arguments):
        if method is queue._stop and threading.current_thread() is not queue._thread:
            raise KeyboardInterrupt
        return Client._invoke(queue, method, *arguments)

    monkeypatch.setattr("raftd.client.drivers.base.END_TIMEOUT_S", 60)
    queue = Client(url(cluster))
    queue.connect()
    delay_method(monkeypatch, queue, "_stop")
    monkeypatch.setattr(queue, "_invoke", invoke)
    with pytest.raises(KeyboardInterrupt):
        queue.close()
    assert queue.core.is_closed


def test_forked_process_cannot_use_the_client(cluster):
    with Client(url(cluster)) as queue:
        queue.put_many("fork", ["a", "b"])
        jobs = queue.jobs("fork", prefetch=1)
        held = next(jobs)
        child = os.fork()
        if child == 0:
            status = 1
            try:
                jobs.stop()
                queue.close()
                try:
                    queue.put("fork", "c")
                except RuntimeError as error:
                    status = 0 if "after a fork" in str(error) else 2
            finally:
                os._exit(status)
        _, status = os.waitpid(child, 0)
        assert os.waitstatus_to_exitcode(status) == 0
        assert queue.peek(held.id).state == "reserved"
        held.delete()
        assert next(jobs).text == "b"


def test_forked_process_leaves_a_block_although_the_client_was_busy(cluster):
    is_locked, has_forked = threading.Event(), threading.Event()

    def hold_lock():
        with queue._lock:
            is_locked.set()
            has_forked.wait()

    with Client(url(cluster)) as queue:
        queue.put("busy", "a")
        job = queue.reserve("busy")
        threading.Thread(target=hold_lock).start()
        is_locked.wait()
        if (child := os.fork()) == 0:
            signal.signal(signal.SIGALRM, signal.SIG_DFL)
            signal.alarm(5)
            try:
                with job:
                    sys.exit()
            finally:
                os._exit(0)
        has_forked.set()
        assert os.waitpid(child, 0)[1] == 0
        job.delete()


def test_forked_process_gets_its_own_shared_client(cluster):
    with Client.shared(url(cluster)) as queue:
        queue.connect()
        child = os.fork()
        if child == 0:
            try:
                with Client.shared(url(cluster)) as own:
                    own.put("shared", str(own.session))
            finally:
                os._exit(0)
        os.waitpid(child, 0)
        assert Client.shared(url(cluster)) is queue
        assert queue.peek_next("shared").text != str(queue.session)


def test_shared_client_follows_the_environment(cluster, unreachable_url, monkeypatch):
    monkeypatch.setenv("RAFTD_URL", unreachable_url)
    monkeypatch.setenv("RAFTD_TOKEN", "of another cluster")
    with Client.shared() as first:
        monkeypatch.setenv("RAFTD_URL", url(cluster))
        with Client.shared() as second:
            monkeypatch.delenv("RAFTD_TOKEN")
            with Client.shared() as third:
                assert len({first, second, third}) == 3
                assert third.put("environment", "a")
                assert Client.shared() is third


FORK_WITH_GEVENT = """
from gevent import monkey
monkey.patch_all()
import logging, os, sys, time
from raftd.client import Client

with Client(sys.argv[1]) as queue:
    queue.connect()
    logging.basicConfig(level="INFO")
    if (child := os.fork()) == 0:
        time.sleep(2.5)  # longer than the interval of pings
        os._exit(0)
    os.waitpid(child, 0)
    queue.put("gevent", "a")
"""


@pytest.mark.load
def test_greenlet_in_a_forked_process_does_not_take_over_the_session(cluster):
    command = [sys.executable, "-c", FORK_WITH_GEVENT, url(cluster)]
    log = subprocess.run(command, check=True, capture_output=True, text=True, timeout=60).stderr
    assert "taken over" not in log
    assert "Traceback" not in log


def test_child_of_a_daemon_keeps_a_file_with_the_number_of_the_connection(cluster, tmp_path):
    with Client(url(cluster)) as queue, open(tmp_path / "log", "wb") as log:
        queue.connect()
        (number,) = queue._list_filenos()
        if (daemon := os.fork()) == 0:
            try:
                os.dup2(log.fileno(), number)
                if os.fork() == 0:
                    os.write(number, b"written")
                else:
                    os.wait()
            finally:
                os._exit(0)
        os.waitpid(daemon, 0)
    assert (tmp_path / "log").read_bytes() == b"written"


def test_concurrent_first_calls_return_one_shared_client(unreachable_url):
    created, results = [], []

    class Overtaken(Client):
        def __init__(self, *arguments, **options):
            super().__init__(*arguments, **options)
            created.append(self)
            if len(created) == 1:
                results.append(self.shared(unreachable_url))

    with Overtaken.shared(unreachable_url) as queue:
        assert results == [queue]
        assert created[0].core.is_closed


@pytest.mark.filterwarnings("ignore::pytest.PytestUnhandledThreadExceptionWarning")
def test_connection_ends_with_the_thread(cluster):
    with Client(url(cluster)) as observer, Client(url(cluster)) as queue:
        id = queue.put("exit", "a")
        queue.reserve("exit").on_cancelled(sys.exit)
        queue.flush()
        observer.cancel(id)
        queue._thread.join(30)
        assert queue._list_filenos() == []


#: Make a call in a finalizer that runs after Python has stopped the daemon threads.
_FINALIZER = """
import atexit, os, sys, threading

def take_lock():  # as if the thread was stopped with the lock held
    is_exiting.wait()
    queue._lock.acquire()

is_exiting, thread = threading.Event(), threading.Thread(target=take_lock, daemon=True)
thread.start()
atexit.register(thread.join)
atexit.register(is_exiting.set)  # after the client's own handler

from raftd.client import Client, Unreachable

class Owner:
    def __del__(self, write=os.write, expected=Unreachable):
        try:
            self.call()
        except expected:
            write(1, b"unreachable")

queue, owner = Client(sys.argv[1]), Owner()
owner.call = getattr(queue, sys.argv[2])
"""


@pytest.mark.parametrize("method", ["connect", "close"])
def test_call_in_a_finalizer_does_not_block_the_exit(unreachable_url, method):
    command = [sys.executable, "-c", _FINALIZER, unreachable_url, method]
    assert subprocess.check_output(command, timeout=60) == b"unreachable"


#: Delete a job in a child process, where the delete waits for a batch.
_CHILD_PROCESS = """
import multiprocessing, sys
from raftd.client import Client
from raftd.client.core.deletes import DeleteBatch

def work():
    Client.shared(sys.argv[1]).reserve("child").delete(wait=False)

DeleteBatch.is_due = lambda batch, in_flight: False
multiprocessing.get_context("fork").Process(target=work).start()
"""


def test_shared_client_sends_its_deletes_before_a_child_process_exits(cluster):
    with Client(url(cluster)) as queue:
        id = queue.put("child", "a")
        subprocess.run([sys.executable, "-c", _CHILD_PROCESS, url(cluster)], check=True, timeout=60)
        assert queue.peek(id) is None


#: Exit with an open client, while a delete waits for a batch and another job is running.
_OPEN_CLIENT = """
import sys
from raftd.client import Client
from raftd.client.core.deletes import DeleteBatch

DeleteBatch.is_due = lambda batch, in_flight: False
queue = Client(sys.argv[1])
finished, running = queue.reserve("open"), queue.reserve("open")
finished.delete(wait=False)
"""


def test_open_client_sends_its_deletes_at_exit_but_releases_no_job(cluster):
    with Client(url(cluster)) as queue:
        finished, running = queue.put_many("open", ["a", "b"])
        subprocess.run([sys.executable, "-c", _OPEN_CLIENT, url(cluster)], check=True, timeout=60)
        assert queue.peek(finished) is None
        job = queue.peek(running)
        assert job.state == "reserved" or job.attempts == 1


def test_clients_share_one_timeout_at_exit_and_report_it(unreachable_url, monkeypatch, caplog):
    monkeypatch.setattr(thread, "_open", set())
    monkeypatch.setattr(Client, "_has_outcomes", lambda client: True)
    monkeypatch.setattr(thread, "flush", flush := Mock(wraps=thread.flush))
    with Client(unreachable_url, timeout=0.2), Client(unreachable_url, timeout=0.2):
        thread._finish_all_outcomes()
    assert flush.call_args.kwargs["wait_s"] <= -0.2
    assert caplog.text.count("may run again") == 2


#: Leave a client with a pending delete in a native thread of gevent.
_GEVENT_THREAD = """
import gevent.monkey, sys
gevent.monkey.patch_all()
from raftd.client import Client

def work():
    queue = Client(sys.argv[1])
    queue.put("gevent", "a")
    queue.reserve("gevent").delete(wait=False)

gevent.get_hub().threadpool.apply(work)
"""


def test_exit_does_not_wait_for_a_greenlet_of_another_thread(cluster):
    command = [sys.executable, "-c", _GEVENT_THREAD, url(cluster)]
    assert subprocess.check_output(command, stderr=subprocess.STDOUT, timeout=60) == b""


#: Use a client of the main thread in a native thread of gevent.
_GEVENT_POOL = """
import gevent.monkey, sys
gevent.monkey.patch_all()
from raftd.client import Client

def put():
    try:
        queue.put("gevent-pool", "a")
    except RuntimeError as error:
        return error

with Client(sys.argv[1]) as queue:
    print(gevent.get_hub().threadpool.apply(put), queue.reserve("gevent-pool", timeout=0))
"""


def test_call_from_another_native_thread_of_gevent_has_no_effect(cluster):
    command = [sys.executable, "-c", _GEVENT_POOL, url(cluster)]
    output = subprocess.check_output(command, text=True, timeout=60)
    assert output.endswith("create another client in this thread None\n")


def test_exit_does_not_wait_for_a_client_that_is_closing(unreachable_url, monkeypatch):
    """`raftd work` closes its client in a daemon thread, and limits the wait itself."""
    awaited, callbacks = [], []
    queue = Client(unreachable_url)
    monkeypatch.setattr(Client, "_finish_outcomes", lambda client, _: awaited.append(client))
    monkeypatch.setattr(queue.core, "close", lambda now_s, done, *_: callbacks.append(done))
    thread._finish_all_outcomes()
    (closing := threading.Thread(target=queue.close)).start()
    wait_for(lambda: callbacks)
    thread._finish_all_outcomes()
    queue._invoke(callbacks[0])
    closing.join()
    assert awaited.count(queue) == 1


def test_call_at_exit_fails_after_an_earlier_step(unreachable_url, monkeypatch):
    with Client(unreachable_url) as queue, monkeypatch.context() as patch:
        jobs = queue.jobs("exit")
        patch.setattr(sys, "is_finalizing", lambda: True)
        patch.setattr(queue, "_start_call", lambda call, done: pytest.fail("the call would block"))
        wait_for(lambda: is_stopped(jobs))
        with pytest.raises(Unreachable, match="exiting"):
            queue.connect()


def is_stopped(jobs):
    """Stop an iterator. Return False if the I/O thread happens to hold the lock."""
    try:
        jobs.stop()
    except Unreachable:
        return False
    return True


def test_block_that_is_collected_inside_the_client_releases_its_job_later(
    cluster, monkeypatch, caplog
):
    def process(job):
        with job:
            yield

    with Client(url(cluster)) as queue:
        id = queue.put("collected", "a")
        block = process(job := queue.reserve("collected"))
        next(block)
        # The garbage collector can close a generator while its thread runs the core.
        with queue._lock, monkeypatch.context() as patch:
            patch.setattr(queue, "_start_call", lambda call, done: pytest.fail("it would block"))
            block.close()
            assert "finalizer" in caplog.text
            assert job.is_held
        again = queue.reserve("collected", timeout=30)
        assert (again.id, again.attempts) == (id, 0)


@pytest.mark.parametrize("method", ["flush", "_finish_outcomes"])
@pytest.mark.parametrize("wait", [True, False])
def test_outcome_that_is_still_in_the_mailbox_is_awaited(
    unreachable_url, monkeypatch, method, wait
):
    """`_finish_outcomes` runs when the function of a child process ends."""
    with Client(unreachable_url) as queue, monkeypatch.context() as patch:
        reservation = queue._invoke(queue.core._add_reservation, make_job(1))
        delete = change_reserved(reservation, operations.Delete([reservation.key]), wait)
        awaited = []
        patch.setattr(queue, "_call", awaited.append)
        queue._mailbox.post(lambda: queue._queue_call(delete, lambda reply: None), wakes=False)
        getattr(queue, method)()
        assert len(awaited) == 1


def test_step_at_exit_runs_after_the_posted_steps(monkeypatch):
    mailbox, steps = Mailbox(threading.RLock(), lambda: None), []
    mailbox.post(lambda: steps.append("delete"))
    monkeypatch.setattr(sys, "is_finalizing", lambda: True)
    mailbox.call(lambda: steps.append("close"))
    assert steps == ["delete", "close"]


def test_other_thread_cannot_overtake_the_steps_that_the_main_thread_has_posted(
    cluster, monkeypatch
):
    def run_outside_the_io_thread():
        if threading.current_thread() is not queue._thread:
            Mailbox.run(queue._mailbox)

    with Client(url(cluster)) as queue, ThreadPoolExecutor() as pool:
        first = put_one("overtaken", b"first", {})
        with monkeypatch.context() as patch:
            patch.setattr(queue._mailbox, "run", run_outside_the_io_thread)
            queue._mailbox.post(lambda: queue._queue_call(first, lambda reply: None))
            pool.submit(queue.put, "overtaken", "second").result()
        queue.flush()
        assert [job.text for job in queue.find("overtaken")] == ["first", "second"]
