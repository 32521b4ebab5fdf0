"""I/O-free logic shared by all clients: session, requests, reservations, failover.

A driver (`thread_driver.py`, `asyncio_driver.py`, `twisted_driver.py`) does the I/O:

| method | the driver |
|---|---|
| `wants_connection` | connects to `address` if this returns true |
| `connected`, `received`, `lost` | reports connection events |
| `output` | sends the returned bytes, after each call |
| `tick` | calls this no later than `next_tick()` |

Each request has a callback, which is called once with the result or with an error. The exception
type indicates whether the request took effect.
"""

from __future__ import annotations

import logging
from collections import OrderedDict, deque
from collections.abc import Callable
from functools import partial
from random import Random
from typing import Any

from raftd.addresses import format_address
from raftd.client.address import HostPort
from raftd.client.credentials import NO_CREDENTIALS, Credentials
from raftd.client.errors import (
    LostReservation,
    NotAuthorized,
    OutcomeUnknown,
    OverQuota,
    Refused,
    TimedOut,
    TooLarge,
    Unreachable,
)
from raftd.client.retry import Retry
from raftd.errors import FrameError, RaftdError, UnknownUser
from raftd.jobs import operations
from raftd.jobs import replies as r
from raftd.limits import (
    MAX_JOB_BYTES_CEILING,
    MAX_JOBS_PER_OPERATION,
    MAX_WAITING_RESERVES,
    SESSION_TOKEN_BYTES,
)
from raftd.wire import client as w
from raftd.wire.frames import FrameDecoder

log = logging.getLogger("raftd.client")

#: A function that receives the reply, or an error.
Done = Callable[[Any], None]

#: Maximum number of requests in flight. Further requests wait in the client. Nodes read up to 128.
_MAX_IN_FLIGHT = 96
#: Timeout in seconds for the reply to the hello. A node without a majority does not reply.
_HELLO_TIMEOUT_S = 2.0
#: Timeout in seconds for a hello with a password, which the node must hash.
_PASSWORD_HELLO_TIMEOUT_S = 5.0
#: Idle time before the client sends a ping, and how long it then waits for data before
#: disconnecting, in seconds.
_PING_AFTER_S = 1.5
_PING_TIMEOUT_S = 2.5
#: Fraction of the time to run after which a reserved job is touched.
_TOUCH_FRACTION = 1 / 3
#: Total size in bytes of pushed jobs after which the client confirms them. Nodes stop pushing at
#: 1 MiB of unconfirmed jobs.
_CONFIRM_BYTES = 256 << 10
#: Seconds between checks for timeouts and due touches.
_TICK_S = 0.05
#: Seconds between refreshes of the member list.
_MEMBERS_INTERVAL_S = 30.0


def _ignore(result: object) -> None:
    pass


def _do_nothing() -> None:
    pass


class Reservation:
    """A job that this client has reserved."""

    __slots__ = (
        "is_delivered",
        "is_outcome_unknown",
        "job",
        "lost",
        "on_lost",
        "subscription",
        "subscription_id",
        "touch_s",
    )

    def __init__(self, job: r.Job, now_s: float, subscription: Subscription | None) -> None:
        self.job = job
        #: Whether the reservation ended unexpectedly.
        self.lost = False
        #: Whether the program has received the job. Until then, it waits in `Subscription.ready`.
        self.is_delivered = False
        #: Whether an attempt to finish the job had an unknown outcome. The program can retry it.
        self.is_outcome_unknown = False
        #: Called when the reservation is lost, unless a call for this job raises the error.
        self.on_lost: Callable[[], object] = _do_nothing
        self.subscription = subscription
        #: Id of the subscription whose credit the job has used.
        self.subscription_id = subscription.id if subscription is not None else 0
        self.touch_s = now_s + job.ttr_ms / 1000 * _TOUCH_FRACTION

    @property
    def key(self) -> operations.Held:
        return self.job.id, self.job.token


