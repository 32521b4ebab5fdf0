"""Python clients for `raftd chaos` that check that each job is put and completed exactly once.

Producers are threads that use `Client`; workers are asyncio tasks that use `AsyncClient`. Each
client records its wire-level requests and replies for comparison with the results that it reports.
"""

import asyncio
import threading
import time
from collections import Counter
from random import Random
from typing import Any

import msgspec

from raftd.client.asynchronous import AsyncClient, AsyncJob
from raftd.client.blocking import Client
from raftd.client.core.core import Core
from raftd.client.errors import LostReservation, OutcomeUnknown, TimedOut, Unreachable
from raftd.common.addresses import format_address
from raftd.common.errors import RaftdError
from raftd.lab.sim.checks.recorded_calls import RecordedCall
from raftd.lab.sim.model.sessions import REQUEST_REPLY, SESSION_REQUEST
from raftd.protocol.connection.credentials import NO_CREDENTIALS, Credentials
from raftd.protocol.connection.url import HostPort
from raftd.protocol.schema import replies as r
from raftd.protocol.schema.operations import JobAndToken
from raftd.protocol.wire import client as w
from raftd.protocol.wire.frames import FrameDecoder

_TUBE = "unique"
_TTR_S = 8.0
_TIMEOUT_S = 6.0
_PREFETCH = 6
#: Number of unfinished jobs at which producers pause, and their polling interval while paused.
_BACKLOG = 400
_CHECK_INTERVAL_S = 0.01
#: Number of jobs in a put that has no idempotency key.
_JOBS_PER_PUT = 4
#: Maximum job durations in seconds. A few jobs are long enough to span a node restart.
_MAX_SHORT_JOB_S = 0.01
_MAX_LONG_JOB_S = 1.5
_LONG_JOB_RATE = 0.03
_FAILURE_RATE = 0.02
_JOIN_TIMEOUT_S = 60.0


class RecordedCore(Core):
    """A client core that records its requests and replies."""

    def __init__(self, *args: Any) -> None:
        super().__init__(*args)
        self.calls: list[RecordedCall] = []
        self._recorded_calls: dict[tuple[bytes, int], RecordedCall] = {}
        self._sent_frames, self._received_frames = FrameDecoder(), FrameDecoder()

    def connected(self, now_s: float, credentials: Credentials = NO_CREDENTIALS) -> None:
        super().connected(now_s, credentials)
        self._sent_frames, self._received_frames = FrameDecoder(), FrameDecoder()
        for decoder in (self._sent_frames, self._received_frames):
            decoder.raise_size_limit()

    def output(self) -> bytes:
        data = super().output()
        self._sent_frames.feed(data)
        while (body := self._sent_frames.next_frame()) is not None:
            request = None if body.startswith(b"raftd-client") else w.decode_request(body)
            if (
                isinstance(request, w.OperationRequest)
                and (self.token, request.id) not in self._recorded_calls
            ):
                operation = msgspec.msgpack.decode(msgspec.msgpack.encode(request.what))
                call = self._recorded_calls[self.token, request.id] = RecordedCall(
                    [SESSION_REQUEST, self.token, request.id], time.monotonic(), operation=operation
                )
                self.calls.append(call)
        return data

    def received(self, data: bytes, now_s: float) -> bool:
        self._received_frames.feed(data)
        token, is_hello = self.token, not self.is_attached
        while (body := self._received_frames.next_frame()) is not None:
            if not is_hello:
                self._record_reply(token, w.decode_response(body))
            is_hello = False
        return super().received(data, now_s)

    def _record_reply(self, token: bytes, answer: w.Answer) -> None:
        call = self._recorded_calls.get((token, answer.id))
        if call is None:
            return  # the reply to a read
        recorded_reply, now_s = (
            [
                REQUEST_REPLY,
                answer.id,
                msgspec.msgpack.decode(msgspec.msgpack.encode(answer.reply)),
            ],
            time.monotonic(),
        )
        # Index 0 means that the operation was not applied.
        index = 0 if isinstance(answer.reply, w.Failed) else answer.index
        if isinstance(answer.reply, r.Pushed) or call.replied_at is not None:
            self.calls.append(
                RecordedCall(
                    call.command,
                    call.sent_at,
                    replied_at=now_s,
                    index=index,
                    reply=recorded_reply,
                    operation=call.operation,
                )
            )
        else:
            call.replied_at, call.index, call.reply = now_s, index, recorded_reply


class _Producer(Client):
    core_type = RecordedCore


