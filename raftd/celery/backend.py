"""A Celery result backend (docs/reference/framework-behavior.md: Results).

The state of each task is a value in a `ResultStore`, which notifies its readers. In an outage, the
requests of a worker wait for the cluster, and those of other programs raise OperationalError.
"""

import logging
from collections import defaultdict
from collections.abc import Callable, Container, Iterable, Iterator
from contextlib import contextmanager, suppress
from functools import partial
from typing import Any

from celery import exceptions, states
from celery.app.task import Context
from celery.backends.base import KeyValueStoreBackend
from celery.canvas import Signature
from celery.result import AsyncResult, GroupResult, ResultSet
from kombu import Producer
from kombu.utils.encoding import bytes_to_str, ensure_bytes

from raftd.celery import endings, groups
from raftd.celery.chords import DEFAULT_NAMESPACE, ChordState, FinishedMember, abandon_on_error
from raftd.celery.endings import Meta
from raftd.celery.follow_ups import function_returned
from raftd.celery.settings import NAMESPACE_SETTING, check_namespace
from raftd.client import Client, RaftdError, Refused, ResultGone, TooLarge
from raftd.client.brokers.follow_ups import (
    choose_timeout,
    is_in_waiting_task,
    persist,
    record_result,
)
from raftd.client.brokers.kombu_errors import as_operational_errors
from raftd.client.brokers.put_batch import flush_batch
from raftd.client.brokers.result_links import AwaitedResults, Ending, next_task, to_members_key
from raftd.client.brokers.result_store import ResultStore
from raftd.client.brokers.support import celery_worker_created, check_ttl, shared_client
from raftd.client.calls.attempts import TaskAttempt, current_attempt, name_action
from raftd.client.errors import CONNECTION_ERRORS, NO_ROOM_ERRORS, describe_error
from raftd.protocol.connection.url_parameters import without_secrets

log = logging.getLogger("raftd.celery")


#: Minimum time in seconds for which a chord keeps its finished members. Unlike with Redis, later
#: members do not extend that time.
_MIN_CHORD_S = 7 * 86_400
#: The state of a task whose result was evicted. With FAILURE, the rest of its workflow would fail.
EVICTED = "EVICTED"
#: The fields that a task's state loses, in this order, until it fits in a job.
_OPTIONAL_FIELDS = ("children", "args", "kwargs", "traceback")
_reraise_parent_error = AsyncResult._maybe_reraise_parent_error


def _check_earlier_tasks(result: AsyncResult) -> None:
    """Raise the error of an earlier task of a workflow. In an outage, let `get()` start to wait."""
    with suppress(*CONNECTION_ERRORS):
        _reraise_parent_error(result)


class _WorkerAttempt(TaskAttempt):
    """The report of a failed or revoked task that a worker makes outside of the task."""

    def find_patience_s(self, error: RaftdError, now_s: float) -> float:
        """Wait for the cluster until a cold shutdown. Waiting for room would stop the worker."""
        from celery.worker import state  # only workers need this large package

        gives_up = isinstance(error, NO_ROOM_ERRORS) or state.should_terminate
        return 0 if gives_up else super().find_patience_s(error, now_s)


@contextmanager
def _report_for_worker(task_id: str) -> Iterator[None]:
    """Retry during an outage and log any exception, if a worker runs the block outside a task.

    After an exception, Celery would not acknowledge the task. It can also restart its consumer,
    which releases the jobs of all running tasks.
    """
    if not celery_worker_created.is_set() or is_in_waiting_task():
        yield
        return
    try:
        with _WorkerAttempt().activate():
            yield
    except Exception:  # errbacks and serializers can raise any exception
        log.exception("could not report the end of task %s", task_id)


