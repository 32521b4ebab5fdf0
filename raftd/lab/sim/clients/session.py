"""Simulated session clients, built on the Python client core.

`sim/checks/recorded_calls.py` checks the requests and replies on the wire. A client that loses its
connection, or whose node stops, connects to another node and resumes its session. A stalled client
neither sends nor receives.
"""

from collections.abc import Callable, Sequence
from functools import partial
from random import Random
from typing import Annotated, Any, Literal, Protocol, get_args, get_origin
from zlib import crc32

import msgspec

from raftd.client.core.core import Core
from raftd.client.core.reservations import Reservation, Subscription
from raftd.client.retry import Retry
from raftd.common.limits import (
    HOST_TIMEOUT_S,
    MAX_PATIENCE_MS,
    MAX_TUBES_PER_REQUEST,
    MIN_STORED_BODY_BYTES,
)
from raftd.lab.sim.checks import Checks
from raftd.lab.sim.checks.recorded_calls import HandBack, RecordedCall
from raftd.lab.sim.checks.records import require
from raftd.lab.sim.clients import workflows
from raftd.lab.sim.clients.job_reads import JobReads
from raftd.lab.sim.clients.line import PUT_BACK_BODY
from raftd.lab.sim.clients.users import NODE_LOGIN, Users
from raftd.lab.sim.environment.process import Process
from raftd.lab.sim.environment.scheduler import Scheduler
from raftd.lab.sim.model.policies import EXAMPLES
from raftd.lab.sim.model.sessions import PUT, REQUEST_REPLY, SESSION_REQUEST
from raftd.lab.sim.plan import SimOptions
from raftd.protocol.schema import operations
from raftd.protocol.schema import replies as r
from raftd.protocol.schema.levels import (
    MIN_LEVEL,
    downgrade,
    required_level,
)
from raftd.protocol.schema.policy import Policy, PolicyChange, TaskDeclaration
from raftd.protocol.schema.search import Search
from raftd.protocol.schema.users import Login
from raftd.protocol.schema.worker_ids import NO_WORKER
from raftd.protocol.wire import client as w
from raftd.protocol.wire.frames import FrameDecoder
from raftd.raft.admin_results import AdminOutcome
from raftd.server.jobs.machine import StateMachine
from raftd.server.node.gateway.session_channel import SessionChannel
from raftd.server.node.gateway.silence import SilenceTimer, to_limit_s
from raftd.server.node.monitoring.members import describe_members

_TICK_US = 50_000
_TIMEOUT_S = 30.0
_TTRS_MS = (1, 1_500, 4_000, 60_000)
_DELAYS_MS = (0, 0, 0, 1_000)
_WAITS_MS = (0, 0, 500, 2_000, None)
#: The error of a sum of simulated delays, each of which is rounded down.
_ROUNDING_S = 0.01
_SILENCE_LIMITS_MS = (5_000, 600_000, 8_000, 0)
_STALLS_US = (3_000_000, 7_000_000, 10_000_000, 17_000_000)

#: Job operations with dedicated code in `SimSession`, the client core or the line clients.
_DEDICATED_OPERATIONS = (
    operations.Delete,
    operations.Release,
    operations.Fail,
    operations.Touch,
    operations.KickJobs,
)
#: All other job operations. Their arguments are generated from the types of their fields.
GENERATED_OPERATIONS: list[Any] = [
    kind for kind in get_args(operations.JobsOperation) if kind not in _DEDICATED_OPERATIONS
]
_SAMPLE_VALUES = {int: 1_000, int | None: 1_000, float: 0.5, bool: True, str: "bad", bytes: b"done"}
_HEADERS: tuple[operations.Headers, ...] = ((), (), (("Tenant", "One"),), (("a", "é"), ("b", "")))
_TIME_LIMITS_MS = (0, 0, 0, 300, 2_500)
_STOP_TIMES_MS = (1_200, 0)
_SEARCHES = (
    Search(""),
    Search("", "dead"),
    Search("", "ready", body="SESSION 1"),
    Search("", error="Failed"),
    Search("", headers=(("tenant", "One"),)),
    Search("", "reserved", body="Job 1"),
    Search("dead", origin="tube0"),
    Search("", group="a"),
)

#: Tube policies that the clients set. None removes a policy.
POLICIES = (None, *(Policy(**fields) for fields in EXAMPLES))
#: A tube that clients rarely watch, so that it can expire.
_REPLIES = "replies"
_SCHEDULES = ("one", "two")
_DEAD_LETTER_POLICIES = [policy for policy in POLICIES if policy is None or not policy.dead_letter]


