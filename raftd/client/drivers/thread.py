"""The driver of the blocking client.

A background thread, the *I/O thread*, owns the socket and the timers, so reservations are renewed
while the program is busy. Other threads call the core under a lock, except for the main thread,
which passes its work to the I/O thread (`mailbox.py` explains why). This module also handles the
exit of the process, and rejects calls in a forked process.
"""

import atexit
import os
import queue
import socket
import sys
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from math import inf
from typing import Self, cast

from raftd.client.calls.base import Call
from raftd.client.calls.jobs import flush
from raftd.client.core.connection import Dial, log
from raftd.client.core.core import END_TIMEOUT_S
from raftd.client.core.deletes import can_batch
from raftd.client.core.pending_requests import Done, ignore
from raftd.client.core.reservations import Reservation, Subscription
from raftd.client.drivers.base import DEFAULT_TIMEOUT_S, Driver, JobType, Submissions
from raftd.client.drivers.handles import JobHandle
from raftd.client.drivers.mailbox import EXITING, Mailbox
from raftd.client.drivers.resolver import LOOKUP_POLL_S
from raftd.client.errors import Refused, Unreachable
from raftd.client.retry import Duration
from raftd.common.addresses import format_address
from raftd.common.errors import RaftdError
from raftd.common.system.polling import READ, WRITE, wait_until_ready
from raftd.protocol.connection.tls import SecureSocket, describe_connection_error
from raftd.protocol.connection.url import url_or_default
from raftd.protocol.schema import operations

#: malloc() would allocate a larger buffer with mmap(), which is slow.
_RECV_BYTES = 120 << 10
#: Minimum time in seconds that the thread waits for I/O, even if a tick is due.
_MIN_WAIT_S = 0.001
#: Seconds below which a job is so short that its delete usually has to wait for a batch.
_SHORT_JOB_S = 0.001

ThreadSubscription = Subscription

#: Clients that `ThreadDriver.shared` has returned, by process id, arguments and $RAFTD_TOKEN.
_shared: dict[tuple[int, str, int, object, str | None], ThreadDriver] = {}
#: Clients that the program has not begun to close.
_open: set[ThreadDriver] = set()


@atexit.register
def _finish_all_outcomes() -> None:
    """Wait for pending outcomes before Python stops the I/O threads; finalizers run too late."""
    started_s = time.monotonic()
    with suppress(KeyboardInterrupt):
        for driver in _open.copy():
            driver._finish_outcomes(time.monotonic() - started_s)


def _start_posted(start: Callable[[Call[object], Done], None], calls: Submissions) -> None:
    """Start calls in a posted callback, which must not raise an exception."""
    for call, done in calls:
        try:
            start(call, done)
        except Exception as error:  # the request cannot be encoded
            done(Refused(f"invalid request: {error}"))


