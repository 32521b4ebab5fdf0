"""I/O driver for the Twisted client, a Service that can be added to an application."""

from __future__ import annotations

from collections import deque
from collections.abc import AsyncIterator, Callable, Coroutine
from typing import Any, TypeVar

from twisted.application.service import Service
from twisted.internet.defer import CancelledError, Deferred
from twisted.internet.protocol import ClientFactory, Protocol, connectionDone
from twisted.python.failure import Failure

from raftd.client.calls import Call
from raftd.client.driver import Driver
from raftd.client.errors import Refused
from raftd.client.reservations import Reservation, Subscription
from raftd.client.retry import Retry
from raftd.client.tls import TlsFiles

T = TypeVar("T")

_CONNECT_TIMEOUT_S = 2


def start(coroutine: Coroutine[Any, Any, T]) -> Deferred[T]:
    """Run a coroutine. Raises Refused immediately if the arguments are invalid."""
    deferred = Deferred.fromCoroutine(coroutine)
    result = getattr(deferred, "result", None)
    if isinstance(result, Failure) and isinstance(result.value, Refused):
        deferred.addErrback(lambda failure: None)
        raise result.value
    return deferred


def collect(items: AsyncIterator[T]) -> Deferred[list[T]]:
    """Return a Deferred that fires with a list of all items."""

    async def run() -> list[T]:
        return [item async for item in items]

    return Deferred.fromCoroutine(run())


class TwistedSubscription(Subscription):
    """A subscription with Deferreds that wait for its jobs."""

    def __init__(
        self, driver: TwistedDriver, tubes: list[str], prefetch: int, concurrency: int
    ) -> None:
        self.waiting: deque[Deferred[Reservation | None]] = deque()
        self._driver = driver
        super().__init__(tubes, prefetch, self.dispatch, concurrency)

    def dispatch(self) -> None:
        """Pass jobs that have arrived, or the end of the subscription, to waiting Deferreds."""
        core = self._driver.core
        while self.waiting:
            if self.is_closed:
                self.waiting.popleft().callback(None)
            elif self.error is not None:
                self.waiting.popleft().errback(self.error)
            elif (reservation := core.take(self, self._driver._now_s)) is not None:
                self._driver._flush()
                self.waiting.popleft().callback(reservation)
            else:
                return


class TwistedDriver(Driver, Service):
    """An I/O driver that connects when the service starts."""

    def __init__(
        self,
        url: str | None = None,
        *,
        name: str = "",
        timeout: float = 30.0,
        retry: Retry | None = None,
        cluster: str = "",
        reactor: Any = None,
    ) -> None:
        super().__init__(url, name=name, timeout=timeout, retry=retry, cluster=cluster)
        if reactor is None:
            from twisted.internet import reactor  # imported late, as this installs the reactor
        self._reactor: Any = reactor
        if self._tls is not None:
            secure(self._tls)  # fail early on unusable files; each connection reloads them
        self._timer: Any = None
        self._connection: _Connection | None = None
        self._connector: Any = None

    def startService(self) -> None:
        # Twisted does not annotate this method.
        super().startService()  # type: ignore[no-untyped-call]
        self._tick()

    def stopService(self) -> Deferred[None]:
        """Wait for jobs finished with `wait=False`, release other jobs, and end the session."""
        return self._end(keeps_jobs=False).addCallback(lambda result: None)

    def _end(self, keeps_jobs: bool) -> Deferred[Any]:
        """End the session. The result is the reply, or None if no reply arrived."""
        ended: Deferred[Any] = Deferred()
        timeout_s = self._start_close(
            keeps_jobs, lambda result: None if ended.called else ended.callback(result)
        )
        ended.addTimeout(timeout_s, self._reactor)

        def stop(result: object) -> object:
            # Twisted does not annotate this method.
            super(TwistedDriver, self).stopService()  # type: ignore[no-untyped-call]
            self.core.abandon()
            if self._timer is not None and self._timer.active():
                self._timer.cancel()
            if self._connection is not None:
                self._connection.transport.abortConnection()
            elif self._connector is not None:
                self._connector.stopConnecting()
            return None if isinstance(result, Failure) else result

        return ended.addBoth(stop)

    def _is_failure(self, error: BaseException) -> bool:
        return super()._is_failure(error) and not isinstance(error, CancelledError)

    # -- calls --------------------------------------------------------------------------------

    def _call(self, call: Call[T]) -> Deferred[T]:
        """Send a request and return its result."""

        def cancelled(deferred: Deferred[Any]) -> None:
            self.core.cancel_call(done, self._now_s)
            self._flush()

        deferred: Deferred[Any] = Deferred(cancelled)

        def done(reply: Any) -> None:
            if deferred.called:
                self.core.discard_result(reply)
            else:
                deferred.callback(reply)

        self._start_call(call, done)
        return deferred.addCallback(call.parse)

    def _subscribe(self, tubes: list[str], prefetch: int, concurrency: int) -> TwistedSubscription:
        subscription = TwistedSubscription(self, tubes, prefetch, concurrency)
        self.core.subscribe(subscription, self._now_s)
        self._flush()
        return subscription

    def _next(self, subscription: TwistedSubscription) -> Deferred[Reservation | None]:
        """Wait for the next job. Return None if the subscription has ended."""
        next_job: Deferred[Reservation | None] = Deferred(subscription.waiting.remove)
        subscription.waiting.append(next_job)
        subscription.dispatch()
        return next_job

    # -- the reactor --------------------------------------------------------------------------

    @property
    def _now_s(self) -> float:
        return float(self._reactor.seconds())

    def _fileno(self) -> int:
        return int(self._connection.transport.fileno()) if self._connection is not None else -1

    def _tick(self) -> None:
        if not self.core.tick(self._now_s):
            self._drop("")
        if self.core.wants_connection(self._now_s) and self._connector is None:
            host, port = self.core.address
            try:
                factory = (
                    _ConnectionFactory(self)
                    if self._tls is None
                    else secure(self._tls)(_ConnectionFactory(self), host)
                )
            except ValueError as error:
                self.core.lost(self._now_s, str(error))
            else:
                self._connector = self._reactor.connectTCP(
                    host, port, factory, timeout=_CONNECT_TIMEOUT_S
                )
        self._flush()
        if self.core.is_closed:
            return
        self._timer = self._reactor.callLater(self._next_tick_s - self._now_s, self._tick)

    def _schedule_earlier(self) -> None:
        """Move the timer if the next tick is now due earlier, for example after a disconnect."""
        is_active = self._timer is not None and self._timer.active()
        if is_active and self._next_tick_s < self._timer.getTime():
            self._timer.reset(self._next_tick_s - self._now_s)

    def _connection_made(self, connection: _Connection) -> None:
        self._connection, self._connector = connection, None
        self.core.connected(self._now_s, self._credentials.read())
        self._flush()

    def _failed(self, reason: str) -> None:
        self._connector = None
        self.core.lost(self._now_s, reason)
        self._schedule_earlier()

    def _received(self, connection: _Connection, data: bytes) -> None:
        if connection is self._connection:
            if not self.core.received(data, self._now_s):
                self._drop("")
            self._flush()

    def _lost(self, connection: _Connection, reason: str) -> None:
        if connection is self._connection:
            self._connection = None
            self.core.lost(self._now_s, reason)
            self._schedule_earlier()

    def _drop(self, reason: str) -> None:
        connection, self._connection = self._connection, None
        if connection is not None:
            connection.transport.abortConnection()
        self.core.lost(self._now_s, reason)

    def _flush(self) -> None:
        data = self.core.output()
        if data and self._connection is not None:
            self._connection.transport.write(data)
        self._schedule_earlier()


