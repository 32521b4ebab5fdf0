"""Reference model of the queue, against which the simulator checks `raftd/server/jobs`.

The model is as simple as possible: it scans all jobs and sessions instead of maintaining heaps and
counters. It shares no code with `raftd/server/jobs`. Commands ([tag, session, …]) and replies
([tag, …]) are plain lists, as in the log.

The model also counts work in work units, because all nodes must exhaust an entry's budget at the
same command (docs/internals/decisions.md: Bounded work).
"""

from typing import Any

import msgspec

from raftd.lab.sim.model import (
    budgets,
    capacity,
    dependencies,
    failures,
    groups,
    history,
    policies,
    puts,
    reachability,
    schedules,
    tracking,
)
from raftd.lab.sim.model import sessions as clients
from raftd.lab.sim.model.auth import required_rights as rights
from raftd.lab.sim.model.auth import users as access
from raftd.lab.sim.model.puts import PutFields
from raftd.lab.sim.model.steps import checkpoints, headroom
from raftd.lab.sim.model.tubes import tube_expiry as leases
from raftd.lab.sim.model.tubes import tube_sets

# Tags of payloads, commands and replies (`raftd/protocol/schema/commands.py` and `replies.py`).
BATCH, OPEN_GATEWAY, CLOSE_GATEWAY, SETTINGS, DISK_SPACE, FEATURES, DIRECTORY, TICK = range(1, 9)
LOW_MEMORY, EVICT, MEMORY_LIMIT, DISK_LIMIT, REACHABILITY = range(9, 14)
PUT, USE, WATCH, IGNORE, RESERVE, RESERVE_JOB, DELETE, RELEASE, BURY, TOUCH = range(1, 11)
KICK, KICK_JOB, PAUSE_TUBE, CLOSE_SESSION, DECLARE, RESTORED, PUT_MANY, LEAVE = range(11, 19)
UNDECLARE, ATTACH, DETACH, SESSION_REQUEST, SET_POLICIES, PUT_UNIQUE, REPLAY, SCHEDULE_OPERATION = (
    range(19, 27)
)
ATTACH_AS, LOG_IN, CHANGE_ACCESS, RELEASE_SESSIONS, PERFORM, BULK_PUT = 27, 28, 30, 31, 32, 33
SET_ASIDE, LIVENESS = 34, 35
INSERTED, BURIED, USING, WATCHING, NOT_IGNORED, RESERVED, TIMED_OUT = range(1, 8)
DEADLINE_SOON, DELETED, NOT_FOUND, RELEASED, TOUCHED, KICKED, PAUSED = range(8, 15)
JOB_TOO_BIG, OUT_OF_MEMORY, DECLARED, INSERTED_MANY, KEY_REUSED, NOT_EMPTY = range(15, 21)
REPLIES = 65

# Kinds of timers. Timers with the same time fire in this order.
_DELAY_END, _PAUSE_END, _TTR_END, _DEADLINE_WARNING, _RESERVE_TIMEOUT = range(5)
_REQUEST_TIMEOUT, _SESSION_TIMEOUT, _RATE_LIMIT_END, _TTL_END, _LEASE_END = range(5, 10)
_TIME_LIMIT_END, _PARENT, _GROUP_RULES, _DEAD_TTL_END = range(10, 14)

_JOB_COUNTERS = ("reserves", "timeouts", "releases", "buries", "kicks")
_MIN_TTR_MS = 1_000
_DEADLINE_WARNING_MS = 1_000
_MAX_WATCHED = 1_024
_MAX_KICKED = 4_096
_MAX_JOB_BYTES = 65_535
_SESSION_TIMEOUT_MS = 5_000
_KEY_WINDOW_MS = 3_600_000
_MAX_EXPIRED_KEYS = 16
_MAX_KEYS = 100_000
_REPLAYS_LEVEL = 6

#: Costs in work units before feature level 2.
_LEGACY_COSTS = {
    "entry": 4_096,
    "commands": 0,
    "carryover": 4_096,
    "command": 0,
    "timer": 1,
    "session_close": 1,
    "requeue": 1,
    "reservation": 0,
    "kick": 0,
    "job": 0,
    "tube": 0,
    "paused_tube": 0,
    "eviction": 0,
}
#: Default costs in work units at feature level 2 and above.
_DEFAULT_COSTS = {
    "entry": 50_000,
    "commands": 20_000,
    "carryover": 15_000,
    "command": 40,
    "timer": 40,
    "session_close": 40,
    "requeue": 40,
    "reservation": 40,
    "kick": 40,
    "job": 20,
    "tube": 1,
    "paused_tube": 30,
    "eviction": 40,
}

Key = tuple[int, int]  # node and session
AddressedReply = tuple[int, int, list[Any]]


