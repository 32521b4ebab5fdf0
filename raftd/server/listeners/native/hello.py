"""The handshake of the client protocol, which precedes all requests.

The client's hello names the cluster, its credentials and, optionally, a session. Checking them can
need a password hash or a read from the leader, so the connection reads nothing else until the node
has replied with its own hello, or has refused the client.
"""

from abc import abstractmethod
from collections.abc import Callable
from typing import Any

from msgspec.structs import replace
from twisted.internet.defer import CancelledError
from twisted.internet.protocol import connectionDone
from twisted.logger import Logger
from twisted.python.failure import Failure

from raftd.common.addresses import format_address
from raftd.common.clock import DelayedCall, cancel_if_active
from raftd.common.errors import FrameError
from raftd.common.limits import (
    CLIENT_HELLO_TIMEOUT_S,
    HELLO_TIMEOUT_S,
    MAX_HELLO_FRAME_BYTES,
    MAX_PUT_BYTES,
    MAX_READ_SIGNALS_BYTES,
    PASSWORD_TIMEOUT_S,
    SESSION_TOKEN_BYTES,
    UNTRUSTED_TEXT_CHARACTERS,
)
from raftd.protocol.schema import replies as r
from raftd.protocol.schema.users import Login
from raftd.protocol.wire import client as w
from raftd.protocol.wire.frames import FrameDecoder
from raftd.raft.admin_results import AdminOutcome, AdminRefused
from raftd.server.listeners.auth.read_permissions import Permissions
from raftd.server.listeners.connection import ClientConnection, ConnectionFactory
from raftd.server.listeners.runtime.deferreds import wait_for
from raftd.server.listeners.runtime.sockets import has_hung_up, is_secure

LOGIN_FAILED = "authentication failed: use a valid token, password or certificate"


