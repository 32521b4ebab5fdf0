"""Random log entries that a cluster at a given feature level could commit."""

from collections.abc import Iterator

from msgspec.structs import replace

from raftd.lab.sim.clients import workflows
from raftd.lab.sim.model.policies import EXAMPLES
from raftd.protocol.schema import commands as c
from raftd.protocol.schema import operations as o
from raftd.protocol.schema import users
from raftd.protocol.schema.levels import ADMISSION_LEVEL, downgrade, required_level
from raftd.protocol.schema.policy import Policy, PolicyChange
from raftd.protocol.wire.validation import find_problem
from raftd.server.jobs.capacity import memory_and_disk_limits
from raftd.server.jobs.machine import StateMachine
from raftd.server.jobs.model.job import JobState
from raftd.server.jobs.work_budget import COSTS
from tests.packages.server.jobs.auth.harness import OPERATOR, ROOT, by_token
from tests.packages.server.jobs.auth.random_commands import TUBES, RandomCommands, begin
from tests.packages.server.jobs.harness import NOW
from tests.releases.replica import Entry
from tests.support.levels import ACCESS_LEVEL, POLICIES_LEVEL

_CONNECTIONS = range(1, 7)
_CLIENTS = range(21, 24)
_MAX_JOB_BYTES = 1_000
#: The sizes include a body for a body file, and one that is too large.
_BODIES = [bytes(size) for size in (0, 1, 1, 10, 10, 90, 90, 600, _MAX_JOB_BYTES + 1)]
_DELAYS_MS = (0, 0, 0, 20, 1_000)
_POLICIES = [
    *(Policy(**fields) for fields in EXAMPLES),
    Policy(expires_ms=1_000),
    Policy(retain_ms=60_000, default_pri=7, default_ttr_ms=2_000),
    Policy(retain_ms=500, is_ordered=True),
    None,
]


