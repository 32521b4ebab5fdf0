"""Workers (`raftd work`), and the exceptions that a worker function raises to control its job.

    >>> from raftd.work import Bury, Retry, Snooze
    >>> def deliver(job):
    ...     if job.attempts > 5:
    ...         raise Bury("no such address")
    ...     raise Retry(60)

A worker is an ordinary client: it subscribes to tubes, calls the function for each job, and reports
the outcome. Attempts and delays are stored in the cluster, so a worker has no state to recover.

A function can block, so nothing that keeps a job reserved or enforces a deadline shares its thread.
The client's thread keeps the session. The *control thread* (`control.py`, `worker.py`) handles
deadlines and signals, and never waits for the cluster or the log. `runners/` calls the functions:
ordinary ones in threads, and `async def` functions and commands (`commands/`) in an event loop. A
runner sends an outcome itself, before the next function can block or crash the process.

Invariants:

- A job is deleted only after its function has returned and its background puts are stored, unless
  the function deletes it. If the outcome cannot be reported, the job may run again.
- An unexpected exception in the function or its tasks, even SystemExit or a cancellation, fails
  that job once, and affects no other job. A return value that cannot be stored does not fail it.
- After a time limit or a cancellation, a job stays reserved until its function or process ends.
- Only a stopping worker releases the job of a running function without counting a failed attempt.

Read `outcome.py` for one attempt, `lifecycle.py` for its states, and then the modules above.
`reserving/` supplies the jobs until a process has reached its limits. `startup/` starts a worker,
usually under `supervisor.py`, which replaces retired, stuck and frozen processes (`heartbeat.py`).
`integrations/` serves other software.
"""

from raftd.client.verdicts import Bury, DeadLetter, Retry, Snooze

__all__ = ["Bury", "DeadLetter", "Retry", "Snooze"]
