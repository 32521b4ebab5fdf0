"""A kombu transport that lets Celery use raftd as its broker.

    app = Celery(broker_url="raftd://a,b,c:11301")   # after `import raftd.kombu`

A queue is a tube, and a message is a job. The binding of a queue to an exchange is stored as an
empty declared tube, `kombu;EXCHANGE;ROUTING-KEY;QUEUE`.
"""

from __future__ import annotations

import logging
import os
import re
import socket
from collections.abc import Callable, Iterator
from contextlib import suppress
from datetime import datetime
from functools import partial
from importlib import import_module
from itertools import cycle
from queue import Empty
from time import monotonic
from typing import Any, NamedTuple
from uuid import uuid4

from kombu.transport import TRANSPORT_ALIASES, virtual
from kombu.transport.base import to_rabbitmq_queue_arguments
from kombu.transport.virtual.base import queue_declare_ok_t
from kombu.utils.json import dumps, loads

from raftd.client import (
    Client,
    Conflict,
    Job,
    Jobs,
    NotAuthorized,
    Refused,
    Unreachable,
)
from raftd.client.brokers.attempts import persist, publish
from raftd.client.brokers.support import (
    MAX_PREFETCH,
    TASK_TTR_S,
    acquire_client,
    celery_worker_started,
    count_allowed_copies,
    event_exchanges,
    release_client,
    to_priority,
)
from raftd.client.errors import CONNECTION_ERRORS
from raftd.client.url_parameters import without_secrets

log = logging.getLogger("raftd.kombu")

#: Default number of unacknowledged messages per channel.
_PREFETCH = 100
#: Maximum time in seconds before an unused auto-delete queue is removed.
_AUTO_DELETE_S = 600
#: Maximum number of queues in one atomic put.
_QUEUES_PER_PUT = 100


def to_tube(name: str) -> str:
    """Convert a kombu name to a tube name, escaping invalid characters in hexadecimal.

    >>> to_tube("celery@host.pidbox")
    'celery(40)host.pidbox'
    """
    return re.sub(
        rb"^-|[^A-Za-z0-9+/.$_-]", lambda match: b"(%02x)" % match[0][0], name.encode()
    ).decode()


def from_tube(tube: str) -> str:
    """Convert a tube name back to a kombu name.

    >>> from_tube("celery(40)host.pidbox")
    'celery@host.pidbox'
    """
    return re.sub(
        rb"\((..)\)", lambda match: bytes.fromhex(match[1].decode()), tube.encode()
    ).decode()


def _binding_tube(*names: str) -> str:
    return ";".join(["kombu", *map(to_tube, names)])


def _parse_eta(headers: dict[str, Any]) -> datetime | None:
    """Return the time at which a message's task is due, or None if it is due now."""
    with suppress(TypeError, ValueError):
        eta = datetime.fromisoformat(headers.get("eta") or "")
        # Without a time zone, only the worker can interpret the time, so the job is not delayed.
        return eta if eta.tzinfo is not None else None
    return None


def _find_url(connection: Any) -> str:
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


class _Lifetime(NamedTuple):
    """A tube's lifetime: whether it is temporary, and the idle time after which it expires."""

    is_temporary: bool = False
    expires_s: float | None = None


class QoS(virtual.QoS):
    """The unacknowledged messages of a channel."""

    def ack(self, delivery_tag: str) -> None:
        self.channel.finish(delivery_tag, Job.delete)
        super().ack(delivery_tag)

    def reject(self, delivery_tag: str, requeue: bool = False) -> None:
        """Bury the message's job, or requeue it and record a failed attempt."""
        if requeue:
            self.channel.finish(delivery_tag, Job.fail, "requeued by the worker")
        else:
            self.channel.finish(delivery_tag, Job.bury, "rejected by the worker")
        super().ack(delivery_tag)