class Subscription:
    """A stream of jobs from `tubes`, with up to `prefetch` reserved jobs at a time.

    `on_arrival` is called whenever a job is added to `ready`, when the subscription ends, and
    when the client subscribes again because the cluster has ended the session. `concurrency` is the
    number of jobs that the program is expected to process at the same time.
    """

    def __init__(
        self, tubes: list[str], prefetch: int, on_arrival: Callable[[], None], concurrency: int = 1
    ) -> None:
        self.tubes = tubes
        self.prefetch = prefetch
        self.on_arrival = on_arrival
        #: The expected number of concurrent jobs, or the observed peak if that is larger.
        self.concurrency = concurrency
        #: Number of jobs that the program has received and not finished, as known to the cluster.
        self.delivered = 0
        #: Jobs that have arrived, but have not been passed to the program yet.
        self.ready: deque[Reservation] = deque()
        #: Reason why the subscription has ended.
        self.error: RaftdError | None = None
        self.is_closed = False
        self.id = 0  # subscribe request id, or 0 before it is sent
        self.received = 0  # number of the last pushed job
        self.unconfirmed_bytes = 0  # size of pushed bodies since the last confirmation
        #: Number of finished jobs since credit was last sent. If `prefetch` is reduced, it becomes
        #: negative, until enough jobs are finished.
        self.unsent_credit = 0


class _PendingOperation:
    """An operation that has not received a reply yet."""

    __slots__ = ("deadline_s", "done", "id", "operation", "was_sent")

    def __init__(self, operation: operations.Operation, deadline_s: float, done: Done) -> None:
        self.operation = operation
        self.deadline_s = deadline_s
        self.done = done
        self.id = 0  # assigned when the operation is sent
        self.was_sent = False

    @property
    def can_wait(self) -> bool:
        """Whether the operation can wait for a job, which delays its reply."""
        return isinstance(self.operation, operations.Reserve) and self.operation.timeout_ms != 0


class _PendingRead:
    """A read request that has not received a reply yet."""

    __slots__ = ("deadline_s", "done", "request")

    def __init__(self, request: w.Request, deadline_s: float, done: Done) -> None:
        self.request = request
        self.deadline_s = deadline_s
        self.done = done


def _convert_refusal(reply: object) -> object:
    """Convert a generic rejection to an exception. Return other replies unchanged."""
    match reply:
        case w.Failed(text=text) if w.is_authorization_failure(reply):
            return NotAuthorized(text)
        case w.Failed(text=text):
            return Refused(text)
        case r.NotAuthorized():
            return NotAuthorized(
                "not authorized: the user lacks the permission or no longer exists; "
                "see `raftd user whoami`"
            )
        case r.OverQuota():
            return OverQuota("this user's quota is exhausted; nothing was changed")
    return reply


def lost_reservation(id: int) -> LostReservation:
    """Return the exception for a job whose reservation has ended."""
    return LostReservation(
        f"the reservation of job {id} has expired; another worker may have reserved it"
    )


