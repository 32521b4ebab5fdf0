"""Support for tests of applications, and real nodes on this machine.

`make_job` creates a job for calling a worker function directly. `run_jobs` and `run_tasks` run the
ready jobs in the calling thread. `empty_node` provides a node. This package is also the pytest
plugin with the fixture `raftd_url`. For examples, run `raftd docs workers`.

A local cluster consists of unmodified node processes on loopback, with their configuration, data
and logs in one directory. Its owner controls the nodes with signals and observes them through their
listeners, as an operator would. Nothing is simulated, so runs are not reproducible;
`raftd/lab/sim/` provides reproducible runs.

Invariants:

- Ports are reserved before the nodes start, so several clusters can run at the same time.
- A cluster that is used as a context manager kills its nodes on exit.

Read `local_cluster.py` first. `node_stats.py` queries a node. `scratch_node.py`, `fake_jobs.py` and
`job_runs.py` implement the functions for tests, and `plugin.py` the fixture.
"""

from importlib import import_module
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from raftd.testing.fake_jobs import FakeAsyncJob, FakeJob, FakePut, make_async_job, make_job
    from raftd.testing.job_runs import JobRun, run_async_jobs, run_async_tasks, run_jobs, run_tasks
    from raftd.testing.plugin import raftd_url as raftd_url
    from raftd.testing.scratch_node import empty_node

__all__ = [
    "FakeAsyncJob",
    "FakeJob",
    "FakePut",
    "JobRun",
    "empty_node",
    "make_async_job",
    "make_job",
    "run_async_jobs",
    "run_async_tasks",
    "run_jobs",
    "run_tasks",
]

pytest_plugins = ["raftd.testing.plugin"]

# Hidden from type checkers, which would otherwise accept any name. They use the imports above.
if not TYPE_CHECKING:

    def __getattr__(name: str) -> object:
        """Import `name` on first use, because every pytest run imports this package."""
        if name not in (*__all__, "raftd_url"):
            raise AttributeError(f"module 'raftd.testing' has no attribute {name!r}")
        sources = ("fake_jobs", "job_runs", "scratch_node", "plugin")  # only the last needs pytest
        modules = (import_module(f"raftd.testing.{source}") for source in sources)
        return next(getattr(module, name) for module in modules if hasattr(module, name))