class SessionWorld(Protocol):
    """The part of a simulation that session clients use."""

    options: SimOptions
    checks: Checks
    scheduler: Scheduler
    users: Users | None
    healed: bool

    def choose_process(self, number: int) -> Process | None: ...

    def record_event(self, event: str, *numbers: int, detail: str = "") -> None: ...

    def now_us(self) -> int: ...


class SimSession:
    """A simulated session client. All its choices are derived from `Event.numbers`."""

    def __init__(
        self,
        world: SessionWorld,
        number: int,
        tubes: int,
        jobs: list[int],
        addresses: Sequence[tuple[str, int]] = (("node", 1),),
    ) -> None:
        self.calls: list[RecordedCall] = []
        self.is_ending = self.is_ended = False
        self.checks = world.checks
        self.has_stalls = world.options.has_stalls
        #: Whether subscriptions report the start of a job. Those of released clients do not.
        self.reports_start = number % 3 != 1
        self._world = world
        self._number = number
        self._tubes = tubes
        self._jobs = jobs
        self._last_schedule: operations.SetSchedule | None = None
        #: Schedules that are being removed.
        self._removing: set[str] = set()
        self._random = Random(f"session {number}")
        self.core = Core(list(addresses), f"session {number}", self._random, Retry())
        self.core.stop_ms = _STOP_TIMES_MS[number % len(_STOP_TIMES_MS)]
        if self.has_stalls:
            self.core.silence_ms = _SILENCE_LIMITS_MS[number % len(_SILENCE_LIMITS_MS)]
        self._stalled_until_us = 0
        #: Whether the stall is an outage of the network, in which the host answers no probes.
        self.is_cut_off = False
        #: The events of the connection that wait for the end of a stall.
        self._unread: list[Callable[[], None]] = []
        self._connection: _Connection | None = None
        self._calls_by_id: dict[tuple[bytes, int], RecordedCall] = {}
        self._subscription: Subscription | None = None
        #: The tokens of the jobs that this client has started or finished.
        self._used_tokens: set[int] = set()
        #: By session token, and the request id of the new subscription.
        self._hand_backs: dict[tuple[bytes, int], HandBack] = {}
        self._puts = 0
        self._parents: list[int] = []
        world.scheduler.after(_TICK_US, self._tick)

    @property
    def process(self) -> Process | None:
        return self._connection.process if self._connection is not None else None

    @property
    def _level(self) -> int:
        return self.process.node.level if self.process is not None else MIN_LEVEL

    def _is_supported(self, operation: operations.Operation) -> bool:
        """Return whether a listener would accept the operation at the current feature level."""
        return required_level(operation) <= self._level

    @property
    def pending(self) -> list[RecordedCall]:
        return [call for call in self.calls if call.replied_at is None]

    @property
    def _now_s(self) -> float:
        return self._world.now_us() / 1e6

    # -- requests -----------------------------------------------------------------------------

    def do(self, verb: str, numbers: tuple[int, ...]) -> None:
        """Send a request. The random numbers `x`, `y` and `z` select its arguments."""
        _, x, y, z = numbers
        tube = f"tube{x % self._tubes}"
        reserved = list(self.core.reservations.values())
        if self.is_ended or self._stalled_until_us:
            return
        match verb:
            case "put":
                body = self._make_body(x)
                new = [
                    operations.NewJob(y % 3 * 1_000, _DELAYS_MS[z % 4], _TTRS_MS[y % 4], body)
                ] * (1 + z % 3)
                unique = (
                    operations.Unique(f"kind {y % 3}", z % 2 == 0, _DELAYS_MS[y % 4])
                    if x % 5 == 0
                    else None
                )
                self._request(
                    operations.Put(
                        tube,
                        new[:1] if unique else new,
                        f"{'key ' if x % 8 else 'results;sim/'}{x % 30}" if x % 4 == 0 else "",
                        unique=unique,
                        ttl_ms=_TTRS_MS[x % 4] if y % 7 == 0 else 0,
                        copy_to=(_REPLIES, "dead")[: 1 + x % 2]
                        if z % 7 == 0 and not unique
                        else (),
                        only_existing=x % 13 == 0,
                        is_retry=x % 3 == 1,
                        is_key_chosen=y % 2 == 0,
                        traits=self._choose_traits(x + y, 1 if unique else len(new)),
                        **self._choose_details(x, y),
                    )
                )
            case "reserve":
                self._request(
                    operations.Reserve(
                        [tube, "tube0" if x % 3 else _REPLIES][: 1 + y % 2],
                        1 + z % 3,
                        _WAITS_MS[y % len(_WAITS_MS)],
                        takes_turns=z % 4 == 0,
                    )
                )
            case "subscribe" if self._subscription is None:
                tubes = self._widen([tube, "tube0", "tube1"][: 1 + z // 2 % 3], y // 4)
                self._subscription = Subscription(tubes, 1 + y % 4, lambda: None, 1 + z % 2)
                self._subscription.takes_turns = z % 7 != 0
                self.core.subscribe(self._subscription, self._now_s)
            case "subscribe" if self._subscription is not None and y % 4 == 0:
                self.core.unsubscribe(self._subscription, self._now_s)
                self._subscription = None
            case "finish" if (
                len(reserved) > 1 and self._world.options.has_large_workers and z % 5 == 0
            ):
                self._delete_with_results(reserved)
            case "finish" if reserved:
                self._finish(reserved[x % len(reserved)], y, z)
            case "start" if self._subscription is not None:
                if taken := self.core.take(self._subscription, self._now_s):
                    self._used_tokens.add(taken.job.token)
            case "touch" if reserved:
                self._request(operations.Touch([reservation.key for reservation in reserved]))
            case "progress" if reserved:
                key = reserved[x % len(reserved)].key
                self._request(operations.ReportProgress([key], y % 5 / 4, f"step {y % 5}"))
            case "cancel" if self._jobs:
                id = (
                    reserved[x % len(reserved)].job.id
                    if reserved and y % 2
                    else self._choose_job(x)
                )
                self._request(operations.CancelJobs([id]))
            case "wait" if self._jobs:
                id = (
                    reserved[x % len(reserved)].job.id
                    if reserved and y % 2
                    else self._choose_job(x)
                )
                self._wait(id, z)
            case "put value" if y % 3 == 0:
                self._request(workflows.choose_task(Random(x), tube, self._make_body(x)))
            case "put value":
                old_id = self._choose_job(z % 3) if self._jobs else 0
                self._request(workflows.choose_record(Random(x), self._make_body(x), old_id))
            case "wait for value":
                after = self._choose_job(x) if self._jobs and y % 2 else 0
                self._wait((*workflows.choose_key(Random(x)), after), z)
            case "prefetch":
                self._prefetch(tube, y, z)
            case "workflow" | "import":
                self._send_workflow_operation(x, reserved, is_import=verb == "import")
            case "checkpoint":
                self._send_checkpoint_operation(x, reserved)
            case "mailbox":
                self._send_mailbox_operations(tube, x, reserved)
            case "find" if z % 4 == 0:
                self._erase(
                    _choose_erasure(tube, y, z // 4, self._jobs[-12::4] + self._parents[-1:])
                )
            case "find":
                self._find(tube, y, z)
            case "kick":
                states: tuple[Literal["", "buried", "delayed"], ...] = ("", "", "buried", "delayed")
                self._request(operations.Kick(tube, 1 + y % 4, states[z % 4]))
            case "lease":
                self._request(_choose_lease_operation(y, tube if z % 4 == 0 else _REPLIES))
            case "pause":
                self._request(operations.Pause(tube, (0, 500)[y % 2]))
            case "policy":
                policy = POLICIES[y % len(POLICIES)]
                declaration = TaskDeclaration(policy, (), str(x), "") if policy and x % 2 else None
                version = (x % 9) * 2 if z % 3 == 0 else None
                self._request(
                    operations.SetPolicies(
                        [
                            PolicyChange(
                                "dead" if x % 5 == 0 and policy in _DEAD_LETTER_POLICIES else tube,
                                policy,
                                version,
                                declaration,
                                is_override=x % 4 == 2,
                            )
                        ]
                    )
                )
            case "replay":
                selection = operations.Selection(
                    (tube, "dead")[y % 2],
                    "failed" if y % 3 == 0 else "",
                    up_to=self._jobs[-1] if self._jobs else 0,
                )
                actions: tuple[operations.Action, ...] = ("move", "move", "kick", "delete")
                ids = tuple(self._jobs[-40::2]) if x % 3 == 0 else ()
                self._request(
                    operations.Replay(selection, actions[z % 4], tube if x % 2 else "", ids=ids)
                )
            case "schedule":
                self._change_schedule(tube, x, y, z)
            case "defaults":
                self._schedule_with_defaults(tube, y, z)
            case "end worker" if self.process is not None:
                self._request(_choose_worker_ending(self.process.node.machine, x, y))
            case "break":
                self.break_connection()
            case "stall":
                self._stalled_until_us = self._world.now_us() + _STALLS_US[y % len(_STALLS_US)]
                self.is_cut_off = z % 4 != 0
        self._flush()

    def _resume(self) -> None:
        """End a stall. Like a program, put a job before reading from the connection."""
        self._stalled_until_us, self.is_cut_off = 0, False
        has_vanished = self._connection is not None and self._connection.has_vanished
        calls = len(self.calls)
        self._request(operations.Put("tube0", [operations.NewJob(0, 0, 4_000, self._make_body(0))]))
        self._flush()
        is_sent = any(call.operation and call.operation[0] == PUT for call in self.calls[calls:])
        require(not (has_vanished and is_sent), "I63", "a put was sent on a closed connection")
        while self._unread:
            self._unread.pop(0)()

    def receive(self, event: Callable[[], None]) -> None:
        """Handle an event of the connection as soon as the client is not stalled."""
        if self._stalled_until_us:
            self._unread.append(event)
        else:
            event()

    def _wait(self, awaited: w.Awaited, number: int) -> None:
        until_s = self._now_s + (0, 1, 8)[number % 3]
        self.core.wait(awaited, self._now_s, until_s, until_s + 1, _ignore_result)

    def _widen(self, tubes: list[str], number: int) -> list[str]:
        """Return a list that may need a tube set. Repeated names spare the model 100 tubes."""
        many = (tubes + [f"tube{each}" for each in range(self._tubes)]) * MAX_TUBES_PER_REQUEST
        is_wanted = self._world.options.has_large_workers and number % 5
        return many if is_wanted and self._is_supported(operations.Subscribe(many, 1)) else tubes

    def _prefetch(self, tube: str, y: int, z: int) -> None:
        """Raise the prefetch count, hand the prefetched jobs back, or both, as a worker does."""
        subscription = self._subscription
        if subscription is None or subscription.is_closed:
            self._subscription = Subscription(self._widen([tube], z), 2 + y % 4, lambda: None)
            self.core.subscribe(self._subscription, self._now_s)
        elif subscription.id and subscription.prefetch:
            if y % 3 != 0:
                self.core.set_prefetch(subscription, subscription.prefetch + 2, self._now_s)
            former_id = subscription.id
            if y % 3 != 1 and self.core.hand_back(subscription, 1 + z % 2, self._now_s):
                self._hand_backs[self.core.token, subscription.id] = HandBack(
                    former_id, frozenset(self._used_tokens)
                )

    def _make_body(self, x: int) -> bytes:
        self._puts += 1
        body = b"session %d job %d" % (self._number, self._puts)
        is_large = self._world.options.has_large_bodies and x % 3
        return body.ljust(MIN_STORED_BODY_BYTES, b".") if is_large else body

    def _send_workflow_operation(
        self, x: int, reserved: list[Reservation], is_import: bool
    ) -> None:
        tubes = [f"tube{number}" for number in range(self._tubes)]
        keys = [reservation.key for reservation in reserved]
        random, body = Random(x), self._make_body(x)
        if is_import:
            operation = workflows.choose_import(random, tubes, body, keys)
        else:
            operation = workflows.choose_operation(random, tubes, body, self._parents, keys)

        is_parent = isinstance(operation, operations.Put) and operation.open_ms > 0

        def replied(result: object) -> None:
            self._job_inserted(result)
            if isinstance(result, r.InsertedMany) and is_parent:
                self._parents.append(result.first)
                for next_operation in workflows.choose_children(random, tubes, body, result.first):
                    self._request(next_operation)

        if self._is_supported(operation):
            self.core.submit(operation, self._now_s, self._now_s + _TIMEOUT_S, replied)

    def _send_checkpoint_operation(self, x: int, reserved: list[Reservation]) -> None:
        tubes = [f"tube{number}" for number in range(self._tubes)]
        # Unlike a node, line clients also put back parents that have never run. Such a job would
        # take their children for its own.
        by_key = {each.key: each for each in reserved[-2:] if each.job.body != PUT_BACK_BODY}
        ids = [*self._parents[-5:], *self._jobs[-20::8]]
        random = Random(x)
        operation: operations.ConnectionOperation = workflows.choose_checkpoint_operation(
            random, tubes, self._make_body(x), ids, list(by_key)
        )
        if self._level >= r.JournalNotice.since:
            operation = workflows.vary_checkpoint_operation(
                random, operation, ids + self._jobs[-2:]
            )
        if not isinstance(operation, operations.Release | operations.Fail):
            self._request(operation)
        elif self._is_supported(operation):
            self._end_attempt(by_key[operation.jobs[0]], operation)
        # Signals, siblings and cancellations then address these jobs.
        self._parents += [id for id, _ in by_key if id not in self._parents[-5:]]

    def _send_mailbox_operations(self, tube: str, x: int, reserved: list[Reservation]) -> None:
        job, ids, body = reserved[-1].job if reserved else None, self._jobs[-3:], self._make_body(x)
        for operation in workflows.choose_mailbox_operations(Random(x), tube, body, ids, job):
            self._request(operation)

    def _choose_job(self, number: int) -> int:
        return self._jobs[-1 - number % min(len(self._jobs), 20)]

    def _choose_details(self, x: int, y: int) -> dict[str, Any]:
        """Return the headers and the time limit for a put."""
        return {"headers": _HEADERS[x // 8 % 4], "time_limit_ms": _TIME_LIMITS_MS[y // 8 % 5]}

    def _choose_traits(self, number: int, count: int) -> tuple[bytes, ...]:
        """Return the traits for a put of `count` jobs, if the cluster supports them."""
        traits = tuple(b"t" * ((number + index) % 3) for index in range(count))
        is_supported = self._is_supported(operations.Put("", [], traits=traits))
        return traits if number % 4 == 0 and is_supported else ()

    def _find(self, tube: str, y: int, z: int) -> None:
        search = _SEARCHES[y % len(_SEARCHES)]
        search = msgspec.structs.replace(search, tube=search.tube or tube)
        self.core.read(
            lambda id: w.FindRequest(id, search, (0, 0, 20)[z % 3], (2, 100)[z % 2]),
            self._now_s,
            self._now_s + _TIMEOUT_S,
            _ignore_result,
        )

    def _erase(self, step: operations.Erase) -> None:
        def replied(result: object) -> None:
            if isinstance(result, r.Erased) and not result.is_done:
                self._erase(msgspec.structs.replace(step, after=result.after))

        if self._is_supported(step):
            self.core.submit(step, self._now_s, self._now_s + _TIMEOUT_S, replied)

    def _change_schedule(self, tube: str, x: int, y: int, z: int) -> None:
        """Send an operation on a schedule, or set the last one again, as a restart does."""
        operation = _choose_schedule_operation(x, y, z, tube, self._choose_details(x, y))
        if isinstance(operation, operations.SetSchedule):
            if self._last_schedule and y % 5 < 2 and self._is_supported(self._last_schedule):
                operation = self._last_schedule
            self._last_schedule = operation
        self._request(operation)

    def _schedule_with_defaults(self, tube: str, y: int, z: int) -> None:
        """Give a tube defaults, and set a schedule that takes one or both of them."""
        policy = Policy(max_jobs=20, default_ttr_ms=1_500, default_pri=y % 3)
        self._request(operations.SetPolicies([PolicyChange(tube, policy)]))
        plan = operations.Plan(
            tube,
            operations.NewJob(1_000, 0, 4_000, b"scheduled"),
            every_ms=700,
            takes_default_pri=z % 3 != 0,
            takes_default_ttr=z % 3 != 1,
        )
        self._request(operations.SetSchedule(_SCHEDULES[y % len(_SCHEDULES)], plan))

    def _finish(self, reserved: Reservation, y: int, z: int) -> None:
        choices: tuple[operations.JobsOperation, ...] = (
            operations.Delete([reserved.key], b"done"),
            operations.Delete([reserved.key], unsent="too-large" if z % 4 == 0 else ""),
            operations.Release([reserved.key], _DELAYS_MS[z % 4], is_snooze=z % 3 == 0),
            operations.Fail(
                [reserved.key],
                _DELAYS_MS[z % 4],
                "it failed",
                z % 5 == 0,
                z % 3 != 0,
                lacks_room=z % 7 == 0,
            ),
            self._generate_operation(reserved, z),
        )
        choices = tuple(filter(self._is_supported, choices))
        self._end_attempt(reserved, choices[y % len(choices)])

    def _delete_with_results(self, reserved: list[Reservation]) -> None:
        """Delete jobs as a busy worker does. The core batches only after 1,000 deletes."""
        keys = [reservation.key for reservation in reserved]
        delete = operations.Delete(keys, results=tuple(b"result %d" % id for id, _ in keys))
        if self._is_supported(delete):
            self._used_tokens.update(token for _, token in keys)
            self._request(delete)

    def _end_attempt(self, reserved: Reservation, operation: operations.JobsOperation) -> None:
        self._used_tokens.add(reserved.job.token)
        if self._subscription is not None and reserved in self._subscription.ready:
            self._subscription.ready.remove(reserved)
        if reserved.timed_out:
            self.core.fail_overdue(reserved, "", _ignore_result, self._now_s)
        elif operation.jobs == [reserved.key]:
            self.core.finish(
                reserved, operation, self._now_s, self._now_s + _TIMEOUT_S, _ignore_result
            )
        else:
            self._request(operation)

    def _generate_operation(self, reserved: Reservation, number: int) -> Any:
        """Return an operation on `reserved`, or on the newest jobs if it needs no reservation."""
        kind = GENERATED_OPERATIONS[number % len(GENERATED_OPERATIONS)]
        jobs, *options = msgspec.structs.fields(kind)
        operation = kind(
            self._jobs[-8:] if jobs.type == list[int] else [reserved.key],
            *(
                _SAMPLE_VALUES[_strip_level(field.type)]
                for field in options
                if field.required or number % 2 == 0
            ),
        )
        return msgspec.convert(msgspec.to_builtins(downgrade(operation, self._level)), kind)

    def remove_schedules(self) -> None:
        """Remove all schedules, so that the cluster becomes idle.

        Call this repeatedly until none remain: a request has no effect if its session expires
        first, and another client's pending request may still create a schedule.
        """
        for name in _SCHEDULES:
            if name not in self._removing:
                self._removing.add(name)
                self._remove_schedule(name)
        self._flush()

    def _remove_schedule(self, name: str) -> None:
        def reply(result: object) -> None:
            self._removing.discard(name)

        self.core.submit(
            operations.SetSchedule(name, None), self._now_s, self._now_s + _TIMEOUT_S, reply
        )

    def _request(self, operation: operations.Operation) -> None:
        if self._is_supported(operation):
            self.core.submit(operation, self._now_s, self._now_s + _TIMEOUT_S, self._job_inserted)

    def _job_inserted(self, result: object) -> None:
        if isinstance(result, r.InsertedMany):
            self._jobs.extend(range(result.first, result.first + result.count))
        elif isinstance(result, r.Checkpointed) and result.child:
            self._jobs.append(result.child)

    def end(self) -> None:
        """End the session, and disconnect. A second call has no effect."""
        if self.is_ending:
            return
        self.is_ending = True

        def ended(result: object) -> None:
            self.is_ended = True

        self.core.close(self._now_s, ended)
        self._flush()

    # -- the connection -----------------------------------------------------------------------

    def break_connection(self) -> None:
        """Break the connection to simulate a network failure."""
        connection = self._connection
        if connection is not None:
            self.connection_lost()
            connection.process.call_soon(connection.client_closed)

    def connection_lost(self) -> None:
        """Reset the connection state."""
        if self._connection is not None:
            self._connection = None
            self.core.lost(self._now_s, "connection lost")
            self.core.output()

    def connection_closed(self, connection: _Connection) -> None:
        """Handle a connection that the node has closed."""
        if self._connection is connection:
            self.connection_lost()

    def _tick(self) -> None:
        if self.is_ended:
            self.break_connection()
            return
        is_due = self._world.healed or self._stalled_until_us <= self._world.now_us()
        if self._stalled_until_us and is_due:
            self._resume()
        if not self._stalled_until_us:
            self._run_timers()
        self._world.scheduler.after(_TICK_US, self._tick)

    def _run_timers(self) -> None:
        if not self.core.tick(self._now_s):
            self.break_connection()
        if self._connection is None and self.core.wants_connection(self._now_s):
            process = self._dial()
            if process is not None:
                self._connection = _Connection(
                    self, process, partial(self._world.scheduler.after, 0), self._choose_login()
                )
                self.core.connected(self._now_s)
        self._flush()

    def _dial(self) -> Process | None:
        """Return the process that a connection attempt reaches: any, as with a load balancer."""
        return self._world.choose_process(self._random.randrange(1 << 30))

    def _choose_login(self) -> Login | None:
        """Return the credentials for a new connection. After the faults, they have all rights."""
        users = self._world.users
        if users is None:
            return None
        return NODE_LOGIN if self._world.healed else users.choose_login(self._number)

    def _flush(self) -> None:
        data = self.core.output()
        connection = self._connection
        if not data or connection is None:
            return
        token = self.core.token
        requests = connection.sent.feed_all(data)
        for request in requests:
            if (
                isinstance(request, w.OperationRequest)
                and (token, request.id) not in self._calls_by_id
            ):
                operation = msgspec.msgpack.decode(msgspec.msgpack.encode(request.what))
                call = RecordedCall(
                    [SESSION_REQUEST, token, request.id], self._world.now_us(), operation=operation
                )
                call.hand_back = self._hand_backs.pop((token, request.id), None)
                self._calls_by_id[token, request.id] = call
                self.calls.append(call)
        connection.token = token
        connection.process.call_soon(connection.arrive, requests)

    def reply_received(self, connection: _Connection, answer: w.Answer | w.AttachedHello) -> None:
        """Record a reply from the node and pass it to the client."""
        if connection is not self._connection or not connection.process.alive:
            return
        if isinstance(answer, w.Answer) and answer.id:
            self._record_reply(connection.token, answer)
        data = w.encode_response(answer) if isinstance(answer, w.Answer) else w.encode_hello(answer)
        if not self.core.received(data, self._now_s):
            self.break_connection()
        self._flush()

    def _record_reply(self, token: bytes, answer: w.Answer) -> None:
        call = self._calls_by_id.get((token, answer.id))
        if call is None:
            return  # a reply to a read
        reply = [
            REQUEST_REPLY,
            answer.id,
            msgspec.msgpack.decode(msgspec.msgpack.encode(answer.reply)),
        ]
        now_us = self._world.now_us()
        self._world.record_event(
            "session hears",
            self._number,
            answer.id,
            answer.index,
            crc32(msgspec.msgpack.encode(reply)),
            detail=str(reply),
        )
        if answer.index:
            self._world.checks.check_reply(answer.index, False, 0)
        if isinstance(answer.reply, r.Pushed) or call.replied_at is not None:
            self.calls.append(
                RecordedCall(
                    call.command,
                    call.sent_at,
                    replied_at=now_us,
                    index=answer.index,
                    reply=reply,
                    operation=call.operation,
                )
            )
        else:
            call.replied_at, call.index, call.reply = now_us, answer.index, reply


def _choose_lease_operation(number: int, tube: str) -> operations.Operation:
    choices = (
        operations.Declare(tube, temporary=True),
        operations.Undeclare(tube),
        operations.SetPolicies([PolicyChange(tube, Policy(expires_ms=3_000, max_jobs=4))]),
        operations.Reserve([tube]),
    )
    return choices[number % len(choices)]


def _choose_erasure(tube: str, y: int, z: int, ids: list[int]) -> operations.Erase:
    pattern, headers = (tube, "tube*", "*")[y % 3], (("tenant", "One" if y % 8 else "ONE"),)
    if ids and z % 2:
        return operations.Erase(pattern, headers * (z % 7 == 0), tuple(ids))
    return operations.Erase(pattern, headers, is_dry_run=z % 5 == 0)


def _choose_worker_ending(machine: StateMachine, x: int, y: int) -> operations.EndWorker:
    """Choose any session, including the sender's. Sometimes its incarnation is wrong."""
    ids = [(0, 0, number) for number in machine.clients.sessions]
    for gateway in machine.gateways.values():
        ids += [(gateway.node, gateway.incarnation, number) for number in gateway.sessions]
    node, incarnation, number = sorted(ids)[x % len(ids)] if ids else NO_WORKER
    return operations.EndWorker((node, incarnation + (y % 8 == 0), number))


def _choose_schedule_operation(
    x: int, y: int, z: int, tube: str, details: dict[str, Any]
) -> operations.ScheduleOperation:
    name = _SCHEDULES[x % len(_SCHEDULES)]
    if z % 4 == 0:
        return operations.PauseSchedule(name, y % 2 == 0)
    if z % 4 == 1:
        return operations.RunSchedule(name)
    job = operations.NewJob(y % 3 * 1_000, 0, 4_000, b"scheduled")
    every_ms = (300, 700, 2_000, 0)[y // 3 % 4]
    return operations.SetSchedule(
        name,
        operations.Plan(
            tube,
            job,
            every_ms=every_ms,
            at_ms=0 if every_ms else 1,
            puts_missed=x % 2 == 0,
            skips_overlap=z % 3 == 0,
            **details,
        ),
    )


def _strip_level(annotation: Any) -> Any:
    return get_args(annotation)[0] if get_origin(annotation) is Annotated else annotation


def _ignore_result(result: object) -> None:
    pass


class _RequestDecoder:
    """Decoder for the requests on a connection."""

    def __init__(self) -> None:
        self._decoder = FrameDecoder()
        self._decoder.raise_size_limit()

    def feed_all(self, data: bytes) -> list[Any]:
        self._decoder.feed(data)
        found: list[Any] = []
        while (body := self._decoder.next_frame()) is not None:
            found.append(
                w.decode_client_hello(body)
                if body.startswith(b"raftd-client")
                else w.decode_request(body)
            )
        return found


class _Connection:
    """A client connection to a process. It stands in for the client listener."""

    is_listening = True

    def __init__(
        self, owner: SimSession, process: Process, later: Callable[..., object], login: Login | None
    ) -> None:
        self.process = process
        self._login = login
        self._later = later
        self.sent = _RequestDecoder()
        self.token = b""
        self._owner = owner
        self._session: SessionChannel | None = None
        self._reads: JobReads | None = None
        self._is_closed = self._has_sent_request = False
        self._silence: SilenceTimer | None = None
        self._limit_s = self._received_s = 0.0
        #: Whether the node has closed the connection because the client was silent.
        self.has_vanished = False

    def arrive(self, requests: list[Any]) -> None:
        if self._is_closed:
            return
        node = self.process.node
        self._received_s = node.environment.clock.seconds()
        if self._silence is not None:
            self._has_sent_request = True
            self._silence.data_received()
        for request in requests:
            if isinstance(request, w.SessionHello):
                self._session = node.open_client_session(self._lost, self._on_reply)
                self._session.login = self._login
                self._session.attach(request.session_token, request.name)
                if self._owner.has_stalls:
                    limit_ms, self._limit_s = request.silence_ms, to_limit_s(request.silence_ms)
                    self._silence = SilenceTimer(node, self._session, self, limit_ms, request.level)
            elif isinstance(request, w.OperationRequest) and self._session is not None:
                operation = request.what
                if isinstance(operation, operations.Subscribe) and not self._owner.reports_start:
                    operation = msgspec.structs.replace(operation, reports_start=False)
                self._session.submit(request.id, request.answered, request.waiting, operation)
            elif isinstance(request, w.WaitRequest):
                self._open_reads().wait(request, self._send_reply)
            elif isinstance(request, w.FindRequest):
                self._open_reads().find(request, self._send_reply)
            elif isinstance(request, w.PingRequest):
                self._send_reply(w.Answer(request.id, 0, w.Done()))
            elif isinstance(request, w.MembersRequest) and self._owner.core.nodes.has_others:
                self._send_reply(w.Answer(request.id, 0, describe_members(node)))
        node.wake()

    def _open_reads(self) -> JobReads:
        if self._reads is None:
            self._reads = JobReads(self.process, self._owner.checks, self._owner.calls, self._lost)
        return self._reads

    def _on_reply(self, id: int, reply: Any, index: int) -> None:
        if isinstance(reply, r.Attached):
            self._send_reply(
                w.AttachedHello(
                    "sim",
                    self.process.node_id,
                    self.process.node.max_job_size,
                    reply.session,
                    reply.epoch,
                    reply.last_id,
                    0,
                    0,
                    self.process.node.config.level,
                    cluster_level=self.process.node.machine.level,
                )
            )
        elif isinstance(reply, r.NotAuthorized) and not id:
            self._send_reply(w.Answer(0, 0, w.Failed(AdminOutcome.NOT_AUTHORIZED, "login refused")))
        else:
            self._send_reply(w.Answer(id, index, reply))

    def _send_reply(self, answer: w.Answer | w.AttachedHello) -> None:
        self._later(self._owner.receive, partial(self._owner.reply_received, self, answer))

    def _lost(self) -> None:
        """Notify the client that the node has closed the connection."""
        self._is_closed = True
        self._later(self._owner.receive, partial(self._owner.connection_closed, self))
        self.process.call_soon(self.close)

    @property
    def is_host_unresponsive(self) -> bool:
        return self._owner.is_cut_off and self._silent_s >= HOST_TIMEOUT_S

    @property
    def _silent_s(self) -> float:
        return self.process.node.environment.clock.seconds() - self._received_s

    def give_up(self, reason: str) -> None:
        """Check that the client loses its jobs neither early nor late, and close the connection."""
        assert self._session is not None
        silent_s, is_gone = self._silent_s, self._session.is_client_gone
        if silent_s > self._limit_s - _ROUNDING_S:
            require(is_gone, "I63", "a client keeps its jobs beyond its silence limit")
        elif not self._is_closed:
            text = f"a client was disconnected after {silent_s:.3f} s, before its limit"
            is_distant = silent_s + MAX_PATIENCE_MS / 1_000 < self._limit_s
            require(self.is_host_unresponsive and is_distant, "I63", text)
            require(not is_gone, "I63", "a client that is cut off counts as gone")
        self.has_vanished = True
        self._lost()

    def client_closed(self) -> None:
        if self._session is not None:
            self._session.is_client_gone |= self._has_sent_request and not self._is_closed
        self.close()

    def close(self) -> None:
        self._is_closed = True
        if self._silence is not None:
            self._silence.stop()
        for channel in (self._session, self._reads):
            if channel is not None:
                channel.close()
                self.process.node.wake()
