"""The requests of a client session, without I/O: ids, timeouts, and retries after a failover.

Each request has a callback, which is called once with the reply or with an error. The exception
type indicates whether the request took effect.

A request with `restart_s` times out only without progress: each reply to an earlier request moves
its deadline to that many seconds later. Replies to later requests, such as touches, do not count.

A draining node rejects puts without applying them. The session then stops sending, waits for the
replies to its other puts, and moves to another node. There, it sends the rejected puts in their
original order, with new ids. They fail only after all known nodes have been tried. Other operations
can overtake such puts, so a flush and the close of a parent wait for the replies to earlier puts.
"""

from abc import abstractmethod
from collections import Counter, OrderedDict, deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from copy import copy
from functools import partial
from itertools import count, islice, takewhile
from math import ceil, inf
from random import Random

import msgspec

from raftd.client.core import merged_puts
from raftd.client.core.connection import Dial, Link, NodeTooOld, log
from raftd.client.core.leader_search import LeaderWatch
from raftd.client.core.leader_shortcut import Shortcut
from raftd.client.core.node_choice import Nodes, Target
from raftd.client.core.waits import PendingWaits
from raftd.client.errors import (
    Draining,
    NotAuthorized,
    OutcomeUnknown,
    OverQuota,
    Refused,
    TimedOut,
    TooLarge,
    Unreachable,
)
from raftd.common.addresses import format_address
from raftd.common.errors import FrameError, HelloRefused, RaftdError, UnknownUser
from raftd.common.limits import (
    MAX_JOB_BYTES_CEILING,
    MAX_WAITING_RESERVES,
    SESSION_TOKEN_BYTES,
    SMALL_RESULT_BYTES,
)
from raftd.common.slots import Slotted
from raftd.protocol.connection.credentials import NO_CREDENTIALS, Credentials
from raftd.protocol.connection.url import HostPort
from raftd.protocol.schema import operations
from raftd.protocol.schema import replies as r
from raftd.protocol.schema.levels import FEATURE_LEVEL, required_level
from raftd.protocol.wire import client as w

#: A function that receives the reply, or an error.
Done = Callable[[object], None]

#: Maximum number of requests in flight. It is below the nodes' limit of 128.
_MAX_IN_FLIGHT = 96
#: Automatic touches can exceed that maximum, up to this number.
_MAX_IN_FLIGHT_WITH_TOUCHES = 112
#: Seconds between checks for timeouts and for reservations that need renewal.
_TICK_S = 0.05
#: Seconds during which the client continues to resend an operation that has timed out.
_RESEND_AFTER_TIMEOUT_S = 30.0
_UPGRADE_NEEDED = "not all nodes support this operation yet; upgrade all nodes"
_DELETES = (operations.Delete, operations.DeleteAndPut)
_OUTCOMES = (*_DELETES, operations.Fail, operations.Bury, operations.DeadLetter)
#: The operations on reservations and subscriptions, which end with their session anyway.
_OF_THE_SESSION = {
    *(*_OUTCOMES, operations.Release, operations.Touch, operations.StartJobs),
    *(operations.ReportProgress, operations.Subscribe, operations.Flow, operations.StopReserving),
    operations.End,
}
#: An operation without an effect, whose reply shows that all earlier operations have ended.
FLUSH = operations.Touch([(0, 0)])


def ignore(result: object = None) -> None:
    """Do nothing. This is the default callback."""


def find_expired_reservations(
    keys: Iterable[operations.JobAndToken], reply: object
) -> Iterator[operations.JobAndToken]:
    """Yield the reservations that have expired according to `reply`.

    The reply lists only job ids. If `keys` contains several tokens for a job, the oldest are
    treated as expired, one for each occurrence of the id.
    """
    if isinstance(reply, r.UnchangedJobs) and reply.jobs:
        counts = Counter(reply.jobs)
        for id, token in sorted(keys):
            if counts[id]:
                counts[id] -= 1
                yield id, token