class Core:
    """The state of a client. It has no clock: the driver passes the current time in seconds."""

    def __init__(
        self, addresses: list[HostPort], name: str, random: Random, retry: Retry, cluster: str = ""
    ) -> None:
        self._addresses = list(addresses)
        random.shuffle(self._addresses)
        self._name = name
        self._random = random
        self._retry = retry
        self._cluster = cluster
        #: Random token that identifies the session.
        self.token = random.randbytes(SESSION_TOKEN_BYTES)
        self._session = 0  # cluster-assigned session number, or 0 before the first hello
        self._address_index = 0
        self._failures = 0
        self._connect_at_s = self._last_tick_s = 0.0
        self._applied_id = 0  # id of the last applied operation, from the node's hello
        self._problem = "no connection has been attempted yet"
        self._decoder: FrameDecoder | None = None  # None while disconnected
        self._hello_until_s = 0.0
        self._is_attached = False
        self._has_replied = False  # since the hello
        self._max_job_bytes = MAX_JOB_BYTES_CEILING  # from the node's hello
        self._received_s = self._sent_s = 0.0
        self._members_s = 0.0
        self._out: list[bytes] = []
        self._next_id = 1
        self._unsent: deque[_PendingOperation] = deque()
        #: Operations in flight by id, except blocking reserves, which are in `_waiting`.
        self._in_flight: OrderedDict[int, _PendingOperation] = OrderedDict()
        self._waiting: dict[int, _PendingOperation] = {}
        self._reads: dict[int, _PendingRead] = {}
        self._subscriptions: dict[int, Subscription] = {}  # by id
        self._unsent_subscriptions: list[Subscription] = []  # to be sent after the next hello
        self.reservations: dict[operations.Held, Reservation] = {}
        self.is_closed = False
        self._on_cancelled: Callable[[], object] = _do_nothing
        #: Number of session resumptions.
        self.resumed = 0

    # -- the connection -----------------------------------------------------------------------

    @property
    def address(self) -> HostPort:
        """The address of the current connection, or of the next attempt."""
        return self._addresses[self._address_index % len(self._addresses)]

    @property
    def is_attached(self) -> bool:
        """Whether a node has accepted the hello."""
        return self._is_attached

    @property
    def last_error(self) -> str:
        """Reason why the client is not connected, or ""."""
        return "" if self._is_attached else self._problem

    @property
    def session(self) -> int:
        """The cluster-assigned session number, or 0 before the first connection."""
        return self._session

    def wants_connection(self, now_s: float) -> bool:
        return not self.is_closed and self._decoder is None and now_s >= self._connect_at_s

    def connected(self, now_s: float, credentials: Credentials = NO_CREDENTIALS) -> None:
        """Report a new connection. The hello contains `credentials`."""
        self._decoder = FrameDecoder()
        self._received_s = self._sent_s = now_s
        self._hello_s = _PASSWORD_HELLO_TIMEOUT_S if credentials.password else _HELLO_TIMEOUT_S
        self._hello_until_s = now_s + self._hello_s
        self._out = [
            w.encode_hello(w.SessionHello(self._cluster, self.token, self._name, *credentials))
        ]

    def lost(self, now_s: float, reason: str) -> None:
        """Report that the connection has ended or failed.

        `reason` is "" if a method of this class has detected the problem.
        """
        self._problem = reason or self._problem
        self._failures = 0 if self._has_replied else self._failures + 1
        if self._is_attached and not self.is_closed:
            log.info("lost the connection to %s: %s", format_address(*self.address), self._problem)
        self._connect_at_s = now_s + (
            self._retry.wait_s(self._failures, self._random) if self._failures else 0
        )
        self._address_index += 1
        self._decoder = None
        self._is_attached = self._has_replied = False
        self._out = []

    def output(self) -> bytes:
        """Drain the output buffer and return its contents."""
        if not self._out:
            return b""
        data = b"".join(self._out)
        self._out.clear()
        return data

    def received(self, data: bytes, now_s: float) -> bool:
        """Process received bytes. Return False if the driver must close the connection."""
        decoder = self._decoder
        if decoder is None or self.is_closed:
            return False
        self._received_s = now_s
        decoder.feed(data)
        try:
            while (body := decoder.next_frame()) is not None:
                if not self._is_attached:
                    decoder.greeted()
                    self._attached(w.decode_attached_hello(body), now_s)
                elif not self._reply_received(w.decode_response(body), now_s):
                    return False
        except UnknownUser as error:
            self._problem = str(error)
            self._fail_unsent_requests(NotAuthorized(self._problem))
            return False
        except FrameError as error:
            self._problem = str(error)
            return False
        self._send(now_s)
        return True

    def _fail_unsent_requests(self, error: RaftdError) -> None:
        """Fail requests with `error` because authentication failed.

        Operations that were already sent remain pending, because they may have taken effect.
        """
        rejected = [pending for pending in self._unsent if not pending.was_sent]
        for pending in rejected:
            self._unsent.remove(pending)
        reads, self._reads = self._reads, {}
        for subscription in self._unsent_subscriptions:
            subscription.error = error
            subscription.on_arrival()
        self._unsent_subscriptions = []
        for done in [pending.done for pending in rejected] + [read.done for read in reads.values()]:
            done(error)

    def _attached(self, hello: w.AttachedHello, now_s: float) -> None:
        self._is_attached = True
        self._max_job_bytes = hello.max_job_size
        where = format_address(*self.address)
        log.info("connected to %s, node %d of cluster %s", where, hello.node, hello.cluster)
        calls: list[Callable[[], object]] = []
        if self._session and self._session != hello.session:
            calls = self._session_ended()
        elif self._session:
            self.resumed += 1
        self._session = hello.session
        self._applied_id = hello.last_id
        for pending in sorted(
            [*self._in_flight.values(), *self._waiting.values()], key=lambda pending: pending.id
        ):
            self._write(self._request(pending), now_s)
        for read in self._reads.values():
            self._write(read.request, now_s)
        for subscription in self._subscriptions.values():
            self._send_credit(subscription)
        for subscription in self._unsent_subscriptions:
            self._subscribe(subscription)
        self._unsent_subscriptions = []
        if now_s >= self._members_s:
            self._members_s = now_s + _MEMBERS_INTERVAL_S
            self.read(
                lambda id: w.MembersRequest(id), now_s + _MEMBERS_INTERVAL_S, self._add_members
            )
        for call in calls:  # after all other changes, because callbacks can start new requests
            call()

    def _session_ended(self) -> list[Callable[[], object]]:
        """Reset the state after the session has ended and its jobs were released.

        Reserves, and puts with an idempotency key, are retried. Other operations have an unknown
        outcome. Return callbacks for the caller to invoke.
        """
        calls: list[Callable[[], object]] = []
        self._unsent_subscriptions += self._subscriptions.values()
        self._subscriptions = {}
        for subscription in self._unsent_subscriptions:
            subscription.id = subscription.received = subscription.unsent_credit = 0
            subscription.delivered = 0
            subscription.ready.clear()
            calls.append(subscription.on_arrival)
        calls += [
            partial(self._reservation_lost, reservation)
            for reservation in self.reservations.values()
        ]
        without_reply = [*self._in_flight.values(), *self._waiting.values()]
        self._in_flight.clear()
        self._waiting.clear()
        to_retry: list[_PendingOperation] = []
        for pending in without_reply:
            if isinstance(pending.operation, operations.Reserve) or (
                isinstance(pending.operation, operations.Put) and pending.operation.key
            ):
                if pending.done != self._release_jobs:
                    pending.id = 0
                    to_retry.append(pending)
            else:
                error = OutcomeUnknown(
                    "the session ended before a reply arrived; the operation may have taken effect"
                )
                calls.append(partial(pending.done, error))
        self._unsent.extendleft(reversed(to_retry))
        self.reservations = {}
        return calls

    def _add_members(self, result: object) -> None:
        """Add the addresses of other members."""
        if isinstance(result, w.Members):
            for member in result.configuration.addresses.values():
                if member.client and (member.host, member.client) not in self._addresses:
                    self._addresses.append((member.host, member.client))

    # -- time ---------------------------------------------------------------------------------

    def next_tick(self) -> float:
        """Return the time of the next `tick`."""
        if (
            self._decoder is None
            or self._reads
            or self._in_flight
            or self._waiting
            or self._unsent
            or self.reservations
        ):
            return self._last_tick_s + _TICK_S
        if any(subscription.unsent_credit > 0 for subscription in self._subscriptions.values()):
            return self._last_tick_s + _TICK_S
        return (
            min(self._sent_s, self._received_s) + _PING_AFTER_S
            if self._is_attached
            else self._hello_until_s
        )

    def tick(self, now_s: float) -> bool:
        """Process timeouts and touches. Return False if the driver must close the connection."""
        self._last_tick_s = now_s
        self._expire(now_s)
        if self._decoder is None:
            return True
        if not self._is_attached:
            self._problem = (
                f"no reply to the hello within {self._hello_s:g} s: "
                "the node has no majority, or the port is not a client listener"
            )
            return now_s < self._hello_until_s
        self._touch(now_s)
        for subscription in self._subscriptions.values():
            if subscription.unsent_credit > 0:  # do not wait for further jobs to finish
                self._send_credit(subscription)
        self._send(now_s)
        silent_s = now_s - self._received_s
        if silent_s > _PING_AFTER_S + _PING_TIMEOUT_S:
            self._problem = f"received no data for {silent_s:.1f} s"
            return False
        if (
            silent_s >= _PING_AFTER_S and self._sent_s <= self._received_s
        ) or now_s - self._sent_s >= _PING_AFTER_S:
            self._write(w.PingRequest(0), now_s)
        return True

    def _expire(self, now_s: float) -> None:
        """Time out requests whose deadline has passed.

        Callbacks are called last, because they can start new requests or close the client.
        """
        calls: list[Callable[[], object]] = []
        for pending in [pending for pending in self._unsent if pending.deadline_s <= now_s]:
            self._unsent.remove(pending)
            is_unknown = pending.was_sent  # in an earlier session
            calls.append(
                partial(
                    pending.done,
                    OutcomeUnknown("no reply in time") if is_unknown else self._unreachable(),
                )
            )
        for id, pending in [
            (id, pending) for id, pending in self._in_flight.items() if pending.deadline_s <= now_s
        ]:
            # A late reply is still possible. It is ignored, or its jobs are released.
            done, pending.deadline_s = pending.done, now_s + _MEMBERS_INTERVAL_S
            pending.done = (
                self._release_jobs if isinstance(pending.operation, operations.Reserve) else _ignore
            )
            if done == pending.done:
                del self._in_flight[id]
            elif id <= self._applied_id:
                calls.append(
                    partial(done, TimedOut("the operation took effect, but its reply is late"))
                )
            else:
                calls.append(
                    partial(
                        done,
                        OutcomeUnknown(
                            "no reply in time; the operation may have taken effect or may do "
                            "so later"
                        ),
                    )
                )
        for id, pending in [
            (id, pending) for id, pending in self._waiting.items() if pending.deadline_s <= now_s
        ]:
            done, pending.done, pending.deadline_s = (
                pending.done,
                self._release_jobs,
                now_s + _MEMBERS_INTERVAL_S,
            )
            if done == self._release_jobs:
                del self._waiting[id]
            else:
                self._cancel(id, now_s)
                calls.append(
                    partial(done, r.Jobs([]) if self._is_attached else self._unreachable())
                )
        for id, read in [
            (id, read) for id, read in self._reads.items() if read.deadline_s <= now_s
        ]:
            del self._reads[id]
            calls.append(
                partial(read.done, Unreachable(f"no node replied in time: {self._problem}"))
            )
        for call in calls:
            call()

    def _unreachable(self) -> Unreachable:
        return Unreachable(f"no node was reachable in time: {self._problem}")

    def _touch(self, now_s: float) -> None:
        """Touch reserved jobs before their time to run expires."""
        due = [
            reservation
            for reservation in self.reservations.values()
            if reservation.touch_s <= now_s
        ]
        for start in range(0, len(due), MAX_JOBS_PER_OPERATION):
            batch = due[start : start + MAX_JOBS_PER_OPERATION]
            for reservation in batch:
                reservation.touch_s = now_s + reservation.job.ttr_ms / 1000 * _TOUCH_FRACTION
            self._ask(
                operations.Touch([reservation.key for reservation in batch]),
                now_s + _MEMBERS_INTERVAL_S,
                partial(self._touched, batch),
            )

    def _touched(self, batch: list[Reservation], result: object) -> None:
        if isinstance(result, r.Missed):
            missed = set(result.jobs)
            for reservation in batch:
                if (
                    reservation.job.id in missed
                    and self.reservations.get(reservation.key) is reservation
                ):
                    self._reservation_lost(reservation)

    def _reservation_lost(self, reservation: Reservation) -> None:
        self.reservations.pop(reservation.key, None)
        reservation.lost = True
        self._job_finished(reservation)
        try:
            reservation.on_lost()
        except Exception:  # a callback must not stop the client
            log.exception("the on_lost callback of job %d failed", reservation.job.id)

    # -- requests -----------------------------------------------------------------------------

    def ask(
        self, operation: operations.Operation, now_s: float, deadline_s: float, done: Done
    ) -> None:
        """Send an operation, which is applied only once even if the client resends it.

        `done` receives the reply or error.
        """
        if self.is_closed:
            done(Unreachable("the client is closed"))
            return
        self._ask(operation, deadline_s, done)
        self._send(now_s)

    def _ask(self, operation: operations.Operation, deadline_s: float, done: Done) -> None:
        self._unsent.append(_PendingOperation(operation, deadline_s, done))

    def read(
        self,
        create_request: Callable[[int], w.Request],
        deadline_s: float,
        done: Done,
        now_s: float = 0.0,
    ) -> None:
        """Send a read request. `create_request` builds it from a request id."""
        if self.is_closed:
            done(Unreachable("the client is closed"))
            return
        id = self._new_id()
        read = _PendingRead(create_request(id), deadline_s, done)
        w.encode_request(read.request)  # raise in the caller if the request is invalid
        self._reads[id] = read
        if self._is_attached:
            self._write(read.request, now_s or self._sent_s)

    def _new_id(self) -> int:
        self._next_id += 1
        return self._next_id - 1

    def _send(self, now_s: float) -> None:
        postponed: list[_PendingOperation] = []
        rejected: list[Callable[[], object]] = []
        while self._is_attached and self._unsent and len(self._in_flight) < _MAX_IN_FLIGHT:
            pending = self._unsent.popleft()
            if pending.can_wait and len(self._waiting) >= MAX_WAITING_RESERVES:
                postponed.append(pending)
                continue
            if isinstance(pending.operation, operations.Put) and any(
                len(job.body) > self._max_job_bytes for job in pending.operation.jobs
            ):
                rejected.append(
                    partial(
                        pending.done,
                        TooLarge(
                            f"a job exceeds the cluster's limit of {self._max_job_bytes:,} bytes"
                        ),
                    )
                )
                continue
            pending.id = self._new_id()
            try:
                self._write(self._request(pending), now_s)
            except (ValueError, TypeError, OverflowError, FrameError) as error:
                rejected.append(partial(pending.done, Refused(f"invalid request: {error}")))
                continue
            pending.was_sent = True
            (self._waiting if pending.can_wait else self._in_flight)[pending.id] = pending
        self._unsent.extendleft(reversed(postponed))
        for call in rejected:
            call()

    def _request(self, pending: _PendingOperation) -> w.OperationRequest:
        first_id = next(iter(self._in_flight), pending.id)
        return w.OperationRequest(
            pending.id,
            min(first_id, pending.id),
            [id for id in self._waiting if id < first_id],
            pending.operation,
        )

    def _write(self, request: w.Request, now_s: float) -> None:
        self._sent_s = now_s
        self._out.append(w.encode_request(request))

    def _reply_received(self, message: w.Answer, now_s: float) -> bool:
        id, reply = message.id, message.reply
        self._has_replied = True
        if isinstance(reply, r.Pushed):
            self._pushed(id, reply, now_s)
            return True
        pending = self._in_flight.pop(id, None) or self._waiting.pop(id, None)
        if pending is not None:
            if isinstance(reply, r.Jobs):
                for job in reply.jobs:
                    self._add_reservation(job, now_s)
            pending.done(_convert_refusal(reply))
        elif (read := self._reads.pop(id, None)) is not None:
            read.done(_convert_refusal(reply))
        elif isinstance(reply, r.Jobs):
            # The caller is no longer waiting for these jobs.
            self._release(
                [key for job in reply.jobs if (key := (job.id, job.token)) not in self.reservations]
            )
        elif isinstance(reply, r.TakenOver):
            self._problem = "another client has taken over the session"
            self.token = self._random.randbytes(SESSION_TOKEN_BYTES)
            return False
        elif id == 0 and isinstance(reply, w.Failed):
            self._problem = reply.text
            return False
        return True

    # -- jobs ---------------------------------------------------------------------------------

    def _add_reservation(
        self, job: r.Job, now_s: float, subscription: Subscription | None = None
    ) -> Reservation:
        reservation = self.reservations.get((job.id, job.token))
        if reservation is None:
            reservation = self.reservations[job.id, job.token] = Reservation(
                job, now_s, subscription
            )
        return reservation

    def is_held(self, reservation: Reservation) -> bool:
        """Return whether the job is still reserved: it is neither finished nor lost."""
        return self.reservations.get(reservation.key) is reservation

    def finish(
        self,
        reservation: Reservation,
        operation: operations.Operation,
        now_s: float,
        deadline_s: float,
        done: Done,
    ) -> None:
        """Delete, release, fail or bury a reserved job."""
        if reservation.lost:
            done(lost_reservation(reservation.job.id))
            return
        is_first = self.reservations.pop(reservation.key, None) is not None
        if not is_first and not reservation.is_outcome_unknown:
            done(Refused(f"job {reservation.job.id} is already finished"))
            return
        reservation.is_outcome_unknown = False

        def reply_received(result: object) -> None:
            if is_first:
                self._job_finished(reservation)
            reservation.is_outcome_unknown = isinstance(
                result, Unreachable | OutcomeUnknown | TimedOut
            )
            if isinstance(result, r.Missed) and result.jobs:
                reservation.lost = True
                result = lost_reservation(reservation.job.id)
            done(result)

        self.ask(operation, now_s, deadline_s, reply_received)

    def update(
        self,
        reservation: Reservation,
        operation: operations.Operation,
        now_s: float,
        deadline_s: float,
        done: Done,
    ) -> None:
        """Apply an operation to a job that stays reserved, such as a touch."""

        def reply_received(result: object) -> None:
            if isinstance(result, r.Missed) and result.jobs:
                self._reservation_lost(reservation)
                result = lost_reservation(reservation.job.id)
            done(result)

        if not self.is_held(reservation):
            done(lost_reservation(reservation.job.id))
        else:
            self.ask(operation, now_s, deadline_s, reply_received)

    def _release_jobs(self, result: object) -> None:
        """Release the jobs in a reply that arrived too late."""
        if isinstance(result, r.Jobs):
            self._release([(job.id, job.token) for job in result.jobs])

    def _release(self, keys: list[operations.Held]) -> None:
        for key in keys:
            self.reservations.pop(key, None)
        for start in range(0, len(keys), MAX_JOBS_PER_OPERATION):
            release = operations.Release(keys[start : start + MAX_JOBS_PER_OPERATION])
            self._ask(release, self._sent_s + _MEMBERS_INTERVAL_S, _ignore)

    def discard_result(self, result: object) -> None:
        """Release the jobs in a result that the caller is no longer waiting for."""
        self._release_jobs(result)

    def cancel_call(self, done: Done, now_s: float) -> None:
        """Cancel the operation with the callback `done`.

        If it has not been sent, it is removed. A pending reserve is cancelled, and any jobs it
        returns are released.
        """
        for pending in [pending for pending in self._unsent if pending.done is done]:
            self._unsent.remove(pending)
        for id, pending in self._waiting.items():
            if pending.done is done:
                pending.done = self._release_jobs
                self._cancel(id, now_s)
        for pending in self._in_flight.values():
            if pending.done is done:
                pending.done = (
                    self._release_jobs
                    if isinstance(pending.operation, operations.Reserve)
                    else _ignore
                )
        self._send(now_s)

    def release_all(self, now_s: float) -> None:
        """Release all reserved jobs without recording a failed attempt."""
        self._release(list(self.reservations))
        self._send(now_s)

    # -- subscriptions ------------------------------------------------------------------------

    def subscribe(self, subscription: Subscription, now_s: float) -> None:
        if self._is_attached:
            self._subscribe(subscription)
            self._send(now_s)
        else:
            self._unsent_subscriptions.append(subscription)

    def _subscribe(self, subscription: Subscription) -> None:
        def reply_received(reply: object) -> None:
            if isinstance(reply, r.Subscribed):
                return
            if isinstance(reply, OutcomeUnknown):
                return  # the session has ended; the client subscribes again in the next session
            self._subscriptions.pop(subscription.id, None)
            subscription.id = 0
            subscription.error = (
                reply
                if isinstance(reply, RaftdError)
                else Refused("this client has too many subscriptions")
            )
            subscription.on_arrival()

        # Assign the id now, because jobs can arrive before the reply.
        pending = _PendingOperation(
            operations.Subscribe(
                subscription.tubes, subscription.prefetch, subscription.concurrency
            ),
            float("inf"),
            reply_received,
        )
        pending.id = subscription.id = self._new_id()
        pending.was_sent = True
        self._in_flight[pending.id] = pending
        self._subscriptions[pending.id] = subscription
        self._write(self._request(pending), self._sent_s)

    def _pushed(self, id: int, pushed: r.Pushed, now_s: float) -> None:
        subscription = self._subscriptions.get(id)
        if subscription is None or subscription.is_closed:
            reservation = self._add_reservation(pushed.job, now_s)
            self._release([reservation.key])
            return
        if pushed.number <= subscription.received:
            return  # the job already arrived on an earlier connection
        subscription.received = pushed.number
        subscription.unconfirmed_bytes += len(pushed.job.body)
        subscription.ready.append(self._add_reservation(pushed.job, now_s, subscription))
        if subscription.unconfirmed_bytes >= _CONFIRM_BYTES:
            self._send_credit(subscription)
        subscription.on_arrival()

    def take(self, subscription: Subscription, now_s: float) -> Reservation | None:
        """Return the next job for the program, or None if no job has arrived.

        If the number of jobs in progress reaches a new peak, report it to
        the cluster. If the client fails, the cluster counts a failed attempt only for these jobs.
        """
        while subscription.ready:
            reservation = subscription.ready.popleft()
            if reservation.lost:
                continue
            reservation.is_delivered = True
            subscription.delivered += 1
            if subscription.delivered > subscription.concurrency:
                subscription.concurrency = subscription.delivered
                self._send_credit(subscription)
                self._send(now_s)
            return reservation
        return None

    def _job_finished(self, reservation: Reservation) -> None:
        """Return one credit to a finished job's subscription.

        Credit is sent in batches, or at the next tick.
        """
        subscription = reservation.subscription
        if (
            subscription is None
            or subscription.is_closed
            or subscription.id != reservation.subscription_id
        ):
            return
        subscription.delivered -= reservation.is_delivered
        subscription.unsent_credit += 1
        if subscription.unsent_credit >= max(1, subscription.prefetch // 2):
            self._send_credit(subscription)

    def _send_credit(self, subscription: Subscription) -> None:
        credit = max(0, subscription.unsent_credit)
        subscription.unsent_credit -= credit
        subscription.unconfirmed_bytes = 0
        if subscription.id:
            flow = operations.Flow(
                subscription.id, subscription.received, credit, subscription.concurrency
            )
            self._ask(flow, float("inf"), _ignore)

    def set_prefetch(self, subscription: Subscription, prefetch: int, now_s: float) -> None:
        """Change the maximum number of reserved jobs. Any excess jobs stay reserved."""
        if subscription.id:
            subscription.unsent_credit += prefetch - subscription.prefetch
            self._send_credit(subscription)
        subscription.prefetch = prefetch
        self._send(now_s)

    def unsubscribe(self, subscription: Subscription, now_s: float) -> None:
        """End a subscription, and release the jobs that the program has not received."""
        subscription.is_closed = True
        keys = [reservation.key for reservation in subscription.ready]
        subscription.ready.clear()
        self._release(keys)
        if subscription in self._unsent_subscriptions:
            self._unsent_subscriptions.remove(subscription)
        if self._subscriptions.pop(subscription.id, None) is not None:
            self._cancel(subscription.id, now_s, self._release_undelivered(subscription))
        self._send(now_s)

    def _release_undelivered(self, subscription: Subscription) -> Done:
        """Return a callback that releases any undelivered jobs listed in the reply."""
        known = set(self.reservations)

        def reply_received(result: object) -> None:
            if isinstance(result, r.Jobs):
                self._release(
                    [(job.id, job.token) for job in result.jobs if (job.id, job.token) not in known]
                )

        return reply_received

    def _cancel(self, id: int, now_s: float, done: Done = _ignore) -> None:
        """Cancel a reserve or a subscription. `close` waits for the reply if it keeps jobs."""

        def reply_received(result: object) -> None:
            done(result)
            if not self._is_cancelling():
                call, self._on_cancelled = self._on_cancelled, _do_nothing
                call()

        self._ask(operations.Cancel(id), now_s + _MEMBERS_INTERVAL_S, reply_received)

    def _is_cancelling(self) -> bool:
        """Return whether a cancel operation is still pending."""
        return any(
            isinstance(pending.operation, operations.Cancel)
            for pending in [*self._in_flight.values(), *self._unsent]
        )

    # -- close --------------------------------------------------------------------------------

    def close(self, now_s: float, done: Done, keeps_jobs: bool = False) -> None:
        """End the session. `done` is called with the reply or an error.

        Reserved jobs are released. With `keeps_jobs`, they stay reserved, and any client can finish
        them with their tokens.
        """
        subscriptions = [*self._subscriptions.values(), *self._unsent_subscriptions]
        for subscription in subscriptions:
            subscription.error = Unreachable("the client is closed")
            if keeps_jobs:
                self.unsubscribe(subscription, now_s)
            subscription.is_closed = True
            subscription.ready.clear()
            subscription.on_arrival()
        self._unsent_subscriptions.clear()
        if not self._session:
            self.is_closed = True  # so that a late hello does not start a session
            done(Unreachable("the client has no session"))
        elif keeps_jobs and self._is_cancelling():
            # First wait until the pushed jobs have been released.
            self._on_cancelled = partial(
                self.ask, operations.End(True), now_s, now_s + _HELLO_TIMEOUT_S, done
            )
        else:
            self.ask(operations.End(keeps_jobs), now_s, now_s + _HELLO_TIMEOUT_S, done)

    def abandon(self) -> None:
        """Fail all pending requests because the driver has stopped."""
        self.is_closed = True
        unfinished = [*self._unsent, *self._in_flight.values(), *self._waiting.values()]
        self._unsent.clear()
        self._in_flight.clear()
        self._waiting.clear()
        for pending in unfinished:
            pending.done(
                OutcomeUnknown("the client was closed")
                if pending.was_sent
                else Unreachable("the client is closed")
            )
        reads, self._reads = self._reads, {}
        for read in reads.values():
            read.done(Unreachable("the client is closed"))
