"""Python clients for raftd: `Client` (blocking), `AsyncClient` (asyncio) and `TwistedClient`.

The three clients share one implementation. A method builds a request, a core without I/O tracks the
request until it is answered, and a driver moves the bytes. A client has a session in the cluster
that outlives its connections. After a failure, the client connects to another node, resumes the
session and resends its unanswered requests.

Invariants:

- A resent request keeps its id, so it takes effect at most once in its session.
- Each request ends with one reply or one exception. The type of the exception indicates whether the
  request took effect, did not take effect, or has an unknown outcome.
- The clients do not import server code. Classes are imported lazily, so a program loads only the
  client that it needs.

Read the files in this order:

1. `asynchronous.py`, `calls/put_options.py`, `results.py`, `errors.py` and `verdicts.py`: the API.
   `blocking.py` and `deferred.py` are generated from the first of these.
2. `calls/`, `core/` and `drivers/`: the three layers below the API.
3. `retry.py` and `raftd/protocol/connection/`: connection settings.
4. `internal.py`: the only way for other packages to reach private attributes of clients and jobs.
5. `brokers/`: support for task frameworks.
"""

from importlib import import_module
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from raftd.client.asynchronous import AsyncClient, AsyncJob, AsyncJobs, AsyncParentJob
    from raftd.client.blocking import Client, Job, Jobs, ParentJob
    from raftd.client.calls.arguments import Body, Key
    from raftd.client.calls.put_options import (
        JobOptions,
        KeyedOptions,
        PutOptions,
        SuccessorOptions,
        UniqueOptions,
        Until,
    )
    from raftd.client.calls.workflows import Successor
    from raftd.client.deferred import TwistedClient, TwistedJob, TwistedJobs, TwistedParentJob
    from raftd.client.errors import (
        Conflict,
        DiskFull,
        Draining,
        KeyReused,
        LostReservation,
        MemoryFull,
        NotAuthorized,
        NotFound,
        OutcomeUnknown,
        OverQuota,
        RaftdError,
        Refused,
        ResultGone,
        StaleToken,
        TimedOut,
        TooLarge,
        TubeFull,
        Unreachable,
    )
    from raftd.client.results import (
        CheckpointInfo,
        ErrorStats,
        FailedAttempt,
        GroupStats,
        JobInfo,
        JobResult,
        ScheduleInfo,
        Stats,
        Step,
        StepValues,
        UniquePutResult,
        WorkerInfo,
    )
    from raftd.client.retry import Duration, Retry
    from raftd.protocol.schema.figures import Figures
    from raftd.protocol.schema.operations import Action, Selection
    from raftd.protocol.schema.replies import Children
    from raftd.protocol.schema.search import SearchOutcome, SearchState
    from raftd.protocol.wire.policy_document import (
        Backoff,
        DeclaredPolicy,
        PolicyDocument,
        TubePolicy,
    )
    from raftd.protocol.wire.schedule_document import ScheduleDocument

#: The modules that provide the public names, except the asyncio and Twisted clients.
_SOURCES = (
    "client.errors",
    "client.retry",
    "client.results",
    "client.calls.put_options",
    "client.blocking",
    "protocol.wire.policy_document",
    "protocol.schema.replies",
    "protocol.schema.figures",
    "protocol.schema.search",
)
__all__ = [
    "Action",
    "AsyncClient",
    "AsyncJob",
    "AsyncJobs",
    "AsyncParentJob",
    "Backoff",
    "Body",
    "CheckpointInfo",
    "Children",
    "Client",
    "Conflict",
    "DeclaredPolicy",
    "DiskFull",
    "Draining",
    "Duration",
    "ErrorStats",
    "FailedAttempt",
    "Figures",
    "GroupStats",
    "Job",
    "JobInfo",
    "JobOptions",
    "JobResult",
    "Jobs",
    "Key",
    "KeyReused",
    "KeyedOptions",
    "LostReservation",
    "MemoryFull",
    "NotAuthorized",
    "NotFound",
    "OutcomeUnknown",
    "OverQuota",
    "ParentJob",
    "PolicyDocument",
    "PutOptions",
    "RaftdError",
    "Refused",
    "ResultGone",
    "Retry",
    "ScheduleDocument",
    "ScheduleInfo",
    "SearchOutcome",
    "SearchState",
    "Selection",
    "StaleToken",
    "Stats",
    "Step",
    "StepValues",
    "Successor",
    "SuccessorOptions",
    "TimedOut",
    "TooLarge",
    "TubeFull",
    "TubePolicy",
    "TwistedClient",
    "TwistedJob",
    "TwistedJobs",
    "TwistedParentJob",
    "UniqueOptions",
    "UniquePutResult",
    "Unreachable",
    "Until",
    "WorkerInfo",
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
