"""A broker and a result backend for Dramatiq.

    dramatiq.set_broker(RaftdBroker("raftd://a,b,c:11301"))

A queue is a tube, and a message is a job. Delayed messages wait in the queue, not in a worker.
"""

import time
from collections import ChainMap
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, nullcontext
from functools import partial
from math import inf
from typing import Any
from uuid import uuid4

from raftd.client import Client, Job, NotAuthorized, TooLarge, Unreachable, internal
from raftd.client.brokers.death_log import log_deaths
from raftd.client.brokers.follow_ups import (
    apply_verdict,
    build_put,
    persist,
    publish,
    record_errors,
    record_result,
    rule_out_postponing,
)
from raftd.client.brokers.put_batch import batch_puts, find_batch
from raftd.client.brokers.reports import (
    AttemptReport,
    ReportedOutcome,
    delete_reported,
    describe_attempt,
)
from raftd.client.brokers.result_links import AwaitedResults, Ending, prepare_link_keys
from raftd.client.brokers.result_store import ResultStore
from raftd.client.brokers.support import (
    MAX_PREFETCH,
    TASK_TTR_S,
    acquire_client,
    check_ttl,
    release_client,
    shared_client,
    to_priority,
)
from raftd.client.brokers.versions import check_imports
from raftd.client.calls.arguments import traceback as format_traceback
from raftd.client.calls.attempts import TaskAttempt, Verdict, current_attempt, name_action
from raftd.client.calls.put_options import AllOptions
from raftd.client.errors import CONNECTION_ERRORS, describe_error

with check_imports("dramatiq"):
    from dramatiq import Actor, Broker, Consumer, Message, MessageProxy, Middleware, group
    from dramatiq.errors import (
        ConnectionClosed,
        DecodeError,
        DramatiqError,
        QueueJoinTimeout,
        QueueNotFound,
        Retry,
    )
    from dramatiq.middleware import ShutdownNotifications, SkipMessage, TimeLimit
    from dramatiq.results import ResultBackend, ResultFailure, ResultMissing, Results, ResultTimeout
    from dramatiq.results.backend import DEFAULT_TIMEOUT

_POLL_INTERVAL_S = 0.05
#: The options of actors and messages that apply to their jobs. Dramatiq's own `time_limit` does
#: not: at the limit, both Dramatiq and the cluster would retry the message.
_JOB_OPTIONS = {"broker_priority", "broker_group", "broker_headers", "broker_time_limit"}

# Dramatiq has no hooks for the start and the end of a group. Other brokers ignore the batch.
group.run = batch_puts()(group.run)


@contextmanager
def _convert_errors() -> Iterator[None]:
    """Convert connection errors to ConnectionClosed, so that Dramatiq retries."""
    try:
        yield
    except CONNECTION_ERRORS as error:
        raise ConnectionClosed(str(error)) from error


_publish = _convert_errors()(publish)


class _Attempt(TaskAttempt):
    """One execution of a message's actor, including its middleware."""

    def __init__(self, job_id: int, message: Message) -> None:
        # The barrier of a group opens only once, so a second attempt would send no callback.
        super().__init__(job_id, can_repeat="group_completion_uuid" not in message.options)
        self.message_id = message.message_id
        self.has_actor_ended = False


def _find_attempt() -> _Attempt | None:
    """Return the current attempt if its actor has ended, so that only middleware is running."""
    attempt = current_attempt.get()
    return attempt if isinstance(attempt, _Attempt) and attempt.has_actor_ended else None


