"""Exceptions that a worker function (`raftd work module:function`) raises to control its job.

If the function returns, its job is completed. An exception that is not defined in this module
counts as a failed attempt.

    >>> from raftd.work import Dead, Retry, Snooze
    >>> def deliver(job):
    ...     if job.attempts > 5:
    ...         raise Dead("no such address")
    ...     raise Retry(60)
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
