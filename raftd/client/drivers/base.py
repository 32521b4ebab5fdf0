"""The part of a driver that the blocking, asyncio and Twisted clients share.

`Driver` validates the connection options, creates the core, and translates each `Call` into a
method of the core. A subclass connects to a node, passes bytes to and from the core, calls the core
when its next timer is due, and lets a caller wait for a reply.
"""

import os
import socket
import time
from abc import ABC, abstractmethod
from collections import deque
from collections.abc import Callable, Iterable, Sequence
from contextlib import AbstractContextManager, nullcontext
from functools import partial
from math import inf
from random import SystemRandom
from typing import Any
from weakref import WeakSet, ref

from raftd.client.calls.base import AwaitedJob, Call
from raftd.client.calls.jobs import conclude
from raftd.client.core.connection import check_name, log
from raftd.client.core.core import END_TIMEOUT_S, Core
from raftd.client.core.pending_requests import Done, ignore
from raftd.client.core.reservations import Reservation, Subscription
from raftd.client.drivers.resolver import start_lookup
from raftd.client.drivers.search import start_search
from raftd.client.errors import NO_ROOM_ERRORS
from raftd.client.retry import Duration, Retry, to_seconds
from raftd.client.verdicts import is_failure
from raftd.common.errors import RaftdError
from raftd.common.limits import MAX_CREDIT, MAX_SILENCE_S, MIN_SILENCE_S
from raftd.common.sentry_filter import hide_variables_from_sentry
from raftd.protocol.connection.credentials import parse_credentials
from raftd.protocol.connection.tls import TlsFiles, parse_tls_files
from raftd.protocol.connection.url import parse_addresses, url_or_default
from raftd.protocol.connection.url_parameters import allows_discovery, to_absolute
from raftd.protocol.schema import operations
from raftd.protocol.schema import replies as r
from raftd.protocol.wire.client import Members, MembersRequest

#: The class of a client's jobs. Its arguments are the client and the reservation.
type JobType[T] = Callable[[Any, Reservation], T]
#: Calls, each with the callback that receives its reply.
Submissions = Sequence[tuple[Call[object], Done]]

#: A wall clock that gains more seconds than this on the monotonic clock suggests a suspension.
_MIN_SUSPENSION_S = 1.0


class _DefaultTimeout(float):
    """The timeout of a client that has not set one. It counts only the time without progress."""


DEFAULT_TIMEOUT_S = _DefaultTimeout(30)

_drivers: WeakSet[Driver] = WeakSet()


def _disconnect_forked() -> None:
    """Close the inherited connections in a forked child process.

    Otherwise, the connections would stay open after the parent has exited. The descriptors are
    redirected rather than freed, because the objects that own them will close them. They then refer
    to an unconnected socket, so that a child that continues the event loop connects again.
    This happens only once: a daemon closes all descriptors, and reuses their numbers.
    """
    connected = [number for driver in _drivers for number in driver._list_filenos() if number >= 0]
    _drivers.clear()
    if connected:
        with socket.socket(socket.AF_UNIX) as unconnected:
            for number in connected:
                os.dup2(unconnected.fileno(), number, inheritable=False)


if hasattr(os, "register_at_fork"):  # Windows cannot fork
    os.register_at_fork(after_in_child=_disconnect_forked)


def _to_silence_ms(limit: Duration | None) -> int:
    """Convert a silence limit for the hello. Raises ValueError."""
    if limit is None:
        return 0
    limit_s = to_seconds(limit)
    if not (isinstance(limit_s, int | float) and limit_s >= MIN_SILENCE_S):
        raise ValueError(f"silence_limit must be at least {MIN_SILENCE_S} seconds, not {limit_s!r}")
    return round(min(limit_s, MAX_SILENCE_S) * 1_000)