class Channel(virtual.Channel):
    """A channel, with one subscription to all queues that it consumes."""

    QoS = QoS
    supports_fanout = True

    def __init__(self, connection: Transport, **options: Any) -> None:
        super().__init__(connection, **options)
        self._transport = connection  # `self.connection` is None once the channel is closed
        self._no_ack: set[str] = set()  # queues whose messages need no acknowledgement
        self.reset()

    def reset(self) -> None:
        """Start without messages or temporary queues, as a new channel or in a forked process."""
        self._jobs: Jobs | None = None
        self._consumed: set[str] = set()  # auto-delete queues that this channel has consumed
        self._exclusive: set[str] = set()  # queues that are deleted with the channel
        self._unfinished: dict[str, Job] = {}  # by delivery tag

    @property
    def _client(self) -> Client:
        return self._transport.raftd

    # -- publish ------------------------------------------------------------------------------

    def basic_publish(
        self, message: dict[str, Any], exchange: str, routing_key: str, **options: Any
    ) -> None:
        if exchange in event_exchanges and self._client.last_error:
            return  # monitoring events must not block the worker while no node is reachable
        self._inplace_augment_message(message, exchange, routing_key)
        properties, headers = message["properties"], message["headers"]
        # kombu retries a publish with the same properties. The key prevents a duplicate.
        key = properties.setdefault("raftd_key", str(uuid4()))
        # Do not set a TTL on tasks: a worker must receive an expired task to report it as revoked.
        expiration = None if "task" in headers else properties.get("expiration")
        body = dumps(message).encode()
        queues = persist(self._client, partial(self._lookup, exchange, routing_key))
        tubes = sorted({to_tube(queue or "") for queue in queues})
        step = min(_QUEUES_PER_PUT, 1 + count_allowed_copies(body))
        for start in range(0, len(tubes), step):
            publish(
                self._client,
                tubes[start],
                body,
                copy_to=tubes[start + 1 : start + step],
                only_existing=bool(exchange),
                run_at=_parse_eta(headers),
                ttr=TASK_TTR_S,
                ttl=max(1, int(expiration)) / 1000 if expiration else None,
                priority=to_priority(min(max(0, properties.get("priority") or 0), 9)),
                key=f"{key} {tubes[start]}",
            )

    # -- consume ------------------------------------------------------------------------------

    def basic_qos(
        self, prefetch_size: int = 0, prefetch_count: int = 0, apply_global: bool = False
    ) -> None:
        super().basic_qos(prefetch_size, prefetch_count, apply_global)
        if self._jobs is not None:
            self._jobs.set_prefetch(self._prefetch)

    @property
    def _prefetch(self) -> int:
        return min(self.qos.prefetch_count or _PREFETCH, MAX_PREFETCH)

    def set_concurrency(self, concurrency: int) -> None:
        """Declare the number of messages that the consumer processes at the same time."""
        if self._jobs is not None:
            self._jobs.set_concurrency(min(max(1, concurrency), MAX_PREFETCH))

    def basic_consume(self, queue: str, no_ack: bool, *arguments: Any, **options: Any) -> None:
        super().basic_consume(queue, no_ack, *arguments, **options)
        (self._no_ack.add if no_ack else self._no_ack.discard)(queue)
        if self.connection.lifetimes.get(queue, _Lifetime()).is_temporary:
            self._consumed.add(queue)
        self._end_subscription()

    def basic_cancel(self, consumer_tag: str) -> None:
        super().basic_cancel(consumer_tag)
        self._end_subscription()

    def _end_subscription(self) -> None:
        """End the subscription. `deliver_next` starts a new one for the current queues."""
        if self._jobs is not None:
            self._jobs.stop()
            self._jobs = None
        if self.connection is not None:  # Celery also cancels consumers of closed channels
            self.connection.wake()

    def deliver_next(self) -> bool:
        """Deliver the next received message to its consumer. Return whether there was a message."""
        if self._jobs is None:
            if not self._active_queues:
                return False
            self._jobs = self._client.jobs(
                *map(to_tube, self._active_queues),
                prefetch=self._prefetch,
                auto_start=not celery_worker_started.is_set(),
            )
            self._jobs.on_arrival(self.connection.wake)
        while (job := self._jobs.get_nowait()) is not None:
            if (message := self._receive(job)) is not None:
                queue = from_tube(job.tube)
                if queue in self._no_ack:
                    self.qos.ack(message["properties"]["delivery_tag"])
                self.connection._deliver(message, queue)
                return True
        return False

    def _receive(self, job: Job) -> dict[str, Any] | None:
        """Decode the message in a job. Bury the job if it is invalid."""
        tag = f"{job.id}.{job.token}"
        self._unfinished[tag] = job
        try:
            message: dict[str, Any] = loads(job.body)
            properties = message["properties"]
            properties["delivery_tag"] = tag
            # Remove the idempotency key, or a republished message would be dropped.
            properties.pop("raftd_key", None)
            properties["delivery_info"]["redelivered"] = job.reserves > 1
        except (KeyError, TypeError, ValueError) as error:
            log.error("buried job %d in tube %s: not a kombu message", job.id, job.tube)
            self.finish(tag, Job.bury, error)
            return None
        return message

    def _get(self, queue: str) -> dict[str, Any]:
        while (job := self._client.reserve(to_tube(queue), timeout=0)) is not None:
            if (message := self._receive(job)) is not None:
                return message
        raise Empty

    def basic_get(self, queue: str, no_ack: bool = False, **options: Any) -> Any:
        message = super().basic_get(queue, no_ack, **options)
        if message is not None and no_ack:
            self.qos.ack(message.delivery_tag)
        return message

    def find_job(self, tag: str) -> Job | None:
        """Return the job of a message, or None if the message is finished."""
        return self._unfinished.get(tag)

    def finish(self, tag: str, method: Callable[..., None], *arguments: Any) -> None:
        """Call `method`, such as `Job.delete`, on a message's job without waiting for a reply."""
        self._transport.check_process()
        if (job := self._unfinished.pop(tag, None)) is not None:
            method(job, *arguments, wait=False)

    def _restore(self, message: Any) -> None:
        """Release a message's job when the channel is closed."""
        self.finish(message.delivery_tag, Job.release)

    # -- queues and bindings ------------------------------------------------------------------

    def prepare_queue_arguments(self, arguments: Any, **options: Any) -> Any:
        return to_rabbitmq_queue_arguments(arguments, **options)

    def queue_declare(self, queue: str = "", passive: bool = False, **options: Any) -> Any:
        if passive:  # the base class would create the queue
            return queue_declare_ok_t(queue, self._size(queue), 0)
        return persist(self._client, partial(super().queue_declare, queue, **options))

    def _new_queue(self, queue: str, **options: Any) -> None:
        arguments, is_exclusive = options.get("arguments") or {}, options.get("exclusive")
        expires_s, ttl_s = (
            arguments.get(name, 0) / 1000 or None for name in ("x-expires", "x-message-ttl")
        )
        if is_exclusive:
            lifetime = _Lifetime(True)
        elif options.get("auto_delete"):
            lifetime = _Lifetime(True, min(expires_s or _AUTO_DELETE_S, _AUTO_DELETE_S))
        else:
            # Ignore the TTL: it includes the delay, so tasks with an ETA could expire early.
            lifetime, ttl_s = _Lifetime(False, expires_s), None
        is_new = self._declare(to_tube(queue), lifetime, ttl_s)
        if is_new:
            self.state.queue_bindings_delete(queue)  # otherwise, kombu would not bind it again
        # An existing queue may be in use. Only a Celery worker's mailbox can safely be taken over.
        is_own = is_new or queue.endswith(".pidbox")
        if is_exclusive and is_own and queue not in self.connection.lifetimes:
            self._exclusive.add(queue)
            if not is_new:  # a restarted worker must not receive stale commands
                self._purge(queue)
        self.connection.lifetimes[queue] = lifetime

    def _declare(self, tube: str, lifetime: _Lifetime, ttl_s: float | None = None) -> bool:
        """Declare a tube, and return whether it is new. An existing policy takes precedence."""
        is_new = self._client.declare(tube, temporary=lifetime.is_temporary)
        if is_new and (lifetime.expires_s or ttl_s):
            policy = {"expires_s": lifetime.expires_s or 1, "ttl_s": ttl_s}
            with suppress(Conflict):
                self._client.set_policy(tube, policy, version=0)
        return is_new

    def _undeclare(self, tube: str) -> None:
        found = self._client.policy(tube)
        if found is not None and found.policy.expires_s:
            self._client.set_policy(tube, None)
        try:
            self._client.undeclare(tube)
        except NotAuthorized:
            raise
        except Refused as reason:  # the tube is already undeclared, or it has reserved jobs
            log.debug("%s", reason)

    def _queue_bind(self, exchange: str, routing_key: str, pattern: object, queue: str) -> None:
        is_temporary, expires_s = self.connection.lifetimes.get(queue, _Lifetime())
        # Consumers do not renew a binding's lease, so the session must keep the binding alive.
        lifetime = _Lifetime(True) if is_temporary else _Lifetime(bool(expires_s), expires_s)
        tube = _binding_tube(exchange, routing_key, queue)
        persist(self._client, partial(self._declare, tube, lifetime))

    def get_table(self, exchange: str) -> list[tuple[str, object, str]]:
        """Return the bindings of an exchange."""
        table = []
        prefix = _binding_tube(exchange, "")
        # A removed binding's tube exists until all sessions that declared it have ended.
        for binding in self._client.tubes(after=prefix, only_declared=True):
            if not binding.tube.startswith(prefix):
                break
            routing_key, queue = map(from_tube, binding.tube.removeprefix(prefix).split(";"))
            table.append(self.typeof(exchange).prepare_bind(queue, exchange, routing_key, {}))
        return table

    def queue_unbind(
        self, queue: str, exchange: str = "", routing_key: str = "", *arguments: Any, **options: Any
    ) -> None:
        self.state.binding_delete(queue, exchange, routing_key)
        self._undeclare(_binding_tube(exchange, routing_key, queue))

    def queue_delete(
        self, queue: str, if_unused: bool = False, if_empty: bool = False, **options: Any
    ) -> None:
        stats = self._client.stats(to_tube(queue))
        if stats is not None and ((if_unused and stats.watching) or (if_empty and stats.ready)):
            return
        for exchange, routing_key, _ in list(self.state.queue_bindings(queue)):
            self.queue_unbind(queue, exchange, routing_key)
        self._purge(queue)
        self._undeclare(to_tube(queue))
        self.connection.lifetimes.pop(queue, None)
        self._exclusive.discard(queue)
        self._consumed.discard(queue)

    def _size(self, queue: str) -> int:
        stats = self._client.stats(to_tube(queue))
        return stats.ready if stats is not None else 0

    def _purge(self, queue: str) -> int:
        tube = to_tube(queue)
        return self._client.clear(tube, "delayed") + self._client.clear(tube, "ready")

    def close(self) -> None:
        """Close the channel and delete its temporary queues, which would otherwise outlive it."""
        self._transport.check_process()
        is_used = self._jobs is not None or self._exclusive or self._consumed
        try:
            if is_used and not self.closed and not self._client.last_error:
                self._end_subscription()
                if self._consumed:
                    self._client.flush()  # so that this channel no longer counts as a consumer
                for queue in self._exclusive | self._consumed:
                    self.queue_delete(queue, if_unused=queue not in self._exclusive)
        finally:
            super().close()


