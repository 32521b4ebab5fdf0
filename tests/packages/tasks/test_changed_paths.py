"""Random attempts that differ from the earlier ones never refund wrongly, and never skip an item.

Each job is replayed until it is done, or has died several times. A mutant removes each rule.
"""

import asyncio
from random import Random

import pytest

from raftd.tasks import App, current_job, sleep, step
from raftd.tasks.workflows.workflow import Workflow
from tests.packages.tasks.memory_cluster import MemoryCluster, run_in_virtual_time

SEEDS = range(100)
app = App("paths")


@pytest.fixture(autouse=True)
def _quiet(caplog):
    caplog.set_level("CRITICAL", "raftd.work")


class Run:
    def __init__(self, seed, crash_count=0):
        self.random = Random(seed)
        self.cluster = MemoryCluster(self.random, self.random.sample(range(30), crash_count))
        self.effects, self.refunds = [], []

    async def run(self, task):
        for _ in range(4):
            await self.cluster.run_job(task.create_handler(), self)
            if self.cluster.outcome == "done":
                return

    async def act(self, effect: int) -> int:
        self.cluster.pass_point(current_job())
        self.effects.append(effect)
        return effect

    async def refund(self, completed: int) -> None:
        self.refunds.append((completed, self.effects.copy()))


@app.task
async def order() -> None:
    run, completed = current_job().owner, 0
    try:
        for number in range(5):
            if run.random.random() < 0.08:
                raise ConnectionError("the database is down")
            completed = await step(f"step-{number}", run.act, number + 1)
            await sleep(f"sleep-{number}", 2)
    except ConnectionError:
        await step("refund", run.refund, completed)
        raise


def check_order(seed):
    run = Run(seed)
    run_in_virtual_time(run.run(order))
    for completed, effects in run.refunds:
        assert completed == len(effects), f"seed {seed}: the refund ignores a completed step"
        assert effects == run.effects, f"seed {seed}: a step has followed the refund"
    return bool(run.refunds)


@app.task
async def pay_all() -> None:
    run = current_job().owner
    for item in run.random.sample(range(4), 4):
        await step("pay", run.act, item)


def check_loop(seed):
    run = Run(seed, crash_count=2)
    run_in_virtual_time(run.run(pay_all))
    is_done = run.cluster.outcome == "done"
    assert not is_done or set(run.effects) == {0, 1, 2, 3}, f"seed {seed}: an item was skipped"
    return is_done


@pytest.mark.parametrize("check", [check_order, check_loop])
def test_job_is_right_or_dead(check):
    assert set(map(check, SEEDS)) == {False, True}


@pytest.mark.parametrize(
    ("check", "method", "mutant", "problem"),
    [
        (check_order, "_find_wrong_path", lambda self, _: self._find_left_cleanup(), "ignores"),
        (check_order, "_mark_cleanups", lambda *_: asyncio.sleep(0), "has followed"),
        (check_loop, "identify", lambda *_: None, "was skipped"),
    ],
)
def test_checks_detect_a_missing_rule(monkeypatch, check, method, mutant, problem):
    monkeypatch.setattr(Workflow, method, mutant)
    with pytest.raises(AssertionError, match=problem):
        list(map(check, SEEDS))