class HelloProtocol(ClientConnection):
    """A connection that performs the handshake. The subclass handles requests."""

    listener = "client"
    _log = Logger("raftd.client")

    def __init__(self, factory: ConnectionFactory, host: str | None) -> None:
        super().__init__(factory, host)
        self._decoder = FrameDecoder()
        self._greeted = False
        self._wants_session = False
        self._hello_timeout: DelayedCall | None = None
        self._level = 0  # the feature level that the client supports

    def connectionMade(self) -> None:
        super().connectionMade()
        self._wait_for_hello(CLIENT_HELLO_TIMEOUT_S)

    def connectionLost(self, reason: Failure = connectionDone) -> None:
        super().connectionLost(reason)
        cancel_if_active(self._hello_timeout)

    def hung_up(self, is_gone: bool) -> None:
        """Drop a client that has given up waiting for its session.

        It has tried another connection by now, from which a late hello would take the session.
        """
        super().hung_up(is_gone or (self._wants_session and not self._greeted))

    @abstractmethod
    async def _attach(self, hello: w.SessionHello) -> None:
        """Attach the connection to the client's session, and reply to the hello."""

    async def _greet(self, hello: w.ClientHello | w.SessionHello) -> None:
        """Log the client in and reply to its hello. Requests are not read until then."""
        if isinstance(hello, w.ClientHello):
            hello = w.SessionHello(hello.cluster, b"", level=0)
        self._wants_session = bool(hello.session_token)
        # A script can open a new session, send its requests and half-close all at once.
        is_resumed = hello.session_token in self.node.machine.clients.by_token
        if is_resumed and has_hung_up(self.transport):
            self.hung_up(is_gone=False)
            return
        self._wait_for_hello()  # for the check of the login
        try:
            self._check_hello(hello)
            self._level = hello.level
            if hello.user_token or hello.password:
                self.session.login = await self._log_in(hello)
            elif self.node.has_users and (login := self._find_certificate_login()):
                self.session.login = login
                await self._check_certificate(hello, login)
            if self.is_unauthenticated():
                self._refuse(LOGIN_FAILED, AdminOutcome.NOT_AUTHORIZED, "not-authenticated")
            elif hello.session_token:
                await self._attach(hello)
            elif self._acquire_connection():
                config = self.node.config
                self._accept_hello(w.NodeHello(config.cluster, config.node, self.node.max_job_size))
        except CancelledError:  # the connection was closed
            pass
        except FrameError as error:
            self._refuse(str(error))
        except AdminRefused as refused:
            self.session.login = None
            self._refuse(refused.result.text, refused.result.outcome)

    def _find_certificate_login(self) -> Login | None:
        """Return the login, even if it lacked a slot. A session can free its former slot."""
        return self.session.login or self.authentication.by_certificate(self.transport)

    def _check_hello(self, hello: w.SessionHello) -> None:
        """Raise FrameError if the hello is invalid."""
        cluster = self.node.config.cluster
        if hello.cluster not in ("", cluster):
            raise FrameError(f"wrong cluster {hello.cluster!r}: this node belongs to {cluster!r}")
        if not hello.session_token:
            return
        if len(hello.session_token) != SESSION_TOKEN_BYTES:
            raise FrameError(f"session token must be {SESSION_TOKEN_BYTES} bytes long")
        if self.node.is_lagging:
            raise FrameError("the node cannot keep up with the cluster; use another node")

    async def _log_in(self, hello: w.SessionHello) -> Login:
        """Return the login for the token or password in the hello. Raises AdminRefused if it is
        not valid, and FrameError for passwords without TLS."""
        self.set_paused(True)
        self.session.login = None
        if hello.user_token:
            login = self.authentication.by_token(hello.user, hello.user_token)
        elif not is_secure(self.transport):
            raise FrameError("passwords are only accepted over TLS (raftds://)")
        else:
            self._wait_for_hello(PASSWORD_TIMEOUT_S + HELLO_TIMEOUT_S)
            login = await self._wait_for(
                self.authentication.by_password,
                self.node.machine,
                hello.user,
                hello.password,
                self.host,
                lambda: not self.is_closed,
            )
            if login is None:
                raise AdminRefused(
                    AdminOutcome.BUSY,
                    "too many pending logins; try again, or use a token",
                )
        is_valid = login is not None and await self._wait_for(self.confirm, login)
        login = login or Login("token", hello.user)
        delay_s = self.authentication.record_result(is_valid, self.host, login)
        if not is_valid:
            await self._wait_for(self._clock.callLater, delay_s)
            raise AdminRefused(AdminOutcome.NOT_AUTHORIZED, LOGIN_FAILED)
        return login

    async def _wait_for(self, start: Callable[..., object], *args: object) -> Any:
        """Like `wait_for`, but raise CancelledError if the connection closed during the wait."""
        result = await wait_for(start, *args)
        if self.is_closed:
            raise CancelledError
        return result

    async def _check_certificate(self, hello: w.SessionHello, login: Login) -> None:
        """Raise AdminRefused if the certificate login is not valid. A joining node is not a member
        yet, but can connect without a session."""
        self.set_paused(True)
        if hello.user not in ("", login.user):
            text = f"the certificate belongs to {login.user!r}, not to the user {hello.user!r}"
            raise AdminRefused(AdminOutcome.NOT_AUTHORIZED, text)
        if await self._wait_for(self.confirm, login) or (
            self.permissions().joining and not hello.session_token
        ):
            return
        if login.how == "node":
            text = f"the certificate belongs to {login.user}, which is not a member of the cluster"
        else:
            text = (
                f"the certificate belongs to {login.user!r}, which is not a user of the cluster "
                "(`raftd user add`)"
            )
        raise AdminRefused(AdminOutcome.NOT_AUTHORIZED, text)

    def _acquire_connection(self) -> bool:
        """Acquire a slot in the user's quota, or refuse the connection and return False."""
        login = self.session.login
        if login is None or self.log_in(login):
            return True
        self.refused("connection quota exceeded", login, "over-quota")
        self._refuse(
            "the user has reached the maximum number of connections to this node",
            AdminOutcome.BUSY,  # another node may have a free slot
            counted_as=None,
        )
        return False

    def login_ended(self) -> None:
        """Close the connection when its login has expired, or was revoked or rejected.

        The session can have pending reserves and subscriptions even if no request is in flight.
        """
        self.session.login = None
        self._refuse(LOGIN_FAILED, AdminOutcome.NOT_AUTHORIZED)

    def _accept_hello(self, reply: w.NodeHello | w.AttachedHello) -> None:
        self._greeted = True
        cancel_if_active(self._hello_timeout)
        # The largest requests are puts. Accept frames of about twice that size, so that the client
        # receives an error message for a job that is too large.
        put_bytes = max(self.node.max_job_size, MAX_PUT_BYTES)
        other_bytes = MAX_READ_SIGNALS_BYTES + MAX_HELLO_FRAME_BYTES
        self._decoder.raise_size_limit(2 * put_bytes + other_bytes)
        self.send(w.encode_hello(replace(reply, override=self._find_override())))
        self.set_paused(False)

    def _find_override(self) -> tuple[str, str] | None:
        """Return the users of the login and of the certificate, if both exist and differ."""
        certificate = self.authentication.by_certificate(self.transport)
        if certificate is None or not self.node.has_users:
            return None
        user, certified = self.permissions().user, Permissions(self.node, certificate).user
        return (user, certified) if user and certified and user != certified else None

    def _reply_now(self, id: int, reply: w.NodeReply | r.OperationReply, index: int = 0) -> None:
        """Reply to a request that is not counted as in flight."""
        self.send(w.encode_response(w.Answer(id, index, reply)))

    def _wait_for_hello(self, timeout_s: float = HELLO_TIMEOUT_S) -> None:
        cancel_if_active(self._hello_timeout)
        self._hello_timeout = self._clock.callLater(timeout_s, self._hello_timed_out)

    def _hello_timed_out(self) -> None:
        if self._is_queued:  # the hello may have been received but not handled
            self._wait_for_hello()
        elif self._is_paused:
            self._refuse(
                f"the cluster could not verify the login within {HELLO_TIMEOUT_S:g} s; try again",
                AdminOutcome.NO_LEADER,
            )
        elif not self.is_closed:
            self._limiter.refusals[self.listener, "login-timeout"] += 1
            self._refuse(f"no hello message received within {CLIENT_HELLO_TIMEOUT_S:g} s")

    def _refuse(
        self,
        reason: str,
        outcome: AdminOutcome = AdminOutcome.INVALID,
        counted_as: str | None = "failed-login",
    ) -> None:
        """Send an error and close the connection. If a hello is rejected as unauthorized,
        `counted_as` is the `reason` label in the `raftd_refusals` metric."""
        if not self.is_closed:
            reason = reason[:UNTRUSTED_TEXT_CHARACTERS]
            address = self.transport.getPeer()
            who = format_address(
                str(getattr(address, "host", address)), getattr(address, "port", "")
            )
            if outcome is AdminOutcome.NOT_AUTHORIZED and not self._greeted and counted_as:
                self._limiter.refusals[self.listener, counted_as] += 1
            if self._limiter.can_log(self.host):
                self._log.info("refused the client at {who}: {reason}", who=who, reason=reason)
            self._reply_now(0, w.Failed(outcome, reason))
            self.finish()