class RaftdBroker(Broker):
    """A broker for the cluster at `url`, or at `$RAFTD_URL`.

    Messages with a higher `broker_priority` (0 to 65) run first.
    """

    def __init__(
        self, url: str | None = None, *, middleware: list[Middleware] | None = None
    ) -> None:
        super().__init__(middleware)
        self.actor_options |= _JOB_OPTIONS
        self.url = url
        self.queues: set[str] = set()
        self._worker_threads = MAX_PREFETCH

    def emit_before(self, signal: str, *arguments: Any, **options: Any) -> None:
        if signal == "worker_boot":
            self._worker_threads = min(arguments[0].worker_threads, MAX_PREFETCH)
        elif signal == "worker_shutdown":
            # Dramatiq keeps its consumers running until the last actor has ended.
            for thread in list(arguments[0].consumers.values()):
                if isinstance(thread.consumer, _Consumer):
                    thread.consumer.stop()
        elif signal == "process_message" and isinstance(arguments[0], _Message):
            arguments[0].start()
            current_attempt.set(arguments[0].attempt)
        super().emit_before(signal, *arguments, **options)

    def emit_after(self, signal: str, *arguments: Any, **options: Any) -> None:
        if signal in ("process_message", "skip_message") and isinstance(arguments[0], _Message):
            if arguments[0].is_withdrawn:
                return  # no middleware sees a message that expires in its tube either
            arguments[0].end(is_skipped=signal == "skip_message")
            self._actor_ended(arguments[0], options.get("exception"))
        super().emit_after(signal, *arguments, **options)
        if signal in ("ack", "nack"):
            current_attempt.set(None)

    def _actor_ended(self, message: _Message, exception: BaseException | None) -> None:
        message.attempt.has_actor_ended = True
        if isinstance(exception, self._find_options(message).get("throws") or ()):
            internal.find_reservation(message.job).is_death_handled = True
        if exception is None:
            message.attempt.error = None  # the actor has handled the error
        # An interrupt in middleware that waits to publish would end the thread.
        for middleware in self.middleware:
            if isinstance(middleware, (TimeLimit, ShutdownNotifications)):
                middleware.after_process_message(self, message)

    def get_actor(self, actor_name: str) -> Actor:
        with record_errors() if _find_attempt() else nullcontext():  # the actor of a callback
            return super().get_actor(actor_name)

    @property
    def client(self) -> Client:
        return shared_client(self.url)

    def declare_queue(self, queue_name: str) -> None:
        if queue_name not in self.queues:
            self.emit_before("declare_queue", queue_name)
            self.queues.add(queue_name)
            self.emit_after("declare_queue", queue_name)

    def get_declared_queues(self) -> set[str]:
        return self.queues.copy()

    def _check(self, queue_name: str) -> None:
        if queue_name not in self.queues:
            raise QueueNotFound(queue_name)

    def enqueue(self, message: Message, *, delay: int | None = None) -> Message:
        """Put a message, which becomes ready after `delay` milliseconds."""
        attempt = _find_attempt()
        with _convert_errors(), record_errors():
            self.emit_before("enqueue", message, delay)
            if attempt is not None and attempt.message_id == message.message_id:
                attempt.retry_id = self._put_retry(message, delay)
                attempt.error = None  # the retry publishes all messages again
            else:
                self._put(message, delay)
        self.emit_after("enqueue", message, delay)
        return message

    def _put_retry(self, message: Message, delay: int | None) -> int:
        try:
            return self._put(message, delay)
        except TooLarge:
            if not message.options.pop("traceback", None):
                raise
            return self._put(message, delay)

    def _put(self, message: Message, delay: int | None) -> int:
        """Put a message, and return the id of its job, or 0 if it is unknown."""
        client, body, options = self.client, message.encode(), self._prepare_put(message, delay)
        build = partial(build_put, message.queue_name, body, options)
        put = partial(_publish, client, build)
        if options["is_retry"]:
            rule_out_postponing()
        elif (batch := find_batch()) is not None:
            batch.add(client, build, put)
            return 0
        return put() or 0

    def _find_result_backend(self, message: Message) -> RaftdResultBackend | None:
        """Return the backend for the result of a message, or None unless raftd stores one."""
        for results in self.middleware:
            if isinstance(results, Results) and isinstance(results.backend, RaftdResultBackend):
                is_stored = self._find_options(message).get("store_results", results.store_results)
                return results.backend if is_stored else None
        return None

    def _find_options(self, message: Message) -> ChainMap[str, Any]:
        actor = self.actors.get(message.actor_name)
        return ChainMap(message.options, actor.options if actor else {})

    def _prepare_put(self, message: Message, delay: int | None) -> AllOptions:
        """Return the options of a message's job, which the message or its actor can specify."""
        options, results = self._find_options(message), None
        if (backend := self._find_result_backend(message)) is not None:
            key = backend.build_message_key(message)
            results = AwaitedResults(backend.url, backend.namespace, [key])
        group, limit_ms = options.get("broker_group"), options.get("broker_time_limit")
        return AllOptions(
            delay=max(delay or 0, 0) / 1000,
            ttr=TASK_TTR_S,
            priority=to_priority(options.get("broker_priority")),
            key=str(uuid4()),
            headers=options.get("broker_headers"),
            time_limit=None if limit_ms is None else limit_ms / 1000,
            group="" if group is None else group,
            is_retry=bool(message.options.get("retries")),
            link_keys=prepare_link_keys(self.client, results),
        )

    def consume(self, queue_name: str, prefetch: int = 1, timeout: int = 30_000) -> Consumer:
        return _Consumer(self, queue_name, prefetch, timeout / 1000)

    def flush(self, queue_name: str) -> None:
        """Delete the ready and delayed messages in a queue."""
        self._check(queue_name)
        with _convert_errors():
            self.client.clear(queue_name, "delayed")
            self.client.clear(queue_name, "ready")

    def flush_all(self) -> None:
        for queue_name in self.queues:
            self.flush(queue_name)

    def join(self, queue_name: str, *, timeout: int | None = None, fail_fast: bool = False) -> None:
        """Wait until a queue has no ready, delayed or reserved messages.

        Raises QueueJoinTimeout after `timeout` milliseconds. With `fail_fast` (as in StubBroker),
        raises DramatiqError if the drained queue contains a permanently failed message.
        """
        self._check(queue_name)
        until_s = None if timeout is None else time.monotonic() + timeout / 1000
        while True:
            with _convert_errors():
                stats = self.client.stats(queue_name)
            if stats is None or not stats.ready + stats.delayed + stats.reserved:
                break
            if until_s is not None and time.monotonic() >= until_s:
                raise QueueJoinTimeout(queue_name)
            time.sleep(_POLL_INTERVAL_S)
        with _convert_errors():
            if fail_fast and (job := self.client.peek_next(queue_name, "buried")):
                raise DramatiqError(f"job {job.id} failed: {job.error}")


