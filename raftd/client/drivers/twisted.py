"""I/O driver for the Twisted client, a Service that can be added to an application."""

import time
from collections import deque
from collections.abc import AsyncIterator, Callable, Coroutine
from functools import wraps
from inspect import signature
from typing import Any, NoReturn

from twisted.application.service import Service
from twisted.internet.address import IPv4Address, IPv6Address
from twisted.internet.defer import CancelledError, Deferred
from twisted.internet.interfaces import IHandshakeListener, IWriteDescriptor
from twisted.internet.protocol import ClientFactory, Protocol, connectionDone
from twisted.internet.task import deferLater
from twisted.python import runtime
from twisted.python.failure import Failure
from zope.interface import implementer

from raftd.client.calls.base import Call
from raftd.client.core.connection import Dial
from raftd.client.core.node_choice import PendingName
from raftd.client.core.reservations import Subscription
from raftd.client.drivers.base import DEFAULT_TIMEOUT_S, JobType
from raftd.client.drivers.loop import Cancellable, LoopDriver
from raftd.client.drivers.resolver import start_lookup
from raftd.client.errors import Refused
from raftd.client.retry import Duration, Retry
from raftd.common.textfile import read_bytes
from raftd.protocol.connection.lookup import order_ips
from raftd.protocol.connection.tls import TlsFiles, to_server_name


def as_deferred[**P, T](function: Callable[P, Coroutine[Any, Any, T]]) -> Callable[P, Deferred[T]]:
    """Make a coroutine function return a Deferred.

    Refused is raised immediately, and so is TypeError if the arguments do not match the signature
    (see `show_options`). Other errors go to the errback.
    """

    @wraps(function)
    def start(*arguments: P.args, **named: P.kwargs) -> Deferred[T]:
        deferred = Deferred.fromCoroutine(function(*arguments, **named))
        result = getattr(deferred, "result", None)
        if isinstance(result, Failure) and (
            isinstance(result.value, Refused) or not _accepts(start, arguments, named)
        ):
            deferred.addErrback(lambda failure: None)
            result.raiseException()
        return deferred

    return start


def _accepts(
    function: Callable[..., object], arguments: tuple[object, ...], named: dict[str, object]
) -> bool:
    try:
        signature(function).bind(*arguments, **named)
    except TypeError:
        return False
    return True


def as_deferred_list[**P, T](
    function: Callable[P, AsyncIterator[T]],
) -> Callable[P, Deferred[list[T]]]:
    """Make an asynchronous generator function return a Deferred with a list of all items."""

    async def collect(items: AsyncIterator[T]) -> list[T]:
        return [item async for item in items]

    @wraps(function)
    def start(*arguments: P.args, **named: P.kwargs) -> Deferred[list[T]]:
        return Deferred.fromCoroutine(collect(function(*arguments, **named)))

    return start


def _raise_timeout(result: object, timeout_s: float) -> NoReturn:
    raise TimeoutError  # the built-in exception, as in the other clients


class TwistedSubscription(Subscription):
    """A subscription with Deferreds that wait for its jobs."""

    def __init__(
        self, driver: TwistedDriver, tubes: list[str], prefetch: int, concurrency: int
    ) -> None:
        self.waiting: deque[Deferred[Any]] = deque()
        self.job_type: JobType[Any]  # set before a Deferred waits
        self._driver = driver
        super().__init__(tubes, prefetch, self.dispatch, concurrency)

    def dispatch(self) -> None:
        """Fire waiting Deferreds with jobs, or with None or an error if the subscription ended."""
        while self.waiting:
            if self.is_closed:
                self.waiting.popleft().callback(None)
            elif self.error is not None:
                self.waiting.popleft().errback(self.error)
            elif (job := self._driver._take(self, self.job_type)) is not None:
                self.waiting.popleft().callback(job)
            else:
                return


