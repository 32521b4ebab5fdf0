"""Workers (`raftd work`), and the exceptions that a worker function raises to control its job.

If the function returns, its job is completed. An exception that is not defined in this module
counts as a failed attempt.

    >>> from raftd.work import Dead, Retry, Snooze
    >>> def deliver(job):
    ...     if job.attempts > 5:
    ...         raise Dead("no such address")
    ...     raise Retry(60)

A worker is an ordinary client: it subscribes to tubes, calls the function for each job, and reports
the outcome. Attempts and delays are stored in the cluster, so a worker has no state to recover.

Invariants:

- A job is deleted only after its function has returned, unless the function deletes it. If the
  outcome cannot be reported, the job may run again.
- An unexpected exception in the function fails the job, but does not stop the worker.
- A stopping worker releases unfinished jobs without counting a failed attempt.

Read `options.py` and `outcome.py`, then `threads.py` or `tasks.py`, which run ordinary and
`async def` functions. `command.py` runs a program for each job, `processes.py` supervises several
workers, and `signals.py` stops them.
"""

from __future__ import annotations

__all__ = ["Dead", "DeadLetter", "Retry", "Snooze"]


class Snooze(Exception):
    """A request to run the job again after `seconds`, without counting this attempt."""

    def __init__(self, seconds: float) -> None:
        super().__init__(f"retry in {seconds:g} s")
        self.seconds = seconds


class Retry(Exception):
    """A failed attempt, with an optional `error`. The job is retried after `seconds`."""

    def __init__(self, seconds: float, error: BaseException | str = "") -> None:
        super().__init__(str(error) or f"retry in {seconds:g} s")
        self.seconds = seconds
        self.error = error


class Dead(Exception):
    """A permanent failure: the job stays buried, with `error`, until it is kicked or deleted."""

    def __init__(self, error: BaseException | str = "") -> None:
        super().__init__(str(error))
        self.error = error


class DeadLetter(Dead):
    """A permanent failure that moves the job to the dead letter tube, if the policy has one."""
