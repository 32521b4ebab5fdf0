"""The channel, which publishes and consumes messages, and declares queues.

kombu's virtual channel polls its queues. This class replaces that with one subscription, and maps
each acknowledgement or rejection of a message to a change of the message's job.
"""

import logging
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from hashlib import blake2b
from queue import Empty
from secrets import token_hex
from threading import Timer
from time import monotonic
from typing import Any

from kombu.exceptions import ChannelError
from kombu.transport import virtual
from kombu.transport.base import to_rabbitmq_queue_arguments
from kombu.transport.virtual.base import queue_declare_ok_t
from kombu.transport.virtual.exchange import ExchangeType
from kombu.utils.json import loads

from raftd.client import (
    Client,
    Conflict,
    Job,
    Jobs,
    NotAuthorized,
    Refused,
    Stats,
    Unreachable,
    internal,
)
from raftd.client.brokers.death_log import log_deaths
from raftd.client.brokers.follow_ups import (
    build_put,
    choose_timeout,
    is_in_waiting_task,
    persist,
    publish,
    rule_out_postponing,
)
from raftd.client.brokers.kombu_errors import as_operational_errors
from raftd.client.brokers.put_batch import PutBatch, find_batch
from raftd.client.brokers.reports import STARTED, AttemptReport, delete_reported
from raftd.client.brokers.result_links import next_task, prepare_link_keys
from raftd.client.brokers.store_names import to_key_prefix
from raftd.client.brokers.support import (
    MAX_PREFETCH,
    REFUSED_RETRY_S,
    celery_worker_created,
    celery_worker_started,
    count_allowed_copies,
    event_exchanges,
)
from raftd.client.calls import tubes as tube_calls
from raftd.client.calls.attempts import current_attempt
from raftd.client.calls.base import Call
from raftd.client.calls.rights import ReadRights
from raftd.client.core.core import Core
from raftd.client.errors import NO_ROOM_ERRORS
from raftd.client.internal import SessionKey
from raftd.kombu.batch import PublishBatch
from raftd.kombu.bindings import read_bindings, warn_of_hidden_bindings
from raftd.kombu.events import EventSender
from raftd.kombu.messages import (
    Fields,
    encode_message,
    find_job_options,
    is_event,
    is_rpc_result,
    move_options_to_headers,
)
from raftd.kombu.names import binding_prefix, binding_tube, to_private_name, to_tube
from raftd.kombu.routes import Lifetime, Route

log = logging.getLogger("raftd.kombu")

#: Default number of unacknowledged messages per channel.
_PREFETCH = 100
#: Maximum time in seconds before an unused auto-delete queue is removed.
_AUTO_DELETE_S = 600
#: Maximum number of queues in one atomic put.
_QUEUES_PER_PUT = 100
#: Seconds for which no job is reserved early after an expected end has not come.
_EARLY_PAUSE_S = 60
_ORDER_STRATEGIES = ("priority", "sorted", "round_robin")


class QoS(virtual.QoS):
    """The unacknowledged messages of a channel."""

    def ack(self, delivery_tag: str) -> None:
        if (report := self.channel.find_report(delivery_tag)) is None:
            self.channel.finish(delivery_tag, Job.delete)
        else:
            self.channel.finish(delivery_tag, delete_reported, report)
        super().ack(delivery_tag)

    def reject(self, delivery_tag: str, requeue: bool = False) -> None:
        """Bury the message's job, or requeue it and record a failed attempt."""
        method, action = (Job.fail, "requeued") if requeue else (Job.bury, "rejected")
        report = self.channel.find_report(delivery_tag) or STARTED
        error = report.error or f"{action} by the worker"
        self.channel.finish(delivery_tag, partial(method, traceback=report.traceback), error)
        super().ack(delivery_tag)