class Transport(virtual.Transport):
    """A kombu connection. Connections in the same process share clients."""

    Channel = Channel
    #: kombu's parser rejects URLs with several ports or with raftd's parameters.
    can_parse_url = True
    driver_type = driver_name = "raftd"
    implements = virtual.Transport.implements.extend(
        asynchronous=True, exchange_type=frozenset(["direct", "topic", "fanout"])
    )
    connection_errors = (*virtual.Transport.connection_errors, *CONNECTION_ERRORS)
    channel_errors = (*virtual.Transport.channel_errors, Refused)
    #: Errors after which kombu reconnects and retries.
    recoverable_connection_errors = connection_errors
    recoverable_channel_errors = ()
    _raftd: Client | None = None

    def establish_connection(self) -> Transport:
        self._connect()
        self._reset()
        super().establish_connection()
        return self

    def _reset(self) -> None:
        self._pid = os.getpid()
        #: The queues that this connection has declared.
        self.lifetimes: dict[str, _Lifetime] = {}
        self._loop: Any = None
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

    def _connect(self) -> Client:
        url = _find_url(self.client)
        # A task keeps trying, so kombu has no opportunity to switch to an alternate URL.
        urls = [url, *(other for other in self.client.alt if other.startswith("raftd"))]
        connect = partial(self._connect_to_next, cycle(dict.fromkeys(urls)))
        self._raftd = client = persist(acquire_client(url, self), connect)
        self._session = client.session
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

    def _deliver_arrived(self) -> bool:
        """Deliver all received messages. Return whether there were any."""
        if self.raftd.session != self._session:
            raise Unreachable("the cluster has ended the session and released its messages")
        has_delivered = False
        # sum() calls every channel. any() would stop at the first one with a message.
        while sum(channel.deliver_next() for channel in [*self.channels]):
            has_delivered = True
        return has_delivered

    def drain_events(self, connection: Transport, timeout: float | None = None) -> None:
        """Wait for messages and deliver them. Raises socket.timeout."""
        until_s = None if timeout is None else monotonic() + timeout
        while not self._deliver_arrived():
            self._wakeup_reader.settimeout(
                None if until_s is None else max(0.001, until_s - monotonic())
            )
            self._wakeup_reader.recv(4096)

    def register_with_event_loop(self, connection: Transport, loop: Any) -> None:
        self._loop = loop
        loop.add_reader(self._wakeup_reader, self._readable)

    def _readable(self) -> None:
        with suppress(BlockingIOError):
            self._wakeup_reader.recv(4096, socket.MSG_DONTWAIT)
        self._deliver_arrived()

    def as_uri(self, uri: str, include_password: bool = False, mask: str = "**") -> str:
        return uri if include_password else without_secrets(uri)


with suppress(ImportError):  # kombu can be used without Celery
    import_module("raftd.celery")

TRANSPORT_ALIASES.update(raftd="raftd.kombu:Transport", raftds="raftd.kombu:Transport")