class Driver(ABC):
    """Base class for drivers. It holds the connection options and wraps the core."""

    #: The class of `core`. Tests replace it to record calls.
    core_type: type[Core] = Core

    #: Lock for the core. Only the blocking client needs one.
    _lock: AbstractContextManager[object] = nullcontext()

    def __init__(
        self,
        url: str | None = None,
        *,
        name: str = "",
        timeout: Duration = DEFAULT_TIMEOUT_S,
        retry: Retry | None = None,
        cluster: str = "",
        silence_limit: Duration | None = None,
    ) -> None:
        hide_variables_from_sentry()
        timeout = to_seconds(timeout)
        if not isinstance(timeout, int | float):
            raise ValueError(f"timeout must be a number of seconds, not {timeout!r}")
        self._given_name = name
        check_name(self._client_name)
        self.core = self.core_type(
            parse_addresses(url), self._client_name, SystemRandom(), retry or Retry(), cluster
        )
        self.core.silence_ms = _to_silence_ms(silence_limit)
        self.core.nodes.discovers = allows_discovery(url_or_default(url))
        self.core.nodes.start_lookup = start_lookup
        self.core.on_outage = log.warning
        self._tls = parse_tls_files(url_or_default(url))
        if self._tls is not None:
            self._check_tls(self._tls)
            self._tls = TlsFiles(*(path and to_absolute(path) for path in self._tls))
        self._credentials = parse_credentials(url_or_default(url))
        self.core.leader_watch.start_search = partial(start_search, self._tls, self._credentials)
        self._timeout_s = timeout
        self._background_calls = 0  # number of pending calls with `wait=False`
        self._interrupted_ids: deque[int] = deque(maxlen=MAX_CREDIT)  # of recent `with` blocks
        self._abandoned: dict[Subscription, object] = {}  # see `_end_with`
        self._wall_offset_s = time.time() - time.monotonic()
        self._pid = os.getpid()
        _drivers.add(self)
        self._start()

    @property
    def last_error(self) -> str:
        """The last connection error, or "" while connected. Reconnection is automatic."""
        return self.core.last_error

    @property
    def session(self) -> int:
        """The cluster-assigned session number, or 0 before the first connection.

        If the cluster ends the session, all its jobs are released and the client starts a new
        session with a different number. A restored cluster can issue a number again.
        """
        return self.core.session

    @property
    def _client_name(self) -> str:
        host = socket.gethostname().encode(errors="backslashreplace").decode()
        return self._given_name or f"{host}:{os.getpid()}"

    @property
    @abstractmethod
    def _now_s(self) -> float:
        """The time in seconds, from a monotonic clock."""

    @property
    def _must_yield(self) -> bool:
        """Whether a call with `wait=False` must let the event loop run before it returns."""
        return False

    @abstractmethod
    def _flush(self) -> None:
        """Send the core's pending output."""

    @abstractmethod
    def _list_filenos(self) -> list[int]:
        """Return the file descriptors of the connection and the dials. A closed socket has -1."""

    @abstractmethod
    def _start(self) -> None:
        """Set up the I/O, at the end of the constructor."""

    def _adopt(self) -> None:
        """Make the client belong to this process, with a separate session.

        Servers such as twistd and gunicorn can fork after the client was created. Children with the
        same token would share a session, and receive the replies to each other's puts.
        """
        self._pid = os.getpid()
        self.core.renew_identity(self._client_name)
        _drivers.add(self)

    def _check_tls(self, files: TlsFiles) -> None:
        """Raise ValueError if the TLS files are unusable. They are reloaded for each connection."""
        files.context()

    def _invoke[*Arguments, T](
        self, method: Callable[[*Arguments, float], T], *arguments: *Arguments
    ) -> T:
        """Call a core method with the current time as its last argument, and send the output."""
        with self._lock:
            result = method(*arguments, self._now_s)
            self._flush()
        return result

    def _post(self, callback: Callable[[], object]) -> None:
        """Run a callback that uses the core, before any later call. It must not raise."""
        with self._lock:
            callback()

    def _connect_call(self, timeout: Duration) -> Call[None]:
        """Return a call that succeeds as soon as the client is connected."""
        return Call(MembersRequest, Members, ignore, wait_s=to_seconds(timeout) - self._timeout_s)

    def _start_call(self, call: Call[object], done: Done) -> None:
        """Start a call. `done` receives the reply, or the error."""
        self._queue_call(call, done)
        self._flush()
        if call.is_background:  # only now, because the next job can kill the process
            done(r.UnchangedJobs([]))

    def _queue_call(self, call: Call[object], done: Done) -> None:
        """Prepare a call for the next `_flush`."""
        if self._abandoned:
            self._end_abandoned()
        if call.reservation is None:
            self._detect_suspension()
        now_s, operation, reservation = self._now_s, call.operation, call.reservation
        max_wait_s = inf if call.wait_s is None else call.wait_s
        deadline_s = now_s + self._timeout_s + max_wait_s
        # A timeout that the program has given, to the client or to the call, is a deadline.
        is_default = self._timeout_s is DEFAULT_TIMEOUT_S and not max_wait_s
        restart_s = self._timeout_s if is_default else 0.0
        if callable(operation):
            self.core.read(operation, now_s, deadline_s, done, restart_s)
        elif isinstance(operation, AwaitedJob):
            self.core.wait(operation.id, now_s, now_s + max_wait_s, deadline_s, done)
        elif reservation is None:
            self.core.submit(operation, now_s, deadline_s, done, call.run_at_ms, restart_s)
        elif isinstance(operation, operations.Touch):
            self.core.update(reservation, operation, now_s, deadline_s, done, restart_s)
        elif call.is_background:
            self._background_calls += 1
            finished = partial(self._background_call_ended, call, reservation)
            self.core.finish(reservation, operation, now_s, inf, finished)
        else:
            self.core.finish(reservation, operation, now_s, deadline_s, done, restart_s)

    def _detect_suspension(self) -> None:
        """Notice that the machine was suspended. Only the wall clock advances meanwhile."""
        previous_s, self._wall_offset_s = self._wall_offset_s, time.time() - time.monotonic()
        if self._wall_offset_s > previous_s + _MIN_SUSPENSION_S:
            self.core.machine_resumed()

    def _submit(self, call: Call[object], done: Done) -> None:
        """Start a call without waiting for it. `done` receives the reply, and must not block."""
        self._invoke(lambda now_s: self._start_call(call, done))

    def _submit_all(self, calls: Submissions, may_collect: bool = False) -> None:
        """Start calls in one write, in which they share a commit or a read round."""
        with self._lock:
            for call, done in calls:
                self._queue_call(call, done)
            self._flush()

    def _discard_reply(self, call: Call[object], reply: object, now_s: float) -> None:
        """Release the jobs that a reply leaves reserved, because its caller was interrupted."""
        self.core.discard_result(reply)
        if call.reservation is not None and not isinstance(call.operation, operations.Touch):
            self.core.release_if_held(call.reservation, now_s)  # the call was rejected

    def _background_call_ended(
        self, call: Call[object], reservation: Reservation, reply: object
    ) -> None:
        self._background_calls -= 1
        try:
            call.parse(reply)
        except RaftdError as error:
            must_fail = isinstance(call.operation, operations.DeleteAndPut) or (
                isinstance(error, NO_ROOM_ERRORS) and not reservation.repeats_delete
            )
            if must_fail and self.core.is_held(reservation):
                # No caller awaits the result, so the job would otherwise be renewed forever.
                failure = conclude(reservation.job, error.with_traceback(None))
                self.core.finish(reservation, failure, self._now_s, inf, ignore)
            reservation.report_result(error)
        else:
            reservation.report_result(None)

    def _has_outcomes(self) -> bool:
        """Return whether a finished job would run again if the process exited now."""
        return self._background_calls > 0 or self.core.has_pending_outcomes

    def _needs_flush(self) -> bool:
        """Return whether to flush. Without a node, only puts and outcomes are worth the wait."""
        if not self.last_error or self._has_outcomes():
            return True
        return os.getpid() == self._pid and self._invoke(lambda now_s: self.core.has_pending_puts)

    def _start_close(self, keeps_jobs: bool, done: Done) -> float:
        """Start closing the session. Return the number of seconds to wait for `done`."""
        timeout_s = max(END_TIMEOUT_S, self._timeout_s if self._has_outcomes() else 0)
        self.core.close(self._now_s, done, keeps_jobs, timeout_s)
        self._flush()
        return timeout_s

    def _is_stop(self, error: BaseException) -> bool:
        """Return whether `error` can be a request to stop the program."""
        return not is_failure(error)

    def _is_failure(self, error: BaseException, id: int) -> bool:
        """Return whether the job `id` has failed if `error` ends its `with` block.

        A timeout around the block looks like a request to stop. But a client that is interrupted in
        the same job again has evidently not stopped.
        """
        if not self._is_stop(error) or id in self._interrupted_ids:
            return True
        self._interrupted_ids.append(id)
        return False

    def _release_if_held(self, reservation: Reservation) -> None:
        self._invoke(self.core.release_if_held, reservation)

    def _find_reservations(self, jobs: Iterable[r.Job]) -> list[Reservation]:
        """Return the reservations of `jobs` that have not expired."""
        found = [self.core.reservations.get((job.id, job.token)) for job in jobs]
        return [reservation for reservation in found if reservation is not None]

    def _claim_reservations(self, jobs: list[r.Job], tubes: Sequence[str]) -> list[Reservation]:
        """Return the reservations of the `jobs` that a reserve from `tubes` has received."""
        reservations = self._find_reservations(jobs)
        for reservation in reservations:
            reservation.reserved_from = tubes
        return reservations

    def _return_jobs(self, jobs: list[r.Job]) -> None:
        """Release jobs that were reserved but not returned to the program."""
        for reservation in self._find_reservations(jobs):
            self._release_if_held(reservation)

    def _subscribe(self, subscription: Subscription, now_s: float) -> None:
        self._end_abandoned()
        self.core.subscribe(subscription, now_s)

    def _end_with(self, iterator: object, subscription: Subscription) -> None:
        """End a subscription at the first call or tick after its iterator has been freed.

        The garbage collector can run in any thread, in the middle of the core, or while a lock is
        held. The callback therefore only adds a key, which a signal cannot interrupt either.
        """
        subscription.iterator = ref(iterator, partial(self._abandoned.setdefault, subscription))

    def _end_abandoned(self) -> None:
        while self._abandoned:
            self._unsubscribe(self._abandoned.popitem()[0])

    def _take[T](self, subscription: Subscription, job_type: JobType[T]) -> T | None:
        """Return the next prefetched job, or None. Raises RaftdError if the subscription failed."""
        if subscription.is_suspended:
            self._invoke(self._resume, subscription)
        if (reservation := self._invoke(self.core.take, subscription)) is not None:
            return job_type(self, reservation)
        if subscription.error is not None:
            raise subscription.error
        return None

    def _suspend(self, subscription: Subscription, taken: Reservation | None = None) -> None:
        """Release the jobs of an interrupted consumer, and reserve none until the next `_take`."""
        if os.getpid() != self._pid:
            return
        self._invoke(self.core.suspend, subscription)
        if taken is not None:
            self._release_if_held(taken)

    def _resume(self, subscription: Subscription, now_s: float) -> None:
        if subscription.is_suspended and not subscription.is_closed:
            self.core.subscribe(subscription, now_s)

    def _unsubscribe(self, subscription: Subscription) -> None:
        def end(now_s: float) -> None:
            if not subscription.is_closed:
                self.core.unsubscribe(subscription, now_s)
                subscription.on_arrival()

        # A forked child process does not use its parent's session.
        if os.getpid() == self._pid and not subscription.is_closed:
            self._invoke(end)
