"""I/O driver for the blocking client. A background thread renews reservations."""

from __future__ import annotations

import atexit
import os
import queue
import socket
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from math import inf
from typing import Any, Self

from raftd.client.calls.base import Call, T
from raftd.client.core.core import END_TIMEOUT_S
from raftd.client.core.reservations import Reservation, Subscription
from raftd.client.drivers.base import Driver
from raftd.client.drivers.polling import READ, WRITE, wait_until_ready
from raftd.client.retry import Duration, Retry
from raftd.client.tls import SecureSocket, describe_connection_error
from raftd.client.url import HostPort, url_or_default
from raftd.common.addresses import format_address

#: malloc() would allocate a larger buffer with mmap(), which is slow.
_RECV_BYTES = 120 << 10
#: Minimum time in seconds that the thread waits for I/O, even if a tick is due.
_MIN_WAIT_S = 0.001


ThreadSubscription = Subscription

#: Clients that `ThreadDriver.shared` has returned, by process id, arguments and $RAFTD_TOKEN.
_shared: dict[tuple[int, str, int, Duration | None, str | None], Any] = {}


class ThreadDriver(Driver):
    """A thread-safe I/O driver."""

    #: A class attribute, because another thread can fork before the constructor has finished.
    _socket: socket.socket | SecureSocket | None = None

    def __init__(
        self,
        url: str | None = None,
        *,
        name: str = "",
        timeout: Duration = 30.0,
        retry: Retry | None = None,
        cluster: str = "",
        silence_limit: Duration | None = None,
    ) -> None:
        super().__init__(
            url,
            name=name,
            timeout=timeout,
            retry=retry,
            cluster=cluster,
            silence_limit=silence_limit,
        )
        # gevent can patch these classes after this module is imported. The queues must be of the
        # same kind as the lock and the thread.
        self._new_queue: Callable[[], queue.SimpleQueue[Any]] = queue.SimpleQueue
        self._lock = threading.RLock()
        self._changed = threading.Condition(self._lock)
        self._wake_in, self._wake_out = socket.socketpair()
        self._wake_in.setblocking(False)
        self._wake_out.setblocking(False)
        self._wake_at_s = 0.0  # time until which the I/O thread sleeps
        self._is_connecting = False  # includes the TLS handshake
        self._unsent = b""
        #: Resolved addresses that have not been tried yet.
        self._untried: dict[HostPort, list[Any]] = {}
        self._thread = threading.Thread(target=self._run, name="raftd client", daemon=True)
        self._thread.start()

    @classmethod
    def shared(
        cls, url: str | None = None, number: int = 0, *, silence_limit: Duration | None = None
    ) -> Self:
        """Return the process-wide shared client for a URL and a silence limit.

        It is closed when the process exits. A forked child process gets a new client. Each `number`
        selects a different client, for programs that exceed the per-session subscription limit.
        Each call uses the current values of $RAFTD_URL and $RAFTD_TOKEN.
        """
        url = url_or_default(url)
        key = os.getpid(), url, number, silence_limit, os.environ.get("RAFTD_TOKEN")
        client: Self | None = _shared.get(key)
        if client is None or client.core.is_closed:
            client = _shared[key] = cls(url, silence_limit=silence_limit)
            atexit.register(client.close)
        return client

    def close(self) -> None:
        """Wait for pending `wait=False` calls, release unfinished jobs, and end the session."""
        self._end(keeps_jobs=False)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *exception: object) -> None:
        self.close()

    def _end(self, keeps_jobs: bool) -> object:
        """End the session. Return the reply, or None if no reply arrived."""
        if os.getpid() != self._pid:
            return None
        replies = self._new_queue()
        with self._lock:
            if self.core.is_closed:
                return None
            timeout_s = self._start_close(keeps_jobs, replies.put)
        try:
            return replies.get(timeout=min(timeout_s, threading.TIMEOUT_MAX))
        except queue.Empty:
            return None
        finally:
            self._stop()
            if threading.current_thread() is not self._thread:
                self._thread.join(END_TIMEOUT_S)

    def _stop(self) -> None:
        with self._lock:
            self.core.abandon()
            self._changed.notify_all()
        self._wake()

    # -- calls --------------------------------------------------------------------------------

    @property
    def _now_s(self) -> float:
        return time.monotonic()

    def _check_process(self) -> None:
        if os.getpid() != self._pid:
            raise RuntimeError("a client cannot be used after a fork; create one in each process")

    def _call(self, call: Call[T]) -> T:
        """Send a request and return its result."""
        if threading.current_thread() is self._thread:
            raise RuntimeError("cannot call client methods from a client callback")
        self._check_process()
        completed = self._new_queue()  # much faster than an Event
        result: list[Any] = []

        def done(reply: Any) -> None:
            result.append(reply)
            completed.put(None)

        with self._lock:
            self._start_call(call, done)
        try:
            completed.get()
        except BaseException:  # the caller was interrupted
            with self._lock:
                if result:
                    self.core.discard_result(result[0])
                else:
                    self.core.cancel_call(done, self._now_s)
                self._flush()
            call.interrupted()
            raise
        return call.parse(result[0])

    def _submit(self, call: Call[Any], done: Callable[[Any], None]) -> None:
        self._check_process()
        super()._submit(call, done)

    def _subscribe(self, tubes: list[str], prefetch: int, concurrency: int) -> Subscription:
        self._check_process()
        subscription = Subscription(tubes, prefetch, self._changed.notify_all, concurrency)
        self._invoke(self.core.subscribe, subscription)
        return subscription

    def _next(
        self, subscription: Subscription, timeout_s: float | None = None
    ) -> Reservation | None:
        """Wait for the next job. Return None if the subscription has ended. Raises TimeoutError."""
        deadline_s = inf if timeout_s is None else self._now_s + timeout_s
        self._check_process()
        with self._lock:
            while not self.core.is_closed and not subscription.is_closed:
                if (reservation := self._take(subscription)) is not None:
                    return reservation
                if (remaining_s := deadline_s - self._now_s) <= 0:
                    raise TimeoutError
                self._changed.wait(min(remaining_s, threading.TIMEOUT_MAX))
        return None

    # -- the thread ---------------------------------------------------------------------------

    def _fileno(self) -> int:
        return self._socket.fileno() if self._socket is not None else -1

    def _wake(self) -> None:
        with suppress(OSError):
            self._wake_out.send(b"x")

    def _flush(self) -> None:
        """Send the core's pending output. The caller must hold the lock.

        If possible, send in the calling thread, which is faster than waking the I/O thread.
        """
        with suppress(OSError):  # the I/O thread tries again and handles the error
            self._write()
        if self._unsent or self.core.next_tick() < self._wake_at_s:
            self._wake()

    def _write(self) -> None:
        """Send as much output as the socket accepts. Raises OSError."""
        self._unsent += self.core.output()
        if self._unsent and self._socket is not None and not self._is_connecting:
            with suppress(BlockingIOError):
                self._unsent = self._unsent[self._socket.send(self._unsent) :]

    def _run(self) -> None:
        try:
            self._serve()
        finally:  # even after an unexpected exception, so that no call waits forever
            self._stop()

    def _serve(self) -> None:
        while True:
            self._block_if_forked()
            if self.core.wants_connection(self._now_s):
                self._connect(*self.core.nodes.current)
            with self._lock:
                if self.core.is_closed:
                    self._drop("the client is closed")
                    break
                # Keep an earlier time, so that the next call need not wake the thread.
                tick_s, now_s = self.core.next_tick(), self._now_s
                if not now_s < self._wake_at_s < tick_s:
                    self._wake_at_s = tick_s
                wait_s = max(0.0, self._wake_at_s - now_s)
                events = {self._wake_in.fileno(): READ}
                if self._socket is not None:
                    events[self._socket.fileno()] = self._events(self._socket)
            ready = wait_until_ready(events, wait_s + _MIN_WAIT_S)
            self._block_if_forked()
            with self._lock:
                if self._wake_in.fileno() in ready:
                    with suppress(BlockingIOError):
                        self._wake_in.recv(4096)
                if self._fileno() in ready:
                    self._socket_ready(ready[self._fileno()])
                now_s = self._now_s
                if now_s >= self.core.next_tick() and not self.core.tick(now_s):
                    self._drop("")
                try:
                    self._write()
                except OSError as error:
                    self._drop(describe_connection_error(error))
        self._wake_in.close()
        self._wake_out.close()

    def _block_if_forked(self) -> None:
        """Suspend a greenlet that has survived a fork, so that the parent keeps its session.

        It cannot end, because `threading` has forgotten it and would raise KeyError.
        """
        if os.getpid() != self._pid:
            threading.Event().wait()

    def _events(self, current: socket.socket | SecureSocket) -> int:
        """Return the events to wait for."""
        if not self._is_connecting:
            return READ | (WRITE if self._unsent else 0)
        return READ if isinstance(current, SecureSocket) and not current.wants_to_write else WRITE

    def _connect(self, host: str, port: int, ip: str) -> None:
        """Start connecting to a host's next address. The lock is not held during DNS lookup."""
        try:
            untried = self._untried.get((host, port)) or socket.getaddrinfo(
                ip or host, port, type=socket.SOCK_STREAM
            )
            family, kind, protocol, _, address = untried[0]
            self._untried[host, port] = untried[1:]
            with self._lock:
                if self.core.is_closed:
                    return
                self._socket = socket.socket(family, kind, protocol)
                self._is_connecting = True
                self._socket.setblocking(False)
                self._socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                with suppress(BlockingIOError):
                    self._socket.connect(address)
                self.core.connected(self._now_s, self._credentials.read())
        except (OSError, UnicodeError) as error:
            with self._lock:
                self._drop(f"{format_address(host, port)}: {describe_connection_error(error)}")

    def _continue_connecting(self, current: socket.socket | SecureSocket, host: str) -> bool:
        """Continue connecting and return whether the connection is ready. Raises OSError."""
        if isinstance(current, SecureSocket):
            return current.do_handshake()
        error = current.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR)
        if error:
            raise OSError(error, os.strerror(error))
        if self._tls is None:
            return True
        self._socket = secure = SecureSocket(current, self._tls.context(), host)
        return secure.do_handshake()

    def _socket_ready(self, events: int) -> None:
        assert self._socket is not None
        if self._is_connecting:
            host, port, _ = self.core.nodes.current
            try:
                self._is_connecting = not self._continue_connecting(self._socket, host)
            except (OSError, ValueError) as error:
                self._drop(f"{format_address(host, port)}: {describe_connection_error(error)}")
                return
            if self._is_connecting:
                return
        if events & READ:
            try:
                data = self._socket.recv(_RECV_BYTES)
            except BlockingIOError:
                return
            except OSError as error:
                self._drop(describe_connection_error(error))
                return
            if not data:
                self._drop("the node closed the connection")
            elif not self.core.received(data, self._now_s):
                self._drop("")
            elif isinstance(self._socket, SecureSocket) and self._socket.is_at_eof:
                self._drop("the node closed the connection")

    def _drop(self, reason: str) -> None:
        """Close the connection. `reason` is "" if the core has detected the problem."""
        if self._socket is not None:
            self._socket.close()
            self._socket = None
        self._unsent = b""
        self.core.lost(self._now_s, reason)
