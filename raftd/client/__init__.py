"""Python clients for raftd: `Client` (blocking), `AsyncClient` (asyncio) and `TwistedClient`.

The clients do not import server code. Classes are imported lazily, so a program loads only the
client that it needs.
"""

from __future__ import annotations

from importlib import import_module
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from raftd.client.asynchronous import AsyncClient, AsyncJob, AsyncJobs
    from raftd.client.blocking import Client, Job, Jobs
    from raftd.client.calls.arguments import Body
    from raftd.client.calls.jobs import Until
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
    from raftd.client.results import (
        Finished,
        JobInfo,
        JobResult,
        OnlyOne,
        ScheduleInfo,
        Stats,
        Step,
        UniquePutResult,
    )
    from raftd.client.retry import Retry
    from raftd.schema.operations import Action, Selection
    from raftd.wire.policy_document import Backoff, PolicyDocument, TubePolicy
    from raftd.wire.schedule_document import ScheduleDocument

#: The modules that provide the public names, except the asyncio and Twisted clients.
_SOURCES = (
    "client.errors",
    "client.retry",
    "client.results",
    "client.blocking",
    "wire.policy_document",
)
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
        if name not in __all__:
            raise AttributeError(f"module 'raftd.client' has no attribute {name!r}")
        sources = _SOURCES
        if name.startswith("Async"):
            sources = ("client.asynchronous",)
        elif name.startswith("Twisted"):
            sources = ("client.deferred",)
        modules = (import_module(f"raftd.{source}") for source in sources)
        return next(getattr(module, name) for module in modules if hasattr(module, name))