class TwistedDriver(LoopDriver, Service):
    """An I/O driver that connects when the service starts."""

    _connectors: tuple[Any, ...] = ()  # of the attempts; some may have ended

    def __init__(
        self,
        url: str | None = None,
        *,
        name: str = "",
        timeout: Duration = DEFAULT_TIMEOUT_S,
        retry: Retry | None = None,
        cluster: str = "",
        silence_limit: Duration | None = None,
        reactor: Any = None,
    ) -> None:
        super().__init__(
            url,
            name=name,
            timeout=timeout,
            retry=retry,
            cluster=cluster,
            silence_limit=silence_limit,
        )
        if reactor is None:
            from twisted.internet import reactor  # imported late, as this installs the reactor
        self._reactor: Any = reactor
        self._has_wall_clock: bool = self._reactor.seconds == runtime.seconds  # not simulated
        self.core.nodes.start_lookup = self._start_lookup

    def _check_tls(self, files: TlsFiles) -> None:
        build_tls_wrapper(files)

    def startService(self) -> None:
        # Twisted does not annotate this method.
        super().startService()  # type: ignore[no-untyped-call]
        self._tick()

    def stopService(self) -> Deferred[None]:
        """Wait for pending `wait=False` calls, release unfinished jobs, and end the session."""
        return self._end(keeps_jobs=False).addCallback(lambda result: None)

    def _end(self, keeps_jobs: bool) -> Deferred[object]:
        """End the session. The result is the reply, or None if no reply arrived."""
        ended: Deferred[object] = Deferred()
        timeout_s = self._start_close(
            keeps_jobs, lambda result: None if ended.called else ended.callback(result)
        )
        ended.addTimeout(timeout_s, self._reactor)

        def stop(result: object) -> object:
            # Twisted does not annotate this method.
            super(TwistedDriver, self).stopService()  # type: ignore[no-untyped-call]
            self._stop()
            return None if isinstance(result, Failure) else result

        return ended.addBoth(stop)

    def _is_stop(self, error: BaseException) -> bool:
        return super()._is_stop(error) or isinstance(error, CancelledError)

    # -- calls --------------------------------------------------------------------------------

    def _invoke[*Arguments, T](
        self, method: Callable[[*Arguments, float], T], *arguments: *Arguments
    ) -> T:
        result = super()._invoke(method, *arguments)
        if self.core.has_urgent_output:
            self._send_now()
        return result

    def _send_now(self) -> None:
        self.core.has_urgent_output = False
        if isinstance(self._stream, _Connection):
            self._stream.send_now()

    def _call[T](self, call: Call[T]) -> Deferred[T]:
        """Send a request and return its result."""

        def cancelled(deferred: Deferred[object]) -> None:
            self._invoke(self.core.cancel_call, done)
            call.interrupted()

        deferred: Deferred[object] = Deferred(cancelled)

        def done(reply: object) -> None:
            if deferred.called:
                self._discard_reply(call, reply, self._now_s)
            else:
                deferred.callback(reply)

        self._start_call(call, done)
        if self.core.has_urgent_output:
            self._send_now()
        if call.is_background and self._must_yield:
            deferred.addCallback(lambda reply: self._sleep(0).addCallback(lambda _: reply))
        return deferred.addCallback(call.parse)

    def _sleep(self, seconds: float) -> Deferred[None]:
        return deferLater(self._reactor, seconds)

    def _new_subscription(
        self, tubes: list[str], prefetch: int, concurrency: int
    ) -> TwistedSubscription:
        return TwistedSubscription(self, tubes, prefetch, concurrency)

    def _next[T](
        self,
        subscription: TwistedSubscription,
        job_type: JobType[T],
        timeout_s: float | None = None,
    ) -> Deferred[T | None]:
        """Wait for the next job. Return None if the subscription has ended. Raises TimeoutError."""

        def suspend_if_cancelled(failure: Failure) -> Failure:
            if isinstance(failure.value, CancelledError):
                self._suspend(subscription)
            return failure

        next_job: Deferred[T | None] = Deferred(subscription.waiting.remove)
        subscription.job_type = job_type
        subscription.waiting.append(next_job)
        subscription.dispatch()
        if timeout_s is not None:
            next_job.addTimeout(timeout_s, self._reactor, _raise_timeout)
        return next_job.addErrback(suspend_if_cancelled)

    # -- the reactor --------------------------------------------------------------------------

    @property
    def _now_s(self) -> float:
        return time.monotonic() if self._has_wall_clock else float(self._reactor.seconds())

    def _schedule_tick(self, delay_s: float) -> Cancellable:
        timer: Cancellable = self._reactor.callLater(delay_s, self._tick)
        return timer

    def _call_from_thread(self, call: Callable[[], None]) -> None:
        self._reactor.callFromThread(call)

    @property
    def _needs_watcher(self) -> bool:
        return self._has_wall_clock  # setting it back delays all timers of the reactor

    def _tick(self) -> None:
        super()._tick()
        self._send_now()

    def _start_lookup(self, lookup: PendingName) -> None:
        """Use the resolver that the program has installed, if any.

        The default resolver would occupy the reactor's thread pool, and delay its shutdown.
        """
        resolver = getattr(self._reactor, "nameResolver", None)
        if resolver is None or type(resolver).__name__ == "GAIResolver":  # a private class
            start_lookup(lookup)
        else:
            resolver.resolveHostName(_ResolutionReceiver(lookup), lookup.host)

    def _connect(self, dial: Dial) -> Cancellable:
        attempt = _ConnectionAttempt(self, dial.target.host)
        connector = self._reactor.connectTCP(dial.ip, dial.target.port, attempt, timeout=None)
        attempt.cancel = connector.disconnect
        others = (each for each in self._connectors if _find_fileno(each) >= 0)
        self._connectors = (connector, *others)
        return attempt

    def _list_filenos(self) -> list[int]:
        return list(map(_find_fileno, self._connectors))


def _find_fileno(connector: object) -> int:
    transport = getattr(connector, "transport", None)
    return -1 if transport is None else int(transport.fileno())


