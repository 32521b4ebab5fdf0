"""The line listener, which implements the beanstalkd protocol.

`wire/line.py` parses the requests. A request that changes the queue becomes a command in the log,
and a read becomes a query. This node answers the rest alone. The protocol has no request ids, so
all three kinds pass through the connection's channel, which keeps their replies in order.
"""

from collections import deque
from collections.abc import Callable
from functools import partial
from typing import Any

from twisted.internet.protocol import connectionDone
from twisted.python.failure import Failure

from raftd.protocol.schema import commands as c
from raftd.protocol.schema import replies as r
from raftd.protocol.schema.users import Login
from raftd.protocol.wire.line import (
    AUTHORIZED,
    COMMANDS,
    DRAINING,
    NOT_AUTHORIZED,
    NOT_FOUND,
    LineParser,
    Request,
    encode_bulk_reply,
    encode_found,
    encode_list,
    encode_reply,
    encode_stats,
)
from raftd.server.jobs import queries as q
from raftd.server.jobs.machine import StateMachine
from raftd.server.jobs.model.job import Job
from raftd.server.jobs.work_budget import LONG_REPLY_UNITS
from raftd.server.listeners.auth.read_permissions import (
    PermissionsGetter,
    estimate_scan_units,
    filter_unobservable,
    hide_unreadable_job,
    require_login,
    require_tube_right,
    require_used_tube,
    submit_login,
)
from raftd.server.listeners.auth.refusals import record_refused_jobs
from raftd.server.listeners.connection import (
    MAX_PENDING_REQUESTS,
    ClientConnection,
    ConnectionFactory,
)
from raftd.server.listeners.stats import stats
from raftd.server.node.gateway.ordered_channel import Done, scan_nothing, size_of

_REQUEST_BYTES = 64


def _found(job: Job) -> bytes:
    # The node has loaded the body, unless it has no intact copy.
    return encode_found(job.id, job.body) if type(job.body) is bytes else b"INTERNAL_ERROR\r\n"


def _using(tube: str) -> bytes:
    return encode_reply(r.Using(tube))


def _read_job(query: Callable[[int], q.Query]) -> Callable[[PermissionsGetter, int], q.Query]:
    return lambda get_permissions, id: hide_unreadable_job(get_permissions, query(id), id)


#: Maps each read command to a function that builds its permission-checked query, and to the encoder
#: for the result.
_READS: dict[str, tuple[Callable[..., q.Query], Callable[[Any], bytes]]] = {
    "peek": (_read_job(q.peek), _found),
    "peek-ready": (partial(require_used_tube, query=q.peek_ready), _found),
    "peek-delayed": (partial(require_used_tube, query=q.peek_delayed), _found),
    "peek-buried": (partial(require_used_tube, query=q.peek_buried), _found),
    "stats-job": (_read_job(q.stats_job), encode_stats),
    "stats-tube": (
        lambda get_permissions, tube: require_tube_right(get_permissions, q.stats_tube(tube), tube),
        encode_stats,
    ),
    "list-tubes": (partial(filter_unobservable, query=q.list_tubes), encode_list),
    "list-tubes-watched": (partial(require_login, query=q.list_tubes_watched), encode_list),
    "list-tube-used": (partial(require_login, query=q.list_tube_used), _using),
}
#: Verbs that do not require a login.
_WITHOUT_LOGIN = frozenset({"quit", "error"})


def _estimate_tube_scan(machine: StateMachine) -> int:
    """Return the cost of scanning all tubes, including those that the reply omits."""
    return estimate_scan_units(machine, len(machine.tubes)) if machine.access.is_enabled else 0


