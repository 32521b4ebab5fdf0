"""Interrupt programs at every point. No job stays reserved, and the client keeps working.

Each program is run once for each of its points, from the first to the last, so that no choice is
left to chance. The exceptions and tasks stay referenced, as they do in a log record or a debugger.
"""

import asyncio
import linecache
import signal
import sys
from contextlib import closing, contextmanager, suppress
from itertools import count
from pathlib import Path

import pytest

import raftd.client
from raftd.client import AsyncClient, Client, NotFound, Successor, Unreachable
from raftd.client.core import deletes, subscriptions
from raftd.client.drivers import thread
from raftd.testing.local_cluster import LocalCluster, wait_for
from tests.packages.client.harness import reject_operations, url
from tests.packages.client.variants import VARIANTS, process

pytestmark = [pytest.mark.extended, pytest.mark.slow]

SOURCE = str(Path(raftd.client.__file__).parent)
#: A successor that the cluster rejects, so that the deleted job stays reserved.
ORPHAN = [Successor("orphans", "x", parent=2**40)]


@pytest.fixture(scope="module")
def address(tmp_path_factory):
    with LocalCluster(tmp_path_factory.mktemp("interruptions"), 1) as cluster:
        cluster.leader()
        yield url(cluster)


@pytest.fixture(scope="module")
def observer(address):
    with Client(address) as queue:
        yield queue


@pytest.fixture
def tube(request):
    return "".join(letter if letter.isalnum() else "." for letter in request.node.name)


def check_released(observer, tube, point):
    """Check that no job of the tube stays reserved, and that no new job would be reserved."""

    def is_released():
        stats = observer.stats(tube)
        return stats is None or not (stats.reserved or stats.waiting)

    wait_for(is_released, 10, f"the release of the jobs after point {point}", interval_s=0.002)


# -- the blocking client ------------------------------------------------------------------------

# A program adds each job that it must finish itself to `held`, in the line that receives the job.


def reserve(queue, tube, held):
    held.append(queue.reserve(tube, timeout=10))


def reserve_many(queue, tube, held):
    held += queue.reserve_many(tube, count=3)


def reserve_nothing(queue, tube, held):
    held += queue.reserve_many(tube + ".empty", count=1, timeout=0.002)


def finish_directly(queue, tube, held):
    held += queue.reserve_many(tube, count=4)
    held[0].touch()
    held[0].release()
    held[1].delete(wait=False)
    held[2].fail("error", wait=False)
    with suppress(NotFound):
        held[3].delete(put=ORPHAN)


def finish_in_block(queue, tube, held):
    with queue.reserve(tube):
        pass


def fail_in_block(queue, tube, held):
    with suppress(ValueError), queue.reserve(tube):
        raise ValueError


def iterate(queue, tube, held):
    for number, job in enumerate(queue.jobs(tube, prefetch=3)):
        with job:
            job.delete(wait=False)
        if number == 1:
            break


def get(queue, tube, held):
    jobs = queue.jobs(tube, prefetch=2)
    try:
        held.append(jobs.get(10))
        held.append(jobs.get_nowait())
    finally:
        jobs.stop()


PROGRAMS = [
    *(reserve, reserve_many, reserve_nothing, finish_directly, finish_in_block, fail_in_block),
    *(iterate, get),
]


@contextmanager
def signal_at_line(number, handler):
    """Deliver a signal before the client's line `number`. Yield a list that receives its place."""
    lines, places = count(1), []

    def trace(frame, event, argument):
        code = frame.f_code
        if places or not code.co_filename.startswith(SOURCE):
            return None
        text = linecache.getline(code.co_filename, frame.f_lineno).strip()
        # Python runs no signal handler in these lines, because they call nothing.
        is_empty = text == "try:" or code.co_name == "__iter__"
        if event == "line" and not is_empty and next(lines) == number:
            places.append(f"{number}, {Path(code.co_filename).name}:{frame.f_lineno}")
            signal.raise_signal(signal.SIGUSR1)
        return trace

    previous_handler = signal.signal(signal.SIGUSR1, lambda *_: handler())
    previous_trace = sys.gettrace()
    sys.settrace(trace)
    try:
        yield places
    finally:
        sys.settrace(previous_trace)
        signal.signal(signal.SIGUSR1, previous_handler)