class RandomLog:
    """A generator of entries. It applies them, so that commands can refer to existing jobs."""

    def __init__(self, seed: int) -> None:
        self._commands = RandomCommands(seed)
        self._random = self._commands.random
        #: Low limits leave much work for later entries.
        self.step_limits = self._random.choice([(), (), (400, 200, 100)])
        changes = dict(zip(COSTS.__struct_fields__, self.step_limits, strict=False))
        self.costs = replace(COSTS, **changes)
        self._machine = StateMachine(self.costs)
        self._has_users = self._random.random() < 0.6
        # With fewer tubes, more commands affect each other.
        self._tubes = self._random.sample([*TUBES, "dead"], self._random.randint(1, 5))
        self._now_ms = NOW

    def generate(self, level: int, count: int) -> list[Entry]:
        """Return the entry that raises the feature level to `level`, and `count` further steps."""
        entries = []
        for payload in self._choose_payloads(level, count):
            self._now_ms += self._pick(0, 0, 1, 10, 100, 500) * self._pick(*[1] * 200, 8_000)
            data = c.encode_payload(downgrade(payload, level)) if payload else b""
            entries.append((self._machine.applied_index + 1, self._now_ms, data))
            self._machine.apply(*entries[-1])
        return entries

    def _pick(self, *choices):
        return self._random.choice(choices)

    # -- entries ------------------------------------------------------------------------------

    def _choose_payloads(self, level: int, count: int) -> Iterator[c.Payload | None]:
        machine = self._machine
        if level > machine.level:
            yield c.Features(level)
        for _ in range(count):
            gateway = machine.gateways.get(1)
            if gateway is None or not gateway.is_open:
                yield c.OpenGateway(1, gateway.incarnation + 1 if gateway else 1)
                yield c.Settings(_MAX_JOB_BYTES, 3_000)
            elif self._has_users and level >= ACCESS_LEVEL and not machine.access.is_enabled:
                grants = [users.AddGrant("ann", users.Grant(users.Right.MANAGE, "*"))]
                yield self._to_batch([*begin(), c.ChangeAccess(ROOT, grants)])
            elif self._random.random() < 0.2:
                payload = self._choose_leader_entry()
                yield payload if required_level(payload) <= level else None
            else:
                chosen = [self._choose_commands() for _ in range(self._random.randint(1, 6))]
                yield self._to_batch([command for commands in chosen for command in commands])

    def _to_batch(self, commands: list[c.Command]) -> c.Batch:
        gateway, level = self._machine.gateways[1], self._machine.level
        commands = [command for command in commands if required_level(command) <= level]
        seq = gateway.seq + self._pick(*[1] * 60, 0, 2)  # a batch can repeat, or follow a gap
        return c.Batch(1, gateway.incarnation, seq, commands)

    def _choose_leader_entry(self) -> c.Payload | None:
        machine, pick = self._machine, self._pick
        is_low = pick(False, False, True)
        match pick("time", "time", "disk", "memory", "memory", "tick", "tick", "rare"):
            case "disk":
                return c.DiskSpace(is_low, pick(2_000, 20_000) * is_low)
            case "memory" if machine.level >= ADMISSION_LEVEL:
                size_bytes = machine.usage.queue_bytes + pick(-3_000, 1_000, 5_000, 50_000)
                # A very low limit evicts kept data.
                return c.MemoryLimit(pick(*[max(size_bytes, 1)] * 5, 6_000), 1)
            case "memory":
                low = memory_and_disk_limits.restrict_growth(machine, 30_000)
                return pick(low, c.LowMemory(False), c.LowMemory(False), c.Evict(1, 1))
            case "tick" if machine.schedules.by_name:
                schedule = pick(*machine.schedules.by_name.values())
                due_ms = schedule.next_ms - pick(0, 0, 0, 1)
                next_ms = pick(self._now_ms + 1_000, self._now_ms + 1_000, 0)
                return c.Tick(schedule.name, schedule.version, due_ms, next_ms, not is_low)
            case "rare" if machine.level >= POLICIES_LEVEL and is_low:
                return c.Directory(pick(1, 2), self._random.randbytes(16))
            case "rare" if pick(False, True):
                return c.CloseGateway(1, machine.gateways[1].incarnation)
        return None

    # -- commands -----------------------------------------------------------------------------

    def _choose_commands(self) -> list[c.Command]:
        """Return a command, after those that give it a session."""
        machine, pick = self._machine, self._pick
        login = by_token("ann") if machine.access.is_enabled else None
        kind = pick("any", "line", "line", "perform", "request", "request", "request", "quota")
        if kind == "any":
            command = self._commands.command()
            is_first_user = type(command) is c.ChangeAccess and not login
            return [] if is_first_user else [command]
        if kind == "quota" and login and pick(False, False, True):
            quota = users.Quota(pick(0, 0, 1, 5), pick(0, 0, 100), 0, pick(0, 2))
            return [c.LogIn(ROOT, OPERATOR), c.ChangeAccess(ROOT, [users.SetQuota("ann", quota)])]
        if kind in ("line", "perform"):
            number = pick(*_CONNECTIONS)
            logins = [c.LogIn(number, login)] if login and pick(False, True) else []
            if kind == "line":
                return [*logins, *self._choose_line_commands(number)]
            what = self._choose_operation()
            is_supported = type(what) is not o.Reserve or machine.level >= 8
            return [*logins, c.Perform(number, what)] if is_supported else []
        number = pick(*_CLIENTS)
        session = machine.gateways[1].attached.get(number)
        token = session.token if session else bytes([number + bool(login)]) * 16
        attach = c.AttachAs(number, token, login) if login else c.Attach(number, token)
        if session is None:
            return [attach]
        what = self._choose_operation()
        if pick(*[False] * 5, True):
            wait = pick(0, *session.waits)
            subscribe = o.Subscribe(self._tubes, pick(1, 3), pick(0, 1), pick(False, True))
            what = pick(subscribe, o.Flow(wait, pick(0, 1, 3), 2), o.StopReserving(wait))
        self._commands.first_id = id = max(self._commands.first_id, session.last_id) + 1
        request = c.SessionRequest(number, id, max(0, id - pick(1, 1, 10)), [], what)
        reconnect = [c.Detach(number), attach]
        return pick(*[[request]] * 15, [request, request], [request, *reconnect, request])

    def _choose_line_commands(self, session: int) -> list[c.Command]:
        pick, tube, job = self._pick, self._pick(*self._tubes), self._choose_job()
        (id, token), fields = self._choose_reserved(), (job.pri, job.delay_ms, job.ttr_ms)
        key, any_id = pick("", "", "k1", "k2"), self._choose_id()
        parent = self._machine.workflows.parent_ids.get(any_id) or 0
        back = c.PutBack(session, any_id, tube, job.pri, job.ttr_ms, job.body)
        commands = pick(
            [c.Put(session, *fields, job.body, tube)],
            [c.Use(session, tube), *[c.Put(session, *fields, job.body)] * pick(1, 9)],
            [c.Use(session, tube), c.BulkPut(session, *fields, [job.body, pick(*_BODIES)])],
            [c.PutMany(session, tube, [job] * pick(0, 1, 3), key, b"f", pick(False, True))],
            [c.PutUnique(session, tube, job, self._choose_unique(), key, b"f")],
            [c.Watch(session, tube), c.Reserve(session, pick(0, 0, 1_000))],
            [c.ReserveJob(session, any_id)],
            [c.Touch(session, id, token)],
            [c.Release(session, id, job.pri, job.delay_ms, token)],
            [c.Bury(session, id, None, token)],
            [c.KickJob(session, any_id)],
            [c.Delete(session, id, token)],
            [
                c.Delete(session, any_id),
                pick(back, replace(back, ttl_ms=900, group="a", parent=parent)),
            ],
            [c.SetAside(session, id, token, 0) if token else c.Undeclare(session, tube)],
        )
        return list(commands)

    # -- operations ---------------------------------------------------------------------------

    def _choose_operation(self) -> o.ConnectionOperation:
        """Return a valid operation that the current level supports."""
        choose = (
            *(self._choose_put, self._choose_job_operation, self._choose_workflow),
            self._pick(self._choose_tube_operation, self._choose_schedule_operation),
        )
        what = self._pick(*choose)()
        is_usable = not find_problem(what) and required_level(what) <= max(self._machine.level, 3)
        return what if is_usable else self._choose_operation()

    def _choose_id(self) -> int:
        return self._pick(self._random.randint(1, self._machine.last_id + 1), *self._machine.jobs)

    def _choose_reserved(self) -> o.JobAndToken:
        jobs = [job for job in self._machine.jobs.values() if job.state is JobState.RESERVED]
        return self._pick((self._choose_id(), 0), *[(job.id, job.token) for job in jobs] * 3)

    def _choose_job(self) -> o.NewJob:
        pick = self._pick
        return o.NewJob(pick(0, 5, 2_000), pick(*_DELAYS_MS), pick(0, 5_000), pick(*_BODIES))

    def _choose_unique(self) -> o.Unique:
        pick = self._pick
        key, for_ms = pick("x", "y", "é"), pick(0, 50, 1_000)
        return o.Unique(key, pick(False, False, True), for_ms, pick(False, False, True))

    def _choose_put(self) -> o.Put:
        pick, job = self._pick, self._choose_job()
        options = [
            *[{"unique": self._choose_unique()}] * 5,
            {"jobs": [job, job, self._choose_job()]},
            {"key": pick("k1", "k2", "k3"), "fingerprint": pick(b"f", b"f", b"g")},
            {"takes_default_pri": True, "takes_default_ttr": True},
            {"ttl_ms": pick(20, 1_000)},
            {"copy_to": (pick(*TUBES), "new"), "only_existing": pick(False, True)},
            {"headers": (("tenant", "17"),), "time_limit_ms": pick(0, 500)},
            {"group": "a"},
        ]
        put = o.Put(pick(*self._tubes), [job])
        for fields in self._random.sample(options, pick(0, 1, 1, 2)):
            put = replace(put, **fields)
        return put

    def _choose_job_operation(self) -> o.ConnectionOperation:
        pick, held = self._pick, [self._choose_reserved()]
        error, delay_ms = pick("", "it broke", "x" * 900), pick(*_DELAYS_MS)
        return pick(
            *[o.Reserve(self._tubes, pick(1, 3), pick(0, 0, 1_000))] * 4,
            *[o.Delete(held, pick(b"", b"done"))] * 2,
            *[o.Fail(held, delay_ms, error, pick(False, True), pick(False, True), "line 1")] * 2,
            o.Release(held, delay_ms),
            o.Bury(held, None, error),
            o.DeadLetter(held, error),
            pick(o.Touch(held), o.StartJobs(held), o.ReportProgress(held, 0.5, "half")),
            pick(o.KickJobs([self._choose_id()]), o.CancelJobs([self._choose_id()])),
        )

    def _choose_workflow(self) -> o.ConnectionOperation:
        random, tubes, body = self._random, self._tubes, self._pick(*_BODIES)
        parents, reserved = sorted(self._machine.workflows.parents), [self._choose_reserved()]
        if self._machine.rules.has_checkpoints and random.random() < 0.4:
            ids = [self._choose_id()]
            return workflows.choose_checkpoint_operation(random, tubes, body, ids, reserved)
        children = [(id, self._machine.jobs[id].token) for id in self._machine.workflows.parent_ids]
        return self._pick(
            *[workflows.choose_operation(random, tubes, body, parents, reserved)] * 4,
            self._pick(*workflows.choose_children(random, tubes, body, self._pick(1, *parents))),
            workflows.choose_import(random, tubes, body, reserved),
            o.Delete(children[:2], b"result"),
        )

    def _choose_tube_operation(self) -> o.ConnectionOperation:
        pick, tube = self._pick, self._pick(*self._tubes)
        selection = o.Selection(pick(tube, "dead"), pick("", "", "broke"))
        replay = o.Replay(selection, pick("move", "move", "kick", "delete"), pick("", "", tube))
        return pick(
            *[o.SetPolicies([PolicyChange(tube, pick(*_POLICIES))])] * 3,
            *[replace(replay, after=pick(0, 0, 3))] * 3,
            o.Kick(tube, 2, pick("", "", "delayed")),
            o.Pause(tube, pick(0, 500)),
            pick(o.Declare(tube), o.Declare("new", temporary=True), o.Undeclare(tube)),
            o.Clear(tube, pick("ready", "delayed", "buried")),
        )

    def _choose_schedule_operation(self) -> o.ScheduleOperation:
        pick, name = self._pick, self._pick("daily", "hourly")
        job, flag = replace(self._choose_job(), delay_ms=0), pick(False, True)
        timing = pick({"every_ms": 1_000}, {"at_ms": NOW})
        plan = o.Plan(pick(*self._tubes), job, skips_overlap=flag, takes_default_pri=flag, **timing)
        existing = [schedule.plan for schedule in self._machine.schedules.by_name.values()]
        return pick(
            *[o.SetSchedule(name, pick(None, plan, plan, *existing))] * 2,
            o.PauseSchedule(name, pick(False, False, True)),
            o.RunSchedule(name),
        )
