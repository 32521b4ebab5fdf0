"""The interface of the clients for the rest of raftd. It is not for applications.

Workers, the frameworks' brokers and commands need more than the public API: they send their own
calls (`calls/`), and do not always wait for the reply. They use the private attributes of clients
and jobs only through this module, so only `drivers/` has to know which thread may run the core.

Any thread can pass a blocking client to these functions; the other clients must stay in their event
loop. Callbacks run in the client's thread, and must not block.

A subclass of a job can also override `_call` and `_sleep`, through which the job does all waiting.
"""

from collections.abc import Awaitable, Callable, Iterable, Iterator
from contextlib import suppress
from functools import partial
from queue import SimpleQueue
from typing import Protocol

from msgspec.structs import replace

from raftd.client.blocking import Jobs
from raftd.client.calls import jobs as job_calls
from raftd.client.calls.base import Call
from raftd.client.core.core import Core
from raftd.client.core.pending_requests import FLUSH, Done, ignore
from raftd.client.core.reservations import Reservation, Subscription
from raftd.client.drivers.base import Driver, Submissions
from raftd.client.drivers.handles import JobHandle
from raftd.client.errors import RaftdError
from raftd.client.results import JobInfo
from raftd.protocol.connection.url import HostPort
from raftd.protocol.schema import checkpoint_names as checkpoint_names
from raftd.protocol.schema.levels import DECLARATIONS_LEVEL
from raftd.protocol.schema.operations import Operation
from raftd.protocol.schema.operations import ScheduleOption as ScheduleOption
from raftd.protocol.schema.operations import UnsentResult as UnsentResult
from raftd.protocol.schema.operations import Wakeup as Wakeup
from raftd.protocol.schema.policy import PolicyChange as PolicyChange
from raftd.protocol.schema.policy import backoff_ms as backoff_ms
from raftd.protocol.schema.search import Search
from raftd.protocol.wire import declarations as declarations
from raftd.protocol.wire import policy_document as policy_document
lazy from raftd.client import AsyncClient, AsyncJob, Client

#: A value that differs for all sessions of all clients, even if a restored cluster reuses a number.
SessionKey = tuple[bytes, int]

# -- calls --------------------------------------------------------------------------------------


def call[T](client: Client, call: Call[T], timeout_s: float | None = None) -> T:
    """Return the result of a call. `timeout_s` replaces the client's timeout."""
    return client._call(with_timeout(client, call, timeout_s))


def call_async[T](client: AsyncClient, call: Call[T]) -> Awaitable[T]:
    return client._call(call)


def call_all[T](calls: list[tuple[Client, Call[T]]]) -> list[T | RaftdError]:
    """Send calls without waiting for each other. Return the result or the error of each."""
    replies: list[SimpleQueue[object]] = []
    for client, each in calls:
        replies.append(create_queue(client))
        submit(client, each, replies[-1].put)
    return [each.to_outcome(reply.get()) for (_, each), reply in zip(calls, replies, strict=True)]


def with_timeout[T](client: Driver, call: Call[T], timeout_s: float | None) -> Call[T]:
    """Return a call for which `timeout_s`, unless it is None, replaces the client's timeout."""
    if timeout_s is None or call.wait_s is None:
        return call
    return replace(call, wait_s=call.wait_s + timeout_s - client._timeout_s, is_checked=True)


def submit(client: Driver, call: Call[object], done: Done) -> None:
    """Send a call, without waiting for the reply or the error that `done` receives."""
    client._submit(call, done)


def submit_all(client: Driver, calls: Submissions, *, may_collect: bool = False) -> None:
    """Send calls in one write, possibly after this function has returned.

    With `may_collect`, the write can wait until the client receives a reply or sends another call.
    """
    client._submit_all(calls, may_collect)


def cancel(client: Driver, done: Done) -> None:
    """Withdraw the submitted call with the callback `done`. It may already have taken effect."""
    client._invoke(client.core.cancel_call, done)


def discard_reply(client: Driver, call: Call[object], reply: object) -> None:
    """Release the jobs that the reply to a cancelled call leaves reserved."""
    client._invoke(client._discard_reply, call, reply)


def create_queue[T](client: Client) -> SimpleQueue[T]:
    """Return a queue in which a thread can wait for callbacks, even if gevent is in use."""
    return client._new_queue()


def search(
    client: Client,
    search: Search,
    after: int,
    timeout_s: float | None = None,
    body_bytes: int | None = None,
) -> Iterator[JobInfo]:
    """Return the matching jobs whose ids exceed `after`. `body_bytes` truncates their bodies."""
    find = partial(job_calls.find, search, body_bytes=body_bytes)
    return client._paginate(lambda last: with_timeout(client, find(last), timeout_s), after)


# -- the session --------------------------------------------------------------------------------


def is_closed(client: Driver) -> bool:
    return client.core.is_closed