class LineProtocol(ClientConnection):
    listener = "line"

    def __init__(self, factory: ConnectionFactory, host: str | None) -> None:
        super().__init__(factory, host)
        self._parser = LineParser(self.node.max_line_job_size)
        self._is_producer = False
        self._is_worker = False
        self._has_unsent_login = False  # the login must be submitted before the first command
        self._sizes: deque[int] = deque()  # sizes of pending requests, in reply order

    def connectionMade(self) -> None:
        super().connectionMade()
        local = self.authentication.by_local_address(self.host)
        if local is not None and self.session.login is None:
            self.log_in(local)
        self._has_unsent_login = self.session.login is not None
        self._context.counters.connections += 1
        self._context.counters.total_connections += 1

    def connectionLost(self, reason: Failure = connectionDone) -> None:
        super().connectionLost(reason)
        self._context.counters.connections -= 1
        self._context.counters.producers -= self._is_producer
        self._context.counters.workers -= self._is_worker

    def _feed(self, data: bytes) -> None:
        # Do not buffer job bodies of unauthenticated clients.
        self._parser.max_job_size = 0 if self.is_unauthenticated() else self.node.max_line_job_size
        self._parser.feed(data)

    def _handle_next(self) -> bool:
        request = self._parser.next_request()
        if request is None:
            return False
        self._handle(request)
        return self._parser.has_input

    def _handle(self, request: Request) -> None:
        verb, args = request.verb, request.args
        if verb == "auth":
            user, token = args
            self._log_in(str(user), str(token))
            return
        has_users = self.node.has_users
        # Without users, `stats` needs no login, and so also works without a leader.
        if self._has_unsent_login and (has_users or verb != "stats"):
            self._has_unsent_login = False
            submit_login(self.session, self.permissions, self._reject_node)
        if has_users and self.session.login is None and verb not in _WITHOUT_LOGIN:
            verb, args = "error", (NOT_AUTHORIZED,)
            self.refused(request.verb)
        if verb in COMMANDS:
            self._context.counters.commands[verb] += 1
            done = partial(self._replied_to, verb, args) if has_users else self._replied
            self._handle_command(COMMANDS[verb](self.session.number, *args), done)
        elif verb in _READS:
            self._context.counters.commands[verb] += 1
            create_query, encode = _READS[verb]
            self._handle_read(verb, create_query(self.permissions, *args), encode)
        else:
            self._handle_locally(verb, args)

    def _reject_node(self) -> None:
        """Close a connection whose certificate belongs to a non-member node."""
        self.refused("the certificate belongs to a node that is not a member")
        self.send(NOT_AUTHORIZED)
        self.finish()

    def _log_in(self, user: str, token: str) -> None:
        """Handle `auth`. No other command is read until the reply has been sent."""
        self.request_started(_REQUEST_BYTES)
        self.set_paused(True)
        self._has_unsent_login = False
        login = self.authentication.by_token(user, token)
        if login is None:
            self._confirmed(user, Login("token", user), False)
        else:
            self.confirm(login, partial(self._confirmed, user, login))

    def _confirmed(self, user: str, login: Login, is_login_valid: bool) -> None:
        if self.is_closed:
            return
        delay_s = self.authentication.record_result(is_login_valid, self.host, login)
        if is_login_valid:
            self.session.submit(
                c.LogIn(self.session.number, login), partial(self._logged_in, user, login)
            )
            self.node.wake()
        else:
            self._clock.callLater(delay_s, self._refuse_in_order, user)

    def _refuse_in_order(self, user: str) -> None:
        """Refuse `auth` after the replies to all earlier commands."""
        self.session.local(lambda: None, lambda result, index: self._reply_to_auth(user, None))
        self.node.wake()

    def _logged_in(self, user: str, login: Login, reply: object, index: int) -> None:
        self._reply_to_auth(user, login if isinstance(reply, r.LoggedIn) else None)

    def _reply_to_auth(self, user: str, login: Login | None) -> None:
        if self.is_closed:
            return
        self.log_out()
        is_login_valid = login is not None and self.log_in(login)
        if login is not None and not is_login_valid:
            self.refused("connection quota exceeded", login, "over-quota")
        elif not is_login_valid:
            self.refused(f"auth {user}", reason="failed-login")
        self._reply(AUTHORIZED if is_login_valid else NOT_AUTHORIZED)
        self._feed(b"")  # update the maximum size of a body
        self.set_paused(False)

    def request_started(self, size: int) -> None:
        ClientConnection.request_started(self, size)  # faster than super()
        self._sizes.append(size)

    def _reply(self, line: bytes) -> None:
        """Reply to the oldest pending request."""
        self.write_reply(line, self._sizes.popleft())

    def _handle_command(self, command: c.Command, done: Done) -> None:
        size = _REQUEST_BYTES
        if type(command) is c.Put:
            if not self._is_producer:
                self._count_producer()
            size += len(command.body)
            if self._context.draining:
                self._handle_locally("error", (DRAINING,))
                return
            if self._parser.has_input and self._submit_bulk(command):
                return
        elif type(command) is c.Reserve or type(command) is c.ReserveJob:
            size += self.node.expected_job_size
            if not self._is_worker:
                self._is_worker = True
                self._context.counters.workers += 1
        self.request_started(size)
        self.session.submit(command, done)
        self.node.wake()

    def _submit_bulk(self, put: c.Put) -> bool:
        """Submit `put` and the similar puts behind it as one command, if there are any."""
        more = self._parser.take_similar_puts(put, MAX_PENDING_REQUESTS - self._in_flight - 1)
        if not more:
            return False
        bulk = c.BulkPut(put.session, put.pri, put.delay_ms, put.ttr_ms, [put.body, *more])
        self._context.counters.commands["put"] += len(more)
        self._in_flight += len(more)
        self.request_started(size_of(bulk))
        self.session.submit(bulk, partial(self._bulk_replied, len(bulk.bodies)))
        self.node.wake()
        return True

    def _bulk_replied(self, count: int, reply: Any, index: int) -> None:
        if type(reply) is r.NotAuthorized:
            self._record_refused_puts(count)
            for _ in range(count):
                self.refused("put")
        self._in_flight -= count - 1
        self._reply(encode_bulk_reply(reply, count))

    def _handle_read(self, verb: str, query: q.Query, encode: Callable[[Any], bytes]) -> None:
        size = _REQUEST_BYTES + self.node.expected_job_size

        count_scanned = _estimate_tube_scan if verb == "list-tubes" else scan_nothing

        def done(result: object, index: int) -> None:
            if isinstance(result, r.NotAuthorized):
                self._replied_to(verb, (), result, index)
            else:
                self._reply(NOT_FOUND if result is None else encode(result))

        self.request_started(size)
        self.session.register()
        self.session.read(query, done, count_scanned)
        self.node.wake()

    def _handle_locally(self, verb: str, args: tuple[int | str | bytes, ...]) -> None:
        """Handle a command on this node. Its reply follows the replies to earlier commands."""
        self.request_started(_REQUEST_BYTES)
        send = self._send_reply
        if verb == "quit":
            self.stop_reading()
            self.session.local(lambda: None, lambda result, index: self.finish())
        elif verb == "stats":
            self._context.counters.commands[verb] += 1
            self.session.local(self._stats, send, LONG_REPLY_UNITS)
        else:
            if verb in ("big-put", "open-put"):
                self._context.counters.commands["put"] += 1
            if verb == "open-put":
                self._count_producer()
            self.session.local(lambda: args[0], send)
        self.node.wake()  # the reply may have to wait for another loop iteration

    def _stats(self) -> bytes:
        if not self.permissions().can_observe_all:
            self.refused("stats")
            return NOT_AUTHORIZED
        return encode_stats(stats(self.node, self._context))

    def _count_producer(self) -> None:
        if not self._is_producer:
            self._is_producer = True
            self._context.counters.producers += 1

    def _replied(self, reply: object, index: int) -> None:
        line = encode_reply(reply)  # type: ignore[arg-type]  # always a Reply
        self.write_reply(line, self._sizes.popleft())

    def _replied_to(
        self, verb: str, args: tuple[int | str | bytes, ...], reply: object, index: int
    ) -> None:
        """Send the reply, and log the command if it was not authorized."""
        if type(reply) is r.NotAuthorized:
            if verb == "put":
                self._record_refused_puts(1)
            names = [arg for arg in args if isinstance(arg, str)]
            self.refused(" ".join([verb, *names]))
        self._replied(reply, index)

    def _record_refused_puts(self, count: int) -> None:
        session = self.node.machine.session(self.node.config.node, self.session.number)
        if session is not None:
            record_refused_jobs(self.permissions(), [session.used.name], count)

    def _send_reply(self, line: object, index: int) -> None:
        self._reply(line)  # type: ignore[arg-type]  # always bytes


class LineServerFactory(ConnectionFactory):
    connection_type = LineProtocol