class RaftdBackend(KeyValueStoreBackend):
    """Task results, groups and chords in the tube `results;NAMESPACE`."""

    READY_STATES = states.READY_STATES | {EVICTED}
    #: Only then does Celery call the callbacks of a group's `then`.
    is_async = True
    #: A member of a chord can run again after it has stored its result.
    counts_members_once = True
    supports_autoexpire = supports_native_join = True
    supports_failure_expires = supports_result_compression = True

    def __init__(self, *args: Any, **options: Any) -> None:
        super().__init__(*args, **options)
        self.app.AsyncResult._maybe_reraise_parent_error = _check_earlier_tasks
        groups.enable_read_ahead(self.app.GroupResult)
        transport_options = self.app.conf.get("result_backend_transport_options") or {}
        default = self.app.conf.get(NAMESPACE_SETTING) or DEFAULT_NAMESPACE
        self._namespace = check_namespace(transport_options.get("namespace", default))

    def __reduce__(self, args: tuple[Any, ...] = (), kwargs: Meta | None = None) -> Any:
        return super().__reduce__(args, {**(kwargs or {}), "url": self.url})

    def as_uri(self, include_password: bool = False) -> str:
        return self.url if include_password else without_secrets(self.url or "raftd://")

    def exception_safe_to_retry(self, exc: BaseException) -> bool:
        return isinstance(exc, CONNECTION_ERRORS)

    @property
    def _client(self) -> Client:
        """The client of this process."""
        return shared_client(self.url)

    @property
    def _timeout_s(self) -> float | None:
        return choose_timeout(self.app.conf.broker_connection_timeout)

    @property
    def _values(self) -> ResultStore:
        return ResultStore(self._client, self._namespace, self._timeout_s)

    @as_operational_errors()
    @name_action("use the result backend")
    def _persist[T](self, call: Callable[[], T]) -> T:
        """Return the result of `call`. A task waits for the cluster."""
        return persist(self._client, call)

    def prepare_expires(self, value: object, type: type[float] | None = None) -> float | None:
        """Return a time to live in seconds. As with Redis, the setting can be a number as text."""
        found = super().prepare_expires(value)
        try:
            ttl_s = None if found is None else float(found)
            check_ttl(ttl_s or None)
        except TypeError, ValueError, Refused:
            raise exceptions.ImproperlyConfigured(
                f"invalid expiration time {found!r} for results: must be a non-negative number of "
                "seconds, or a timedelta"
            ) from None
        return super().prepare_expires(ttl_s, type)

    # -- failures -----------------------------------------------------------------------------

    def mark_as_failure(self, task_id: str, *args: Any, **options: Any) -> None:
        with _report_for_worker(task_id):
            super().mark_as_failure(task_id, *args, **options)

    def mark_as_revoked(self, task_id: str, *args: Any, **options: Any) -> None:
        with _report_for_worker(task_id):
            super().mark_as_revoked(task_id, *args, **options)

    @name_action("store the result")
    def store_result(self, task_id: str, *args: Any, **options: Any) -> Any:
        try:
            return super().store_result(task_id, *args, **options)
        except RaftdError as error:
            if not isinstance(current_attempt.get(), _WorkerAttempt):
                raise
            # The task's chord and errbacks must still learn of the failure.
            log.error("could not store the state of task %s: %s", task_id, describe_error(error))
            return None

    # -- values -------------------------------------------------------------------------------

    def mark_as_done(
        self,
        task_id: str,
        result: Any,
        request: Context = None,
        store_result: bool = True,
        state: str = states.SUCCESS,
    ) -> None:
        """Store a result. A chord records its member in the same round trip, if possible."""
        if store_result and request and not request.is_eager:
            function_returned()
        is_member = request and request.chord and request.group and request.id
        if not (is_member and store_result) or request.ignore_result:
            super().mark_as_done(task_id, result, request, store_result, state)
            return
        member = FinishedMember(self, self._chord(request.group), request, state, result)
        self.store_result(task_id, result, state, request=request, member=member)
        self.on_chord_part_return(request, state, result, member=member)

    def _store_result(
        self,
        task_id: str,
        result: Any,
        state: str,
        traceback: str | None = None,
        request: Context = None,
        member: FinishedMember | None = None,
        **options: Any,
    ) -> Any:
        """Store a task's state. If it is too large, omit details rather than fail the task."""
        meta = self._get_result_meta(result, state, traceback, request)
        meta["task_id"] = bytes_to_str(task_id)
        optional, omitted = [name for name in _OPTIONAL_FIELDS if meta.get(name)], []
        attempt = current_attempt.get() or TaskAttempt()
        earlier_error = attempt.error
        while True:
            try:
                self._store_meta(task_id, meta, member, getattr(request, "id", None) == task_id)
                break
            except TooLarge:
                if not optional:
                    raise
            omitted.append(name := optional.pop(0))
            meta[name] = [] if name == "children" else None
            attempt.error = earlier_error
        if omitted:
            text = "stored the result of task %s without its %s, because it exceeded max_job_size"
            log.warning(text, task_id, ", ".join(omitted))
        return result

    def _store_meta(
        self, task_id: str, meta: Meta, member: FinishedMember | None, is_own: bool
    ) -> None:
        """Store a state unless the task has succeeded. A first success needs no read.

        The progress that a running task reports itself (`is_own`) cannot race with its success, so
        it overwrites the state, which is a single request.
        """
        value, state = ensure_bytes(self.encode(meta)), meta["status"]
        key, ttl_s = self._to_key(task_id), self._find_ttl_s(state)
        has_ended = state in states.READY_STATES or state == states.RETRY
        is_progress = is_own and is_in_waiting_task() and not has_ended
        if state != states.SUCCESS and not is_progress:
            store = partial(self._values.set_unless, is_final=state in states.READY_STATES)
            if self._persist(partial(store, key, value, ttl_s, self._is_success)):
                record_result()
            return
        if not (is_progress or self.app.conf.task_track_started):
            add = partial(self._values.adding, key, value, ttl_s)
            steps = (add,) if member is None else (add, member.recording)
            if self._persist(lambda: self._values.run(*(each() for each in steps)))[0]:
                return
        if self._get_task_meta_for(task_id)["status"] != states.SUCCESS:
            self._set_with_state(self.get_key_for_task(task_id), value, state)

    def _is_success(self, value: bytes) -> bool:
        return bool(value) and self.decode(value)["status"] == states.SUCCESS

    def _find_ttl_s(self, state: str) -> float | None:
        own = self.app.conf.get("result_failure_expires") if state == states.FAILURE else None
        return (self.expires if own is None else self.prepare_expires(own)) or None

    def get(self, key: bytes) -> bytes | None:
        return self._persist(partial(self._values.get, key.decode()))

    def mget(self, keys: Iterable[bytes]) -> list[bytes | None]:
        return self._persist(partial(self._values.get_many, [key.decode() for key in keys]))

    def set(self, key: bytes, value: bytes | str) -> None:
        self._set_with_state(key, value, states.SUCCESS)

    def _set_with_state(self, key: bytes, value: bytes | str, state: str) -> None:
        store = partial(self._values.set, is_final=state in states.READY_STATES)
        self._persist(partial(store, key.decode(), ensure_bytes(value), self._find_ttl_s(state)))
        record_result()

    def delete(self, key: bytes) -> None:
        self._persist(partial(self._values.delete, key.decode()))

    # -- tasks without a result ---------------------------------------------------------------

    def _to_key(self, task_id: str) -> str:
        return self.get_key_for_task(task_id).decode()

    def _to_header_key(self, group_id: str) -> str:
        return self.get_key_for_chord(group_id).decode()

    def on_task_call(self, producer: Producer, task_id: str) -> Meta:
        """Make the put of the task that is being sent name the results that depend on it."""

        def announce(task_ids: list[str], group_ids: list[str]) -> None:
            keys = list(map(self._to_key, task_ids)), list(map(self._to_header_key, group_ids))
            next_task.set((task_id, AwaitedResults(self.url, self._namespace, *keys)))

        endings.sent_task.set(endings.SentTask(task_id, announce))
        return {}

    def _to_meta(self, value: bytes | None) -> Meta:
        return self.decode_result(value) if value else {"status": states.PENDING, "result": None}

    def _get_task_meta_for(self, task_id: str) -> Meta:
        def read() -> Meta:
            try:
                return self._to_meta(self._values.get(self._to_key(task_id), raise_if_evicted=True))
            except ResultGone as error:
                return {"status": EVICTED, "result": error}

        return self._persist(read)

    def get_task_meta(self, task_id: str, cache: bool = True) -> Meta:
        flush_batch()  # a generator must not wait for a task of its group that was rejected
        if (meta := groups.take_state(task_id)) is not None:
            return meta
        return self._add_endings({task_id: super().get_task_meta(task_id, cache)})[task_id]

    def read_states(self, task_ids: list[str]) -> dict[str, Meta]:
        """Return the states of tasks by id, or no states if a result was evicted."""

        def read() -> dict[str, Meta]:
            try:
                values = self._values.get_many(map(self._to_key, task_ids), raise_if_evicted=True)
            except ResultGone:
                return {}
            return dict(zip(task_ids, map(self._to_meta, values), strict=True))

        return self._add_endings(self._persist(read))

    def _add_endings(self, metas: dict[str, Meta]) -> dict[str, Meta]:
        """Return the states by task id, corrected for jobs that have ended without a result."""
        unfinished = (id for id, meta in metas.items() if meta["status"] not in self.READY_STATES)
        ids = {self._to_key(id): id for id in unfinished}
        # While it reports a failure, Celery skips the members of a chord that have already failed.
        if not ids or isinstance(current_attempt.get(), _WorkerAttempt):
            return metas
        found = self._persist(partial(self._values.find_endings, list(ids)))
        return metas | {ids[key]: endings.to_meta(ids[key], end) for key, end in found.items()}

    # -- waiting ------------------------------------------------------------------------------

    def get_many(
        self,
        task_ids: Iterable[str],
        timeout: float | None = None,
        interval: float | None = 0.5,
        no_ack: bool = True,
        on_message: Callable[[Meta], object] | None = None,
        on_interval: Callable[[], object] | None = None,
        max_iterations: int | None = None,
        READY_STATES: Container[str] = states.READY_STATES,
        **options: Any,
    ) -> Iterator[tuple[str, Meta]]:
        """Yield the id and the result of each task as it finishes. Raises TimeoutError.

        Raises ResultGone if a result was evicted. Without `max_iterations`, `interval` only
        determines how often `on_interval` is called.
        """
        flush_batch()
        if max_iterations:
            arguments = timeout, interval, no_ack, on_message, on_interval, max_iterations
            yield from super().get_many(list(task_ids), *arguments, READY_STATES)
            return

        def is_ready(value: bytes) -> bool:
            return self.decode(value)["status"] in READY_STATES

        def to_meta(key: str, value: bytes | Ending) -> Meta:
            if isinstance(value, Ending):
                return endings.to_meta(pending[key], value)
            return self.decode_result(value)

        def check() -> None:
            """Call `on_interval`, which reads earlier tasks. An outage does not end the wait."""
            if on_interval is not None:
                with suppress(*CONNECTION_ERRORS):
                    on_interval()

        pending = {self._to_key(id): id for id in task_ids}
        changes = self._values.watch(list(pending), timeout, is_ready, interval or 0.5, check)
        try:
            for key, value in changes:
                if on_message is not None:
                    on_message(to_meta(key, value))
                meta = to_meta(key, value)
                if meta["status"] in states.PROPAGATE_STATES:
                    check()  # raises the error of an earlier task, which is the cause
                if isinstance(value, Ending) or meta["status"] in READY_STATES:
                    yield pending.pop(key), meta
        except CONNECTION_ERRORS as error:
            raise exceptions.TimeoutError(f"The operation timed out: {error}") from error
        if pending:
            raise exceptions.TimeoutError("The operation timed out.")

    def iter_native(self, result: ResultSet, **options: Any) -> Iterator[tuple[str, Any]]:
        """Yield the results of a group. Each member keeps its result, and calls its callbacks."""
        self._ensure_not_eager()
        waiting: defaultdict[str, list[AsyncResult]] = defaultdict(list)
        for member in result.results:
            if isinstance(member, ResultSet):
                yield member.id, member.results
            elif member._cache:
                yield member.id, member._cache
            else:
                waiting[member.id].append(member)
        for id, meta in self.get_many(waiting, **options):
            for member in waiting[id]:
                member._maybe_set_cache(dict(meta))
            yield id, meta

    def wait_for(
        self, task_id: str, timeout: float | None = None, *args: Any, **options: Any
    ) -> Meta:
        return dict(self.get_many([task_id], timeout, *args, **options))[task_id]

    def wait_for_pending(self, result: AsyncResult, on_message: Any = None, **options: Any) -> Any:
        if on_message is not None:  # the base class rejects it
            self.wait_for(result.id, on_message=on_message, **options)
        return super().wait_for_pending(result, **options)

    # -- chords -------------------------------------------------------------------------------

    def _chord(self, group_id: str) -> ChordState:
        ttl_s = self.prepare_expires(self.app.conf.get("result_chord_expires"))
        ttl_s = max(ttl_s, _MIN_CHORD_S) if ttl_s else None
        return ChordState(
            self._client, self._namespace, self._to_header_key(group_id), ttl_s, self._timeout_s
        )

    @as_operational_errors()
    def apply_chord(
        self, header_result_args: tuple[str, Any], body: Signature, **options: Any
    ) -> None:
        """Start a chord. If its header has nested groups, store their structure."""
        group_id, results = header_result_args
        task = self.app.current_worker_task
        # A redelivered task sends the same chord again, which must not repeat the callback.
        if not (task and (task.request.delivery_info or {}).get("redelivered")):
            self._persist(self._chord(group_id).restart)
        if not task:  # a task runs again, and can then send the remaining members
            abandon_on_error(self._chord(group_id))
        links, key = self._values.links, self._to_header_key(group_id)
        for task_id in endings.find_last_ids(body):
            links.set(self._to_key(task_id), [key])
        # Other types are lazy, and must not be evaluated here.
        if type(results) not in (list, tuple):
            return
        if any(isinstance(result, GroupResult) for result in results):
            header = self.encode(self.app.GroupResult(group_id, results).as_tuple())
            self._persist(partial(self._chord(group_id).set_header, ensure_bytes(header)))
        links.set(to_members_key(key), [self._to_key(each.id) for each in endings.flatten(results)])

    @as_operational_errors()
    def set_chord_size(self, group_id: str, chord_size: int) -> None:
        """Store the size of a header. Celery calls this just before it sends the last member."""
        with suppress(*CONNECTION_ERRORS):  # the last publish tries again, with its retry policy
            flush_batch()
        self._persist(partial(self._chord(group_id).set_size, chord_size))

    def add_to_chord(self, chord_id: str, result: AsyncResult) -> None:
        self._persist(partial(self._chord(chord_id).extend, result.id))

    @name_action("store the result in its chord")
    def on_chord_part_return(
        self,
        request: Context,
        state: str,
        result: Any,
        member: FinishedMember | None = None,
        **options: Any,
    ) -> None:
        if not request.group or not request.id:
            return
        member = member or FinishedMember(self, self._chord(request.group), request, state, result)
        member.finish()