def secure(files: TlsFiles) -> Callable[[Any, str], Any]:
    """Return a function that wraps a factory for a TLS connection to a host.

    Raises ValueError for unusable files.
    """
    from cryptography.hazmat.primitives.serialization import load_pem_private_key
    from cryptography.x509 import load_pem_x509_certificate
    from twisted.internet import ssl as typed
    from twisted.protocols.tls import TLSMemoryBIOFactory

    def read(name: str) -> bytes:
        with open(name, "rb") as file:
            return file.read()

    ssl: Any = typed
    try:
        trusted, identity = None, {}
        if files.ca is not None:
            marker = b"-----BEGIN CERTIFICATE-----"
            authorities = [
                ssl.Certificate.loadPEM(marker + part) for part in read(files.ca).split(marker)[1:]
            ]
            if not authorities:
                raise ValueError("the file has no certificate")
            trusted = ssl.trustRootFromCertificates(authorities)
        if files.certificate is not None:
            # Avoid ssl.PrivateCertificate, which uses a deprecated pyOpenSSL API.
            certificate = load_pem_x509_certificate(read(files.certificate))
            key = load_pem_private_key(read(files.key or files.certificate), None)
            if key.public_key() != certificate.public_key():
                raise ValueError("the key does not match the certificate")
            identity = {"certificate": certificate, "privateKey": key}
    except Exception as error:  # OpenSSL and Twisted raise many exception types
        names = ", ".join(name for name in files if name is not None)
        raise ValueError(
            f"cannot use {names}: {getattr(error, 'strerror', None) or error}; "
            "certificates and keys must be in PEM format"
        ) from None

    trust = {"trustRoot": trusted} if trusted is not None else {}

    def wrap_factory(factory: Any, host: str) -> Any:
        try:
            options = ssl.optionsForClientTLS(host, extraCertificateOptions=identity, **trust)
        except Exception as error:  # OpenSSL and Twisted raise many exception types
            raise ValueError(f"{files.certificate or host}: {error}") from None
        return TLSMemoryBIOFactory(options, True, factory)

    return wrap_factory


def _describe_failure(reason: Failure) -> str:
    """Describe a lost connection, without OpenSSL error codes."""
    error: Any = reason.value
    parts = error.args[0] if type(error).__module__.startswith("OpenSSL") and error.args else None
    return (
        "; ".join(str(part[2]) for part in parts)
        if isinstance(parts, list)
        else str(reason.getErrorMessage())
    )


class _Connection(Protocol):
    transport: Any

    def __init__(self, driver: TwistedDriver) -> None:
        self._driver = driver

    def connectionMade(self) -> None:
        self.transport.setTcpNoDelay(True)
        self._driver._connection_made(self)

    def dataReceived(self, data: bytes) -> None:
        self._driver._received(self, data)

    def connectionLost(self, reason: Failure = connectionDone) -> None:
        self._driver._lost(self, _describe_failure(reason))


class _ConnectionFactory(ClientFactory):
    noisy = False

    def __init__(self, driver: TwistedDriver) -> None:
        self._driver = driver

    def buildProtocol(self, addr: object) -> _Connection:
        return _Connection(self._driver)

    def clientConnectionFailed(self, connector: object, reason: Failure) -> None:
        self._driver._failed(reason.getErrorMessage())