def interrupt():
    raise KeyboardInterrupt


def run_interrupted(queue, observer, tube, program, handler):
    """Run a program with a signal at each of its lines. Return the number of signals."""
    errors = []
    for number in count(1):
        if (stats := observer.stats(tube)) is None or stats.ready < 10:
            observer.put_many(tube, ["x"] * 100)
        held = []
        with signal_at_line(number, handler) as places:
            try:
                program(queue, tube, held)
            except KeyboardInterrupt as error:
                errors.append(error)
        if not places:
            break
        for job in held:
            if job is not None and job.is_held:
                job.delete(wait=False)
        queue.flush()
        check_released(observer, tube, places[0])
    return number - 1


# Python reports an exception in `__del__`, where the signal can arrive as well.
@pytest.mark.filterwarnings("ignore::pytest.PytestUnraisableExceptionWarning")
@pytest.mark.parametrize(
    "program",
    [one if one is reserve else pytest.param(one, marks=pytest.mark.load) for one in PROGRAMS],
)
def test_interrupt_at_each_line(address, observer, tube, program, monkeypatch):
    # Tracing is slow, but the deletes of short jobs must take their own path.
    monkeypatch.setattr(deletes, "SEPARATE_DELETES", 0)
    monkeypatch.setattr(thread, "_SHORT_JOB_S", 60)
    with Client(address) as queue:
        assert run_interrupted(queue, observer, tube, program, interrupt) > 50
        assert queue.core.ended_sessions == queue.core.resumed == 0


@pytest.mark.parametrize("program", [reserve, pytest.param(get, marks=pytest.mark.load)])
def test_put_in_a_signal_handler_at_each_line(address, observer, tube, program):
    with Client(address) as queue:
        puts = f"{tube}.puts"
        signals = run_interrupted(queue, observer, tube, program, lambda: queue.put(puts, "x"))
        assert queue.stats(puts).ready == signals > 50


@pytest.mark.load
def test_interrupt_at_each_line_while_connecting_and_closing(address, observer, tube):
    observer.put(tube, "x")
    for number in count(1):
        with Client(address) as queue:
            with signal_at_line(number, interrupt) as places, suppress(KeyboardInterrupt):
                queue.connect()
                queue.close()
            if not queue.core.is_closed:
                queue.reserve(tube, timeout=10).release()
        if not places:
            break
    assert number > 50


# -- the asyncio client -------------------------------------------------------------------------


async def async_reserve(queue, tube, held):
    held.append(await queue.reserve(tube, timeout=10))


async def async_reserve_many(queue, tube, held):
    held += await queue.reserve_many(tube, count=101)  # more than one request


async def async_reserve_waiting(queue, tube, held):
    held += await queue.reserve_many(tube + ".empty", count=1, timeout=0.01)


async def async_finish_directly(queue, tube, held):
    held += await queue.reserve_many(tube, count=5)
    await held[0].touch()
    await held[0].release()
    await held[1].delete()
    await held[2].fail("error")
    await held[3].bury()
    await held[4].dead_letter()


async def async_finish_in_blocks(queue, tube, held):
    async with await queue.reserve(tube):
        await asyncio.sleep(0)
    with suppress(ValueError):
        async with await queue.reserve(tube):
            raise ValueError
    with suppress(NotFound):
        async with await queue.reserve(tube) as job:
            await job.delete(put=ORPHAN)


async def async_iterate(queue, tube, held):
    jobs, numbers = queue.jobs(tube, prefetch=2), count()
    async for job in jobs:
        async with job:
            await asyncio.sleep(0)
        if next(numbers) == 3:
            jobs.stop()


async def async_get(queue, tube, held):
    jobs = queue.jobs(tube, prefetch=2)
    held.append(await jobs.get(10))
    await asyncio.sleep(0)
    jobs.stop()