class Channel(virtual.Channel):
    """A channel, with one subscription to all queues that it consumes."""

    QoS = QoS
    supports_fanout = True
    from_transport_options = (
        *virtual.Channel.from_transport_options,
        *("queue_order_strategy", "reverse_priority"),
    )
    #: The order in which queues with a backlog are served. `priority` is the listed order.
    queue_order_strategy = "priority"
    #: Whether priority 0 runs first, as with Redis.
    reverse_priority = False

    def __init__(self, connection: virtual.Transport, **options: Any) -> None:
        super().__init__(connection, **options)
        if self.queue_order_strategy not in _ORDER_STRATEGIES:
            raise ValueError(
                f"invalid queue_order_strategy {self.queue_order_strategy!r}: must be priority, "
                "sorted or round_robin"
            )
        self._transport = connection  # `self.connection` is None once the channel is closed
        self._no_ack: set[str] = set()  # queues whose messages need no acknowledgement
        self.reset()

    def reset(self) -> None:
        """Start without messages or temporary queues, as a new channel or in a forked process."""
        self._jobs: Jobs | None = None
        self._declared: tuple[Jobs, int] | None = None  # the last call of `set_concurrency`
        self._subscribed: dict[str, str] = {}  # the queues of the subscription, by tube
        self._session: SessionKey | None = None  # the session on which the consumers depend
        self._consumed: set[str] = set()  # auto-delete queues that this channel has consumed
        self._exclusive: set[str] = set()  # queues that are deleted with the channel
        self._unfinished: dict[str, Job] = {}  # by delivery tag
        self._earlier: set[str] = set()  # the tags of those that precede the subscription
        self._subscribed_prefetch = 0  # the part of the prefetch count that the subscription has
        self._reports: dict[str, AttemptReport] = {}  # for these jobs, by delivery tag
        #: The tags that were passed to `expect_end`, and whether their end is still expected.
        self._ending: dict[str, bool] = {}
        self._early_after_s = 0.0  # the end of the pause of `expect_end`
        self._is_refused = False  # whether the channel pauses after a refused subscription
        self._events = EventSender()

    @property
    def _client(self) -> Client:
        return self._transport.raftd

    def _find_timeout(self, timeout_s: float | None = None) -> float | None:
        """Return `timeout_s` or the connection's timeout, or None for the client's timeout."""
        # If kombu reconnects to declare a queue, it then publishes on the old channel. After a
        # connection error, it repeats the publish on the new one.
        if (connection := self._transport.client) is None:
            raise Unreachable("the connection of this channel is closed")
        return choose_timeout(timeout_s or connection.connect_timeout)

    def _read_stats(self, queue: str) -> Stats | None:
        timeout_s = self._find_timeout()
        return internal.call(self._client, tube_calls.stats(self.find_tube(queue)), timeout_s)

    def _own_name(self, queue: str) -> str:
        """Return the name under which the cluster stores a queue of this connection.

        Each connection has its own copy of a temporary mailbox. Two workers with the same name
        then both receive all commands, and neither deletes the mailbox of the other.
        """
        is_temporary = self._transport.lifetimes.get(queue, Lifetime()).is_temporary
        is_mailbox = is_temporary and queue.endswith(".pidbox")
        return to_private_name(queue, self._transport.owner) if is_mailbox else queue

    def find_tube(self, queue: str) -> str:
        return to_tube(self._own_name(queue))

    # -- publish ------------------------------------------------------------------------------

    def create_publish_batch(self, max_size: int) -> PublishBatch:
        return PublishBatch(self, max_size)

    @as_operational_errors()
    def basic_publish(
        self,
        message: Fields,
        exchange: str,
        routing_key: str,
        batch: PutBatch | None = None,
        **options: Any,
    ) -> None:
        timeout_s = self._find_timeout(options.get("timeout"))
        if exchange in event_exchanges:
            send = partial(self._publish, message, exchange, routing_key, batch)
            self._events.send(self._client, send, timeout_s)
        else:
            self._publish(message, exchange, routing_key, batch, timeout_s)

    def _publish(
        self,
        message: Fields,
        exchange: str,
        routing_key: str,
        batch: PutBatch | None,
        timeout_s: float | None,
    ) -> None:
        self._inplace_augment_message(message, exchange, routing_key)
        move_options_to_headers(message)
        # kombu retries a publish with the same properties. The key prevents a duplicate.
        key = message["properties"].setdefault("raftd_key", token_hex(16))
        prefix = to_key_prefix(key)
        # The tasks of a chord's callback share a key.
        key = [
            key,
            message["properties"].get("correlation_id"),
            message["headers"].get("group_index"),
        ]
        level = self._get_message_priority(message)
        body = encode_message(message)
        client = self._client
        route = partial(self._route, timeout_s, exchange, routing_key, is_event(message))
        queues = persist(client, route) if exchange else self._lookup(exchange, routing_key)
        tubes = sorted({to_tube(queue or "") for queue in queues})
        step = min(_QUEUES_PER_PUT, 1 + count_allowed_copies(body))
        job_options = find_job_options(message, level, self.reverse_priority)
        only_existing = bool(exchange) or is_rpc_result(message, routing_key)
        is_retry = job_options["is_retry"]

        task_id, results = next_task.get() or (None, None)
        if len(tubes) > 1 or task_id != message["properties"].get("correlation_id"):
            results = None

        def prepare(tubes: list[str], suffix: str = "") -> Callable[[], Call[int]]:
            tube, *copy_to = tubes
            digest = blake2b(f"{key} {tube}{suffix}".encode(), digest_size=16).hexdigest()
            options = job_options | {
                "key": prefix + digest,
                "copy_to": copy_to,
                "only_existing": only_existing,
                "link_keys": prepare_link_keys(client, results, timeout_s),
            }
            build = partial(build_put, tube, body, options)
            return lambda: internal.with_timeout(client, build(), timeout_s)

        @as_operational_errors()
        def put(tubes: list[str], suffix: str = "") -> int | None:
            if is_retry:
                rule_out_postponing()
            id = publish(client, prepare(tubes, suffix))
            if self._find_outdated(exchange):
                # The put may have reached a restored cluster, which skipped the missing queues.
                created = persist(client, partial(self._declare_again, timeout_s, exchange))
                if id is None:
                    return put(tubes, suffix)
                if skipped := [tube for tube in tubes if tube in created]:
                    put(skipped, f"{suffix} again")
            return id

        batch = find_batch() or batch  # a group that is sent within a batch flushes its own
        if batch is not None and len(tubes) == 1 and not is_retry:
            batch.add(client, prepare(tubes), partial(put, tubes))
            return
        for start in range(0, len(tubes), step):
            id = put(tubes[start : start + step])
            if id and len(tubes) == 1 and is_retry and (attempt := current_attempt.get()):
                attempt.retry_id = id

    def _route(
        self, timeout_s: float | None, exchange: str, routing_key: str, is_optional: bool
    ) -> list[str | None]:
        """Return the queues that receive a message."""
        while True:
            self._declare_again(timeout_s, exchange)
            queues = self._find_queues(timeout_s, exchange, routing_key, is_optional)
            if not self._find_outdated(exchange):  # the lookup can start a new session
                return queues

    def _find_queues(
        self, timeout_s: float | None, exchange: str, routing_key: str, is_optional: bool
    ) -> list[str | None]:
        """Return the bound queues.

        Raises NotAuthorized if no queue is found and a binding can be hidden from the user, unless
        the message `is_optional`.
        """
        kind_name = self.state.exchanges.get(exchange, {}).get("type", "direct")
        if exchange and kind_name in self.exchange_types:  # nothing is bound to other types
            table, rights = self._read_table(timeout_s, exchange)
            kind = self.typeof(exchange)
            queues = list(kind.lookup(table, exchange, routing_key, None))
            key = routing_key if kind.type == "direct" else None
            if rights.find_gap(binding_prefix(exchange, key)):
                gap = rights.find_gap(binding_prefix(exchange))
                if not queues and not is_optional:
                    raise NotAuthorized(f"cannot find the queues of exchange {exchange!r}: {gap}")
                warn_of_hidden_bindings(exchange, gap)
            if queues or self.deadletter_queue is None:
                return queues
        return list(self._lookup(exchange, routing_key))

    def _find_outdated(self, exchange: str) -> list[Route]:
        return self._transport.routes.find_outdated(exchange, self._client, self._transport.session)

    def _declare_again(self, timeout_s: float | None, exchange: str) -> set[str]:
        """Declare the outdated tubes of an exchange, and return the tubes that were missing."""
        created = set()
        for route in self._find_outdated(exchange):
            session = self._transport.session
            if self._declare(timeout_s, route.tube, route.lifetime):
                created.add(route.tube)
            route.sessions[self._client] = session
        return created

    # -- consume ------------------------------------------------------------------------------

    def basic_qos(
        self, prefetch_size: int = 0, prefetch_count: int = 0, apply_global: bool = False
    ) -> None:
        """Limit the unacknowledged messages. A count of 0 requests as many as possible."""
        super().basic_qos(prefetch_size, prefetch_count or MAX_PREFETCH, apply_global)
        self._transport.wake()

    @property
    def _takes_turns(self) -> bool:
        """Whether the queues are served in turn.

        Each message then needs a new subscription, with another first tube. The cluster's own turns
        would let the urgent messages of one queue starve the others.
        """
        return self.queue_order_strategy == "round_robin" and len(self._active_queues) > 1

    def set_concurrency(self, concurrency: int) -> None:
        """Declare the number of messages that the consumer processes at the same time."""
        # A worker calls this for each task, and the client would have to switch threads.
        if self._jobs and not self._takes_turns and self._declared != (self._jobs, concurrency):
            self._jobs.set_concurrency(min(max(1, concurrency), MAX_PREFETCH))
            self._declared = self._jobs, concurrency

    def expect_end(self, job_id: int) -> str | None:
        """Reserve the next job early, because this job is about to end.

        Return the tag of its message, or None if no job is reserved early. That requires a consumer
        without spare messages.
        """
        tag = next((tag for tag, job in self._unfinished.items() if job.id == job_id), None)
        if tag is None or self._earlier or self._declared != (self._jobs, self.qos.prefetch_count):
            return None
        if monotonic() < self._early_after_s:
            return None
        self._ending[tag] = True
        self._update_prefetch()
        return tag

    def stop_expecting_end(self, tag: str) -> None:
        """Release the early job unless the message is finished, so that it does not wait."""
        if tag in self._ending:
            self._ending[tag] = False
            self._early_after_s = monotonic() + _EARLY_PAUSE_S
            self._transport.wake()

    def basic_consume(self, queue: str, no_ack: bool, *arguments: Any, **options: Any) -> None:
        lifetime = self.connection.lifetimes.get(queue, Lifetime())
        if not self._active_queues:
            self._session = lifetime.session if lifetime.is_temporary else self._transport.session
        super().basic_consume(queue, no_ack, *arguments, **options)
        if self.queue_order_strategy == "sorted":
            self._active_queues.sort()
        (self._no_ack.add if no_ack else self._no_ack.discard)(queue)
        if lifetime.is_temporary:
            self._consumed.add(queue)
        self._subscribe()

    def basic_cancel(self, consumer_tag: str) -> None:
        super().basic_cancel(consumer_tag)
        if self._active_queues and not self.closed:  # Celery also cancels on closed channels
            self._subscribe()
        else:
            self._end_subscription()

    def _end_subscription(self) -> None:
        if self._jobs is not None:
            self._jobs.stop()
            self._jobs, self._ending = None, {}

    def _subscribe(self) -> Jobs:
        """Replace the subscription with one that has no credit until `_update_prefetch`.

        A queue without a watcher can expire, or be deleted as unused. The channel therefore stays
        subscribed even if it has no room for a message.
        """
        client = self._client  # after a fork, this resets the channel
        queues = {self.find_tube(queue): queue for queue in self._active_queues}
        self._jobs = internal.watch(client, queues, self._transport.wake, self._jobs)
        self._subscribed, self._subscribed_prefetch = queues, 0
        self._earlier, self._ending = set(self._unfinished), {}
        self._transport.wake()
        return self._jobs

    def _update_prefetch(self) -> Jobs:
        """Give the subscription the part of the prefetch count that earlier messages leave."""
        jobs = self._jobs or self._subscribe()
        self._earlier = {tag for tag in self._earlier if tag in self._unfinished}
        limit = (self.qos.prefetch_count or _PREFETCH) + sum(self._ending.values())
        room = min(limit, MAX_PREFETCH) - len(self._earlier)
        prefetch = max(0, min(room, 1) if self._takes_turns else room)

        def send(core: Core, now_s: float) -> None:
            subscription = internal.find_subscription(jobs)
            subscription.auto_start = not celery_worker_started.is_set()
            core.set_prefetch(subscription, prefetch, now_s)

        if prefetch != self._subscribed_prefetch:
            internal.run_in_core(self._client, send)
            self._subscribed_prefetch = prefetch
        return jobs

    def deliver_next(self) -> bool:
        """Deliver the next received message to its consumer. Return whether there was a message."""
        if not self._active_queues or self._is_refused:
            return False
        if self._transport.session != self._session:
            raise Unreachable("the cluster has ended the session and released its messages")
        if self._ending and len(self._unfinished) >= self.qos.prefetch_count:
            # No process is free. An early job stays in the subscription while an end is expected.
            while not any(self._ending.values()) and (job := self._take(self._update_prefetch())):
                job.release(wait=False)
            return False
        while (job := self._take(self._update_prefetch())) is not None:
            queue, message = self._subscribed[job.tube], self._receive(job)
            if self._takes_turns:
                self._active_queues.remove(queue)
                self._active_queues.append(queue)
                self._subscribe()
            if message is not None:
                if queue in self._no_ack:
                    self.qos.ack(message["properties"]["delivery_tag"])
                self.connection._deliver(message, queue)
                return True
        return False

    def _take(self, jobs: Jobs) -> Job | None:
        """Return the next received job. A Celery worker survives a refusal, and asks again."""
        try:
            return jobs.get_nowait()
        except NotAuthorized as error:
            if not celery_worker_created.is_set() or is_in_waiting_task():
                raise
            log.error("cannot reserve jobs in tube %s: %s", ", ".join(self._subscribed), error)
        self._is_refused = True
        self._end_subscription()
        timer = Timer(REFUSED_RETRY_S, self._pause_ended)
        timer.daemon = True
        timer.start()
        return None

    def _pause_ended(self) -> None:
        self._is_refused = False
        self._transport.wake()

    def _receive(self, job: Job) -> Fields | None:
        """Decode the message in a job. Bury the job if it is invalid."""
        tag = f"{job.id}.{job.token}"
        self._unfinished[tag] = job
        log_deaths(internal.find_client(job))
        try:
            message: Fields = loads(job.body)
            properties = message["properties"]
            properties["delivery_tag"] = tag
            # Remove the idempotency key, or a republished message would be dropped.
            properties.pop("raftd_key", None)
            properties["delivery_info"]["redelivered"] = job.reserves > 1
            self.decode_body(message.get("body") or "", properties.get("body_encoding"))
        except (AttributeError, KeyError, TypeError, ValueError) as error:
            log.warning("job %d in tube %s is not a kombu message", job.id, job.tube)
            self.finish(tag, Job.bury, error)
            return None
        return message

    @as_operational_errors()
    def _get(self, queue: str) -> Fields:
        while (job := self._client.reserve(self.find_tube(queue), timeout=0)) is not None:
            if (message := self._receive(job)) is not None:
                return message
        raise Empty

    def basic_get(self, queue: str, no_ack: bool = False, **options: Any) -> virtual.Message | None:
        message = super().basic_get(queue, no_ack, **options)
        if message is not None and no_ack:
            self.qos.ack(message.delivery_tag)
        return message

    def find_job(self, tag: str) -> Job | None:
        """Return the job of a message, or None if the message is finished."""
        return self._unfinished.get(tag)

    def set_report(self, tag: str, report: AttemptReport) -> None:
        """Set the report that is sent when a message is acknowledged. Any thread can call this."""
        self._reports[tag] = report
        if tag not in self._unfinished:
            self._reports.pop(tag, None)

    def find_report(self, tag: str) -> AttemptReport | None:
        return self._reports.get(tag)

    def finish(self, tag: str, method: Callable[..., None], *arguments: object) -> None:
        """Call `method`, such as `Job.delete`, on a message's job without waiting for a reply."""
        self._transport.check_process()
        if (job := self._unfinished.pop(tag, None)) is not None:
            self._reports.pop(tag, None)
            if was_ending := self._ending.pop(tag, None) is not None:
                self._update_prefetch()  # first, or the job would return its credit a second time
            method(job, *arguments, wait=False)
            if self._ending or was_ending or tag in self._earlier:
                self._transport.wake()

    def _restore(self, message: virtual.Message) -> None:
        """Release a message's job when the channel is closed."""
        self.finish(message.delivery_tag, Job.release)

    # -- queues and bindings ------------------------------------------------------------------

    def prepare_queue_arguments(self, arguments: Fields, **options: Any) -> Fields:
        return to_rabbitmq_queue_arguments(arguments, **options)

    @as_operational_errors()
    def queue_declare(
        self, queue: str = "", passive: bool = False, **options: Any
    ) -> queue_declare_ok_t:
        if not passive:
            return persist(self._client, partial(super().queue_declare, queue, **options))
        # The base class would create the queue.
        if (stats := self._read_stats(queue)) is None:
            text = f"NOT_FOUND - no queue {queue!r}"
            raise ChannelError(text, (50, 10), "Channel.queue_declare", "404")
        return queue_declare_ok_t(queue, stats.ready, stats.watching)

    def _new_queue(self, queue: str, **options: Any) -> None:
        arguments, is_exclusive = options.get("arguments") or {}, options.get("exclusive")
        expires_s, ttl_s = (
            arguments.get(name, 0) / 1000 or None for name in ("x-expires", "x-message-ttl")
        )
        if is_exclusive:
            lifetime = Lifetime(True)
        elif options.get("auto_delete"):
            lifetime = Lifetime(True, min(expires_s or _AUTO_DELETE_S, _AUTO_DELETE_S))
        else:
            # Ignore the TTL: it includes the delay, so tasks with an ETA could expire early.
            lifetime, ttl_s = Lifetime(False, expires_s), None
        previous = self.connection.lifetimes.get(queue, Lifetime())
        self.connection.lifetimes[queue] = lifetime  # `find_tube` depends on it
        is_new, lifetime = self._try_to_declare(self.find_tube(queue), lifetime, ttl_s)
        self.connection.lifetimes[queue] = lifetime
        if is_new or previous.session != self._transport.session:
            self.state.queue_bindings_delete(queue)  # otherwise, kombu would not bind it again
        if is_exclusive and is_new:  # an existing queue may be in use
            self._exclusive.add(queue)

    def _try_to_declare(
        self, tube: str, lifetime: Lifetime, ttl_s: float | None = None
    ) -> tuple[bool, Lifetime]:
        """Declare a tube. Return whether it is new, and its lifetime with the declaring session.

        A worker starts even if the tube lacks room, because only workers can make room. Its quota
        can still count the tubes of a worker that has crashed.
        """
        try:
            is_new = self._declare(self._find_timeout(), tube, lifetime, ttl_s)
        except NO_ROOM_ERRORS as error:
            if not celery_worker_created.is_set() or is_in_waiting_task():
                raise
            log.warning("could not declare %s, so this worker can miss messages: %s", tube, error)
            if not lifetime.is_temporary:
                return False, lifetime  # without a session, the next publish declares it
            is_new = False
        return is_new, lifetime._replace(session=self._transport.session)

    def _declare(
        self, timeout_s: float | None, tube: str, lifetime: Lifetime, ttl_s: float | None = None
    ) -> bool:
        """Declare a tube, and return whether it is new. An existing policy takes precedence."""
        is_new = internal.call(
            self._client, tube_calls.declare(tube, lifetime.is_temporary), timeout_s
        )
        if is_new and (lifetime.expires_s or ttl_s):
            policy = {"expires_s": lifetime.expires_s or 1, "ttl_s": ttl_s}
            with suppress(Conflict):
                call = tube_calls.set_policies({tube: policy}, {tube: 0})
                internal.call(self._client, call, timeout_s)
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

    @as_operational_errors()
    def _queue_bind(self, exchange: str, routing_key: str, pattern: object, queue: str) -> None:
        is_temporary, expires_s, _ = self.connection.lifetimes.get(queue, Lifetime())
        # Consumers do not renew a binding's lease, so the session must keep the binding alive.
        lifetime = Lifetime(True) if is_temporary else Lifetime(bool(expires_s), expires_s)
        tube = binding_tube(exchange, routing_key, self._own_name(queue))
        _, lifetime = persist(self._client, partial(self._try_to_declare, tube, lifetime))
        if not is_temporary:
            routes, kind = self._transport.routes, self.typeof(exchange).type
            if declared := self.connection.lifetimes.get(queue):
                routes.add(exchange, queue, to_tube(queue), declared, self._client, kind)
            routes.add(exchange, queue, tube, lifetime, self._client, kind)

    def typeof(self, exchange: str, default: str = "direct") -> ExchangeType:
        """Return the type of an exchange, which another connection may have declared."""
        if exchange and exchange not in self.state.exchanges:
            default = self._transport.routes.find_exchange_type(exchange) or default
        return super().typeof(exchange, default)

    @as_operational_errors()
    def get_table(self, exchange: str) -> list[tuple[str, object, str]]:
        """Return the bindings of an exchange. Log a warning if others can be hidden."""
        table, rights = self._read_table(self._find_timeout(), exchange)
        if gap := rights.find_gap(binding_prefix(exchange)):
            warn_of_hidden_bindings(exchange, gap)
        return table

    def _read_table(
        self, timeout_s: float | None, exchange: str
    ) -> tuple[list[tuple[str, object, str]], ReadRights]:
        bindings, rights = read_bindings(self._client, exchange, timeout_s)
        prepare = self.typeof(exchange).prepare_bind
        return [prepare(queue, exchange, key, {}) for key, queue in bindings], rights

    @as_operational_errors()
    def queue_unbind(
        self, queue: str, exchange: str = "", routing_key: str = "", *arguments: Any, **options: Any
    ) -> None:
        self.state.binding_delete(queue, exchange, routing_key)
        tube = binding_tube(exchange, routing_key, self._own_name(queue))
        self._transport.routes.remove_binding(exchange, tube)
        self._undeclare(tube)

    @as_operational_errors()
    def queue_delete(
        self, queue: str, if_unused: bool = False, if_empty: bool = False, **options: Any
    ) -> None:
        stats = self._client.stats(self.find_tube(queue))
        if stats is not None and ((if_unused and stats.watching) or (if_empty and stats.ready)):
            return
        for exchange, routing_key, _ in list(self.state.queue_bindings(queue)):
            self.queue_unbind(queue, exchange, routing_key)
        self._transport.routes.remove_queue(queue)
        self._purge(queue)
        self._undeclare(self.find_tube(queue))
        self.connection.lifetimes.pop(queue, None)
        self._exclusive.discard(queue)
        self._consumed.discard(queue)

    @as_operational_errors()
    def _size(self, queue: str) -> int:
        stats = self._read_stats(queue)
        return stats.ready if stats is not None else 0

    @as_operational_errors()
    def _purge(self, queue: str) -> int:
        tube = self.find_tube(queue)
        return self._client.clear(tube, "delayed") + self._client.clear(tube, "ready")

    @as_operational_errors()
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