class ThreadDriver(Driver):
    """A thread-safe I/O driver."""

    #: Class attributes, because another thread can fork before the constructor has finished.
    _socket: socket.socket | SecureSocket | None = None
    _dials: dict[Dial, socket.socket] = {}  # noqa: RUF012
    #: Whether the I/O thread is a greenlet, which cannot wake a caller in another native thread.
    _is_greenlet = False

    def _start(self) -> None:
        # gevent can patch these classes after this module is imported. The queues must be of the
        # same kind as the lock and the thread.
        self._new_queue = queue.SimpleQueue
        self._lock = threading.RLock()
        self._consumers: set[queue.SimpleQueue[None]] = set()  # of threads that wait for a job
        self._wake_in, self._wake_out = socket.socketpair()
        self._wake_in.setblocking(False)
        self._wake_out.setblocking(False)
        self._wake_at_s = 0.0  # time until which the I/O thread sleeps
        self._taken_s = -inf  # time at which the main thread last received a prefetched job
        self._dials = {}
        self._is_connecting = False  # until the TLS handshake has ended
        self._unsent = b""
        self._mailbox = Mailbox(self._lock, self._wake)
        self._thread = threading.Thread(target=self._run, name="raftd client", daemon=True)
        self._thread.start()
        _open.add(self)
        # With gevent, a signal handler can interrupt the I/O thread as well.
        self._is_greenlet = self._thread.native_id == threading.get_native_id()
        if not self._is_greenlet:
            self._mailbox.main_ident = threading.main_thread().ident

    @classmethod
    def shared(
        cls,
        url: str | None = None,
        number: int = 0,
        *,
        timeout: Duration = DEFAULT_TIMEOUT_S,
        silence_limit: Duration | None = None,
    ) -> Self:
        """Return the process-wide shared client for a URL, a timeout and a silence limit.

        It is closed when the process exits. A forked child process gets a new client. Each `number`
        selects a different client, for programs that exceed the per-session subscription limit.
        Each call uses the current values of $RAFTD_URL and $RAFTD_TOKEN.
        """
        url = url_or_default(url)
        limits = None if timeout is DEFAULT_TIMEOUT_S else timeout, silence_limit
        key = os.getpid(), url, number, limits, os.environ.get("RAFTD_TOKEN")
        client = _shared.get(key)
        if client is None or client.core.is_closed:
            created = cls(url, timeout=timeout, silence_limit=silence_limit)
            if _shared.get(key) is client:
                _shared[key] = created
                atexit.register(created.close)
                # A child of multiprocessing can exit without running the atexit handlers.
                if util := sys.modules.get("multiprocessing.util"):
                    util.Finalize(None, created._finish_outcomes, exitpriority=0)
            else:  # another thread was faster
                created.close()
        return cast(Self, _shared[key])

    def _finish_outcomes(self, elapsed_s: float = 0) -> None:
        """Wait for pending outcomes. The client stays open, because threads can still run."""
        if self._mailbox.main_ident is None and self._thread.native_id != threading.get_native_id():
            return  # the I/O thread is a greenlet of another thread, whose hub may not run again
        if self._has_outcomes():
            try:
                self._call(flush(wait_s=-elapsed_s))
            except RaftdError as error:
                log.warning("could not finish all jobs at exit, so they may run again: %s", error)

    def _has_outcomes(self) -> bool:
        has_outcomes = super()._has_outcomes  # run it as a callback, after the posted deletes
        return os.getpid() == self._pid and self._invoke(lambda now_s: has_outcomes())

    def close(self) -> None:
        """Wait for pending `wait=False` calls, release unfinished jobs, and end the session."""
        self._end(keeps_jobs=False)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *exception: object) -> None:
        self.close()

    def _end(self, keeps_jobs: bool) -> object:
        """End the session. Return the reply, or None if no reply arrived."""
        _open.discard(self)
        if os.getpid() != self._pid or self.core.is_closed:
            return None
        replies: queue.SimpleQueue[object] = self._new_queue()

        def ended(reply: object) -> None:
            self._stop(self._now_s)  # the caller can be interrupted before it does this
            replies.put(reply)

        try:
            timeout_s = self._invoke(lambda now_s: self._start_close(keeps_jobs, ended))
            return replies.get(timeout=min(timeout_s, threading.TIMEOUT_MAX))
        except queue.Empty:
            return None
        finally:
            self._invoke(self._stop)
            if threading.current_thread() is not self._thread:
                self._thread.join(END_TIMEOUT_S)

    def _stop(self, now_s: float) -> None:
        self.core.abandon()
        self._wake_consumers()
        self._wake()

    # -- calls --------------------------------------------------------------------------------

    @property
    def _now_s(self) -> float:
        return time.monotonic()

    def _check_process(self) -> None:
        if os.getpid() != self._pid:
            raise RuntimeError("a client cannot be used after a fork; create one in each process")

    def _check_can_wait(self) -> None:
        if self._is_greenlet and self._thread.native_id != threading.get_native_id():
            raise RuntimeError(
                "with gevent, a client belongs to the native thread that has created it; "
                "create another client in this thread"
            )

    def _invoke[*Arguments, T](
        self, method: Callable[[*Arguments, float], T], *arguments: *Arguments
    ) -> T:
        if self._mailbox.is_needed():
            return self._mailbox.call(partial(super()._invoke, method, *arguments))
        return super()._invoke(method, *arguments)

    def _post(self, callback: Callable[[], object]) -> None:
        if self._mailbox.is_needed():
            self._post_for_next_reply(callback)
        else:
            super()._post(callback)

    def _post_for_next_reply(self, callback: Callable[[], object]) -> None:
        """Post a callback that can wait until a reply wakes the I/O thread, if one is expected."""
        self._mailbox.post(callback, wakes=False)
        # Check after posting: the I/O thread runs the callbacks after it has processed a reply.
        if not self.core.expects_reply:
            self._wake()

    def _call[T](self, call: Call[T]) -> T:
        """Send a request and return its result."""
        if self._mailbox.is_in_core or threading.current_thread() is self._thread:
            raise RuntimeError("cannot call client methods from a client callback or a finalizer")
        self._check_process()
        if not call.is_background:
            self._check_can_wait()
        must_post = self._mailbox.is_needed()
        if must_post and sys.is_finalizing():
            raise Unreachable(EXITING)
        if must_post and call.is_background and self._post_delete(call):
            return call.convert(None)
        if call.is_background and not must_post:  # no signal can interrupt this thread
            with self._lock:
                self._queue_call(call, ignore)
                self._flush()
            return call.convert(None)
        completed: queue.SimpleQueue[None] = self._new_queue()  # much faster than an Event
        replies: list[object] = []
        is_abandoned = False

        def done(reply: object) -> None:
            replies.append(reply)
            completed.put(None)
            if is_abandoned:
                self._discard_reply(call, reply, self._now_s)

        def abandon(now_s: float) -> None:
            nonlocal is_abandoned
            is_abandoned = True
            if replies:
                self._discard_reply(call, replies[0], now_s)
            self.core.cancel_call(done, now_s)

        try:
            if not must_post:
                with self._lock:
                    self._start_call(call, done)
            else:
                self._mailbox.post(partial(_start_posted, self._start_call, [(call, done)]))
            completed.get()
            return call.parse(replies[0])
        except BaseException as error:
            if not (replies and isinstance(error, RaftdError)):  # the caller was interrupted
                self._invoke(abandon)
                call.interrupted()
            raise

    def _post_delete(self, call: Call[object]) -> bool:
        """Post a delete without waiting for the I/O thread, if a batch can delay it anyway."""
        operation, reservation = call.operation, call.reservation
        is_plain = isinstance(operation, operations.Delete) and can_batch(operation)
        is_short = self._now_s < self._taken_s + _SHORT_JOB_S
        if not (is_plain and is_short and reservation and self.core.batches_deletes):
            return False
        # Each job posts a delivery and a delete. Wake the I/O thread when half of the prefetched
        # jobs are done, so that the node can replace them in time.
        prefetch = reservation.subscription.prefetch if reservation.subscription else 0
        is_due = len(self._mailbox.callbacks) // 2 == prefetch // 2
        post = self._mailbox.post if is_due else self._post_for_next_reply
        try:
            post(partial(self._queue_call, call, ignore))
            reservation.is_deleted = True
        except BaseException:  # the caller was interrupted
            self._mailbox.call(ignore)  # afterwards, `is_held` shows whether the delete was posted
            raise
        return True

    def _submit(self, call: Call[object], done: Done) -> None:
        self._check_process()
        super()._submit(call, done)

    def _submit_all(self, calls: Submissions, may_collect: bool = False) -> None:
        """Start calls in one write. With `may_collect`, posted calls wait for the next reply."""
        self._check_process()
        if not self._mailbox.is_needed():
            super()._submit_all(calls)
        elif sys.is_finalizing():
            raise Unreachable(EXITING)
        else:
            post = self._post_for_next_reply if may_collect else self._mailbox.post
            post(partial(_start_posted, self._queue_call, calls))

    def _stop_posting(self) -> None:
        self._mailbox.main_ident = None

    def _release_if_held(self, reservation: Reservation) -> None:
        # In a forked process, the job is the parent's, and a vanished thread can hold the lock.
        if os.getpid() != self._pid:
            return
        if self._mailbox.is_in_core:
            self._mailbox.post(partial(super()._release_if_held, reservation))
        else:
            super()._release_if_held(reservation)

    def _sleep(self, seconds: float) -> None:
        time.sleep(seconds)  # a step polls for room, because no event reports it

    def _new_subscription(self, tubes: list[str], prefetch: int, concurrency: int) -> Subscription:
        self._check_process()
        return Subscription(tubes, prefetch, self._wake_consumers, concurrency)

    def _wake_consumers(self) -> None:
        for woken in self._consumers.copy():
            self._consumers.discard(woken)
            woken.put(None)

    def _take[T](self, subscription: Subscription, job_type: JobType[T]) -> T | None:
        if not self._mailbox.is_needed():
            return super()._take(subscription, job_type)
        reservation = None
        try:
            if subscription.is_suspended:
                self._invoke(self._resume, subscription)
            while (reservation := subscription.pop()) is not None:
                if self._hand_over(subscription, reservation):
                    self._taken_s = self._now_s
                    return job_type(self, reservation)
            if subscription.lost_jobs:
                self._invoke(self.core.claim_credit, subscription)
        except BaseException:  # the caller was interrupted
            self._suspend(subscription, reservation)
            raise
        if subscription.error is not None:
            raise subscription.error
        return None

    def _hand_over(self, subscription: Subscription, taken: Reservation) -> bool:
        """Wait for the I/O thread only if it must send a request before the job starts."""
        mailbox = self._mailbox
        may_be_peak = (
            not self.core.batches_deletes if mailbox.callbacks else subscription.is_at_peak
        )
        has_timer = taken.job.time_limit_ms or taken.job.ttl_left_ms is not None
        if has_timer or may_be_peak:
            return self._invoke(self.core.deliver, subscription, taken)
        mailbox.post(partial(self.core.deliver, subscription, taken, self._now_s), wakes=False)
        return not taken.lost

    def _next[Job: JobHandle[Driver]](
        self, subscription: Subscription, job_type: JobType[Job], timeout_s: float | None = None
    ) -> Job | None:
        """Wait for the next job. Return None if the subscription has ended. Raises TimeoutError."""
        deadline_s = inf if timeout_s is None else self._now_s + timeout_s
        self._check_process()
        self._check_can_wait()
        job: Job | None = None
        try:
            while not self.core.is_closed and not subscription.is_closed:
                if (job := self._take(subscription, job_type)) is not None:
                    return job
                if (remaining_s := deadline_s - self._now_s) <= 0:
                    break
                self._wait_for_change(subscription, remaining_s)
            else:
                return None
        except BaseException as error:
            if error is not subscription.error:  # the caller was interrupted
                self._suspend(subscription, job._reservation if job else None)
            raise
        raise TimeoutError

    def _wait_for_change(self, subscription: Subscription, timeout_s: float) -> None:
        woken: queue.SimpleQueue[None] = self._new_queue()
        self._consumers.add(woken)
        if self._mailbox.callbacks:
            self._wake()  # the node sends no further job until the posted deletes have reached it
        has_ended = self.core.is_closed or subscription.is_closed or subscription.error
        must_ask = subscription.is_suspended or subscription.is_blocked
        if not (subscription.ready or must_ask or has_ended):
            with suppress(queue.Empty):
                woken.get(timeout=min(timeout_s, threading.TIMEOUT_MAX))
        self._consumers.discard(woken)

    # -- the thread ---------------------------------------------------------------------------

    def _list_filenos(self) -> list[int]:
        return [each.fileno() for each in (self._socket, *self._dials.values()) if each is not None]

    def _wake(self) -> None:
        try:
            self._wake_out.send(b"x")
        except OSError:  # the thread has ended, or has unread wake-ups
            return

    def _flush(self) -> None:
        """Send the core's pending output. The caller must hold the lock.

        If possible, send in the calling thread, which is faster than waking the I/O thread.
        """
        try:
            self._write()
        except OSError:
            self._wake()  # the I/O thread tries again and handles the error
            return
        if self._unsent or self.core.next_tick() < self._wake_at_s:
            self._wake()

    def _write(self) -> None:
        """Send as much output as the socket accepts. Raises OSError."""
        self._unsent += self.core.output()
        if self._unsent and self._socket is not None:
            try:
                self._unsent = self._unsent[self._socket.send(self._unsent) :]
            except BlockingIOError:  # `suppress` would cost three calls for each request
                return

    def _run(self) -> None:
        try:
            self._serve()
        finally:  # even after an unexpected exception, so that no call waits forever
            self._invoke(self._stop)
            with self._lock:
                self._update_dials()
                self._drop("the client is closed")
            self._mailbox.close()
            self._wake_in.close()
            self._wake_out.close()

    def _serve(self) -> None:
        while True:
            self._block_if_forked()
            with self._lock:
                awaits_lookup = (self._dials or not self.core.is_attached) and self._update_dials()
                if self.core.is_closed:
                    return
                # Keep an earlier time, so that the next call need not wake the thread.
                tick_s, now_s = self.core.next_tick(), self._now_s
                if not now_s < self._wake_at_s < tick_s:
                    self._wake_at_s = tick_s
                wait_s = LOOKUP_POLL_S if awaits_lookup else max(0.0, self._wake_at_s - now_s)
                events = {self._wake_in.fileno(): READ}
                if self._socket is not None:
                    events[self._socket.fileno()] = self._events(self._socket)
                for opened in self._dials.values():
                    events[opened.fileno()] = WRITE
            ready = wait_until_ready(events, wait_s + _MIN_WAIT_S)
            self._block_if_forked()
            with self._lock:
                if self._wake_in.fileno() in ready:
                    with suppress(BlockingIOError):
                        self._wake_in.recv(4096)
                self._mailbox.run()
                if self._socket is not None and self._socket.fileno() in ready:
                    self._socket_ready(ready[self._socket.fileno()])
                    self._mailbox.run()
                if self._dials:
                    self._check_dials(ready)
                self._end_abandoned()
                now_s = self._now_s
                if now_s >= self.core.next_tick() and not self.core.tick(now_s):
                    self._drop("")
                try:
                    self._write()
                except OSError as error:
                    self._drop(describe_connection_error(error))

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

    def _update_dials(self) -> bool:
        """Open and close the sockets of dials. Return whether a dial waits for a lookup."""
        for dial in self._dials.keys() - self.core.dials:
            self._dials.pop(dial).close()
        for dial in self.core.dial(self._now_s):
            try:
                family, kind, protocol, _, address = socket.getaddrinfo(
                    dial.ip, dial.target.port, type=socket.SOCK_STREAM, flags=socket.AI_NUMERICHOST
                )[0]
                opened = self._dials[dial] = socket.socket(family, kind, protocol)
                opened.setblocking(False)
                opened.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                with suppress(BlockingIOError):
                    opened.connect(address)
            except (OSError, UnicodeError) as error:
                self.core.dial_failed(dial, self._now_s, describe_connection_error(error))
        return not all(dial.ip for dial in self.core.dials)

    def _check_dials(self, ready: dict[int, int]) -> None:
        for dial, opened in list(self._dials.items()):
            if opened.fileno() not in ready:
                continue
            if error := opened.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR):
                self.core.dial_failed(dial, self._now_s, os.strerror(error))
            elif self.core.dial_answered(dial, self._now_s):
                self._socket, self._is_connecting = opened, True
                del self._dials[dial]
                self._socket_ready(WRITE)

    def _continue_connecting(self, current: socket.socket | SecureSocket, host: str) -> bool:
        """Continue connecting and return whether the connection is ready. Raises OSError."""
        if isinstance(current, SecureSocket):
            return current.do_handshake()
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
            self.core.connected(self._now_s, self._credentials.read())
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
