"""Steps that record their runs, for the tests of workflows."""

import asyncio

from raftd.tasks import step
from raftd.testing import run_tasks


class Effects(list):
    """The names of the steps that have run. Each fails as often as `failures` says."""

    def __init__(self):
        self.failures = {}

    def run(self, name) -> str:
        self.append(name)
        if self.count(name) <= self.failures.get(name, 0):
            raise ConnectionError(f"{name} is down")
        return name.upper()

    async def run_slowly(self, name, seconds=0.05) -> str:
        await asyncio.sleep(seconds)
        return self.run(name)

    def step(self, name):
        return step(name, self.run, name)


def run(app, times=1, **options):
    """Run each job up to `times` times, and return the outcomes."""
    options = {"raise_errors": False, "skip_backoff": True} | options
    return [each.outcome for _ in range(times) for each in run_tasks(app.url, app, **options)]
