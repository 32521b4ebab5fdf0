"""Random workflows take one path, wherever their worker crashes. See `workflow_programs.py`.

The time grows with the square of a program's size, so a large one is interrupted at a sample of its
points. `RAFTD_WORKFLOW_SEEDS` sets the number of programs in the extended test, and omits no point.
"""

import asyncio
import os
import re
from collections import Counter
from contextlib import suppress
from random import Random

import pytest

from raftd.client import TimedOut
from raftd.tasks import App, Cancelled, Signal, StepFailed, TaskFailed, current_job, sleep, step
from raftd.tasks.workflows import journal, stays
from tests.packages.tasks.memory_cluster import MemoryCluster, run_in_virtual_time
from tests.packages.tasks.workflow_programs import generate

SEEDS = int(os.environ.get("RAFTD_WORKFLOW_SEEDS", "0"))
#: The number of points up to which a program is interrupted at each.
MAX_POINTS = 70

inbox = Signal("inbox", str, repeats=True)


class Run:
    """One job of a program, whose worker crashes at the points in `crashes`."""

    def __init__(self, program, crashes):
        self.program = program
        self.cluster = MemoryCluster(Random(program["seed"]), crashes)
        self.trace, self.snapshots, self.runs, self.problems = [], [], Counter(), []

    async def run(self, task):
        loop = asyncio.get_running_loop()
        for ms, kind, value in self.program["events"]:
            loop.call_later(ms / 1000, self.cluster.event_happened, kind, value)
        await self.cluster.run_job(task.create_handler(), self)

    def check(self):
        assert not self.problems
        assert re.search("^done$|^cancelled$|is down|has crashed", self.cluster.outcome)
        for snapshot in self.snapshots:
            assert snapshot == self.trace[: len(snapshot)]
        received = [value for _, value in self.trace if str(value).startswith("message")]
        assert received == [f"message-{number}" for number in range(len(received))]


class Attempt:
    def __init__(self, run):
        self.run, self.trace, self.lock = run, [], asyncio.Lock()
        run.trace = self.trace

    async def run_body(self, body, path):
        losers = []
        for statement in body:
            call = f"{statement['id']}{path}"
            losers += await getattr(self, f"_{statement['op']}")(statement, call, path) or []
        await asyncio.gather(*losers)

    async def record(self, call, awaitable):
        try:
            self.trace.append((call, value := await awaitable))
        except (StepFailed, TaskFailed, TimedOut, Cancelled) as error:
            self.trace.append((call, f"{type(error).__name__} {getattr(error, 'kind', '')}"))
            raise
        return value

    async def act(self, statement, call) -> str:
        run = self.run
        run.cluster.pass_point(current_job())
        run.runs[call] += 1
        run.snapshots.append(self.trace.copy())
        if f'"{call}"'.encode() in run.cluster.list_results():
            run.problems.append(f"the stored step {call} has run again")
        if statement["max_attempts"] and run.runs[call] > statement["max_attempts"]:
            run.problems.append(f"step {call} has run too often")
        try:
            await asyncio.sleep(statement["ms"] / 1000)
        finally:  # a try that the job's cancellation interrupts begins again
            run.runs[call] -= current_job().cancelled and statement["max_attempts"] != 1
        if run.runs[call] <= statement["fails"]:
            raise ConnectionError(f"{call} is down")
        return call

    async def _step(self, statement, call, path):
        if statement["pause_ms"]:
            await asyncio.sleep(statement["pause_ms"] / 1000)
        limit = statement["max_attempts"]
        caller = step.using(max_attempts=limit) if limit else step
        if await self.record(call, caller(statement["name"], self.act, statement, call)) != call:
            self.run.problems.append(f"step {call} has returned the result of another")

    async def _sleep(self, statement, call, path):
        await self.record(call, sleep(statement["name"], statement["ms"] / 1000))

    async def _wait(self, statement, call, path):
        await self.record(call, Signal(statement["name"], str).wait(timeout=statement["ms"] / 1000))

    async def _receive(self, statement, call, path):
        await self.record(call, inbox.wait(timeout=statement["ms"] / 1000))

    async def _child(self, statement, call, path):
        child = await work.spawn(statement["name"], statement["ms"], statement["fails"])
        if (timeout_ms := statement["timeout_ms"]) is None:
            await self.record(call, child.result())
        else:
            with suppress(TimedOut):
                await self.record(call, child.wait(timeout_ms / 1000))

    async def _all(self, statement, call, path):
        if not statement["is_group"]:
            await asyncio.gather(*(self.run_body(each, path) for each in statement["branches"]))
            return
        async with asyncio.TaskGroup() as group:
            for body in statement["branches"]:
                group.create_task(self.run_body(body, path))

    async def _race(self, statement, call, path):
        tasks = [asyncio.create_task(self.run_body(each, path)) for each in statement["branches"]]
        try:
            done, pending = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
        finally:
            for task in tasks if statement["cancels"] else ():
                task.cancel()
        self.trace.append((call, [task in done for task in tasks]))
        await asyncio.gather(*(task for task in tasks if task in done))
        return [] if statement["cancels"] else [task for task in tasks if task in pending]

    async def _try(self, statement, call, path):
        try:
            await self.run_body(statement["body"], path)
        except* StepFailed, TaskFailed:
            await self.run_body(statement["handler"], path)
        finally:
            await self.run_body(statement["cleanup"], path)

    async def _loop(self, statement, call, path):
        for number in range(statement["count"]):
            await self.run_body(statement["body"], f"{path}.{number}")

    async def _lock(self, statement, call, path):
        async with self.lock:
            await self.run_body(statement["body"], path)


app = App("paths")


@app.task
def work(ms: int, fails: bool) -> str: ...


@app.task
async def interpret() -> None:
    run = current_job().owner
    await Attempt(run).run_body(run.program["body"], "")


def check(program, crashes):
    """Run a program, and return the number of its points."""
    run = Run(program, crashes)
    try:
        run_in_virtual_time(run.run(interpret))
        run.check()
    except AssertionError as error:
        error.add_note(f"seed {program['seed']}, crashes {crashes}, {run.cluster.describe()}")
        raise
    return run.cluster.points


def check_every_point(seed):
    program = generate(seed)
    points = check(program, ())
    for point in range(0, points, 1 if SEEDS or points <= MAX_POINTS else points // 10):
        check(program, (point,))
    check(program, range(0, 3 * points, 7))


@pytest.fixture(autouse=True)
def _quiet(caplog):
    caplog.set_level("CRITICAL", "raftd.work")
    caplog.set_level("CRITICAL", "asyncio")


@pytest.fixture(params=["suspends", "stays"])
def _short_waits(request, monkeypatch):
    if request.param == "stays":
        monkeypatch.setattr(stays, "MIN_CHECKPOINTS", 0)


@pytest.mark.usefixtures("_short_waits")
@pytest.mark.parametrize("seed", range(8))
def test_workflow_takes_one_path(seed):
    check_every_point(seed)


@pytest.mark.extended
@pytest.mark.usefixtures("_short_waits")
@pytest.mark.parametrize("part", range(4))
def test_many_workflows_take_one_path(part):
    for seed in range(8 + part, SEEDS or 80, 4):
        check_every_point(seed)


@pytest.mark.extended
def test_checks_detect_results_that_return_in_another_order(monkeypatch):
    push = journal.heappush
    monkeypatch.setattr(journal, "heappush", lambda heap, item: push(heap, (-item[0], *item[1:])))
    with pytest.raises(AssertionError):
        list(map(check_every_point, range(100)))
