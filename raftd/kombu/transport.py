"""The transport, which connects to the cluster and waits for messages."""

import os
import re
import socket
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from functools import partial
from itertools import cycle
from secrets import token_hex
from time import monotonic
from typing import Protocol

from kombu.transport import virtual

from raftd.client import Client, Refused, internal
from raftd.client.brokers.follow_ups import persist
from raftd.client.brokers.kombu_errors import as_operational_errors
from raftd.client.brokers.support import acquire_client, release_client
from raftd.client.errors import CONNECTION_ERRORS
from raftd.client.internal import SessionKey
from raftd.kombu.channel import Channel
from raftd.kombu.routes import Lifetime, Routes
from raftd.protocol.connection.url_parameters import without_secrets

#: Seconds after which the delivery of a backlog yields to the event loop.
_DELIVERY_S = 0.01


class _Address(Protocol):
    """The parts of a URL in a `kombu.Connection`. `alt` lists the URLs for a failover."""

    alt: Sequence[str]
    transport_cls: str
    hostname: str
    port: int | None


class _EventLoop(Protocol):
    """kombu's event loop, which a Celery worker runs."""

    def add_reader(self, reader: socket.socket, on_readable: Callable[[], None], /) -> None: ...
    def remove_reader(self, reader: socket.socket, /) -> None: ...


def _find_url(connection: _Address) -> str:
    """Return the current URL of a kombu connection. Raises ValueError.

    When kombu switches to an alternate URL, it splits that URL into scheme, host and port. URLs
    with several nodes or with parameters cannot be split this way, so they are rejected here.
    """
    for url in connection.alt:
        if url.startswith("raftd") and not re.fullmatch(r"[^,?]+:\d+/?", url):
            raise ValueError(
                f"invalid alternate URL {without_secrets(url)!r}: expected one HOST:PORT and no "
                "parameters; list all nodes in one URL instead, such as raftd://a,b,c:11301"
            )
    host = connection.hostname
    if not connection.port or "://" in host:
        return host
    scheme = "raftds" if connection.transport_cls == "raftds" else "raftd"
    return f"{scheme}://{f'[{host}]' if ':' in host else host}:{connection.port}"


class Transport(virtual.Transport):
    """A kombu connection. Connections in the same process share clients."""

    Channel = Channel
    #: kombu's parser rejects URLs with several ports or with raftd's parameters.
    can_parse_url = True
    driver_type = driver_name = "raftd"
    implements = virtual.Transport.implements.extend(
        asynchronous=True,
        batch_publish=True,
        exchange_type=frozenset(["direct", "topic", "fanout"]),
    )
    connection_errors = (*virtual.Transport.connection_errors, *CONNECTION_ERRORS)
    channel_errors = (*virtual.Transport.channel_errors, Refused)
    #: Errors after which kombu reconnects and retries.
    recoverable_connection_errors = connection_errors
    recoverable_channel_errors = ()
    _raftd: Client | None = None

    def establish_connection(self) -> Transport:
        if self.client.transport_options.get("global_keyprefix"):
            raise ValueError(
                "the transport option global_keyprefix would not separate applications in raftd; "
                "remove it, call raftd.celery.configure(app, namespace=NAME), and give each "
                "application its own queue names (see `raftd docs frameworks several`)"
            )
        self._connect()
        self._reset()
        self.routes = Routes(self.client.alt or [_find_url(self.client)])
        super().establish_connection()
        return self

    def _reset(self) -> None:
        self._pid = os.getpid()
        #: The queues that this connection has declared.
        self.lifetimes: dict[str, Lifetime] = {}
        #: The part of a mailbox's name that is unique to this connection.
        self.owner = token_hex(4)
        self._loop: _EventLoop | None = None
        self._wakeup_reader, self._wakeup_writer = socket.socketpair()
        self._wakeup_writer.setblocking(False)

    def check_process(self) -> None:
        """After a fork, leave the session, its messages and its queues to the parent process."""
        if self._pid != os.getpid():
            self._raftd = None
            self._wakeup_reader.close()
            self._wakeup_writer.close()
            self._reset()
            for channel in self.channels:
                channel.reset()

    @property
    def raftd(self) -> Client:
        """The client of this process."""
        self.check_process()
        return self._raftd or self._connect()

    @property
    def session(self) -> SessionKey:
        """The client's current session. A restored cluster can repeat the number of a session."""
        return internal.find_session_key(self.raftd)

    @as_operational_errors()
    def _connect(self) -> Client:
        url = _find_url(self.client)
        # A task keeps trying, so kombu has no opportunity to switch to an alternate URL.
        urls = [url, *(other for other in self.client.alt if other.startswith("raftd"))]
        connect = partial(self._connect_to_next, cycle(dict.fromkeys(urls)))
        self._raftd = client = persist(acquire_client(url, self), connect)
        return client

    def _connect_to_next(self, urls: Iterator[str]) -> Client:
        release_client(self)
        client = acquire_client(next(urls), self)
        # Divide the timeout among the URLs, because kombu applies it to all attempts combined.
        client.connect((self.client.connect_timeout or 10) / max(1, len(self.client.alt)))
        return client

    def close_connection(self, connection: Transport) -> None:
        self.check_process()
        super().close_connection(connection)
        release_client(self)
        if self._loop is not None:
            self._loop.remove_reader(self._wakeup_reader)
        self._wakeup_reader.close()
        self._wakeup_writer.close()

    def wake(self) -> None:
        """Wake the thread that waits for messages."""
        with suppress(OSError):  # the buffer is full, or the connection is closed
            self._wakeup_writer.send(b"x")

    def _deliver_next(self) -> bool:
        """Deliver the next received message of each channel. Return whether there was one."""
        self.check_process()
        # sum() calls every channel. any() would stop at the first one with a message.
        return sum(channel.deliver_next() for channel in [*self.channels]) > 0

    @as_operational_errors()
    def drain_events(self, connection: Transport, timeout: float | None = None) -> None:
        """Wait for a message and deliver it. Raises socket.timeout.

        A worker notices a request to stop only between these calls, so a backlog must not extend
        the call.
        """
        until_s = None if timeout is None else monotonic() + timeout
        while not self._deliver_next():
            self._wakeup_reader.settimeout(
                None if until_s is None else max(0.001, until_s - monotonic())
            )
            self._wakeup_reader.recv(4096)

    def register_with_event_loop(self, connection: Transport, loop: _EventLoop) -> None:
        self._loop = loop
        loop.add_reader(self._wakeup_reader, self._readable)

    def _readable(self) -> None:
        """Deliver messages for a limited time, and then return to the event loop.

        Celery's `solo` pool runs its tasks in this call, and notices a request to stop only later.
        """
        with suppress(BlockingIOError):
            self._wakeup_reader.recv(4096, socket.MSG_DONTWAIT)
        until_s = monotonic() + _DELIVERY_S
        while self._deliver_next():
            if monotonic() >= until_s:
                self.wake()
                return

    def as_uri(self, uri: str, include_password: bool = False, mask: str = "**") -> str:
        return uri if include_password else without_secrets(uri)