class Model:
    """The state of the queue. Apply the committed entries in order with `apply_entry`."""

    def __init__(self, units: dict[str, int] = _DEFAULT_COSTS) -> None:
        """`units` gives the costs at feature level 2 and above."""
        self._current_costs = units
        self.cost = _LEGACY_COSTS
        #: Work units left in this entry's budget for deferred and indirect work, such as timers.
        self.remaining_units = 0
        #: Total work done, in work units.
        self.work_units = 0
        #: Closed sessions that still reference tubes or hold jobs, in the order they were closed.
        self.closing: list[dict[str, Any]] = []
        #: Tubes with ready jobs for waiting sessions, left over because a budget was exhausted.
        self.undispatched: list[str] = []
        self.tube_sets: dict[int, tube_sets.TubeSet] = {}
        #: The numbers of the tube sets that a later entry must remove or serve.
        self.unsettled_sets: list[int] = []
        #: Timers of closed sessions: time, kind and session.
        self._closed_session_timers: list[tuple[int, int, tuple[int, int, int]]] = []
        self.index = self.now_ms = 0
        self.jobs: dict[int, dict[str, Any]] = {}
        self.sessions: dict[Key, dict[str, Any]] = {}
        #: [incarnation, is open, last sequence number] for each node's gateway.
        self.gateways: dict[int, list[Any]] = {}
        #: By node: the time since which it is unreachable, and its skipped (tube, waiter's id).
        self.unreachable: dict[int, list[Any]] = {}
        self.pauses: dict[str, int] = {}
        self.pause_lengths: dict[str, int] = {}
        self.kept_by_pause: set[str] = set()
        #: Number of times each existing tube has been paused.
        self.pause_counts: dict[str, int] = {}
        #: Number of jobs ever put into each existing tube.
        self.puts: dict[str, int] = {}
        #: By tube, the token of its last turn, and how its retries yield.
        self.turns: dict[str, int] = {}
        self.yields: dict[str, dict[str, Any]] = {}
        self.gives_way: dict[str, int] = {}  # until when, by tube
        self.waits_for: dict[str, str] = {}  # the full tube of the last rejected step, by tube
        self.deletes: dict[str, int] = {}
        self.max_job_bytes = _MAX_JOB_BYTES
        self.is_disk_space_low = False
        self.is_memory_low, self.max_tubes, self.max_error_bytes = False, 0, 0
        #: The fields of `Space` and `Usage`, and the evictions by kind.
        self.space: dict[str, Any] = dict.fromkeys(
            ("limit", "node", "base", "disk base", "allowance"), 0
        )
        self.space["exhausted"] = self.has_rejected = False
        # A simulation has so few jobs that the sweep of expired keys ends in its first entry.
        self.space["swept"], self.is_sweep_due = None, False
        self.space |= dict.fromkeys(("disk limit", "disk minimum", "set base", "idle before"), 0)
        self.usage, self.evicted = [0] * 3, [0] * 6
        #: Numbers of removed jobs that the audit log must count, and that it may count too.
        self.audited = self.maybe_audited = 0
        #: The owner of the results of each parent's children.
        self.set_owners: dict[int, str] = {}
        self.level = 0
        self.topics: list[str] = []
        #: The user who declared each tube, or whose pause keeps it (`access_model.identity`).
        self.owners: dict[str, str] = {}
        self.users: dict[str, access.User] = {}
        self.temporary: set[str] = set()
        #: Duration, last use and timer of each tube that expires when it is unused.
        self.leases: dict[str, dict[str, int]] = {}
        self.directories: dict[int, bytes] = {}
        #: Idempotency keys in order of use: key, time, fingerprint and job ids.
        self.keys: list[tuple[str, int, bytes, list[int]]] = []
        self.protected_keys: set[str] = set()
        self.key_lineages: dict[str, list[Any]] = {}
        #: Node, incarnation and sequence number of all applied batches.
        self.batches: list[tuple[int, int, int]] = []
        self.session_timeout_ms = _SESSION_TIMEOUT_MS
        #: Client sessions by number.
        self.clients: dict[int, dict[str, Any]] = {}
        #: Numbers of client sessions that have lost their connection and are not suspended yet.
        self.detaching: list[int] = []
        self.last_client = 0
        self.errors: dict[int, str] = {}
        #: Tokens of prefetched jobs that had not been started when their subscription ended.
        self.prefetched: set[int] = set()
        #: Policies by tube.
        self.policies: dict[str, dict[str, Any]] = {}
        self.last_version = 0
        self.history: dict[int, dict[str, Any]] = {}
        self.last_record = 0
        #: The `tube`, `key`, `retain` and `until` of lasting keys, by job id.
        self.lasting: dict[int, dict[str, Any]] = {}
        #: The kept steps of a result in `finished`, and whether it is never evicted.
        self.result_extras: dict[int, tuple[dict[str, Any], bool, list[Any]]] = {}
        #: Results of finished jobs: tube, failed attempts, time, expiry, result, owner and parent.
        self.finished: dict[int, tuple[str, int, int, int, bytes, str, int]] = {}
        #: The parent, or 0, of each result that only the default has kept. It is not pinned.
        self.default_results: dict[int, int] = {}
        #: For each completed job, why its result is missing once it cannot be found.
        self.result_endings: dict[int, str] = {}
        #: Tube and outcome of each job that has been removed.
        self.endings: dict[int, tuple[str, str]] = {}
        #: Since feature level 10: the id and the departure of each job that has left the queue, and
        #: the number of jobs that were present at that level or have been added since.
        self.departures: list[tuple[int, str]] = []
        self.added = 0
        #: Tube and key of each result record that has been evicted.
        self.evicted_records: set[tuple[str, str]] = set()
        self.inherited: set[int] = set()  # the jobs that ended below feature level 9
        #: The groups by tube (`groups.py`), and the children by parent (`dependencies.py`).
        self.groups: dict[str, dict[str, Any]] = {}
        self.parents: dict[int, dict[str, Any]] = {}
        #: Tubes that have lost their last group in this entry.
        self.due_links: dict[int, Any] = {}
        self.had_groups: set[str] = set()
        self.schedules: dict[str, dict[str, Any]] = {}
        self.last_schedule = 0
        self.completed_schedules: dict[tuple[str, str], dict[str, Any]] = {}
        #: Number of jobs that a policy has removed or dead-lettered.
        self.ended = {"died": 0, "expired": 0, "dropped": 0}
        #: Token, ID and operation of every applied session request.
        self.applied_requests: list[tuple[bytes, int, list[Any]]] = []
        self.last_id = self.last_token = self.total = self.timeouts = 0
        self._order = 0  # order of waits and buried jobs
        self._replies: list[AddressedReply] = []
        #: The command (without its session) that caused each of the last entry's replies.
        self.reply_commands: list[list[Any]] = []
        #: Commands that overtook a waiting reserve in the same session. This list must stay empty:
        #: while a reserve is waiting, a gateway sends only commands that cancel the reserve.
        self.commands_during_reserve: list[tuple[Key, list[Any]]] = []

    # -- queries ------------------------------------------------------------------------------

    def tubes(self) -> set[str]:
        names = {"default", *self.topics, *self.policies, *self.groups, *self.kept_by_pause} | {
            job["tube"] for job in self.jobs.values()
        }
        for session in [*self.sessions.values(), *self.closing]:
            names |= {session["used"], *session["watched"]}
        for watcher in [*self.client_waits(), *self.tube_sets.values()]:
            names |= set(watcher["tubes"])
        return names.union(*(client["declared"] for client in self.clients.values()))

    def client_waits(self) -> list[dict[str, Any]]:
        """Return the waiting reserves and subscriptions of all client sessions."""
        return [wait for session in self.clients.values() for wait in session["waits"]]

    def in_state(self, state: str, tube: str | None = None) -> list[dict[str, Any]]:
        return [
            job
            for job in self.jobs.values()
            if job["state"] == state and tube in (None, job["tube"])
        ]

    def reserved_by(self, key: Key) -> list[dict[str, Any]]:
        return sorted(
            (job for job in self.in_state("reserved") if job["holder"] == key),
            key=lambda job: int(job["token"]),
        )

    def waiters(self, tube: str) -> list[dict[str, Any]]:
        """Return the waiters of a tube in order: sessions (even closed), requests and sets."""
        waiting = [
            waiter
            for waiter in [*self.sessions.values(), *self.closing]
            if waiter["wait"] and tube in waiter["permitted"]
        ]
        others = [*self.client_waits(), *self.tube_sets.values()]
        waiting += [waiter for waiter in others if tube in waiter["orders"]]
        return sorted(waiting, key=lambda waiter: int(reachability.find_orders(waiter)[tube]))

    def find_idle_workers(self, tube: str) -> list[dict[str, Any]]:
        """Return the open sessions and client requests that would accept a job of a tube."""
        sessions = [one for one in self.sessions.values() if one["wait"] and tube in one["watched"]]
        return sessions + [
            wait
            for wait in self.client_waits()
            if clients.can_receive_jobs(wait) and not self.clients[wait["client"]]["silent"]
        ]

    @staticmethod
    def waiter_id(waiter: dict[str, Any]) -> tuple[int, int, int]:
        if "ranks" in waiter:
            return 0, 0, waiter["number"]
        return (
            (0, waiter["client"], waiter["request_id"])
            if "orders" in waiter
            else (*waiter["key"], waiter["incarnation"])
        )

    def _warning_time(self, key: Key) -> int | None:
        held = [job["deadline"] for job in self.reserved_by(key)]
        return min(held) - _DEADLINE_WARNING_MS if held else None

    def read(self, query_fields: list[Any], session_key: Key | None, now_ms: int) -> Any:
        """Return the result of a query at log time `now_ms`. `list-tubes` returns sorted names."""
        name, *args = query_fields
        session = self.sessions.get(
            session_key or (0, 0), {"used": "default", "watched": ["default"]}
        )
        used = session["used"]
        match name:
            case "peek":
                found = self.jobs.get(args[0])
            case "peek-ready":
                found = groups.find_next(self, [used], now_ms=now_ms)
            case "peek-delayed":
                found = min(
                    self.in_state("delayed", used),
                    key=lambda job: (job["deadline"], job["id"]),
                    default=None,
                )
            case "peek-buried":
                found = min(
                    self.in_state("buried", used), key=lambda job: int(job["buried"]), default=None
                )
            case "wait":
                return tracking.find_outcome(self, *args)
            case "wait-value":
                return capacity.find_record_outcome(self, now_ms, *args)
            case "find":
                return tracking.find_jobs(self, *args)
            case "list-tubes":
                return sorted(self.tubes())
            case "list-topics":
                return self.topics
            case "list-tubes-watched":
                return session["watched"]
            case "list-tube-used":
                return used
            case "stats-job":
                return self._stats_job(self.jobs[args[0]], now_ms) if args[0] in self.jobs else None
            case "stats-tube":
                return self._stats_tube(args[0], now_ms) if args[0] in self.tubes() else None
            case _:
                raise ValueError(f"query not supported by the model: {query_fields}")
        return found["body"] if found is not None else None

    @staticmethod
    def _stats_job(job: dict[str, Any], now_ms: int) -> list[list[Any]]:
        has_deadline = job["state"] in ("delayed", "reserved")
        deadline_ms = job["deadline"] % dependencies.WAITING_MS
        stats = {
            "id": job["id"],
            "tube": f'"{job["tube"]}"',
            "state": job["state"],
            "pri": job["pri"],
            "age": max(0, now_ms - job["created"]) // 1000,
            "delay": job["delay"] // 1000,
            "ttr": job["ttr"] // 1000,
            "time-left": max(0, deadline_ms - now_ms) // 1000 if has_deadline else 0,
            "file": 0,
            **{name: job[name] for name in _JOB_COUNTERS},
        }
        return [list(item) for item in stats.items()]

    def _stats_tube(self, name: str, now_ms: int) -> list[list[Any]]:
        ready = self.in_state("ready", name)
        sessions = [*self.sessions.values(), *self.closing]
        pause, until = self.pause_lengths.get(name, 0), self.pauses.get(name)
        watch_lists = [session["watched"] for session in sessions]
        watch_lists += map(tube_sets.list_tubes, self.client_waits())
        states, blocked = ("reserved", "delayed", "buried"), groups.count_blocked(self, name)
        stats = {
            "name": f'"{name}"',
            "current-jobs-urgent": sum(job["pri"] < 1024 for job in ready),
            "current-jobs-ready": len(ready) - blocked,
            **{f"current-jobs-{state}": len(self.in_state(state, name)) for state in states},
            **({"current-jobs-blocked": blocked} if blocked else {}),
            "total-jobs": self.puts.get(name, 0),
            "current-using": sum(
                session["used"] == name and bool(session["watched"]) for session in sessions
            ),
            "current-watching": sum(name in tubes for tubes in watch_lists),
            "current-waiting": tube_sets.count_waiters(self, name),
            "cmd-delete": self.deletes.get(name, 0),
            "cmd-pause-tube": self.pause_counts.get(name, 0),
            "pause": pause // 1000 if until is not None else 0,
            "pause-time-left": max(0, until - now_ms) // 1000 if until is not None else 0,
        }
        return [list(item) for item in stats.items()]

    # -- entries ------------------------------------------------------------------------------

    def apply_entry(self, time_ms: int, data: bytes) -> list[AddressedReply]:
        """Apply an entry, and return its replies. An empty entry only advances log time.

        Raises ValueError for an invalid entry.
        """
        if time_ms < self.now_ms:
            raise ValueError(f"log time decreased from {self.now_ms} to {time_ms}")
        self.index += 1
        self.now_ms = time_ms
        leases.update(self)
        self._replies, self.reply_commands = [], []
        self.cost = self._current_costs if self.level >= 2 else _LEGACY_COSTS
        self.remaining_units = self.cost["carryover"]
        self._dispatch_remaining()
        self._fire_timers()
        self._close_sessions()
        self.drop_unused_tubes()
        self.remaining_units += self.cost["entry"] - self.cost["commands"] - self.cost["carryover"]
        if data:
            self._apply_payload(msgspec.msgpack.decode(data))
            self._close_sessions()
        self.drop_unused_tubes()
        has_dead_ttls = any(job["dead until"] for job in self.jobs.values())
        may_be_due = self.parents or self.groups or has_dead_ttls  # listing all timers is slow
        if may_be_due and (self._first_due() or (0, 0))[1] >= _PARENT:
            self._fire_timers()
        for tube in sorted({*self.groups, *self.had_groups}):
            self.dispatch(tube)
        self.had_groups.clear()
        puts.store_result_links(self)
        if self.level >= capacity.LEVEL:
            capacity.end_entry(self)
        return self._replies

    def _fire_timers(self) -> None:
        while self.remaining_units > 0 and (timer := self._first_due()) is not None:
            self.spend(self.cost["timer"])
            self._fire_timer(*timer)
            self.drop_unused_tubes()  # a command in this entry may recreate a tube

    @property
    def has_deferred_work(self) -> bool:
        """Whether the next entry has deferred work to do, even if no time passes."""
        is_dispatching = self.undispatched or self.unsettled_sets
        return bool(self.closing or self.detaching or is_dispatching or self._first_due())

    def spend(self, units: int) -> None:
        self.remaining_units -= units
        self.work_units += units

    def _apply_payload(self, payload: list[Any]) -> None:
        match payload:
            case [tag, node, incarnation] if tag == OPEN_GATEWAY:
                row = self.gateways.get(node)
                if row is None or incarnation > row[0]:
                    self._close_gateway(node)
                    self.gateways[node] = [incarnation, True, 0]
            case [tag, node, incarnation] if tag == CLOSE_GATEWAY:
                row = self.gateways.get(node)
                if row is not None and row[0] == incarnation and row[1]:
                    row[1] = False
                    self._close_gateway(node)
            case [tag, node, incarnation, is_reachable] if tag == REACHABILITY:
                if self.gateways.get(node, [])[:2] == [incarnation, True]:
                    reachability.change(self, node, is_reachable)
            case [tag, node, incarnation, seq, commands] if tag == BATCH:
                row = self.gateways.get(node)
                if row is not None and row[1] and row[0] == incarnation and seq == row[2] + 1:
                    row[2] = seq
                    self.batches.append((node, incarnation, seq))
                    for command in commands:
                        self._run_command(node, command)
            case [tag, max_job_bytes, session_timeout_ms] if tag == SETTINGS:
                self.max_job_bytes, self.session_timeout_ms = max_job_bytes, session_timeout_ms
            case [tag, *args] if tag == DISK_SPACE:
                capacity.set_disk_space(self, *args)
            case [tag, limit, node] if tag == MEMORY_LIMIT:
                capacity.set_memory_limit(self, limit, node)
            case [tag, limit, minimum] if tag == DISK_LIMIT:
                self.space |= {"disk limit": limit, "disk minimum": minimum}
            case [tag, *_] if tag in (LOW_MEMORY, EVICT) and self.level >= capacity.LEVEL:
                pass
            case [tag, is_low, max_tubes, max_error_bytes] if tag == LOW_MEMORY:
                self.is_memory_low = is_low
                self.max_tubes, self.max_error_bytes = max_tubes, max_error_bytes
            case [tag, keys, results] if tag == EVICT:
                del self.keys[:keys]
                self.finished = dict(list(self.finished.items())[results:])
            case [tag, level] if tag == FEATURES:
                if self.level < capacity.LEVEL <= level:
                    capacity.convert_records(self)
                    self.inherited = set(self.endings)
                if self.level < tracking.DEPARTURES_LEVEL <= level:
                    self.added = len(self.jobs)
                self.is_sweep_due = self.level < capacity.SWEEP_LEVEL <= level
                self.level = max(self.level, level)
            case [tag, node, directory_id] if tag == DIRECTORY:
                self.directories.setdefault(node, directory_id)
            case [tag, *args] if tag == TICK:
                self.work_units += self.cost["command"] + self.cost["job"]
                schedules.tick(self, *args)
            case _:
                raise ValueError(f"unknown payload {payload!r}")

    def _is_closing(self, session_key: tuple[int, int, int]) -> bool:
        """Return whether a closed session with this key still watches tubes."""
        return any(
            session["watched"] and (*session["key"], session["incarnation"]) == session_key
            for session in self.closing
        )

    def drop_unused_tubes(self) -> None:
        leases.update(self)
        existing = self.tubes()
        self.spend(len(self.pauses.keys() - existing) * self.cost["paused_tube"])
        pauses = self.pauses, self.pause_lengths, self.pause_counts
        turns = self.turns, self.yields, self.gives_way, self.waits_for
        for table in (*pauses, *turns, self.puts, self.deletes):
            for name in table.keys() - existing:
                del table[name]
        self.undispatched = [name for name in self.undispatched if name in existing]

    def _first_due(self) -> tuple[int, int, Any] | None:
        return next((timer for timer in self.timers() if timer[0] <= self.now_ms), None)

    def timers(self) -> list[tuple[int, int, Any]]:
        """Return all timers as (time, kind, subject) tuples, in firing order."""
        found: list[tuple[int, int, Any]] = list(self._closed_session_timers)
        for job in self.jobs.values():
            if job["state"] in ("delayed", "reserved") and not dependencies.is_waiting(job):
                kind = _DELAY_END if job["state"] == "delayed" else _TTR_END
                found.append((job["deadline"], kind, job["id"]))
            if job["state"] == "reserved" and job["fails_at"]:
                found.append((job["fails_at"] + job["stop time"], _TIME_LIMIT_END, job["id"]))
            if job["expires"] and not job["expired"]:
                found.append((job["expires"], _TTL_END, job["id"]))
            if job["dead until"]:
                found.append((job["dead until"], _DEAD_TTL_END, job["id"]))
        found += [
            (lease["due"], _LEASE_END, name) for name, lease in self.leases.items() if lease["due"]
        ]
        for kind, table in ((_PARENT, self.parents), (_GROUP_RULES, self.groups)):
            found += [(row["due"], kind, id) for id, row in table.items() if row["due"] is not None]
        found += [(until, _PAUSE_END, name) for name, until in self.pauses.items()]
        found += [
            (policy["limited"], _RATE_LIMIT_END, name)
            for name, policy in self.policies.items()
            if policy["limited"] is not None
        ]
        for session in self.sessions.values():
            found += self._find_session_timers(session)
        for wait in self.client_waits():
            if wait["until"] is not None:
                found.append(
                    (wait["until"], _REQUEST_TIMEOUT, (0, wait["client"], wait["request_id"]))
                )
        found += [
            (client["until"], _SESSION_TIMEOUT, number)
            for number, client in self.clients.items()
            if client["until"] is not None
        ]
        return sorted(found)

    @staticmethod
    def _find_session_timers(
        session: dict[str, Any],
    ) -> list[tuple[int, int, tuple[int, int, int]]]:
        """Return a waiting session's timeout and deadline warning timers.

        The warning time is cached and may be stale.
        """
        if not session["wait"]:
            return []
        session_key = (*session["key"], session["incarnation"])
        timers = (
            []
            if session["wait"][1] is None
            else [(session["wait"][1], _RESERVE_TIMEOUT, session_key)]
        )
        return (
            timers
            if session["warn"] is None
            else [*timers, (session["warn"], _DEADLINE_WARNING, session_key)]
        )

    def _fire_timer(self, due: int, kind: int, subject: Any) -> None:
        if kind == _DELAY_END and policies.is_overdue(self, self.jobs[subject]):
            policies.timed_out(self, self.jobs[subject])
        elif kind == _DELAY_END:
            self._make_ready(self.jobs[subject])
        elif kind == _PAUSE_END:
            del self.pauses[subject]
            self.kept_by_pause.discard(subject)
            self.dispatch(subject)
        elif kind == _TTR_END:
            clients.ttr_ended(self, self.jobs[subject])
        elif kind == _TIME_LIMIT_END:
            clients.time_limit_expired(self, self.jobs[subject])
        elif kind == _REQUEST_TIMEOUT:
            clients.timed_out(self, *subject[1:])
        elif kind == _SESSION_TIMEOUT:
            clients.session_timed_out(self, self.clients[subject])
        elif kind == _RATE_LIMIT_END:
            self.policies[subject]["limited"] = None
            self.dispatch(subject)
        elif kind == _LEASE_END:
            leases.timed_out(self, subject)
        elif kind == _PARENT:
            dependencies.timer_fired(self, subject)
        elif kind == _GROUP_RULES:
            groups.update_next_group(self, subject)
        elif kind == _TTL_END:
            policies.timed_out(self, self.jobs[subject])
        elif kind == _DEAD_TTL_END:
            history.dead_job_expired(self, self.jobs[subject])
        elif (due, kind, subject) in self._closed_session_timers:
            self._closed_session_timers.remove((due, kind, subject))
        else:
            key = subject[:2]
            warn_ms = self._warning_time(key)
            if kind == _DEADLINE_WARNING and warn_ms != due:
                # The reserved jobs have changed since the warning was scheduled.
                self.sessions[key]["warn"] = warn_ms
            else:
                self.end_wait(
                    self.sessions[key],
                    reply=[TIMED_OUT if kind == _RESERVE_TIMEOUT else DEADLINE_SOON],
                )

    def _make_ready(self, job: dict[str, Any]) -> None:
        job["state"] = "ready"
        groups.enter_line(self, job)
        self.dispatch(job["tube"])

    def is_limited(self, tube: str) -> bool:
        return tube in self.pauses or tube in self.undispatched or policies.is_limited(self, tube)

    def dispatch(self, tube: str) -> None:
        while not self.is_limited(tube):
            waiters = self.waiters(tube)
            if not waiters or (job := groups.find_next(self, [tube])) is None:
                return
            if self.remaining_units <= 0 and self.cost["reservation"]:
                self.undispatched.append(tube)
                return
            if reachability.skip(self, tube, waiters[0]):
                continue
            if "ranks" in waiters[0]:
                tube_sets.offer(self, waiters[0], job)
                continue
            if "orders" in waiters[0]:
                self.serve(waiters[0], job)
                continue
            if waiters[0] in self.closing:
                self._detach(waiters[0])
                continue
            if not access.allows(self, waiters[0]["key"], "work", tube):
                self.spend(self.cost["reservation"])
                self.end_wait(waiters[0], reply=[access.NOT_AUTHORIZED])
                continue
            self.end_wait(waiters[0], job)

    def _dispatch_remaining(self) -> None:
        while self.undispatched and self.remaining_units > 0:
            self.dispatch(self.undispatched.pop(0))
        tube_sets.settle(self)

    def serve(self, wait: dict[str, Any], job: dict[str, Any]) -> None:
        clients.serve(self, job["tube"], wait, job)

    def rejoin_set(self, wait: dict[str, Any]) -> None:
        wait["orders"].setdefault(tube_sets.LINE, self.next_order())
        tube_sets.dispatch(self, wait["set"])

    def next_order(self) -> int:
        self._order += 1
        return self._order

    def add_reply(self, key: Key, command: list[Any], reply: list[Any]) -> None:
        self._replies.append((*key, reply))
        self.reply_commands.append(command)

    def end_wait(
        self,
        session: dict[str, Any],
        job: dict[str, Any] | None = None,
        reply: list[Any] | None = None,
    ) -> None:
        """End a wait with a job or a reply. A closed session receives no reply."""
        self.spend(len(session["watched"]) * self.cost["tube"])
        *_, command = session["wait"]
        session["wait"] = session["warn"] = None
        if job is not None:
            reply = self.reserve(session["key"], job)
        if reply is not None:
            self.add_reply(session["key"], command, reply)

    def reserve(self, key: Key, job: dict[str, Any], is_started: bool = True) -> list[Any]:
        self.spend(self.cost["reservation"])
        self.last_token += 1
        job |= {
            "state": "reserved",
            "holder": key,
            "token": self.last_token,
            "deadline": self.now_ms + job["ttr"],
            "suspended": False,
        }
        job["reserves"] += 1
        groups.job_reserved(self, job)
        access.job_reserved(self, key, job)
        policies.consume_rate_token(self, job["tube"])
        policies.job_reserved(job)
        tracking.job_reserved(self, job, is_started)
        if any(other["checkpoints"] or other["awaits"] for other in self.jobs.values()):
            headroom.job_running(self, job)
        return [RESERVED, job["id"], job["body"], self.last_token]

    def _close_gateway(self, node: int) -> None:
        reachability.gateway_closed(self, node)
        self._close_connections(node, releases=False)
        for client in sorted(
            self.clients.values(), key=lambda client: client["connection"] or (0, 0)
        ):
            if client["connection"] is not None and client["connection"][0] == node:
                clients.detach(self, client)

    def _close_connections(self, node: int, releases: bool) -> None:
        closed = [self.sessions.pop(key) for key in list(self.sessions) if key[0] == node]
        # The sessions were all removed first, so none can receive another's jobs.
        for session in closed:
            session["releases"] = releases
            self.close(session)
        if self.cost is _LEGACY_COSTS:
            for session in closed:
                self._detach(session)

    def close(self, session: dict[str, Any]) -> None:
        held = self.reserved_by(session["key"])
        session["held"] = [(job, job["token"]) for job in held]
        for job in held:
            job["holder"] = None  # a new session with the same key must not hold the job
        self._closed_session_timers += self._find_session_timers(session)
        is_recorded = self.level >= budgets.LEVEL
        session["closed by"] = access.identity(self, session["login"]) if is_recorded else ""
        self.closing.append(session)

    def _close_sessions(self) -> None:
        clients.suspend_detached(self)
        while self.closing and self.remaining_units > 0:
            session = self.closing[0]
            if session["watched"]:
                self._detach(session)
            elif session["held"]:
                self.spend(self.cost["requeue"])
                held, token = session["held"].pop(0)
                if held in self.in_state("reserved") and held["token"] == token:
                    if session.get("releases", False):
                        held["releases"] += 1
                        policies.requeue(self, held, 0)
                    else:
                        error = "the worker disconnected"
                        failures.interrupt(self, held, session, error, token in self.prefetched)
            else:
                self.spend(self.cost["session_close"])
                self.closing.pop(0)
        leases.update(self)

    def _detach(self, session: dict[str, Any]) -> None:
        if session["wait"]:
            session_key = (*session["key"], session["incarnation"])
            self._closed_session_timers = [
                timer for timer in self._closed_session_timers if timer[2] != session_key
            ]
            self.end_wait(session)
        self.spend(len(session["watched"]) * self.cost["tube"])
        session["watched"], session["used"] = [], "default"
        self.drop_unused_tubes()

    # -- commands -----------------------------------------------------------------------------

    def _run_command(self, node: int, command: list[Any]) -> None:
        tag, number, *args = command
        key = (node, number)
        if tag in (CLOSE_SESSION, LEAVE):
            session = self.sessions.pop(key, None)
            if session is not None:
                if tag == LEAVE:
                    for job in self.reserved_by(key):
                        job["holder"] = None
                session["delivered"] = args[0] if args else None
                self.close(session)
                if self.cost is _LEGACY_COSTS:
                    self._detach(session)
                self._close_sessions()
            return
        if tag == RELEASE_SESSIONS:
            self._close_connections(node, releases=True)
            self._close_sessions()
            return
        if tag == ATTACH:
            clients.attach(self, node, number, args[0], None, *args[1:])
            return
        if tag == ATTACH_AS:
            clients.attach(self, node, number, *args)
            return
        if tag == LIVENESS:
            if (client := clients.attached(self, node, number)) is not None:
                clients.set_liveness(self, client, *args)
            self.drop_unused_tubes()
            return
        if tag == DETACH:
            client = clients.attached(self, node, number)
            if client is not None:
                clients.detach(self, client, *args)
            self._close_sessions()
            return
        self.work_units += self.cost["command"] * (len(args[-1]) if tag == BULK_PUT else 1)
        if tag == SESSION_REQUEST:
            clients.apply_request(self, node, number, *args)
            self.drop_unused_tubes()
            return
        if tag == SET_ASIDE:
            clients.set_aside(self, node, number, *args)
            self.drop_unused_tubes()
            return
        if key not in self.sessions and self._is_closing((*key, self.gateways[node][0])):
            return
        session = self.sessions.setdefault(
            key,
            {
                "key": key,
                "incarnation": self.gateways[node][0],
                "used": "default",
                "watched": ["default"],
                "wait": None,
                "warn": None,
                "held": [],
                "login": None,
            },
        )
        leases.update(self)  # a new session watches the default tube
        if session["wait"]:
            self.end_wait(session, reply=[TIMED_OUT])
            if [tag, *args[:1]] != [TOUCH, 0]:
                self.commands_during_reserve.append((key, command))
        reply = rights.check_command(self, session, [tag, *args]) or _LINE_COMMANDS[tag](
            self, key, session, *args
        )
        if reply is not None:
            self.add_reply(key, [tag, *args], reply)
        self.drop_unused_tubes()

    def _put(
        self,
        key: Key,
        session: dict[str, Any],
        pri: int,
        delay_ms: int,
        ttr_ms: int,
        body: bytes,
        tube: str,
    ) -> list[Any]:
        tube = tube or session["used"]
        put = PutFields(tube, [[pri, delay_ms, ttr_ms, body]])
        cost = capacity.RequestCost().add_put(self, put, [tube])
        if refusal := puts.admit_put(self, key, cost):
            return refusal
        id = self.insert(PutFields(tube), pri, delay_ms, ttr_ms, body)
        capacity.record_depths(self, cost, id)
        return [INSERTED, id]

    def _put_bulk(self, key: Key, session: dict[str, Any], *fields: Any) -> list[Any]:
        pri, delay_ms, ttr_ms, bodies = fields
        first = self.last_id + 1
        replies = [self._put(key, session, pri, delay_ms, ttr_ms, body, "") for body in bodies]
        if all(reply[0] == INSERTED for reply in replies):
            return [INSERTED_MANY, first, len(bodies), False]
        return [REPLIES, replies]

    def _put_unique(
        self,
        key: Key,
        session: dict[str, Any],
        tube: str,
        job: list[Any],
        unique: list[Any],
        name: str,
        fingerprint: bytes,
    ) -> Any:
        return puts.put_many(self, key, PutFields(tube, [job], name, fingerprint, unique))

    def insert(
        self,
        put: PutFields,
        pri: int,
        delay_ms: int,
        ttr_ms: int,
        body: bytes,
        is_waiting: bool = False,
        inherited: dict[str, list[Any]] | None = None,
    ) -> int:
        """Create a job with the tube and options of `put`."""
        self.last_id += 1
        self.total += 1
        self.puts[put.tube] = self.puts.get(put.tube, 0) + 1
        put = put.with_default_group(self)
        job = self.new_job(self.last_id, put, pri, ttr_ms, body)
        if put.is_retry and not (put.unique or put.open_ms or put.is_buried):
            groups.take_place(self, job, put.running_job)
        job["checkpoints"] |= inherited or {}
        self.place(job, put, delay_ms, is_waiting)
        return self.last_id

    def place(self, job: dict[str, Any], put: PutFields, delay_ms: int, is_waiting: bool) -> None:
        job["delay"] = delay_ms
        if put.unique is not None:
            policies.set_unique_key(self, job, *put.unique[:3])
            history.take_lasting_key(self, job, any(put.unique[5:]))
        history.job_put(self, job)
        dependencies.job_created(self, job, put.parent, put.open_ms)
        if put.is_buried:
            groups.enter_line(self, job)
            self.bury(job)
            return
        if not is_waiting:
            (policies.start_ttl_of_retry if put.is_retry else policies.start_ttl)(self, job)
        self.enqueue(job, delay_ms + is_waiting * dependencies.WAITING_MS)

    def start_ttl(self, job: dict[str, Any]) -> None:
        policies.start_ttl(self, job)

    def _put_many(self, key: Key, session: dict[str, Any], *fields: Any) -> list[Any]:
        *put, only_topic = fields
        return puts.put_many(self, key, PutFields(*put), only_topic)

    def remember_key(
        self, name: str, fingerprint: bytes, ids: list[int], lineage: list[Any]
    ) -> None:
        """Add an idempotency key, and remove some expired keys."""
        self.key_lineages[name] = lineage
        keys = [key for key in self.keys if key[0] != name]
        expired = sum(self.now_ms - used >= _KEY_WINDOW_MS for _, used, _, _ in keys)
        self.keys = [
            *keys[min(expired, _MAX_EXPIRED_KEYS) :],
            (name, self.now_ms, fingerprint, ids),
        ]

    def known_keys(self) -> list[tuple[str, bytes, list[int]]]:
        """Return the key, fingerprint and job ids of the idempotency keys that are still valid."""
        return [
            (name, fingerprint, ids)
            for name, used, fingerprint, ids in self.keys[-_MAX_KEYS:]
            if self.now_ms - used < _KEY_WINDOW_MS
        ]

    def _undeclare(self, key: Key, session: dict[str, Any], tube: str) -> list[Any]:
        if tube not in self.topics:
            return [NOT_FOUND]
        jobs = sum(job["tube"] == tube for job in self.jobs.values())
        if jobs:
            return [NOT_EMPTY, jobs]
        self.topics.remove(tube)
        self.temporary.discard(tube)
        self.kept_by_pause.discard(tube)
        leases.reset(self, tube)
        return [DELETED]

    def new_job(
        self, id: int, put: PutFields, pri: int, ttr_ms: int, body: bytes
    ) -> dict[str, Any]:
        job: dict[str, Any] = {
            "id": id,
            "tube": put.tube,
            "pri": pri,
            "ttr": max(_MIN_TTR_MS, ttr_ms),
            "body": body,
            "created": self.now_ms,
            "delay": 0,
            "ttl": put.ttl_ms,
            "own expiry": 0,
            "dead until": 0,
            "has record": put.ttl_ms > 0,
            "group": put.group,
            "link_keys": put.link_keys,
            "traits": b"".join(put.traits),
            "position": None,
            "retry since": 0,
            "holds": "",
            "parent": 0,
            "former parent": 0,
            "depth": 0,
            "replacement": 0,
            "checkpoints": {},
            "awaits": "",
            "other awaits": [],
            "awaited children": set(),
            "place": None,
            "suspended": False,
            "state": "new",
            "deadline": 0,
            "holder": (0, 0),
            "last holder": (0, 0),
            "user": "",
            "token": 0,
            "buried": 0,
            "buried since": 0,
            **dict.fromkeys(_JOB_COUNTERS, 0),
            **policies.new_job(),
            **tracking.new_job(put.headers, put.time_limit_ms),
        }
        job["ancestors"] = tracking.find_ancestors(self, put)
        self.jobs[id] = job
        self.added += 1
        groups.join(self, job)
        return job

    def store_record(self, *value: Any) -> int:
        return puts.store_record(self, *value)

    def error_stored(self, job: dict[str, Any]) -> None:
        """Count the job's errors for the user of the attempt that has just ended."""
        if self.level >= budgets.LEVEL:
            job["error owner"] = job["ended by"]

    def refuse_tubes(self, added: int) -> list[Any] | None:
        """Return the reply if memory or disk space is too low for `added` more tubes."""
        space = self.space
        if self.is_memory_low and added > 0 and len(self.tubes()) + added > self.max_tubes:
            return capacity.lack(self, "memory")
        max_bytes = space["disk base"] + space["allowance"] + space["disk minimum"]
        lacks_disk = self.usage[2] + 900 * added > max_bytes
        if added and self.is_disk_space_low and space["disk limit"] and lacks_disk:
            return capacity.lack(self, "disk")
        return None

    def _declare(self, key: Key, session: dict[str, Any], tube: str) -> list[Any]:
        # A new temporary tube has already been checked and counted (`sessions.py`).
        if refusal := self.refuse_tubes(tube not in self.topics and tube not in self.temporary):
            return refusal
        if not access.can_declare(self, key, tube):
            return [access.OVER_QUOTA]
        leases.reset(self, tube)
        if tube in self.topics:
            return [DECLARED, False]
        self.owners[tube] = access.identity(self, access.find_login(self, key))
        self.topics.append(tube)
        return [DECLARED, True]

    def _restore_job(
        self,
        key: Key,
        session: dict[str, Any],
        id: int,
        tube: str,
        pri: int,
        ttr_ms: int,
        body: bytes,
        ttl_ms: int = 0,
        expires_ms: int = 0,
        headers: Any = (),
        time_limit_ms: int = 0,
        group: str = "",
        parent: int = 0,
        traits: bytes = b"",
    ) -> list[Any]:
        if id in self.jobs or id in self.parents or id < 1 or id > self.last_id:
            return [NOT_FOUND]
        put = PutFields(
            tube, ttl_ms=ttl_ms, headers=headers, time_limit_ms=time_limit_ms, group=group
        )
        job = self.new_job(id, put, pri, ttr_ms, body)
        job["traits"] = traits
        dependencies.job_restored(self, job, parent)
        self.finished.pop(id, None)
        history.restore_lasting_key(self, id)
        history.job_put(self, job)
        policies.start_ttl(self, job, expires_ms)
        self._make_ready(job)
        return [INSERTED, id]

    def enqueue(self, job: dict[str, Any], delay_ms: int) -> None:
        if delay_ms:
            job |= {"state": "delayed", "deadline": self.now_ms + delay_ms}
            self._dispatch_after_release(job["tube"])
        else:
            self._make_ready(job)

    def _use(self, key: Key, session: dict[str, Any], tube: str) -> list[Any]:
        session["used"] = tube
        return [USING, tube]

    def _watch(self, key: Key, session: dict[str, Any], tube: str) -> list[Any]:
        if tube not in session["watched"]:
            is_new = tube not in self.tubes()
            if len(session["watched"]) >= _MAX_WATCHED or self.refuse_tubes(is_new):
                return [OUT_OF_MEMORY, None]
            session["watched"].append(tube)
        return [WATCHING, len(session["watched"])]

    def _ignore(self, key: Key, session: dict[str, Any], tube: str) -> list[Any]:
        if session["watched"] == [tube]:
            return [NOT_IGNORED]
        if tube in session["watched"]:
            session["watched"].remove(tube)
        return [WATCHING, len(session["watched"])]

    def _reserve(
        self, key: Key, session: dict[str, Any], timeout_ms: int | None
    ) -> list[Any] | None:
        self.work_units += len(session["watched"]) * self.cost["tube"]
        permitted = [tube for tube in session["watched"] if access.allows(self, key, "work", tube)]
        if not permitted:
            return [access.NOT_AUTHORIZED]
        if (job := groups.choose(self, permitted)) is not None:
            return self.reserve(key, job)
        warn_ms = self._warning_time(key)
        if warn_ms is not None and warn_ms <= self.now_ms:
            return [DEADLINE_SOON]
        if timeout_ms == 0:
            return [TIMED_OUT]
        self.work_units += len(session["watched"]) * self.cost["tube"]
        self._order += 1
        session["wait"] = (
            self._order,
            None if timeout_ms is None else self.now_ms + timeout_ms,
            [RESERVE, timeout_ms],
        )
        session |= {"warn": warn_ms, "permitted": dict.fromkeys(permitted, self._order)}
        return None

    def wait_for_job(self, session: dict[str, Any], operation: list[Any]) -> list[Any] | None:
        """Continue a connection's reserve operation as a reserve command on its tubes."""
        _, tubes, _, timeout_ms, *_ = operation
        self.work_units += len(session["watched"]) * self.cost["tube"]
        session["watched"] = list(dict.fromkeys(tubes))
        reply = self._reserve(session["key"], session, timeout_ms)
        if reply is None:
            session["wait"] = (*session["wait"][:2], [PERFORM, operation])
        return reply

    def _reserve_job(self, key: Key, session: dict[str, Any], id: int) -> list[Any]:
        job = self.jobs.get(id)
        if job is None or job["state"] == "reserved" or dependencies.is_waiting(job):
            return [NOT_FOUND]
        return self.reserve(key, job)

    def find_reserved(self, key: Key, id: int, token: int) -> dict[str, Any] | None:
        job = self.jobs.get(id)
        if job is None or job["state"] != "reserved":
            return None
        return job if (job["token"] == token if token else job["holder"] == key) else None

    def _delete(
        self,
        key: Key,
        session: dict[str, Any],
        id: int,
        token: int,
        result: bytes = b"",
        unsent: str = "",
        read: dict[str, int] | None = None,
    ) -> list[Any]:
        job = self.jobs.get(id)
        if job is None or (
            (job["state"] == "reserved" or token) and self.find_reserved(key, id, token) is None
        ):
            return [NOT_FOUND]
        if job["state"] == "reserved" and tracking.needs_cleanup(job):
            job["releases"] += 1
            tracking.end_as_cancelled(self, job)
            return [DELETED]
        if job["state"] == "reserved":
            job["read signals"], steps = read, checkpoints.find_kept(job)
            if policies.job_finished(self, job, result, unsent, bool(steps)):
                checkpoints.result_stored(self, job, steps)
            if (
                result
                and self.level >= budgets.LEVEL
                and policies.policy_field(self, job, "retain")
            ):
                access.jobs_created(self, access.find_session_user(self, key), 0, len(result))
        self.remove(job, "completed" if job["state"] == "reserved" else "deleted")
        self.deletes[job["tube"]] = self.deletes.get(job["tube"], 0) + 1
        if job["state"] == "reserved" or self.level < tracking.DEPARTURES_LEVEL:
            self._dispatch_after_release(job["tube"])
        return [DELETED]

    def _release(
        self,
        key: Key,
        session: dict[str, Any],
        id: int,
        pri: int,
        delay_ms: int,
        token: int,
        is_snooze: bool = False,
        until: list[Any] | None = None,
        is_unfinished: bool = False,
    ) -> list[Any]:
        job = self.find_reserved(key, id, token)
        if job is None:
            return [NOT_FOUND]
        if tracking.needs_cleanup(job) and not (is_unfinished or is_snooze or delay_ms or until):
            self._delete(key, session, id, token)
            return [RELEASED]
        if until is not None and not checkpoints.suspend(self, job, *until):
            delay_ms = 0
        job["pri"] = job["pri"] if pri is None else pri
        is_beanstalkd = job["tube"] not in self.policies and job["holder"] in self.sessions
        if is_snooze or (delay_ms and not is_beanstalkd):
            groups.make_retry(self, job)
        job["releases"] += 1
        job["delay"] = delay_ms
        policies.requeue(self, job, delay_ms)
        return [RELEASED]

    def _bury(self, key: Key, session: dict[str, Any], id: int, pri: int, token: int) -> list[Any]:
        job = self.find_reserved(key, id, token)
        if job is None:
            return [NOT_FOUND]
        job["pri"] = job["pri"] if pri is None else pri
        job["buries"] += 1
        if not tracking.remove_if_cancelled(self, job):
            self.bury(job)
        return [BURIED]

    def begin_cleanup(self, job: dict[str, Any]) -> None:
        has_children = bool(dependencies.find_pending(self, job["id"]))
        job |= {"state": "dequeued", "cancelled": False, "suspended": False}
        job["cleanup"] = "children" if has_children else "due"
        if job["dead_reason"]:
            policies.return_to(self, job, job["origin"])
        policies.free_unique_key(job)
        if attempts := policies.attempts(job):
            job |= {"ignored_attempts": job["ignored_attempts"] + attempts, "has record": True}
        if has_children:
            self.parents[job["id"]]["due"] = self.now_ms
        self.enqueue(job, has_children * dependencies.WAITING_MS)

    def job_stopped(self, job: dict[str, Any]) -> None:
        if job["link_keys"]:
            self.due_links[job["id"]] = job["link_keys"]

    def bury(self, job: dict[str, Any]) -> None:
        """Bury a job. Buried jobs are kept in FIFO order."""
        self.job_stopped(job)
        tracking.append_checkpoint(self, job, "death", job["tube"].encode())
        groups.job_stopped(self, job)
        self._order += 1
        job |= {
            "state": "buried",
            "retry since": 0,
            "buried": self._order,
            "buried since": self.now_ms if self.level >= _REPLAYS_LEVEL else 0,
        }
        self._dispatch_after_release(job["tube"])

    def remove(self, job: dict[str, Any], departure: str) -> None:
        if self.level >= tracking.DEPARTURES_LEVEL:
            self.departures.append((job["id"], departure))
        history.job_removed(self, job, tracking.OUTCOMES[departure])
        if outcome := tracking.OUTCOMES[departure]:
            if outcome != "done":
                self.job_stopped(job)
            tracking.job_removed(self, job, outcome)
            dependencies.job_removed(self, job, outcome)
        del self.jobs[job["id"]]
        self.errors.pop(job["id"], None)
        groups.job_left(self, job)

    def _dispatch_after_release(self, tube: str) -> None:
        """Dispatch jobs after a reservation ends, if the tube has a policy."""
        if tube in self.policies:
            self.dispatch(tube)

    def _replay(self, key: Key, session: dict[str, Any], operation: list[Any]) -> list[Any]:
        return policies.replay(self, key, *operation[1:])

    def _set_policies(self, key: Key, session: dict[str, Any], changes: list[Any]) -> list[Any]:
        return policies.set_all(self, changes)

    def _touch(self, key: Key, session: dict[str, Any], id: int, token: int) -> list[Any]:
        job = self.find_reserved(key, id, token)
        if job is None:
            return [NOT_FOUND]
        job["deadline"] = self.now_ms + job["ttr"]
        tracking.job_touched(self, job)
        return [TOUCHED]

    def run_line_command(self, tag: int, key: Key, *args: Any) -> Any:
        """Run a line command that does not depend on which tubes the session uses or watches."""
        return _LINE_COMMANDS[tag](self, key, {}, *args)

    def _kick(self, key: Key, session: dict[str, Any], count: int) -> list[Any]:
        return self.kick(session["used"], count)

    def kick(self, tube: str, count: int, state: str = "") -> list[Any]:
        buried = sorted(self.in_state("buried", tube), key=lambda job: int(job["buried"]))
        delayed = sorted(
            self.in_state("delayed", tube), key=lambda job: (job["deadline"], job["id"])
        )
        delayed = [job for job in delayed if not dependencies.is_waiting(job)]
        kicked, jobs = 0, {"": buried or delayed, "buried": buried, "delayed": delayed}[state]
        for job in jobs[: max(0, min(count, _MAX_KICKED))]:
            if not kicked:
                self.remaining_units += self.cost["kick"]  # at least one job is kicked
            elif self.remaining_units <= 0 and self.cost["kick"]:
                break
            self._kick_one(job)
            kicked += 1
        return [KICKED, kicked]

    def _kick_one(self, job: dict[str, Any]) -> None:
        self.spend(self.cost["kick"])
        if policies.is_outdated(self, job, job["tube"]):
            self.remove(job, "superseded")
            self.drop_unused_tubes()
            return
        checkpoints.job_kicked(self, job)
        job["kicks"] += 1
        job["state"] = "dequeued"
        policies.job_kicked(self, job)
        self._make_ready(job)

    def _kick_job(self, key: Key, session: dict[str, Any], id: int) -> list[Any]:
        job = self.jobs.get(id)
        if job is None or job["state"] not in ("buried", "delayed") or dependencies.is_waiting(job):
            return [NOT_FOUND]
        self._kick_one(job)
        return [KICKED, None]

    def _pause_tube(self, key: Key, session: dict[str, Any], tube: str, pause_ms: int) -> list[Any]:
        if tube not in self.tubes():
            return [NOT_FOUND]
        self.pauses.pop(tube, None)
        self.pause_counts[tube] = self.pause_counts.get(tube, 0) + 1
        self.pause_lengths[tube] = pause_ms
        if pause_ms:
            self.pauses[tube] = self.now_ms + pause_ms
        else:
            self.kept_by_pause.discard(tube)
            self.dispatch(tube)
        return [PAUSED]


_LINE_COMMANDS: dict[int, Any] = {
    PUT: Model._put,
    BULK_PUT: Model._put_bulk,
    USE: Model._use,
    WATCH: Model._watch,
    IGNORE: Model._ignore,
    RESERVE: Model._reserve,
    RESERVE_JOB: Model._reserve_job,
    DELETE: Model._delete,
    RELEASE: Model._release,
    BURY: Model._bury,
    TOUCH: Model._touch,
    KICK: Model._kick,
    KICK_JOB: Model._kick_job,
    PAUSE_TUBE: Model._pause_tube,
    DECLARE: Model._declare,
    RESTORED: Model._restore_job,
    PUT_MANY: Model._put_many,
    UNDECLARE: Model._undeclare,
    SET_POLICIES: Model._set_policies,
    PUT_UNIQUE: Model._put_unique,
    REPLAY: Model._replay,
    LOG_IN: access.log_in,
    CHANGE_ACCESS: access.change,
    PERFORM: lambda model, key, session, operation: clients.perform(model, session, operation),
    SCHEDULE_OPERATION: lambda model, key, session, operation: schedules.apply_operation(
        model, key, operation
    ),
}
