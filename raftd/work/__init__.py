"""Workers (`raftd work`), and the exceptions that a worker function raises to control its job.

If the function returns, its job is completed. An exception that this module does not export
counts as a failed attempt.

    >>> from raftd.work import Bury, Retry, Snooze
    >>> def deliver(job):
    ...     if job.attempts > 5:
    ...         raise Bury("no such address")
    ...     raise Retry(60)

A worker is an ordinary client: it subscribes to tubes, calls the function for each job, and reports
the outcome. Attempts and delays are stored in the cluster, so a worker has no state to recover.

Invariants:

- A job is deleted only after its function has returned, unless the function deletes it. If the
  outcome cannot be reported, the job may run again.
- An unexpected exception in the function or its tasks fails that job once, and affects no other
  job. This includes SystemExit, and a cancellation that the worker has not requested.
- A return value that cannot be stored does not fail the job.
- Only a stopping worker releases unfinished jobs without counting a failed attempt.

Read `options.py` and `outcome.py`, then `thread_worker.py` or `async_worker.py`, which run ordinary
and `async def` functions, and `stuck_calls.py` for functions that do not return. `loop/` runs the
event loop of a worker. `commands/` runs a program for each job. `supervisor.py`
supervises worker processes (`child_process.py`), and `heartbeat.py` detects frozen ones;
`signals.py` and `recycling.py` stop them. `reserving/` decides how many jobs to prefetch, and when
a burst ends. `startup/` starts a worker from a command line.
"""

from __future__ import annotations

from raftd.client.verdicts import Bury, Dead, DeadLetter, Retry, Snooze

__all__ = ["Bury", "Dead", "DeadLetter", "Retry", "Snooze"]