def build_tls_wrapper(files: TlsFiles, reactor: Any = None) -> Callable[[ClientFactory, str], Any]:
    """Return a function that wraps a factory for a TLS connection to a host.

    Raises ValueError for unusable files.
    """
    from cryptography.hazmat.primitives.serialization import load_pem_private_key
    from cryptography.x509 import load_pem_x509_certificates
    from twisted.internet import ssl as typed
    from twisted.protocols.tls import TLSMemoryBIOFactory, TLSMemoryBIOProtocol

    ssl: Any = typed
    try:
        trusted, identity = None, {}
        if files.ca is not None:
            marker = b"-----BEGIN CERTIFICATE-----"
            authorities = [
                ssl.Certificate.loadPEM(marker + part)
                for part in read_bytes(files.ca).split(marker)[1:]
            ]
            if not authorities:
                raise ValueError("no certificate found in the file")
            trusted = ssl.trustRootFromCertificates(authorities)
        if files.certificate is not None:
            # Avoid ssl.PrivateCertificate, which uses a deprecated pyOpenSSL API.
            certificate, *chain = load_pem_x509_certificates(read_bytes(files.certificate))
            key = load_pem_private_key(read_bytes(files.key or files.certificate), None)
            if key.public_key() != certificate.public_key():
                raise ValueError("the key does not match the certificate")
            identity = {"certificate": certificate, "privateKey": key, "extraCertChain": chain}
    except Exception as error:  # OpenSSL and Twisted raise many exception types
        raise ValueError(files.describe_problem(error)) from None

    def wrap_factory(factory: ClientFactory, host: str) -> TLSMemoryBIOFactory:
        try:
            options = ssl.optionsForClientTLS(
                to_server_name(host), trusted, extraCertificateOptions=identity
            )
        except Exception as error:  # OpenSSL and Twisted raise many exception types
            raise ValueError(
                f"cannot set up TLS for {files.certificate or host}: {error}"
            ) from None
        wrapper = TLSMemoryBIOFactory(options, True, factory, clock=reactor)
        wrapper.protocol = TLSMemoryBIOProtocol  # the default delays writes by an iteration
        return wrapper

    return wrap_factory


def _describe_failure(reason: Failure) -> str:
    """Describe a lost connection, without OpenSSL error codes."""
    error = reason.value
    is_openssl = type(error).__module__.startswith("OpenSSL")
    parts = error.args[0] if is_openssl and error and error.args else None
    return (
        "; ".join(str(part[2]) for part in parts)
        if isinstance(parts, list)
        else str(reason.getErrorMessage())
    )


class _ResolutionReceiver:
    """The receiver of a resolver's addresses. The system's resolver is its fallback."""

    def __init__(self, lookup: PendingName) -> None:
        self._lookup = lookup
        self._ips: list[str] = []

    def resolutionBegan(self, resolution: object) -> None:
        pass

    def addressResolved(self, address: IPv4Address | IPv6Address) -> None:
        self._ips.append(address.host)

    def resolutionComplete(self) -> None:
        if self._ips:
            self._lookup.ips, self._lookup.is_running = order_ips(self._ips), False
        else:
            start_lookup(self._lookup)


@implementer(IHandshakeListener)
class _Connection(Protocol):
    transport: Any

    def __init__(self, driver: TwistedDriver, attempt: Cancellable) -> None:
        self._driver = driver
        self._attempt = attempt

    def connectionMade(self) -> None:
        self.transport.setTcpNoDelay(True)
        self.write, self.abort = self.transport.write, self.transport.abortConnection
        if self._driver._tls is None:
            self.handshakeCompleted()

    def handshakeCompleted(self) -> None:
        self._driver._connection_made(self._attempt, self)

    def send_now(self) -> None:
        """Send the buffered data. The reactor would first run the other calls, which can block."""
        if IWriteDescriptor.providedBy(self.transport) and self.transport.doWrite():
            self.transport.startWriting()  # so that the reactor finds the error too

    def dataReceived(self, data: bytes) -> None:
        self._driver._data_received(self, data)

    def connectionLost(self, reason: Failure = connectionDone) -> None:
        problem = _describe_failure(reason)
        self._driver._connect_failed(self._attempt, problem)  # during the TLS handshake
        self._driver._connection_lost(self, problem)


class _ConnectionAttempt(ClientFactory):
    """The factory of one connection."""

    noisy = False
    cancel: Callable[[], object]

    def __init__(self, driver: TwistedDriver, host: str) -> None:
        self._driver = driver
        self._host = host

    def buildProtocol(self, addr: object) -> Any:
        """Return the protocol for a dial that was answered, or None to close its socket."""
        driver = self._driver
        if not driver._dial_answered(self):
            return None
        factory: Any = ClientFactory.forProtocol(lambda: _Connection(driver, self))
        try:
            if driver._tls is not None:
                factory = build_tls_wrapper(driver._tls, driver._reactor)(factory, self._host)
        except ValueError as error:
            driver._connect_failed(self, str(error))
            return None
        return factory.buildProtocol(addr)

    def clientConnectionFailed(self, connector: object, reason: Failure) -> None:
        self._driver._connect_failed(self, reason.getErrorMessage())