def _decode(job: Job) -> Message:
    """Return the message in a job, in a form that does not end a thread. Raises DecodeError."""
    message = Message.decode(job.body)
    if not isinstance(message.actor_name, str) or not isinstance(message.options, dict):
        raise DecodeError("invalid actor name or options", job.body, None)
    # The worker acknowledges a message through the consumer of its queue, but jobs can be moved.
    return message if message.queue_name == job.tube else message.copy(queue_name=job.tube)


class _Message(MessageProxy):
    """A message and its reserved job, which is in its consumer's `waiting` until it starts."""

    def __init__(self, job: Job, waiting: dict[int, Job]) -> None:
        super().__init__(_decode(job))
        self.job = waiting[job.token] = job
        self._waiting = waiting
        self.error = ""
        self.is_withdrawn = False  # whether the job is released instead of being started
        self.attempt = _Attempt(job.id, self)
        self._traceback = ""
        self._requests_retry = False
        self._is_send_error = False  # whether the actor has only passed on the error of a send
        self._retries = self.options.get("retries")  # before the middleware increments it
        self._received_s = self._started_s = time.monotonic()
        self._run_s: float | None = None  # None if the message was skipped

    def __lt__(self, other: _Message) -> bool:
        """Keep messages of equal priority in order. Dramatiq 1 would start them in any order."""
        return self._received_s < other._received_s

    def start(self) -> None:
        job = self.job
        if self._waiting.pop(job.token, None) is None or job.expired or job.cancelled:
            self.is_withdrawn = True
            raise SkipMessage("the worker is stopping, or the job has expired or was cancelled")
        self._started_s = time.monotonic()
        self.attempt.limit_s = self._started_s + (self.job.time_limit or inf)
        self.job.start()

    def end(self, is_skipped: bool) -> None:
        self._run_s = None if is_skipped else time.monotonic() - self._started_s

    def stuff_exception(self, exception: BaseException) -> None:
        super().stuff_exception(exception)
        self.error = self.attempt.own_error = describe_error(exception)
        self._traceback = format_traceback(exception)
        self._requests_retry = isinstance(exception, Retry) and exception.__context__ is None
        error = self.attempt.error
        self._is_send_error = error is not None and (
            exception is error or exception.__cause__ is error
        )

    def finish(self, has_failed: bool) -> None:
        """Delete the job, unless the message has failed or could not publish another message."""
        self.attempt.can_repeat = False
        self._waiting.pop(self.job.token, None)
        is_rejected = has_failed and not (self._is_send_error and self.attempt.error)
        rejection = Verdict("bury", self.error, self._traceback) if is_rejected else None
        if self.is_withdrawn:
            internal.release_if_held(self.job)
        elif (verdict := self.attempt.judge(rejection=rejection)) is not None:
            apply_verdict(verdict, self.job)
        else:
            delete_reported(self.job, self._describe())

    def _describe(self) -> AttemptReport:
        outcome: ReportedOutcome = "cancelled" if self._run_s is None else "done"
        if self.error:
            outcome = "retried" if self.attempt.retry_id else "failed"
        is_polling = self._requests_retry and self.attempt.retry_id
        error, traceback = ("", "") if is_polling else (self.error, self._traceback)
        failure = error, traceback, self.attempt.retry_id
        return describe_attempt(outcome, self.actor_name, self._retries, self._run_s, *failure)