class Cancelled:
    """A coroutine that is cancelled at its suspension point `number`.

    If `is_late`, the awaited result has already arrived, but the task has not continued yet.
    """

    def __init__(self, coroutine, number, is_late):
        self._coroutine, self._number, self._is_late = coroutine, number, is_late
        self.was_cancelled = False

    async def run(self):
        await self

    def __await__(self):
        resume, value = self._coroutine.send, None
        for number in count(1):
            try:
                awaited = resume(value)
            except StopIteration:
                return
            if number == self._number:
                self.was_cancelled = True
                task = asyncio.current_task()
                if self._is_late and awaited is not None:
                    awaited.add_done_callback(lambda _, task=task: task.cancel())
                else:
                    task.cancel()
            try:
                resume, value = self._coroutine.send, (yield awaited)
            except asyncio.CancelledError as error:
                resume, value = self._coroutine.throw, error


@pytest.mark.parametrize(
    "program",
    [
        *(async_reserve, async_reserve_many, async_reserve_waiting, async_finish_directly),
        *(async_finish_in_blocks, async_iterate, async_get),
    ],
)
def test_cancel_at_each_suspension_point(address, observer, tube, program):
    async def run(number, is_late, is_connected):
        async with AsyncClient(address) as queue:
            if is_connected:
                await queue.connect()
            held = []
            cancelled = Cancelled(program(queue, tube, held), number, is_late)
            task = asyncio.create_task(cancelled.run())
            await asyncio.wait([task])
            if not cancelled.was_cancelled:
                task.result()
                return False
            assert task.cancelled()
            for job in held:
                if job.is_held:
                    await job.delete(wait=False)
            await queue.connect()
            await queue.flush()
            await asyncio.to_thread(check_released, observer, tube, number)
            await (await queue.reserve(tube, timeout=10)).delete()
            return True

    observer.put_many(tube, ["x"] * 1000)
    assert asyncio.run(run(1, is_late=False, is_connected=False))
    for is_late in (False, True):
        assert next(n for n in count(1) if not asyncio.run(run(n, is_late, True))) > 1


def test_cancelling_all_tasks_in_each_iteration_of_the_first_connection(address, tube):
    async def run(iterations):
        async with AsyncClient(address) as queue:
            for _ in range(iterations):
                await asyncio.sleep(0)
            tasks = asyncio.all_tasks() - {asyncio.current_task()}
            for task in tasks:
                task.cancel()
            await queue.connect(5)
            assert await queue.put(tube, "x")
            return bool(tasks)

    assert next(n for n in count() if not asyncio.run(run(n))) > 1


def test_subscription_outlives_a_cancelled_consumer(address, tube):
    async def run():
        async with AsyncClient(address) as queue:
            jobs = queue.jobs(tube, prefetch=2)
            await queue.put(tube, "first")
            first = await jobs.get(10)
            cancelled, waiting = (asyncio.create_task(jobs.get(10)) for _ in range(2))
            await queue.flush()
            cancelled.cancel()
            await asyncio.wait([cancelled])
            await queue.put_many(tube, ["second", "third"])
            assert (await waiting).text == "second"
            assert (await queue.stats(tube)).reserved == 2  # the first job still uses its credit
            await first.delete()
            assert (await jobs.get(10)).text == "third"

    asyncio.run(run())


def test_polling_with_timeouts_shorter_than_a_round_trip(address, observer, tube, monkeypatch):
    async def poll(jobs):
        task = asyncio.create_task(jobs.get())
        await asyncio.sleep(0)
        task.cancel()
        await asyncio.wait([task])
        return None if task.cancelled() else task.result()

    async def run():
        async with AsyncClient(address) as queue:
            jobs = queue.jobs(tube, prefetch=2)
            assert await poll(jobs) is await poll(jobs) is None
            await queue.put(tube, "x")
            assert (await queue.stats(tube)).reserved == 1
            await (await poll(jobs)).delete()

            monkeypatch.setattr(subscriptions, "_POLL_PAUSE_S", 0.05)
            assert await poll(jobs) is None
            await queue.put(tube, "x")
            await asyncio.to_thread(check_released, observer, tube, "the last poll")

    asyncio.run(run())


