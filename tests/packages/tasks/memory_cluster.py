"""The cluster and the worker of a single job with steps, in memory and in virtual time."""

import asyncio
import json
from contextlib import suppress
from types import SimpleNamespace

from raftd.client import AsyncJob, TimedOut
from raftd.client.calls.base import AwaitedJob
from raftd.client.core.reservations import Reservation, Subscription
from raftd.client.verdicts import DeadLetter, Snooze, Suspended
from raftd.protocol.schema import checkpoint_names as names
from raftd.protocol.schema import operations
from raftd.protocol.schema import replies as r
from raftd.protocol.schema.levels import FEATURE_LEVEL
from raftd.protocol.schema.policy import Policy
from raftd.protocol.wire import client as w

TUBE = "paths.interpret"
POLICY = Policy(max_attempts=3, backoff_ms=(40,))


class _VirtualLoop(asyncio.BaseEventLoop):
    """An event loop without I/O, whose clock jumps to the next timer."""

    def __init__(self):
        super().__init__()
        self._now_s, self._selector = 0.0, self

    def time(self):
        return self._now_s

    def select(self, timeout_s):
        assert timeout_s is not None, "the job is stuck"
        assert self._now_s < 1_000, "the job is stuck"
        self._now_s += timeout_s and timeout_s + 1e-6

    def _process_events(self, events):
        pass

    def _write_to_self(self):
        pass


def run_in_virtual_time(coroutine):
    with asyncio.Runner(loop_factory=_VirtualLoop) as runner:
        return runner.run(coroutine)


class _Client:
    core = SimpleNamespace(cluster_level=FEATURE_LEVEL)

    def _submit(self, call, done):
        pass


class _Job(AsyncJob):
    def __init__(self, cluster, delivery, owner):
        subscription = Subscription([TUBE], 1, lambda: None)
        super().__init__(_Client(), Reservation(delivery, (1, delivery.token), subscription, 0))
        self._reservation.cancelled = self._reservation.is_cleaning_up = delivery.needs_cleanup
        self.cluster, self.owner, self.has_crashed = cluster, owner, False

    async def _call(self, call):
        return call.parse(await asyncio.shield(self.cluster.send(self, call.operation)))