class _PendingOperation(msgspec.Struct, eq=False):
    """An operation that has not received a reply yet."""

    operation: operations.Operation
    deadline_s: float
    done: Done
    order: int  # increases with each call
    run_at_ms: int | None = None
    restart_s: float = 0.0
    #: Whether a caller has submitted the operation. Otherwise, the core has created it.
    is_submitted: bool = False
    id: int = 0  # assigned when the operation is sent
    was_sent: bool = False
    #: Whether the operation may have been applied in a session that has ended.
    is_repeated: bool = False
    #: The nodes that were tried for a put, or None if no draining node has rejected it.
    tried: set[Target] | None = None
    #: Whether the caller has stopped waiting for the reply.
    is_abandoned: bool = False
    #: Time at which the timeout of a reserve ends, if the client has postponed the reserve.
    wait_until_s: float = inf
    #: Sends the actual operation if `operation` only keeps its place in the queue.
    send: Callable[[float], None] | None = None
    #: The operations of which a merged put consists.
    parts: Sequence[_PendingOperation] = ()
    can_merge: bool = False

    def can_join(self, first: _PendingOperation) -> bool:
        """Return whether the operation can share the timeout of the `first` in a merged put."""
        is_as_late = first.deadline_s <= self.deadline_s <= first.deadline_s + _TICK_S
        return self.can_merge and is_as_late and self.restart_s == first.restart_s

    def shorten_wait(self, now_s: float) -> None:
        """Deduct the time since the first call of this method from the timeout of a reserve."""
        reserve = self.operation
        if isinstance(reserve, operations.Reserve) and reserve.timeout_ms:
            self.wait_until_s = min(self.wait_until_s, now_s + reserve.timeout_ms / 1000)
            left_ms = max(0, ceil((self.wait_until_s - now_s) * 1000))
            self.operation = msgspec.structs.replace(reserve, timeout_ms=left_ms)

    @property
    def can_wait(self) -> bool:
        """Whether the operation can wait for a job, which delays its reply."""
        return isinstance(self.operation, operations.Reserve) and self.operation.timeout_ms != 0

    @property
    def is_put(self) -> bool:
        return isinstance(self.operation, operations.Put)

    @property
    def follows_puts(self) -> bool:
        """Whether the operation must not overtake an earlier put that is rejected and repeated."""
        return self.operation is FLUSH or type(self.operation) is operations.CloseParents

    @property
    def is_outcome(self) -> bool:
        """Whether the operation finishes a job differently than the end of the session would."""
        if isinstance(self.operation, operations.Release):
            return self.operation.delay_ms > 0
        return isinstance(self.operation, _OUTCOMES)

    @property
    def can_repeat(self) -> bool:
        """Whether it is safe to apply the operation again in a new session."""
        if isinstance(self.operation, operations.Put):
            return bool(self.operation.key)
        return isinstance(self.operation, (operations.Reserve, operations.Declare))

    @property
    def needs_live_session(self) -> bool:
        """Whether a session that has ended unnoticed would make the outcome needlessly unknown."""
        return not (type(self.operation) in _OF_THE_SESSION or self.can_repeat)


class _PendingRead(msgspec.Struct):
    """A read request that has not received a reply yet."""

    request: w.Request
    deadline_s: float
    done: Done
    order: int
    restart_s: float


def _settle_parts(parts: Sequence[_PendingOperation], reply: object) -> None:
    """Give each part of a merged put its own id, or the common error."""
    for offset, part in enumerate(parts):
        if part.is_abandoned:
            continue
        if isinstance(reply, r.InsertedMany):
            part.done(r.InsertedMany(reply.first + offset, 1, False))
        else:
            part.done(copy(reply))  # each caller adds its own traceback


def _measure_largest_job(operation: operations.Operation) -> int:
    """Return the size in bytes of the largest body in a put or a result record, otherwise 0."""
    if isinstance(operation, operations.Put):
        return max((len(job.body) for job in operation.jobs), default=0)
    return len(operation.body) if isinstance(operation, operations.StoreResultRecord) else 0


def _convert_rejection(reply: object) -> object:
    """Convert a generic rejection to an exception. Return other replies unchanged."""
    if type(reply) is w.Failed:
        return (NotAuthorized if w.is_authorization_failure(reply) else Refused)(reply.text)
    if type(reply) is r.NotAuthorized:
        return NotAuthorized(
            "not authorized: the user lacks the required permission or no longer exists; "
            "see `raftd user whoami`"
        )
    if type(reply) is r.OverQuota:
        return OverQuota("user quota exceeded; nothing was changed")
    return reply