def test_failed_task_keeps_no_prefetched_jobs(address, observer, tube):
    async def consume(queue):
        jobs = queue.jobs(tube, prefetch=4)
        async for job in jobs:
            async with job:
                raise ValueError

    async def run():
        async with AsyncClient(address) as queue:
            await queue.put_many(tube, ["x"] * 4)
            task = asyncio.create_task(consume(queue))
            await asyncio.wait([task])
            await asyncio.to_thread(check_released, observer, tube, "the failure")
            assert isinstance(task.exception(), ValueError)

    asyncio.run(run())


# -- the end of a `with` block ------------------------------------------------------------------


def test_job_that_always_times_out_does_not_block_its_tube(address, tube):
    async def handle(job):
        async with job:
            await asyncio.sleep(60 if job.text == "hangs" else 0)

    async def run():
        async with AsyncClient(address) as queue:
            id, _ = await queue.put_many(tube, ["hangs", "healthy"])
            for _ in range(10):
                job = await queue.reserve(tube, timeout=10)
                if job.text == "healthy":
                    return await queue.peek(id)
                with suppress(TimeoutError):
                    await asyncio.wait_for(handle(job), 0.01)
        pytest.fail("the healthy job did not run")

    job = asyncio.run(run())
    assert job.attempts >= 1
    assert "CancelledError" in job.error


@pytest.mark.parametrize("make", VARIANTS.values(), ids=VARIANTS)
@pytest.mark.parametrize(
    ("error", "attempts"),
    [
        (SystemExit(2), 1),
        (SystemExit("invalid argument"), 1),
        (BaseExceptionGroup("", [ValueError(), GeneratorExit()]), 1),
        (SystemExit(), 0),
        (SystemExit(128 + signal.SIGTERM), 0),
        (BaseExceptionGroup("", [KeyboardInterrupt()]), 0),
    ],
    ids=repr,
)
def test_only_a_request_to_stop_is_not_a_failure(address, tube, make, error, attempts):
    with closing(make(address)) as queue:
        id = queue.put(tube, "x")
        job = queue.reserve(tube)
        leave = job.__exit__ if isinstance(queue, Client) else job.__aexit__
        assert not leave(type(error), error, None)
        assert (queue.peek(id).attempts, job.is_held) == (attempts, False)


@pytest.mark.parametrize(("number", "attempts"), [(signal.SIGTERM, 0), (signal.SIGUSR1, 1)])
def test_exit_in_the_handler_of_a_stop_signal_is_not_a_failure(address, tube, number, attempts):
    previous = signal.signal(number, lambda *_: sys.exit(1))
    try:
        with Client(address) as queue:
            id = queue.put(tube, "x")
            with pytest.raises(SystemExit), queue.reserve(tube):
                signal.raise_signal(number)
            assert queue.peek(id).attempts == attempts
    finally:
        signal.signal(number, previous)


def test_job_that_stops_each_program_lets_the_other_jobs_run(address, observer, tube):
    (id, *_), texts = observer.put_many(tube, ["stop", "a", "b"]), []
    while "b" not in texts and len(texts) < 6:
        with Client(address) as queue, suppress(KeyboardInterrupt):
            texts.append((job := queue.reserve(tube, timeout=10)).text)
            process(job, lambda job: job.text == "stop" and interrupt())
    assert [text for text in texts if text != "stop"] == ["a", "b"]
    assert observer.peek(id).attempts == 0


@pytest.mark.parametrize("make", VARIANTS.values(), ids=VARIANTS)
def test_failure_to_finish_a_job_does_not_replace_the_exception(address, tube, make, monkeypatch):
    errors = [KeyboardInterrupt(), SystemExit(2), asyncio.CancelledError(), GeneratorExit()]
    with closing(make(address)) as queue, monkeypatch.context() as patch:
        queue.put_many(tube, ["x"] * 5)
        jobs = queue.reserve_many(tube, count=5)
        reject_operations(patch, lambda operation: Unreachable("no quorum"))
        for job, error in zip(jobs, [*errors, ValueError()], strict=True):
            leave = job.__exit__ if isinstance(queue, Client) else job.__aexit__
            assert not leave(type(error), error, None)
            assert not job.is_held