class MemoryCluster:
    """The worker crashes at the points in `crashes`: around requests, and before steps."""

    def __init__(self, random, crashes):
        self._random, self._crashes = random, crashes
        self.points = self._failures = self._token = 0
        self.outcome = ""
        self._checkpoints, self._traits = {}, {}
        #: The outcome of each child, or None until its end.
        self._children = {}
        self._is_cancelled = False
        self._changed = asyncio.Event()
        self._job = self._task = None
        self._reply_s = 0.0

    def describe(self):
        return f"outcome {self.outcome!r}, checkpoints {list(self._checkpoints)}"

    def list_results(self):
        return [body for name, (_, body) in self._checkpoints.items() if name.startswith("step")]

    def _store(self, name, body):
        self._checkpoints[name] = asyncio.get_running_loop().time(), body

    def event_happened(self, kind, value):
        if kind == "cancel":
            self._is_cancelled = True
            if self._job is not None:
                self._job._reservation.cancelled = True
                self._task.cancel()
        elif kind == "message":
            if "mailbox:inbox" not in self._checkpoints:
                self._store("mailbox:inbox", b"")
            slot = int(value.partition("-")[2]) + 1
            self._store(names.join(names.SIGNAL, "inbox", slot), json.dumps(value).encode())
        elif names.SIGNAL + value not in self._checkpoints:
            self._store(names.SIGNAL + value, json.dumps(value).encode())
        if self._job is not None and self._random.random() < 0.8:  # a notice can be lost
            self._job._reservation.report_signal()
        self._changed.set()

    # -- requests ---------------------------------------------------------------------------------

    def _has_crashed(self, job):
        if not job.has_crashed and job is self._job:
            self.points += 1
            if self.points - 1 in self._crashes:
                job.has_crashed = job._reservation.lost = True
                self._task.cancel()
        return job.has_crashed or job is not self._job

    def pass_point(self, job):
        if self._has_crashed(job):
            raise asyncio.CancelledError

    def send(self, job, request):
        """Apply a request now, and reply a little later. The replies keep their order."""
        loop = asyncio.get_running_loop()
        reply = loop.create_future()
        if not self._has_crashed(job):
            result = self._apply(request(1) if callable(request) else request)
            if not self._has_crashed(job):
                delay_s = self._random.choice([0, 0.001, 0.004])
                self._reply_s = max(self._reply_s, loop.time() + delay_s) + 1e-5
                loop.call_at(self._reply_s, reply.set_result, result)
        if job.has_crashed or job is not self._job:
            reply.cancel()
        return reply

    def _apply(self, request):
        now_s = asyncio.get_running_loop().time()
        match request:
            case operations.Checkpoint():
                return self._write(request)
            case w.CheckpointsRequest():
                page = [
                    w.CheckpointInfo(
                        *(name, int((now_s - time_s) * 1000), 0, len(body), body),
                        traits=self._traits.get(name, b""),
                    )
                    for name, (time_s, body) in self._checkpoints.items()
                ]
                may_stay = bool(request.token) and self._random.random() < 0.8
                return w.CheckpointsFound(page[request.after :][:5], len(page), may_stay)
            case AwaitedJob(id):
                if (outcome := self._children[id]) is None:
                    return TimedOut()
                error = "" if outcome == "done" else "the child is down"
                return w.Waited(outcome=outcome, result=b'"%d"' % id, error=error)
        return w.PoliciesFound([(TUBE, 1, POLICY)], False)

    def _write(self, write):
        if write.name in self._checkpoints:
            is_same = self._checkpoints[write.name][1] == write.body
            return r.Checkpointed(is_same, 0, self._is_last_attempt)
        child = 0
        if write.child is not None:
            child, call = len(self._children) + 2, json.loads(write.child.jobs[0].body)
            self._children[child] = None
            outcome = "dead" if call["fails"] else "done"
            asyncio.get_running_loop().call_later(call["ms"] / 1000, self._end, child, outcome)
        self._store(write.name, b"%d" % child if child else write.body)
        self._traits[write.name] = write.traits
        self._failures *= not write.resets_attempts
        return r.Checkpointed(True, child, self._is_last_attempt, len(self._checkpoints))

    def _end(self, child, outcome):
        self._children[child] = outcome
        self._changed.set()

    # -- attempts ---------------------------------------------------------------------------------

    @property
    def _is_last_attempt(self):
        return self._failures + 1 >= POLICY.max_attempts

    def _count_pending(self):
        return list(self._children.values()).count(None)

    async def run_job(self, handler, owner):
        """Run the job to its end. Another call replays it."""
        self.outcome, self._failures = "", 0
        while not self.outcome:
            self._token += 1
            assert self._token < 2_000, f"the job does not end: {self.describe()}"
            delivery = r.Job(
                *(1, self._token, TUBE, b"{}", 0, 60_000, self._failures),
                children=r.Children(False, len(self._children), self._count_pending(), 0),
                is_last_attempt=self._is_last_attempt,
                checkpoints=len(self._checkpoints),
                needs_cleanup=self._is_cancelled,
            )
            job = self._job = _Job(self, delivery, owner)
            task = self._task = asyncio.create_task(handler(job))
            await asyncio.wait([task])
            self._job = None
            if job.has_crashed or job.cancelled:  # a crash is never the last attempt
                self._failures += job.has_crashed and not self._is_last_attempt
            else:
                await self._finish(job._reservation, task.exception())

    async def _finish(self, reservation, error):
        if error is None:
            self.outcome = "cancelled" if reservation.is_cleaning_up else "done"
        elif isinstance(error, Suspended):
            await self._suspend(error.operation.until, error.operation.delay_ms)
        elif isinstance(error, Snooze):
            await asyncio.sleep(error.seconds)
        elif reservation.until is not None:
            await self._suspend(reservation.until, reservation.until_ms)
        elif isinstance(error, DeadLetter) or self._is_last_attempt:
            reason = error.error if isinstance(error, DeadLetter) else error
            self.outcome = repr(reason) if isinstance(reason, ExceptionGroup) else str(reason)
        else:
            self._failures += 1
            await asyncio.sleep(POLICY.backoff_ms[0] / 1000)

    async def _suspend(self, until, delay_ms):
        was_cancelled = self._is_cancelled
        with suppress(TimeoutError):
            async with asyncio.timeout(delay_ms / 1000):
                while not (
                    len(self._checkpoints) > until.seen
                    or (until.children and not self._count_pending())
                    or any(self._children[id] for id in until.child_ids)
                    or self._is_cancelled != was_cancelled
                ):
                    self._changed.clear()
                    await self._changed.wait()