def is_connected(client: Driver) -> bool:
    """Return whether the client has a node that knows a leader, as far as it has noticed."""
    return client.core.is_attached and not client.core.leader_watch.is_suspicious


def find_name(client: Driver) -> str:
    """Return the name under which the cluster lists the client."""
    return client.core.name


def find_session_key(client: Driver) -> SessionKey:
    return client.core.token, client.core.ended_sessions


def find_session_number(client: Driver) -> int:
    return client.core.session_number


def stores_declarations(client: Driver) -> bool:
    """Return whether the cluster could store declarations when the client connected."""
    return client.core.cluster_level >= DECLARATIONS_LEVEL


def find_addresses(client: Driver) -> set[HostPort]:
    """Return the nodes in the client's URL, and those that the cluster has announced."""
    return client.core.nodes.addresses


def run_in_core(client: Driver, step: Callable[[Core, float], object]) -> None:
    """Call `step` with the core and the current time, while nothing else uses the core."""
    client._invoke(step, client.core)


def trust_main_thread(client: Client) -> None:
    """Promise that no signal handler raises or calls the client. This saves thread switches."""
    client._stop_posting()


def close(client: Client) -> bool:
    """Close a client, and return whether a node has confirmed the end of its session."""
    return not isinstance(client._end(keeps_jobs=False), Exception | None)


def flush(client: Client) -> bool:
    """Wait for the commit of all earlier calls, and return whether it has happened."""
    with suppress(RaftdError):
        for _ in range(2):  # the reply that ends a subscription can list further jobs to release
            call(client, Call(FLUSH, object, ignore, is_checked=True))
        return True
    return False


def has_unconfirmed_outcomes(client: Driver) -> bool:
    """Return whether a finished job would run again if the process exited now."""
    return client._has_outcomes()


def has_failure_listener(client: Driver) -> bool:
    return client.core.on_failure is not None


def set_failure_listener(client: Driver, on_failure: Callable[[Reservation], object]) -> None:
    """Call `on_failure` whenever an attempt has ended with an error, or at its time limit."""
    client.core.on_failure = on_failure


# -- jobs ---------------------------------------------------------------------------------------


class ChangeableJob[T](Protocol):
    """A reserved job whose changes return None, or an awaitable for the asyncio client."""

    @property
    def key(self) -> tuple[int, int]: ...
    def _apply(self, operation: Operation, wait: bool) -> T: ...


def apply[T](job: ChangeableJob[T], operation: Operation, *, wait: bool) -> T:
    """Finish a job with an operation for which it has no method."""
    return job._apply(operation, wait)


def call_for_job[T](job: AsyncJob, call: Call[T]) -> Awaitable[T]:
    """Send a call with the client of a job. In a worker, that is not an `AsyncClient`."""
    return job._call(call)


def fail_overdue(job: JobHandle[Driver], traceback: str, done: Callable[[object], None]) -> None:
    """Fail a job that has timed out, without waiting. See `ReservedJobs.stop_ms`."""
    job._client._invoke(job._client.core.fail_overdue, job._reservation, traceback, done)


def expire_attempt(job: JobHandle[Driver], limit_s: float) -> None:
    """Let a job time out now, as if its time limit were `limit_s`. See `ReservedJobs.stop_ms`."""

    def expire(reservation: Reservation, now_s: float) -> None:
        reservation.job = replace(reservation.job, time_limit_ms=round(limit_s * 1000))
        reservation.limit_s = now_s

    job._client._invoke(expire, job._reservation)


def on_lost(job: JobHandle[Driver], call: Callable[[], object]) -> None:
    """Register a callback that runs in the client's thread, also for the job of an event loop."""
    JobHandle.on_lost(job, call)


def release_if_held(job: JobHandle[Driver]) -> None:
    """Release a job without waiting, unless it is finished or lost."""
    job._client._release_if_held(job._reservation)


def find_client[ClientT: Driver](job: JobHandle[ClientT]) -> ClientT:
    return job._client


def find_reservation(job: JobHandle[Driver]) -> Reservation:
    """Return the core's record of a job. Only a worker changes it, to manage its own slots."""
    return job._reservation


def watch(
    client: Client,
    tubes: Iterable[str],
    on_arrival: Callable[[], None] = lambda: None,
    replaced: Jobs | None = None,
) -> Jobs:
    """Subscribe without credit, in the listed order. A watched tube does not expire.

    Keep a reference to the result. The subscription `replaced` ends in the same write.
    """
    subscription = Subscription(job_calls.check_subscription([*tubes], 1).tubes, 0, on_arrival)
    subscription.takes_turns = False

    def send(core: Core, now_s: float) -> None:
        if replaced is not None:
            core.unsubscribe(replaced._subscription, now_s)
        core.subscribe(subscription, now_s)

    run_in_core(client, send)
    return Jobs(client, subscription)


def find_subscription(jobs: Jobs) -> Subscription:
    """Return the core's record of a subscription. Use it only in `run_in_core`."""
    return jobs._subscription