class _Worker(AsyncClient):
    core_type = RecordedCore


class ClientWorkload:
    """Producers and workers. `counts` holds event counters, keyed by description."""

    def __init__(self, pause_s: float) -> None:
        """`pause_s` is the mean interval between a producer's puts."""
        self.counts: Counter[str] = Counter()
        self._pause_s = pause_s
        self._errors: list[BaseException] = []
        self._lock = threading.Lock()
        self._stop_putting = threading.Event()
        self._acknowledged: dict[str, int] = {}  # acknowledged jobs: body to id
        self._possibly_put: set[str] = set()
        self._not_put: set[str] = set()
        self._reserved: dict[str, int] = {}  # body to id
        self._duplicated: set[str] = set()
        self._completed: Counter[str] = Counter()
        self._possibly_completed: set[str] = set()
        self._must_survive: set[JobAndToken] = set()  # reservations of a killed node's clients
        self._stop_working = asyncio.Event()
        self._producers: list[_Producer] = []
        self._workers: list[_Worker] = []
        self._producer_threads: list[threading.Thread] = []
        self._loop = asyncio.new_event_loop()
        self._worker_thread = threading.Thread(
            target=self._run_thread, args=(self._run_loop,), daemon=True
        )

    # -- interface for `run.py` -------------------------------------------------------------

    def start(self, addresses: list[HostPort], producers: int, workers: int) -> None:
        """Start the clients, each of which may connect to any of `addresses`."""
        url = "raftd://" + ",".join(format_address(*address) for address in addresses)
        self._producers = [
            _Producer(url, name=f"producer {number}", timeout=_TIMEOUT_S)
            for number in range(producers)
        ]
        self._workers = [
            _Worker(url, name=f"worker {number}", timeout=_TIMEOUT_S) for number in range(workers)
        ]
        self._producer_threads = [
            threading.Thread(target=self._run_thread, args=(self._produce, number), daemon=True)
            for number in range(producers)
        ]
        for thread in (*self._producer_threads, self._worker_thread):
            thread.start()

    def node_killed(self, address: HostPort) -> None:
        """Record the reservations that must survive the failure of the node at `address`."""

        async def record() -> None:
            for worker in self._workers:
                if not worker.last_error and worker.core.address == address:
                    self._must_survive.update(worker.core.reservations)

        if not self._errors:
            asyncio.run_coroutine_threadsafe(record(), self._loop).result(_JOIN_TIMEOUT_S)

    def stop_putting(self) -> None:
        self._stop_putting.set()

    @property
    def is_done(self) -> bool:
        """Whether no producer is running and all jobs are completed."""
        if self._errors:
            return True
        with self._lock:
            missing = self._acknowledged.keys() - self._completed.keys() - self._possibly_completed
        return not missing and not any(thread.is_alive() for thread in self._producer_threads)

    def close(self) -> None:
        self._loop.call_soon_threadsafe(self._stop_working.set)
        self._worker_thread.join(_JOIN_TIMEOUT_S)

    @property
    def _cores(self) -> list[Any]:
        return [client.core for client in self._producers] + [
            client.core for client in self._workers
        ]

    @property
    def calls(self) -> list[RecordedCall]:
        return [call for core in self._cores for call in core.calls]

    @property
    def resumed(self) -> int:
        """Number of session resumptions."""
        return sum(core.resumed for core in self._cores)

    @property
    def problems(self) -> list[str]:
        """Descriptions of all violations."""
        problems = [
            f"bug: a client failed with {type(error).__name__}: {error}" for error in self._errors
        ]
        problems += [
            f"lost: {body}"
            for body in sorted(
                self._acknowledged.keys() - self._completed.keys() - self._possibly_completed
            )
        ]
        problems += [
            f"duplicated: {body}"
            for body in sorted(
                self._duplicated | {body for body, times in self._completed.items() if times > 1}
            )
        ]
        problems += [
            f"phantom: {body} was reserved, but its put was reported as failed"
            for body in sorted(self._not_put & self._reserved.keys())
        ]
        problems += [
            f"phantom: {body} was never put"
            for body in sorted(
                self._reserved.keys() - self._acknowledged.keys() - self._possibly_put
            )
        ]
        return problems

    def summary(self) -> dict[str, int]:
        """Return the result counters, keyed by description."""
        return {
            "jobs put by Python clients": len(self._acknowledged),
            "jobs completed by Python clients": len(
                self._acknowledged.keys() & self._completed.keys()
            ),
            "jobs possibly completed": len(
                self._acknowledged.keys() & self._possibly_completed - self._completed.keys()
            ),
            "jobs possibly put": len(self._possibly_put - self._acknowledged.keys()),
            "duplicated": len(self._duplicated)
            + sum(times > 1 for times in self._completed.values()),
            **self.counts,
        }

    # -- clients ------------------------------------------------------------------------------

    def _run_thread(self, run: Any, *args: Any) -> None:
        try:
            run(*args)
        except BaseException as error:  # would otherwise terminate only this thread
            self._errors.append(error)

    def _produce(self, number: int) -> None:
        random = Random(number)
        count = 0
        with self._producers[number] as client:
            while not self._stop_putting.is_set():
                count += 1
                name = f"producer {number} job {count}"
                if count % 2:
                    self._put_jobs(client, [name], f"{number} {count}")
                else:
                    self._put_jobs(
                        client,
                        [
                            f"{name} of {_JOBS_PER_PUT}, {position}"
                            for position in range(_JOBS_PER_PUT)
                        ],
                        None,
                    )
                self._stop_putting.wait(random.expovariate(1 / self._pause_s))
                while (
                    len(self._acknowledged) - len(self._completed) > _BACKLOG
                    and not self._stop_putting.is_set()
                ):
                    # Long queues slow down the final check.
                    self._stop_putting.wait(_CHECK_INTERVAL_S)

    def _put_jobs(self, client: Client, bodies: list[str], key: str | None) -> None:
        """Put all jobs in one request. If `key` is given, retry until the outcome is known."""
        while True:
            try:
                ids = client.put_many(_TUBE, bodies, ttr=_TTR_S, key=key)
            except (OutcomeUnknown, TimedOut, Unreachable) as error:
                self.counts[f"puts that raised {type(error).__name__}"] += 1
                if key is not None and not (
                    self._stop_putting.is_set() and isinstance(error, Unreachable)
                ):
                    with self._lock:
                        self._possibly_put.update(bodies)
                    continue
                is_certain = isinstance(error, Unreachable) and bodies[0] not in self._possibly_put
                with self._lock:
                    (self._not_put if is_certain else self._possibly_put).update(bodies)
                return
            with self._lock:
                self._acknowledged.update(zip(bodies, ids, strict=True))
            return

    def _run_loop(self) -> None:
        self._loop.run_until_complete(self._run_workers())
        self._loop.close()

    async def _run_workers(self) -> None:
        tasks = [
            asyncio.create_task(self._run_worker(worker, Random(number)))
            for number, worker in enumerate(self._workers)
        ]
        stop = asyncio.create_task(self._stop_working.wait())
        await asyncio.wait([stop, *tasks], return_when=asyncio.FIRST_COMPLETED)
        for task in tasks:
            task.cancel()
        for result in await asyncio.gather(*tasks, return_exceptions=True):
            if isinstance(result, Exception):
                self._errors.append(result)
        for worker in self._workers:
            await worker.close()

    async def _run_worker(self, worker: _Worker, random: Random) -> None:
        tasks: set[asyncio.Task[None]] = set()
        try:
            async for job in worker.jobs(_TUBE, prefetch=_PREFETCH):
                task = asyncio.create_task(self._run_job(job, random))
                tasks.add(task)
                task.add_done_callback(tasks.discard)
        finally:
            await asyncio.gather(*tasks)

    async def _run_job(self, job: AsyncJob, random: Random) -> None:
        body = job.text
        with self._lock:
            if self._reserved.setdefault(body, job.id) != job.id:
                self._duplicated.add(body)
        await asyncio.sleep(
            _MAX_LONG_JOB_S * random.random()
            if random.random() < _LONG_JOB_RATE
            else _MAX_SHORT_JOB_S * random.random()
        )
        fails = random.random() < _FAILURE_RATE
        try:
            await (job.fail("simulated failure") if fails else job.delete())
        except LostReservation:
            self.counts["reservations lost"] += 1
            return
        except (OutcomeUnknown, TimedOut, Unreachable) as error:
            self.counts[f"job results that raised {type(error).__name__}"] += 1
            if not fails and not isinstance(error, Unreachable):
                with self._lock:
                    self._possibly_completed.add(body)
            return
        except RaftdError as error:
            self._errors.append(error)
            return
        if (job.id, job.token) in self._must_survive:
            self.counts["reservations kept after a node failure"] += 1
        if not fails:
            with self._lock:
                self._completed[body] += 1
