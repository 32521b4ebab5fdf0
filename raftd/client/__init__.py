"""Clients of a raftd cluster: `Client` for threads, `AsyncClient` for asyncio, and `TwistedClient`.

They do not import the server. Classes are imported lazily, so a program
loads only the client that it needs.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from raftd.client.asynchronous import AsyncClient, AsyncJob, AsyncJobs
    from raftd.client.blocking import Client, Job, Jobs
    from raftd.client.calls import (
        Action,
        Backoff,
        Body,
        Finished,
        JobInfo,
        JobResult,
        OnlyOne,
        PolicyDocument,
        ScheduleDocument,
        ScheduleInfo,
        Selection,
        Stats,
        Step,
        TubePolicy,
        UniquePutResult,
        Until,
    )
    from raftd.client.deferred import TwistedClient, TwistedJob, TwistedJobs
    from raftd.client.errors import (
        Conflict,
        KeyReused,
        LostReservation,
        NotAuthorized,
        NotFound,
        OutcomeUnknown,
        OverQuota,
        RaftdError,
        Refused,
        StaleToken,
        TimedOut,
        TooLarge,
        TubeFull,
        Unreachable,
    )
    from raftd.client.retry import Retry

_MODULES = {
    "Client": "blocking",
    "Job": "blocking",
    "Jobs": "blocking",
    "AsyncClient": "asynchronous",
    "AsyncJob": "asynchronous",
    "AsyncJobs": "asynchronous",
    "TwistedClient": "deferred",
    "TwistedJob": "deferred",
    "TwistedJobs": "deferred",
    "Retry": "retry",
    "Action": "calls",
    "Backoff": "calls",
    "Body": "calls",
    "Finished": "calls",  # former name of JobResult
    "JobInfo": "calls",
    "JobResult": "calls",
    "OnlyOne": "calls",  # former name of UniquePutResult
    "PolicyDocument": "calls",
    "ScheduleDocument": "calls",
    "ScheduleInfo": "calls",
    "Selection": "calls",
    "Stats": "calls",
    "Step": "calls",
    "TubePolicy": "calls",
    "UniquePutResult": "calls",
    "Until": "calls",
}
_ERRORS = {
    "Conflict",
    "KeyReused",
    "LostReservation",
    "NotAuthorized",
    "NotFound",
    "OutcomeUnknown",
    "OverQuota",
    "RaftdError",
    "Refused",
    "StaleToken",
    "TimedOut",
    "TooLarge",
    "TubeFull",
    "Unreachable",
}
__all__ = [
    "Action",
    "AsyncClient",
    "AsyncJob",
    "AsyncJobs",
    "Backoff",
    "Body",
    "Client",
    "Conflict",
    "Finished",
    "Job",
    "JobInfo",
    "JobResult",
    "Jobs",
    "KeyReused",
    "LostReservation",
    "NotAuthorized",
    "NotFound",
    "OnlyOne",
    "OutcomeUnknown",
    "OverQuota",
    "PolicyDocument",
    "RaftdError",
    "Refused",
    "Retry",
    "ScheduleDocument",
    "ScheduleInfo",
    "Selection",
    "StaleToken",
    "Stats",
    "Step",
    "TimedOut",
    "TooLarge",
    "TubeFull",
    "TubePolicy",
    "TwistedClient",
    "TwistedJob",
    "TwistedJobs",
    "UniquePutResult",
    "Unreachable",
    "Until",
]

# Hidden from type checkers, which would otherwise accept any name. They use the imports above.
if not TYPE_CHECKING:

    def __getattr__(name: str) -> object:
        """Import `name` from its module. Only `TwistedClient` imports Twisted."""
        module = "errors" if name in _ERRORS else _MODULES.get(name)
        if module is None:
            raise AttributeError(f"module 'raftd.client' has no attribute {name!r}")
        from importlib import import_module

        return getattr(import_module(f"raftd.client.{module}"), name)