class _Consumer(Consumer):
    """A subscription to the messages in a queue."""

    def __init__(self, broker: RaftdBroker, queue: str, prefetch: int, timeout_s: float) -> None:
        self._logger = broker.logger
        self._tube = queue
        self._timeout_s = timeout_s
        self._client = acquire_client(broker.url, self)
        log_deaths(self._client)
        #: The jobs that wait for a worker thread, by token. A thread owns a job that it removes.
        self._waiting: dict[int, Job] = {}
        self._is_stopping = False
        self._jobs = self._client.jobs(
            queue, prefetch=min(prefetch, MAX_PREFETCH), auto_start=False
        )
        actors = [actor for actor in list(broker.actors.values()) if actor.queue_name == queue]
        if len({actor.priority for actor in actors}) == 1:  # the worker starts messages in order
            self._jobs.set_concurrency(broker._worker_threads)

    def stop(self) -> None:
        """Take no further messages, and release those that have not started."""
        self._is_stopping = True
        self._jobs.stop()
        for token in list(self._waiting):
            if (job := self._waiting.pop(token, None)) is not None:
                internal.release_if_held(job)

    def __next__(self) -> _Message | None:
        if self._is_stopping:
            self.stop()  # this thread may have received a message during the first call
            time.sleep(min(self._timeout_s, _POLL_INTERVAL_S))
            return None
        with _convert_errors():
            try:
                job = self._jobs.get(self._timeout_s)
                return _Message(job, self._waiting)
            except TimeoutError:
                return None
            except Unreachable:
                if not self._is_stopping:
                    raise
                return None
            except NotAuthorized as error:  # Dramatiq logs one line, and retries after a pause
                raise ConnectionClosed(
                    f"cannot reserve jobs in tube {self._tube}: {error}"
                ) from None
            except DecodeError as error:
                self._logger.warning("job %d is not a Dramatiq message", job.id)
                job.bury(error)
                return None

    def ack(self, message: _Message) -> None:
        message.finish(has_failed=False)

    def nack(self, message: _Message) -> None:
        """Bury a message that has failed permanently. Ignore messages from other sources."""
        if isinstance(message, _Message):
            message.finish(has_failed=True)

    def requeue(self, messages: Iterable[_Message]) -> None:
        for message in messages:
            internal.release_if_held(message.job)

    def close(self) -> None:
        self._jobs.stop()
        release_client(self)
        with _convert_errors():
            self._client.flush()  # a worker process exits without closing its clients


class RaftdResultBackend(ResultBackend):
    """A result backend for the cluster at `url`, or at `$RAFTD_URL`.

    It stores results in the tube `results;NAMESPACE`. `options` are those of `ResultBackend`.
    """

    def __init__(
        self, url: str | None = None, *, namespace: str = "dramatiq", **options: Any
    ) -> None:
        super().__init__(namespace=namespace, **options)
        self.url = url

    def get_result(
        self, message: Message, *, block: bool = False, timeout: int | None = None
    ) -> Any:
        """Return the result of a message. With `block`, wait for up to `timeout` milliseconds.

        Raises ResultFailure if the message's job has ended without a result. A wait raises
        ResultGone if the result was evicted.
        """
        store = ResultStore(shared_client(self.url), self.namespace)
        key = self.build_message_key(message)
        timeout_ms = DEFAULT_TIMEOUT if timeout is None else timeout
        with _convert_errors():
            data = store.wait(key, timeout_ms / 1000) if block else store.get(key)
            if data is None and not block:
                data = store.find_ending(key)
        if isinstance(data, Ending):
            raise ResultFailure(data.text, "RaftdError", data.text)
        if data is None:
            raise ResultTimeout(message) if block else ResultMissing(message)
        return self.unwrap_result(self.encoder.decode(data))

    def _store(self, message_key: str, result: object, ttl: int) -> None:
        client = shared_client(self.url)
        store = ResultStore(client, self.namespace)
        with _convert_errors(), record_errors(), name_action("store the result"):
            value = self.encoder.encode(result)
            ttl_s = check_ttl(float(ttl) / 1000)  # Dramatiq's Redis backend also accepts text
            persist(client, partial(store.set, message_key, value, ttl_s))
        record_result()