class Requests(metaclass=Slotted):
    """A session and its pending requests. The caller passes the current time in seconds."""

    def __init__(self, link: Link, name: str, random: Random, cluster: str) -> None:
        self._link = link
        #: The cluster's feature level when the client was last attached.
        self.cluster_level = 0
        self.name = name
        self._random = random
        self._cluster = cluster
        #: Random token that identifies the session.
        self.token = random.randbytes(SESSION_TOKEN_BYTES)
        self._session = 0
        self._unanswered_hellos = 0  # a node without a quorum can apply them much later
        self._applied_id = 0  # id of the last applied operation, from the node's hello
        self._max_job_bytes = MAX_JOB_BYTES_CEILING  # from the node's hello
        self._level = FEATURE_LEVEL  # from the node's hello
        self._last_tick_s = 0.0
        self._last_id = 0
        self._order = count()
        self._answered_order = inf  # of the earliest request with a reply since the last tick
        self._drain_rejection: w.Failed | None = None  # set until the client moves or gives up
        self._unsent: deque[_PendingOperation] = deque()
        #: Operations in flight by id, except blocking reserves, which are in `_waiting`.
        self._in_flight: OrderedDict[int, _PendingOperation] = OrderedDict()
        self._merged_id = 0  # of the last merged put
        self._waiting: dict[int, _PendingOperation] = {}
        self._is_reserve_limit_logged = False
        self._reads: dict[int, _PendingRead] = {}
        self._job_waits = PendingWaits()
        self._shortcut = Shortcut()
        self.is_closed = False
        #: Number of session resumptions.
        self.resumed = 0
        #: Number of sessions that have ended.
        self.ended_sessions = 0
        #: The silence limit to request in each hello, or 0 for the node's default.
        self.silence_ms = 0

    @property
    @abstractmethod
    def _has_jobs(self) -> bool:
        """Whether the session has reservations, which it loses if it does not return in time."""

    @abstractmethod
    def _jobs_reserved(self, jobs: list[r.Job], now_s: float) -> None:
        """Register reserved jobs before the caller receives them."""

    @abstractmethod
    def _unclaimed_reply_received(self, id: int, reply: object, now_s: float) -> None:
        """Handle a reply for which no caller is waiting, such as a pushed job."""

    # -- the connection -----------------------------------------------------------------------

    @property
    def nodes(self) -> Nodes:
        """The known nodes."""
        return self._link.nodes

    @property
    def leader_watch(self) -> LeaderWatch:
        """The source of the searches that the driver runs."""
        return self._link.leader_watch

    @property
    def address(self) -> HostPort:
        """The address of the current connection, or of the last attempt."""
        return self._link.address

    @property
    def session_number(self) -> int:
        """The number of the session, or 0. Newer sessions have larger numbers."""
        return self._session

    @property
    def is_attached(self) -> bool:
        """Whether a node has accepted the hello."""
        return self._link.is_attached

    @property
    def last_error(self) -> str:
        """Reason why the client is not connected, or ""."""
        return "" if self.is_attached else self._link.problem

    @property
    def session(self) -> int:
        """The cluster-assigned session number, or 0 before the first connection."""
        return self._session

    def renew_identity(self, name: str) -> None:
        """Set the name and choose a new token, so that the next connection opens a session."""
        self.name, self.token = name, self._random.randbytes(SESSION_TOKEN_BYTES)

    def wants_connection(self, now_s: float) -> bool:
        """Return whether an attempt at `nodes.current` is due, for a driver without dials."""
        return not self.is_closed and self._link.wants_connection(now_s)

    @property
    def dials(self) -> list[Dial]:
        """The pending attempts to open a TCP connection."""
        return [] if self.is_closed else self._link.dials

    def dial(self, now_s: float) -> list[Dial]:
        return [] if self.is_closed or self.is_attached else self._link.dial(now_s)

    def dial_failed(self, dial: Dial, now_s: float, reason: str) -> None:
        self._link.dial_failed(dial, now_s, reason)

    def dial_answered(self, dial: Dial, now_s: float) -> bool:
        return not self.is_closed and self._link.dial_answered(dial, now_s)

    def connecting(self, now_s: float) -> None:
        """Start the timeout of an attempt without a dial, which ends with `connected` or `lost`."""
        self._link.connecting(now_s)

    def connected(self, now_s: float, credentials: Credentials = NO_CREDENTIALS) -> None:
        """Send the hello on a new connection, after its TLS handshake."""
        hello = w.SessionHello(
            self._cluster, self.token, self.name, *credentials, FEATURE_LEVEL, self.silence_ms
        )
        self._unanswered_hellos += 1
        self._link.connected(now_s, hello, self._has_jobs)

    def lost(self, now_s: float, reason: str) -> None:
        """Report that the connection has ended or failed.

        `reason` is "" if a method of this class has detected the problem.
        """
        if self.is_closed:
            self._link.is_attached = False  # the loss is expected, so it is not logged
        self._link.lost(now_s, reason)
        self._drain_rejection = None

    def machine_resumed(self) -> None:
        """Report a pause of the whole machine, during which the driver's clock has stood still."""
        self._link.is_in_doubt = True

    def output(self) -> bytes:
        """Drain the output buffer and return its contents."""
        return self._link.output()

    def received(self, data: bytes, now_s: float) -> bool:
        """Process received bytes. Return False if the driver must close the connection."""
        if not self._link.is_open or self.is_closed:
            return False
        try:
            for message in self._link.received(data, now_s):
                if isinstance(message, w.AttachedHello):
                    self._attached(message, now_s)
                elif not self._reply_received(message.id, message.reply, now_s) or self.is_closed:
                    return False
        except (UnknownUser, FrameError) as error:
            self._link.problem = str(error)
            if isinstance(error, HelloRefused):
                self._link.refusal = self.nodes.current, str(error)
            # A node at a learned address may belong to another cluster, with other users.
            if isinstance(error, UnknownUser) and not self.nodes.current.ip:
                self._fail_unsent_requests(NotAuthorized(str(error)))
            elif isinstance(error, NodeTooOld) and self._link.is_last_resort:
                self._fail_unsent_requests(Refused(str(error)))
            return False
        if self._decide_to_move(now_s) or self._decide_on_shortcut():
            return False
        self._replies_received(now_s)
        return True

    @abstractmethod
    def _replies_received(self, now_s: float) -> None:
        """Send the operations that have waited for fewer requests in flight."""

    def _reply_received(self, id: int, reply: object, now_s: float) -> bool:
        if isinstance(reply, r.Pushed):
            self._unclaimed_reply_received(id, reply, now_s)
            return True
        pending = self._in_flight.pop(id, None) or self._waiting.pop(id, None)
        if pending is not None and not pending.is_abandoned:
            if isinstance(reply, w.Failed) and w.is_drain_rejection(reply):
                self._drain_rejection = reply
                pending.tried = pending.tried or set()
                self._requeue(pending)
                self._link.request_members(now_s)
                return True
            if pending.parts and not isinstance(reply, r.InsertedMany):
                self._requeue(pending)
                return True
            if isinstance(reply, r.Jobs) and isinstance(pending.operation, operations.Reserve):
                self._jobs_reserved(reply.jobs, now_s)
            elif isinstance(reply, r.InsertedMany):
                self._count_put(reply, now_s)
            self._answered_order = min(self._answered_order, pending.order)
            pending.done(_convert_rejection(reply))
        elif (read := self._reads.pop(id, None)) is not None:
            self._answered_order = min(self._answered_order, read.order)
            read.done(_convert_rejection(reply))
        elif isinstance(reply, r.TakenOver):
            self._session_taken_over()
            return False
        elif id == 0 and isinstance(reply, w.Failed):
            self._link.problem = reply.text
            return False
        elif not self._job_waits.reply_received(id, reply := _convert_rejection(reply), now_s):
            self._unclaimed_reply_received(id, reply, now_s)
        return True

    def _requeue(self, pending: _PendingOperation) -> None:
        """Queue a sent operation again, in call order. This session must not have applied it."""
        if pending.parts:
            for part in reversed(pending.parts):
                part.tried, part.deadline_s = pending.tried, pending.deadline_s
                if not part.is_abandoned:
                    self._requeue(part)
            return
        pending.was_sent = pending.is_repeated
        later = (index for index, other in enumerate(self._unsent) if other.order > pending.order)
        self._unsent.insert(next(later, len(self._unsent)), pending)

    def _session_taken_over(self) -> None:
        """Leave the session to another client, unless an earlier hello may be the cause."""
        self._link.problem = "another connection has taken over the session"
        if self._unanswered_hellos > 0:
            self._unanswered_hellos -= 1
        else:
            self.token = self._random.randbytes(SESSION_TOKEN_BYTES)

    def _decide_to_move(self, now_s: float) -> bool:
        """Return True to leave a draining node. Fail the rejected puts if no other node is left."""
        rejection = self._drain_rejection
        if rejection is None or self._link.awaits_members:
            return False
        if self._has_puts_in_flight:
            return False
        tried = next((pending.tried for pending in self._unsent if pending.tried is not None), None)
        if tried is not None:  # otherwise, the puts have timed out or were cancelled
            if self.nodes.plan_move(tried):
                self._link.problem = "the node is draining"
                return True
            if self.nodes.expects_targets(now_s):
                return False
        self._drain_rejection = None
        for pending in self._remove_unsent(lambda pending: pending.tried is not None):
            pending.done(Draining(rejection.text))
        return False

    @property
    def _is_idle(self) -> bool:
        """Whether the session has nothing that a move to another node would delay."""
        return not self._has_timers

    def _count_put(self, reply: r.InsertedMany, now_s: float) -> None:
        is_counted = reply.count == 1 and not reply.is_repeat and self._is_idle
        if is_counted and self._shortcut.put_acknowledged(reply.first):
            self._link.request_members(now_s)

    def _decide_on_shortcut(self) -> bool:
        """Return True to move to the leader, or back."""
        if self._link.awaits_members or not self._is_idle:
            return False
        if (target := self._shortcut.choose(self.nodes)) is None:
            return False
        self.nodes.plan_move_to(target)
        self._link.problem = f"this client is moving to {format_address(target.host, target.port)}"
        return True

    def _fail_unsent_requests(self, error: RaftdError) -> None:
        """Fail all reads and waits, and all operations that cannot have taken effect."""
        unsent = self._remove_unsent(lambda pending: not pending.was_sent)
        reads, self._reads = self._reads, {}
        callbacks = [pending.done for pending in unsent] + [read.done for read in reads.values()]
        for done in callbacks + self._job_waits.remove():
            done(error)

    def _attached(self, hello: w.AttachedHello, now_s: float) -> None:
        calls: list[Callable[[], object]] = []
        # Another cluster at the same address can give a new session the same number.
        if self._session == hello.session and hello.epoch > 1:
            self.resumed += 1
        elif self._session:
            self.ended_sessions += 1
            calls = self._session_ended()
        self._session = hello.session
        self._unanswered_hellos -= 1
        self._applied_id = hello.last_id
        self._max_job_bytes = hello.max_job_size
        self._level, self.cluster_level = hello.level, hello.cluster_level
        for id in [id for id, read in self._reads.items() if not self._is_supported(read.request)]:
            calls.append(partial(self._reads.pop(id).done, Refused(_UPGRADE_NEEDED)))
        self._resend(now_s)
        for call in calls:  # after all other changes, because callbacks can start new requests
            call()

    def _resend(self, now_s: float) -> None:
        """Send the pending requests over a new connection."""
        for pending in sorted(self._sent, key=lambda pending: pending.id):
            overtakes = self._unsent and self._unsent[0].order < pending.order
            if overtakes and pending.is_put and pending.id > self._applied_id:
                del self._in_flight[pending.id]
                if not pending.is_abandoned:
                    self._requeue(pending)
            elif self._is_supported(pending.operation):
                self._link.write(self._request(pending), now_s, self._level)
            else:  # unsupported by this node's version, so not applied; `_send` will reject it
                self._unsent.append(self._in_flight.pop(pending.id))
        for read in self._reads.values():
            self._link.write(read.request, now_s, self._level)
        self._job_waits.reconnected()

    def _session_ended(self) -> list[Callable[[], object]]:
        """Retry or fail pending operations when the session ends. Return callbacks to invoke."""
        sent = self._remove_sent()
        for pending in sent:
            if pending.can_repeat:
                pending.is_repeated = True
                self._requeue(pending)
        text = "the session ended before a reply arrived; the operation may have taken effect"
        return [
            partial(pending.done, OutcomeUnknown(text))
            for pending in sent
            if not pending.can_repeat
        ]

    # -- time ---------------------------------------------------------------------------------

    @property
    def _has_timers(self) -> bool:
        return bool(
            self._reads
            or self._in_flight
            or self._waiting
            or self._unsent
            or self._job_waits.active
        )

    def next_tick(self) -> float:
        """Return the time of the next `tick`."""
        if self._in_flight or self._has_timers or not self._link.is_attached:
            return self._last_tick_s + _TICK_S
        return self._link.next_tick()

    def tick(self, now_s: float) -> bool:
        """Process timers. Return False if the driver must close the connection."""
        self._last_tick_s = now_s
        self._restart_timeouts(now_s)
        # Collect all results first, because callbacks can start requests or close the client.
        for done, result in list(self._expire(now_s)):
            done(result)
        if self._decide_to_move(now_s):
            return False
        self._send(now_s)
        self._send_touches(now_s)
        return self._link.tick(now_s)

    def _restart_timeouts(self, now_s: float) -> None:
        answered, self._answered_order = self._answered_order, inf
        if answered < inf:
            for requests in (self._unsent, self._in_flight.values(), self._reads.values()):
                for pending in requests:
                    if pending.restart_s and pending.order > answered:
                        pending.deadline_s = now_s + pending.restart_s

    def _expire(self, now_s: float) -> Iterator[tuple[Done, object]]:
        """Time out requests whose deadline has passed. Yield their callbacks and results."""
        for pending in self._remove_unsent(lambda pending: pending.deadline_s <= now_s):
            yield pending.done, self._timeout_error(pending)
        for pending in [pending for pending in self._sent if pending.deadline_s <= now_s]:
            if pending.is_abandoned:
                del (self._waiting if pending.can_wait else self._in_flight)[pending.id]
                continue
            pending.deadline_s = now_s + _RESEND_AFTER_TIMEOUT_S
            self._abandon(pending)
            if pending.can_wait:
                yield pending.done, r.Jobs([]) if self.is_attached else self._unreachable()
            elif pending.id <= self._applied_id:
                yield pending.done, TimedOut("the operation took effect, but the reply timed out")
            else:
                yield pending.done, self._timeout_error(pending)
        for id in [id for id, read in self._reads.items() if read.deadline_s <= now_s]:
            yield self._reads.pop(id).done, self._unreachable()
        yield from self._job_waits.tick(now_s, self._unreachable)

    def _timeout_error(self, pending: _PendingOperation) -> RaftdError:
        if not pending.was_sent:
            return self._unreachable()
        return OutcomeUnknown(
            "request timed out; the operation may have taken effect or may do so later"
        )

    def _unreachable(self) -> Unreachable:
        if self.is_attached:
            where = format_address(*self.address)
            return Unreachable(f"request to {where} timed out; the node is busy or has no quorum")
        return Unreachable(f"timed out connecting to the cluster: {self._link.problem}")

    # -- requests -----------------------------------------------------------------------------

    def submit(
        self,
        operation: operations.Operation,
        now_s: float,
        deadline_s: float,
        done: Done,
        run_at_ms: int | None = None,
        restart_s: float = 0.0,
    ) -> None:
        """Send an operation, which is applied only once even if the client resends it.

        `done` receives the reply or error.
        """
        if self.is_closed:
            done(Unreachable("the client is closed"))
            return
        self._enqueue(operation, done, deadline_s)
        pending = self._unsent[-1]
        pending.run_at_ms, pending.restart_s, pending.is_submitted = run_at_ms, restart_s, True
        pending.can_merge = type(operation) is operations.Put and run_at_ms is None
        self._send(now_s)

    def read(
        self,
        create_request: Callable[[int], w.Request],
        now_s: float,
        deadline_s: float,
        done: Done,
        restart_s: float = 0.0,
    ) -> None:
        """Send a read request. `create_request` builds it from a request id."""
        if self.is_closed:
            done(Unreachable("the client is closed"))
            return
        id = self._new_id()
        read = _PendingRead(create_request(id), deadline_s, done, next(self._order), restart_s)
        w.encode_request(read.request)  # raise in the caller if the request is invalid
        if self.is_attached and not self._is_supported(read.request):
            done(Refused(_UPGRADE_NEEDED))
            return
        self._reads[id] = read
        if self.is_attached:
            self._link.write(read.request, now_s, self._level)

    def wait(
        self, job: w.Awaited, now_s: float, until_s: float, deadline_s: float, done: Done
    ) -> None:
        """Wait for the end of a job until `until_s`, or until `deadline_s` if no node replies."""
        if self.is_closed:
            done(Unreachable("the client is closed"))
            return
        self._job_waits.add(job, until_s, deadline_s, done)
        self._send(now_s)

    def cancel_call(self, done: Done, now_s: float) -> None:
        """Cancel the operation or the wait with the callback `done`.

        If it has not been sent, it is removed. A pending reserve is cancelled, and any jobs it
        returns are released.
        """
        self._job_waits.active.pop(done, None)
        self._remove_unsent(lambda pending: pending.done is done)
        for pending in self._sent:
            if pending.done is done:
                self._abandon(pending)
            for part in pending.parts:
                part.is_abandoned |= part.done is done
        self._send(now_s)

    def abandon(self) -> None:
        """Fail all pending requests because the driver has stopped."""
        self.is_closed = True
        self._fail_unsent_requests(Unreachable("the client is closed"))
        for pending in self._remove_unsent(lambda pending: True) + self._remove_sent():
            pending.done(OutcomeUnknown("the client was closed"))

    def _abandon(self, pending: _PendingOperation) -> None:
        pending.is_abandoned, pending.restart_s = True, 0.0
        if pending.can_wait:
            self._stop_reserving(pending.id)

    @abstractmethod
    def _stop_reserving(self, id: int) -> None:
        """End a waiting reserve or a subscription."""

    @property
    def _sent(self) -> list[_PendingOperation]:
        return [*self._in_flight.values(), *self._waiting.values()]

    @property
    def has_pending_outcomes(self) -> bool:
        """Whether the outcome of a job has neither been acknowledged nor timed out."""
        return any(
            pending.is_outcome and not pending.is_abandoned
            for pending in (*self._unsent, *self._in_flight.values())
        )

    @property
    def has_pending_puts(self) -> bool:
        return self._has_puts_in_flight or any(pending.is_put for pending in self._unsent)

    @property
    def _has_puts_in_flight(self) -> bool:
        return any(pending.is_put for pending in self._in_flight.values())

    def _remove_sent(self) -> list[_PendingOperation]:
        """Remove all sent operations, and return those whose caller is still waiting."""
        sent = [pending for pending in self._sent if not pending.is_abandoned]
        self._in_flight.clear()
        self._waiting.clear()
        return sent

    def _remove_unsent(
        self, matches: Callable[[_PendingOperation], bool]
    ) -> list[_PendingOperation]:
        removed = list(filter(matches, self._unsent))
        for pending in removed:
            self._unsent.remove(pending)
        return removed

    def _new_id(self) -> int:
        self._last_id += 1
        return self._last_id

    def _enqueue(
        self, operation: operations.Operation, done: Done = ignore, deadline_s: float = inf
    ) -> None:
        """Queue an operation for the next `_send`."""
        self._unsent.append(_PendingOperation(operation, deadline_s, done, next(self._order)))

    def _send(self, now_s: float) -> None:
        """Send as many queued operations as the node's limits on pending requests allow."""
        if self._job_waits.active and self._link.is_attached:
            self._send_waits(now_s)
        if not self._unsent or self._drain_rejection is not None:
            return
        postponed: list[_PendingOperation] = []
        rejected: list[tuple[Done, Refused]] = []
        while self._unsent and self._link.is_attached and len(self._in_flight) < _MAX_IN_FLIGHT:
            if self._unsent[0].needs_live_session and not self._link.check(now_s):
                break
            if self._in_flight and self._unsent[0].follows_puts and self._has_puts_in_flight:
                break
            if (merged := self._in_flight.get(self._merged_id)) and not merged.is_abandoned:
                break
            if len(self._unsent) >= _MAX_IN_FLIGHT and self._unsent[0].can_merge:
                self._merge_first_puts()
            pending = self._unsent.popleft()
            pending.can_merge = False
            if pending.can_wait and len(self._waiting) >= MAX_WAITING_RESERVES:
                pending.shorten_wait(now_s)
                if pending.can_wait:
                    postponed.append(pending)
                    continue
            try:
                if pending.send is None:
                    self._write(pending, now_s)
                else:
                    pending.send(now_s)
            except Refused as error:
                if not pending.is_abandoned:
                    rejected.append((pending.done, error))
        if postponed:
            self._unsent.extendleft(reversed(postponed))
            self._log_reserve_limit()
        for done, refusal in rejected:
            done(refusal)

    def _merge_first_puts(self) -> None:
        """Replace the first queued puts with one, unless a round trip could carry more unmerged."""
        first = self._unsent[0]
        joining = takewhile(lambda pending: pending.can_join(first), self._unsent)
        run = merged_puts.take_run((each.operation for each in joining), self._max_job_bytes)
        parts = list(islice(self._unsent, len(run)))
        for part in parts:
            part.can_merge = False
        if len(parts) >= _MAX_IN_FLIGHT:
            for _ in parts:
                self._unsent.popleft()
            merged = msgspec.structs.replace(first, operation=merged_puts.merge(run), parts=parts)
            merged.done = partial(_settle_parts, parts)
            merged.deadline_s = max(part.deadline_s for part in parts)
            self._unsent.appendleft(merged)

    def _log_reserve_limit(self) -> None:
        if not self._is_reserve_limit_logged:
            self._is_reserve_limit_logged = True
            log.warning(
                "more than %d reserves are waiting: the others receive no job until one of them "
                "ends; share an iterator from `jobs`, or use more clients",
                MAX_WAITING_RESERVES,
            )

    def _send_touches(self, now_s: float) -> None:
        """Send the automatic touches ahead of the operations that `_send` has held back."""
        for pending in list(self._unsent) if self.is_attached else ():
            is_automatic = type(pending.operation) is operations.Touch and not pending.is_submitted
            if is_automatic and len(self._in_flight) < _MAX_IN_FLIGHT_WITH_TOUCHES:
                self._unsent.remove(pending)
                self._write(pending, now_s)

    def _send_waits(self, now_s: float) -> None:
        for request in self._job_waits.take_requests(self._new_id, now_s):
            self._link.write(request, now_s, self._level)

    def _send_now(self, operation: operations.Operation, now_s: float, done: Done) -> int:
        """Send an operation ahead of the queued operations, and return its id."""
        self._write(_PendingOperation(operation, inf, done, next(self._order)), now_s)
        return self._last_id

    def _write(self, pending: _PendingOperation, now_s: float) -> None:
        """Assign an id to an operation and send it. Raises Refused."""
        if _measure_largest_job(pending.operation) > self._max_job_bytes:
            raise TooLarge(f"a job exceeds the cluster's limit of {self._max_job_bytes:,} bytes")
        result = isinstance(pending.operation, _DELETES) and pending.operation.result
        if result and (too_large := self._find_result_error(result)):
            raise too_large
        if not self._is_supported(pending.operation):
            raise Refused(_UPGRADE_NEEDED)
        pending.id = self._new_id()
        try:
            self._link.write(self._request(pending), now_s, self._level)
        except (ValueError, TypeError, OverflowError, FrameError) as error:
            raise Refused(f"invalid request: {error}") from None
        pending.was_sent = True
        if pending.parts:
            self._merged_id = pending.id
        (self._waiting if pending.can_wait else self._in_flight)[pending.id] = pending

    def _find_result_error(self, result: bytes) -> TooLarge | None:
        """Return an error if the result of a job is too large for the node."""
        max_bytes = max(SMALL_RESULT_BYTES, self._max_job_bytes)
        if len(result) <= max_bytes:
            return None
        return TooLarge(f"the result exceeds the cluster's limit of {max_bytes:,} bytes")

    def _is_supported(self, operation: operations.Operation | w.Request) -> bool:
        """Return whether the node supports all fields in use. Nodes ignore unknown fields."""
        return self._level >= FEATURE_LEVEL or self._level >= required_level(operation)

    def _request(self, pending: _PendingOperation) -> w.OperationRequest:
        first_id = next(iter(self._in_flight), pending.id)
        return w.OperationRequest(
            pending.id,
            min(first_id, pending.id),
            [id for id in self._waiting if id < first_id] if self._waiting else [],
            pending.operation,
            pending.run_at_ms,
        )
