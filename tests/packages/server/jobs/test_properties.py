"""Random operations of the queue, compared with the model of the simulator after each entry.

The comparison includes replies, order, states and counts. The operations include all commands,
timers, waits, repeated and missing batches, and gateways that are closed and opened again.
"""

from collections import Counter
from random import Random

import msgspec
import pytest
from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, invariant, rule

from raftd.lab.sim.checks.compare import describe_machine, describe_model
from raftd.lab.sim.checks.workers.checkpoints import CheckpointCheck
from raftd.lab.sim.clients.workflows import choose_checkpoint_operation, choose_operation
from raftd.lab.sim.model import groups
from raftd.lab.sim.model.queue import Model
from raftd.protocol.schema import commands as c
from raftd.protocol.schema import operations
from raftd.protocol.schema.levels import FEATURE_LEVEL
from raftd.protocol.schema.policy import Policy, PolicyChange
from raftd.server.jobs import queries
from raftd.server.jobs.machine import StateMachine
from raftd.server.jobs.model.job import JobState
from raftd.server.jobs.snapshot.read import Loader
from raftd.server.jobs.snapshot.write import dump
from raftd.server.jobs.work_budget import COSTS, Costs
from tests.support.levels import ACCESS_LEVEL, POLICIES_LEVEL

NODES = (1, 2)
sessions = st.integers(1, 3)
tubes = st.sampled_from(["default", "a", "b"])
ids = st.integers(1, 12)
pris = st.sampled_from([0, 5, 1023, 1024, 2000])
delays = st.sampled_from([0, 0, 1_000, 3_000])
ttrs = st.sampled_from([0, 1_000, 2_000, 5_000])
tokens = st.one_of(st.just(0), st.just(0), st.integers(1, 15))
CONNECTIONS = [(1, 11), (1, 12), (2, 11)]
connections = st.integers(11, 12)
request_ids = st.integers(0, 30)
held = st.lists(st.tuples(ids, tokens), max_size=3)
some_tubes = st.lists(tubes, min_size=1, max_size=3)
new_jobs = st.lists(
    st.builds(operations.NewJob, pris, delays, ttrs, st.just(b"asked")), min_size=1, max_size=4
)
any_operation = st.one_of(
    st.builds(
        operations.Put,
        tubes,
        new_jobs,
        st.sampled_from(["", "key"]),
        st.sampled_from([b"", b"asked"]),
    ),
    st.builds(operations.Put, tubes, new_jobs),
    st.builds(
        operations.Reserve, some_tubes, st.integers(1, 3), st.sampled_from([None, 0, 1_000, 4_000])
    ),
    st.builds(
        operations.Subscribe,
        some_tubes,
        st.sampled_from([0, 1, 3, 1_000, 1_001]),
        st.integers(0, 2),
    ),
    st.builds(
        operations.Flow,
        request_ids,
        st.integers(0, 5),
        st.sampled_from([0, 1, 2, 1_000]),
        st.integers(0, 2),
    ),
    st.builds(operations.StopReserving, request_ids),
    st.builds(operations.Delete, held),
    st.builds(operations.Release, held, delays, st.one_of(st.none(), pris)),
    st.builds(operations.Fail, held, delays, st.sampled_from(["", "it broke", "x" * 2_000])),
    st.builds(
        operations.Bury,
        held,
        st.one_of(st.none(), pris),
        st.sampled_from(["", "no use", "x" * 2_000]),
    ),
    st.builds(operations.Touch, held),
    st.builds(operations.Kick, tubes, st.integers(-1, 3)),
    st.builds(operations.KickJobs, st.lists(ids, max_size=3)),
    st.builds(operations.Pause, tubes, st.sampled_from([0, 1_000, 2_000])),
    st.builds(operations.Declare, tubes),
    st.builds(operations.Undeclare, tubes),
    st.builds(operations.End, st.booleans()),
)
commands = st.one_of(
    st.builds(
        c.Put,
        sessions,
        pris,
        delays,
        ttrs,
        st.sampled_from([b"", b"body"]),
        st.one_of(st.just(""), tubes),
    ),
    st.builds(c.Use, sessions, tubes),
    st.builds(c.Watch, sessions, tubes),
    st.builds(c.Ignore, sessions, tubes),
    st.builds(c.Reserve, sessions, st.sampled_from([None, 0, 1_000, 4_000])),
    st.builds(c.ReserveJob, sessions, ids),
    st.builds(c.Delete, sessions, ids, tokens),
    st.builds(c.Release, sessions, ids, st.one_of(st.none(), pris), delays, tokens),
    st.builds(c.Bury, sessions, ids, st.one_of(st.none(), pris), tokens),
    st.builds(c.Touch, sessions, ids, tokens),
    st.builds(c.Kick, sessions, st.integers(-1, 3)),
    st.builds(c.KickJob, sessions, ids),
    st.builds(c.PauseTube, sessions, tubes, st.sampled_from([0, 1_000, 2_000])),
    st.builds(c.CloseSession, sessions, st.none() | tokens),
    st.builds(c.Leave, sessions),
    st.builds(c.ReleaseSessions, st.just(0)),
    st.builds(c.Declare, sessions, tubes),
    st.builds(c.Undeclare, sessions, tubes),
    st.builds(
        c.Perform,
        sessions,
        any_operation.filter(lambda what: isinstance(what, operations.ConnectionOperation)),
    ),
    st.builds(c.PutBack, sessions, ids, tubes, pris, ttrs, st.just(b"back"), delays, delays),
    st.builds(c.Attach, connections, st.sampled_from([b"one", b"two"])),
    st.builds(c.Attach, connections, st.sampled_from([b"one", b"two"])),
    st.builds(c.Detach, connections, st.none() | tokens),
    *[
        st.builds(
            c.SessionRequest,
            connections,
            request_ids,
            request_ids,
            st.lists(request_ids, max_size=2),
            any_operation,
        )
    ]
    * 6,
    st.builds(
        c.PutMany,
        sessions,
        tubes,
        st.lists(
            st.builds(operations.NewJob, pris, delays, ttrs, st.just(b"one of many")),
            min_size=1,
            max_size=3,
        ),
        st.sampled_from(["", "key", "other key"]),
        st.sampled_from([b"", b"asked"]),
        st.sampled_from([False, False, True]),
    ),
)


@st.composite
def batches(draw, max_size):
    """Draw a list of commands. Unlike `st.lists(commands)`, this strategy has a short repr."""
    return draw(st.lists(commands, min_size=1, max_size=max_size))


policies = st.builds(
    Policy,
    max_attempts=st.sampled_from([0, 0, 1, 2]),
    backoff_ms=st.sampled_from([(), (), (500,), (1, 2_000)]),
    backoff_factor=st.sampled_from([0, 1_100, 2_000]),
    backoff_max_ms=st.just(3_000),
    dead_letter=st.sampled_from(["", "", "a", "b", "dead"]),
    ttl_ms=st.sampled_from([0, 0, 1_000, 2_500]),
    on_expire=st.sampled_from(["discard", "dead_letter"]),
    max_jobs=st.sampled_from([0, 0, 0, 1, 3]),
    max_bytes=st.sampled_from([0, 0, 0, 15, 40]),
    overflow=st.sampled_from(["reject", "drop_oldest", "dead_letter_oldest"]),
    rate=st.sampled_from([0, 0, 300, 1_000, 5_000_000]),
    burst=st.sampled_from([1, 1, 3]),
    concurrency=st.sampled_from([0, 0, 1, 2]),
    retain_ms=st.sampled_from([0, 0, 2_000]),
)
changes = st.lists(
    st.builds(
        PolicyChange,
        st.sampled_from(["default", "a", "b", "dead"]),
        st.one_of(st.none(), policies, policies),
    ),
    min_size=1,
    max_size=3,
    unique_by=lambda change: change.tube,
)
uniques = st.builds(
    operations.Unique, st.sampled_from(["x", "y"]), st.booleans(), st.sampled_from([0, 0, 1_000])
)
plans = st.builds(
    operations.Plan,
    st.sampled_from(["a", "b", "dead"]),
    st.builds(operations.NewJob, pris, st.just(0), ttrs, st.just(b"scheduled")),
    every_ms=st.just(1_000),
    skips_overlap=st.booleans(),
    at_ms=st.sampled_from([0, 0, 1]),
)
names = st.sampled_from(["daily", "hourly"])
about_schedules = st.one_of(
    st.builds(
        operations.SetSchedule,
        names,
        st.one_of(st.none(), plans, plans),
        st.one_of(st.none(), st.integers(0, 3)),
    ),
    st.builds(operations.PauseSchedule, names, st.booleans()),
    st.builds(operations.RunSchedule, names),
)
POLICY_TUBES = ("a", "b", "dead")
level_7_operations = st.one_of(
    st.builds(
        operations.Put,
        st.just("a"),
        new_jobs,
        ttl_ms=delays,
        copy_to=st.sampled_from([(), ("b",), ("dead", "b", "unwatched")]),
        only_existing=st.booleans(),
    ),
    st.builds(operations.DeadLetter, held),
    st.builds(operations.Fail, held, delays, default_backoff=st.just(True)),
    st.builds(operations.Declare, st.just("unwatched"), st.booleans()),
    st.builds(operations.Undeclare, st.just("unwatched")),
    st.builds(operations.Reserve, st.just(["unwatched"])),
    delays.map(
        lambda ms: operations.SetPolicies([PolicyChange("unwatched", Policy(expires_ms=ms))])
    ),
)
headers = st.sampled_from([(), (("tenant", "17"),)])
level_8_operations = st.one_of(
    st.builds(operations.Put, st.just("a"), new_jobs, headers=headers, time_limit_ms=delays),
    st.builds(operations.Subscribe, st.just(["a"]), st.just(3), reports_start=st.just(True)),
    st.builds(operations.Kick, st.just("a"), st.just(2), st.sampled_from(["buried", "delayed"])),
    st.just(operations.SetPolicies([PolicyChange("b", Policy(1, time_limit_ms=500))])),
)
steps = st.sampled_from([0, 0, 1, 10, 500, 1_000, 2_500])


def restored(pieces: list[bytes], costs: Costs) -> StateMachine:
    loader = Loader(StateMachine(costs))
    for piece in pieces:
        loader.feed(piece)
    return loader.finish()


class Life(RuleBasedStateMachine):
    """A state machine, replicas that apply the same entries, and the model."""

    costs = COSTS

    def __init__(self) -> None:
        super().__init__()
        self.machine = StateMachine(self.costs)
        self.twin = StateMachine(self.costs)  # a replica
        self.restored = StateMachine(
            self.costs
        )  # a replica that is sometimes restored from a snapshot
        self.model = Model(msgspec.structs.asdict(self.costs))
        self.checkpoints = CheckpointCheck(self.machine)
        self.now = 1_000_000
        self.incarnations = dict.fromkeys(NODES, 1)
        self.seqs = dict.fromkeys(NODES, 0)
        self.last: dict[int, c.Batch] = {}
        self.checked_index = 0
        for node in NODES:
            self.entry(c.OpenGateway(node, 1))

    def entry(self, payload: c.Payload | None, step: int = 0):
        self.now += step
        data = c.encode_payload(payload) if payload is not None else b""
        effects = self.machine.apply(self.machine.applied_index + 1, self.now, data)
        self.checkpoints.entry_applied(data)
        twin = self.twin.apply(self.twin.applied_index + 1, self.now, data)
        assert effects == twin
        assert effects == self.restored.apply(self.restored.applied_index + 1, self.now, data)
        assert list(map(msgspec.msgpack.encode, effects.replies)) == list(
            map(msgspec.msgpack.encode, self.model.apply_entry(self.now, data))
        )
        assert self.machine.work_units == self.model.work_units
        return effects

    def run(self, node, batch, step=0):
        self.seqs[node] += 1
        self.last[node] = c.Batch(node, self.incarnations[node], self.seqs[node], batch)
        self.entry(self.last[node], step)

    @rule()
    def all_nodes_know_every_feature(self):
        self.entry(c.Features(FEATURE_LEVEL))

    @rule(step=steps)
    def time_passes(self, step):
        self.entry(None, step)

    @rule(changes=changes, step=steps, what=st.sampled_from(["any", "newest", "newest", "ask"]))
    def policies_are_set(self, changes, step, what):
        """`what` selects the expected versions of the policies."""
        if self.machine.level < POLICIES_LEVEL:
            self.all_nodes_know_every_feature()
        if what == "newest":
            known = self.machine.policies.tubes
            changes = [
                msgspec.structs.replace(
                    one, version=known[one.tube].version if one.tube in known else 0
                )
                for one in changes
            ]
        attached = [
            session
            for session in self.machine.clients.sessions.values()
            if session.attached_to is not None
        ]
        if what == "ask" and attached:
            node, number = attached[0].attached_to
            ask = operations.SetPolicies(
                [
                    msgspec.structs.replace(one, version=7) if one.tube == "b" else one
                    for one in changes
                ]
            )
            self.run(node, [c.SessionRequest(number, attached[0].last_id + 1, 0, [], ask)], step)
        else:
            self.run(NODES[0], [c.SetPolicies(1, changes)], step)

    @rule()
    def a_node_starts_from_a_snapshot(self):
        pieces = list(dump(self.machine))
        assert pieces == list(dump(self.restored))
        self.restored = restored(pieces, self.costs)
        assert self.restored.digest() == self.machine.digest()
        assert describe_machine(self.restored) == describe_machine(self.machine)
        self.describes()

    def describes(self):
        for ours, model in zip(
            describe_machine(self.machine), describe_model(self.model), strict=True
        ):
            assert ours == model

    @invariant()
    def state_is_correct(self):
        """Only entries change the state."""
        if self.checked_index != self.machine.applied_index:
            self.checked_index = self.machine.applied_index
            self.check_state()

    def check_state(self):
        assert self.machine.digest() == self.twin.digest()
        self.states_and_counts_equal_what_looking_finds()
        due = self.machine.next_due_ms()
        assert (due is not None and due <= self.now) == self.model.has_deferred_work

    def states_and_counts_equal_what_looking_finds(self):
        jobs = Counter((job["tube"], job["state"]) for job in self.model.jobs.values())
        urgent = Counter(job["tube"] for job in self.model.in_state("ready") if job["pri"] < 1024)
        blocked = Counter(
            {name: groups.count_blocked(self.model, name) for name in self.model.groups}
        )
        jobs.subtract({(name, "ready"): count for name, count in blocked.items()})
        sessions = [*self.model.sessions.values(), *self.model.closing]
        using = Counter(session["used"] for session in sessions if session["watched"])
        watching = Counter(tube for session in sessions for tube in set(session["watched"]))
        watching.update(tube for wait in self.model.client_waits() for tube in set(wait["tubes"]))
        assert sorted(self.machine.jobs) == sorted(self.model.jobs)
        for id, job in self.model.jobs.items():
            got = dict(queries.stats_job(id)(self.machine, self.now, 0, 0))
            for key in (
                "state",
                "tube",
                "pri",
                "timeouts",
                "releases",
                "buries",
                "kicks",
                "reserves",
            ):
                assert str(got[key]).strip('"') == str(job[key]), (id, key)
        assert set(self.machine.tubes) == self.model.tubes()
        for name in self.machine.tubes:
            got = dict(queries.stats_tube(name)(self.machine, self.now, 0, 0))
            for state in ("ready", "reserved", "delayed", "buried"):
                assert got[f"current-jobs-{state}"] == jobs[name, state], (name, state)
            assert got["current-jobs-urgent"] == urgent[name]
            assert got["current-waiting"] == len(self.model.waiters(name))
            assert got["current-using"] == using[name]
            assert got["current-watching"] == watching[name]
            assert got["total-jobs"] == self.model.puts.get(name, 0)
            assert got["cmd-delete"] == self.model.deletes.get(name, 0)
        for key, value in queries.job_counts(self.machine):
            state = key.removeprefix("current-jobs-")
            found = sum(count for (_, other), count in jobs.items() if other == state)
            assert value == {"urgent": urgent.total(), "blocked": blocked.total()}.get(state, found)
        for node, row in self.machine.gateways.items():
            assert row.waiting == sum(
                bool(session["wait"])
                for key, session in self.model.sessions.items()
                if key[0] == node
            )
        assert (self.machine.total_jobs, self.machine.job_timeouts) == (
            self.model.total,
            self.model.timeouts,
        )


class QueueLife(Life):
    """All commands."""

    @rule(node=st.sampled_from(NODES), batch=batches(max_size=6), step=steps)
    def batch(self, node, batch, step):
        self.run(node, batch, step)

    @rule(
        connection=st.sampled_from(CONNECTIONS), token=st.sampled_from([b"one", b"two"]), step=steps
    )
    def a_client_comes(self, connection, token, step):
        self.run(connection[0], [c.Attach(connection[1], token)], step)

    @rule(data=st.data(), step=steps)
    def a_client_goes_on(self, data, step):
        """Send the next request of a session, or repeat an earlier one.

        The requests refer to the waits and the reservations of the session.
        """
        attached = [
            session
            for session in self.machine.clients.sessions.values()
            if session.attached_to is not None
        ]
        if not attached:
            return
        session = data.draw(st.sampled_from(attached))
        node, number = session.attached_to
        asked = []
        for place in range(data.draw(st.integers(1, 3))):
            next_id = session.last_id + 1 + place
            id = data.draw(
                st.sampled_from([next_id] * 5 + sorted(session.waits) + list(session.replies))
            )
            what = data.draw(any_operation)
            known = sorted(session.waits)
            if isinstance(what, operations.Flow | operations.StopReserving) and known:
                which = data.draw(st.sampled_from(known))
                what = (
                    operations.StopReserving(which)
                    if isinstance(what, operations.StopReserving)
                    else msgspec.structs.replace(what, subscription=which)
                )
            elif (
                isinstance(what, operations.JobsOperation)
                and not isinstance(what, operations.KickJobs)
                and len(session.reserved)
            ):
                what = msgspec.structs.replace(
                    what, jobs=[(job, token) for token, job in session.reserved][:3]
                )
            elif isinstance(what, operations.End) and data.draw(st.booleans()):
                what = operations.Subscribe(["default", "a"], 2, 1)
            answered = data.draw(st.integers(0, session.last_id))
            asked.append(
                c.SessionRequest(
                    number,
                    id,
                    answered,
                    data.draw(st.lists(st.integers(0, session.last_id), max_size=2)),
                    what,
                )
            )
        self.run(node, asked, step)

    @rule(node=st.sampled_from(NODES), step=steps)
    def a_batch_comes_again(self, node, step):
        if node in self.last:
            before = self.machine.gateways[node].seq
            assert not self.entry(self.last[node], step).gaps
            assert self.machine.gateways[node].seq == before

    @rule(node=st.sampled_from(NODES), batch=batches(max_size=2))
    def a_batch_is_missing(self, node, batch):
        effects = self.entry(c.Batch(node, self.incarnations[node], self.seqs[node] + 2, batch))
        assert effects.gaps == {node}

    @rule(
        node=st.sampled_from(NODES),
        batch=batches(max_size=2),
        older=st.booleans(),
    )
    def a_batch_of_another_incarnation(self, node, batch, older):
        other = self.incarnations[node] + (-1 if older else 1)
        seqs = {node: row.seq for node, row in self.machine.gateways.items()}
        # remaining work of earlier entries can cause replies
        self.entry(c.Batch(node, other, 1, batch))
        assert seqs == {node: row.seq for node, row in self.machine.gateways.items()}

    @rule(node=st.sampled_from(NODES), step=steps, is_reachable=st.booleans())
    def the_reachability_of_a_node_changes(self, node, step, is_reachable):
        if self.machine.level >= c.Reachability.since:
            self.entry(c.Reachability(node, self.incarnations[node], is_reachable), step)

    @rule(node=st.sampled_from(NODES), step=steps, closed_first=st.booleans())
    def a_gateway_is_replaced(self, node, step, closed_first):
        if closed_first:
            self.entry(c.CloseGateway(node, self.incarnations[node]), step)
            # a late copy does not open the gateway
            self.entry(c.OpenGateway(node, self.incarnations[node]))
            assert not self.machine.gateways[node].is_open
            self.a_batch_comes_again(node, 0)
        self.incarnations[node] += 1
        self.seqs[node] = 0
        self.last.pop(node, None)
        self.entry(c.OpenGateway(node, self.incarnations[node]))


class PolicyLife(Life):
    """Few commands, with policies on all tubes."""

    def __init__(self) -> None:
        super().__init__()
        self.entry(c.Features(ACCESS_LEVEL))
        self.run(1, [c.Attach(11, b"worker"), *(c.Watch(1, tube) for tube in POLICY_TUBES)])

    @rule(
        tube=st.sampled_from(POLICY_TUBES),
        pri=pris,
        delay=delays,
        size=st.sampled_from([1, 1, 10, 30]),
        count=st.integers(1, 4),
    )
    def jobs_are_put(self, tube, pri, delay, size, count):
        if count == 1:
            self.run(1, [c.Put(1, pri, delay, 1_000, bytes(size), tube)])
        else:
            self.run(
                1, [c.PutMany(1, tube, [operations.NewJob(pri, delay, 1_000, bytes(size))] * count)]
            )

    @rule(
        tube=st.sampled_from(POLICY_TUBES),
        unique=uniques,
        delay=delays,
        key=st.sampled_from(["", "k1", "k2"]),
        step=steps,
        line=st.booleans(),
    )
    def the_only_one_of_its_kind_is_put(self, tube, unique, delay, key, step, line):
        job = operations.NewJob(5, delay, 1_000, b"unique")
        if line:
            self.run(1, [c.PutUnique(1, tube, job, unique, key, b"asked")], step)
        else:
            self.request(operations.Put(tube, [job], key, b"asked", unique), step)

    @rule(
        how=st.sampled_from(["one", "many", "wait", "by id", "by id"]), data=st.data(), step=steps
    )
    def jobs_are_reserved(self, how, data, step):
        if how == "by id" and self.machine.jobs:
            self.run(
                1, [c.ReserveJob(1, data.draw(st.sampled_from(sorted(self.machine.jobs))))], step
            )
        elif how == "one":
            self.run(1, [c.Reserve(1, 0)], step)
        elif self.client.attached_to is not None:
            self.request(
                operations.Reserve(list(POLICY_TUBES), 3, 0)
                if how == "many"
                else operations.Subscribe([POLICY_TUBES[0], "dead"], 3, 1),
                step,
            )

    @rule(
        step=steps,
        data=st.data(),
        what=st.sampled_from(
            ["fail", "fail", "fail later", "release", "bury", "delete", "delete", "session ends"]
        ),
    )
    def a_reservation_ends(self, step, data, what):
        reserved = sorted(
            (job.id, job.token)
            for job in self.machine.jobs.values()
            if job.state is JobState.RESERVED
        )
        if what == "session ends":
            self.run(1, [c.CloseSession(1), *(c.Watch(1, tube) for tube in POLICY_TUBES)], step)
        elif reserved:
            one = [data.draw(st.sampled_from(reserved))]
            ends = {
                "fail": operations.Fail(one, 0, "it broke"),
                "fail later": operations.Fail(one, 1_000, "", step == 0),
                "release": operations.Release(one),
            }
            self.request(
                {**ends, "bury": operations.Bury(one), "delete": operations.Delete(one, b"done")}[
                    what
                ],
                step,
            )

    @rule(tube=st.sampled_from(POLICY_TUBES), step=steps)
    def jobs_are_kicked(self, tube, step):
        self.request(operations.Kick(tube, 2), step)

    @rule(
        which=st.builds(
            operations.Selection,
            st.sampled_from(POLICY_TUBES),
            st.sampled_from(["", "", "broke"]),
            st.sampled_from(["", "", "a"]),
            st.sampled_from([0, 0, 1_001_000]),
            st.sampled_from([0, 0, 1_003_000]),
            st.sampled_from([0, 5]),
        ),
        action=st.sampled_from(["move", "move", "kick", "delete"]),
        to=st.sampled_from(["", "", "a", "dead"]),
        after=st.sampled_from([0, 0, 0, 3]),
        line=st.booleans(),
        step=steps,
    )
    def dead_and_buried_jobs_are_replayed(self, which, action, to, after, line, step):
        what = operations.Replay(which, action, to, after)
        if line:
            self.run(1, [c.Replay(1, what)], step)
        else:
            self.request(what, step)

    @rule(
        tube=st.sampled_from(POLICY_TUBES),
        state=st.sampled_from(["ready", "delayed", "buried"]),
        up_to=st.sampled_from([0, 5]),
        after=st.sampled_from([0, 0, 3]),
        step=steps,
    )
    def a_tube_is_cleared(self, tube, state, up_to, after, step):
        self.run(1, [c.Perform(1, operations.Clear(tube, state, up_to, after))], step)

    @rule(what=level_7_operations | level_8_operations, step=steps)
    def a_newer_feature_is_used(self, what, step):
        if self.machine.level < FEATURE_LEVEL:
            self.all_nodes_know_every_feature()
        self.request(what, step)

    @rule(data=st.data(), step=steps)
    def a_job_is_controlled(self, data, step):
        if self.machine.jobs:
            job = self.machine.jobs[data.draw(st.sampled_from(sorted(self.machine.jobs)))]
            key = [(job.id, job.token)]
            choices = [
                operations.CancelJobs([job.id]),
                operations.StartJobs(key),
                operations.Touch(key),
                operations.ReportProgress(key, 0.5, "half"),
                operations.Fail(key, 0, "it broke", traceback="line 1"),
            ]
            self.a_newer_feature_is_used(data.draw(st.sampled_from(choices)), step)

    @rule(what=about_schedules, line=st.booleans(), step=steps)
    def schedules_are_changed(self, what, line, step):
        if line:
            self.run(1, [c.ChangeSchedule(1, what)], step)
        else:
            self.request(what, step)

    @rule(
        late=st.sampled_from([0, 0, 0, 1]),
        next_ms=st.sampled_from([0, 5, 100, 100]),
        puts=st.booleans(),
        data=st.data(),
    )
    def a_leader_ticks(self, late, next_ms, puts, data):
        known = sorted(self.machine.schedules.by_name.values(), key=lambda one: one.name)
        if known:
            one = data.draw(st.sampled_from(known))
            due_ms = one.next_ms - late
            self.entry(
                c.Tick(one.name, one.version, due_ms, due_ms + next_ms if next_ms else 0, puts)
            )

    @rule(tube=st.sampled_from(POLICY_TUBES), policy=policies, step=steps)
    def a_policy_is_set(self, tube, policy, step):
        self.run(1, [c.SetPolicies(1, [PolicyChange(tube, policy)])], step)

    def check_state(self):
        super().check_state()
        self.describes()

    @property
    def client(self):
        return self.machine.clients.by_token[b"worker"]

    def request(self, what, step):
        id = self.client.last_id + 1
        self.run(1, [c.SessionRequest(11, id, id, [], what)], step)


class SmallBudget(QueueLife):
    """Low work limits: most work remains for later entries."""

    costs = msgspec.structs.replace(COSTS, entry=150, commands=50, carryover=50, tube=10)


class SmallBudgetOfPolicies(PolicyLife):
    """Low work limits, as in `SmallBudget`."""

    costs = SmallBudget.costs


def test_an_unwatched_tube_is_removed_before_the_commands_of_the_entry():
    """A timer ends a client session and thereby removes the tube to which only it subscribed.

    A request of the same entry creates the tube again.
    """
    life = QueueLife()
    life.run(1, [c.Attach(11, b"one"), c.Put(1, 0, 0, 1_000, b"", "b")])
    (one,) = life.machine.clients.sessions.values()
    life.run(1, [c.SessionRequest(11, 1, 0, [], operations.Subscribe(["b"], 1))])
    life.run(
        1,
        [
            c.SessionRequest(
                11, 2, 0, [], operations.Delete([(job, token) for token, job in one.reserved])
            ),
            c.Attach(11, b"two"),
        ],
    )
    assert life.machine.tubes["b"].total_jobs == 1
    life.run(
        1,
        [c.SessionRequest(11, 1, 0, [], operations.Subscribe(["b"], 0))],
        step=life.machine.settings.session_timeout_ms,
    )
    assert life.machine.tubes["b"].total_jobs == 0
    life.states_and_counts_equal_what_looking_finds()


def choose_other_operation(random, machine, reserved):
    """Return an operation that moves or ends a job, or that changes any part of a policy."""
    tube, id = random.choice(POLICY_TUBES), random.choice([0, *sorted(machine.jobs)])
    held = [random.choice(reserved)] if reserved else [(id, 0)]
    policy = Policy(
        max_attempts=random.choice([0, 1, 2]),
        dead_letter=random.choice(["", "b", "dead"]),
        ttl_ms=random.choice([0, 0, 1_500]),
        on_expire=random.choice(["discard", "dead_letter"]),
        max_jobs=random.choice([0, 4]),
        max_bytes=random.choice([0, 0, 40]),
        overflow=random.choice(["reject", "drop_oldest", "dead_letter_oldest"]),
        concurrency=random.choice([0, 0, 2]),
        expires_ms=random.choice([0, 0, 0, 1_000]),
        is_ordered=True,
        holds_on_dead=random.random() < 0.6,
    )
    action = random.choice(["move", "move", "kick", "delete"])
    return random.choice(
        [
            *[operations.Reserve([tube], 2, random.choice([0, 0, 3_000]))] * 4,
            *[operations.Delete(held)] * 3,
            *[operations.Fail(held, random.choice([0, 500]))] * 2,
            operations.Subscribe([tube], 2),
            operations.Release(held, random.choice([0, 500]), 5),
            operations.Bury(held),
            operations.DeadLetter(held),
            operations.Delete([(id, 0)]),
            operations.CancelJobs([id]),
            operations.KickJobs([id]),
            operations.Kick(tube, 2),
            operations.Pause(tube, random.choice([0, 1_000])),
            operations.Replay(operations.Selection(tube), action, random.choice(["", "", "b"])),
            operations.Clear(tube, random.choice(["ready", "delayed", "buried"])),
            operations.SetPolicies([PolicyChange(tube, random.choice([policy, policy, None]))]),
        ]
    )


def run_workflows(seed, has_steps=False):
    random = Random(seed)
    life = SmallBudgetOfPolicies() if seed % 2 else PolicyLife()
    life.all_nodes_know_every_feature()
    life.run(1, [c.CloseSession(1)])  # its watches would keep the tubes
    machine = life.machine
    if has_steps and seed % 3 == 0:
        life.entry(c.MemoryLimit(25_000, 1))
    for _ in range(150):
        jobs = machine.jobs.values()
        reserved = sorted((job.id, job.token) for job in jobs if job.state is JobState.RESERVED)
        parents, body = sorted(machine.workflows.parents), bytes(random.randrange(12))
        first, requests = life.client.last_id + 1, []
        for id in range(first, first + random.choice([1, 1, 3])):
            operation = (
                choose_operation(random, ["a", "a", "b"], body, parents, reserved)
                if random.random() < 0.4
                else choose_other_operation(random, machine, reserved)
            )
            if has_steps and random.random() < 0.4:
                ids = [*machine.workflows.journals, random.randint(0, machine.last_id)]
                operation = choose_checkpoint_operation(random, ["a", "b"], body, ids, reserved)
            requests.append(c.SessionRequest(11, id, id, [], operation))
        if machine.jobs and random.random() < 0.1:
            requests.append(c.ReserveJob(2, random.choice(sorted(machine.jobs))))
        life.run(1, requests, random.choice([0, 0, 0, 100, 600]))
        life.describes()
        if random.random() < 0.1:
            life.a_node_starts_from_a_snapshot()
    life.check_state()


@pytest.mark.extended
@pytest.mark.parametrize("seed", range(8))
def test_groups_parents_and_successors_match_the_model(seed):
    run_workflows(seed)


@pytest.mark.extended
@pytest.mark.parametrize("seed", range(8))
def test_checkpoints_signals_and_waits_match_the_model(seed):
    run_workflows(seed, has_steps=True)


@pytest.mark.parametrize("seed", [0, 2])  # not every seed reaches a cycle
def test_steps_between_full_tubes_match_the_model(seed):
    random, life, tubes = Random(seed), PolicyLife(), ["x", "y", "z"]
    life.all_nodes_know_every_feature()
    life.request(operations.SetPolicies([PolicyChange(t, Policy(max_jobs=2)) for t in tubes]), 0)
    machine, has_overfilled = life.machine, False
    for _ in range(150):
        jobs, tube = machine.jobs.values(), random.choice(tubes)
        reserved = sorted((job.id, job.token) for job in jobs if job.state is JobState.RESERVED)
        held, new = random.choice(reserved or [(0, 0)]), operations.NewJob(0, 0, 60_000, b"")
        parent = random.choice([0, *sorted(machine.workflows.parents)])
        put = operations.Put(tube, [new] * random.randint(1, 2), parent=parent)
        choices = [
            *[operations.DeleteAndPut(held, [put])] * 5,
            *[put, operations.Reserve([tube])] * 2,
            *(operations.Put(tube, [new], open_ms=5_000), operations.Fail([held], 1)),
            operations.Delete([held]),
        ]
        life.request(random.choice(choices), 100)
        life.describes()
        has_overfilled |= any(machine.tubes[name].jobs > 2 for name in tubes)
        if random.random() < 0.1:
            life.a_node_starts_from_a_snapshot()
    life.check_state()
    assert has_overfilled


def test_an_expired_tube_ends_the_hold_of_a_dead_letter():
    life = PolicyLife()
    life.all_nodes_know_every_feature()
    policy = Policy(dead_letter="dead", expires_ms=1_000, is_ordered=True, holds_on_dead=True)
    life.request(operations.SetPolicies([PolicyChange("held", policy)]), 0)
    life.request(operations.Put("held", [operations.NewJob(0, 0, 1_000, b"")], group="g"), 0)
    life.request(operations.Reserve(["held"]), 0)
    life.request(operations.DeadLetter([(1, 0)]), 0)
    assert life.machine.tubes["held"].groups.by_name["g"].held_by == 1
    life.time_passes(2_000)
    life.check_state()
    assert "held" not in life.machine.tubes


def test_a_job_keeps_its_place_in_the_model_when_it_is_replaced():
    life = PolicyLife()
    life.all_nodes_know_every_feature()
    jobs = [operations.NewJob(0, 0, 1_000, b"")]
    edit = operations.Put("t", jobs, unique=operations.Unique("key", replaces=True), group="edited")
    other = operations.Put("t", jobs * 2, group="other")
    later = operations.Put("t", jobs, group="edited")
    for operation in (other, edit, operations.Reserve(["t"]), edit, later, edit):
        life.request(operation, 0)
    life.check_state()
    assert life.machine.tubes["t"].groups.by_name["edited"].turn == 0


def test_a_holding_job_returns_to_the_front_in_the_model_when_it_is_replaced():
    life = PolicyLife()
    life.all_nodes_know_every_feature()
    policy = Policy(is_ordered=True, holds_on_dead=True)
    life.request(operations.SetPolicies([PolicyChange("t", policy)]), 0)
    jobs, reserve = [operations.NewJob(0, 0, 1_000, b"")], operations.Reserve(["t"])
    edit = operations.Put("t", jobs, unique=operations.Unique("key", replaces=True), group="g")
    later = operations.Put("t", jobs, group="g")
    for operation in (edit, later, reserve, operations.Bury([(1, 0)]), edit, reserve):
        life.request(operation, 0)
    life.check_state()
    assert life.machine.jobs[1].activity.reserves == 1


def test_a_group_continues_in_the_model_after_several_jobs_are_removed():
    life = PolicyLife()
    life.all_nodes_know_every_feature()
    policy = Policy(is_ordered=True, holds_on_dead=True)
    life.request(operations.SetPolicies([PolicyChange("t", policy)]), 0)
    life.request(operations.Put("t", [operations.NewJob(0, 0, 1_000, b"")] * 5, group="g"), 0)
    life.request(operations.Subscribe(["t"], 10), 0)
    life.request(operations.Bury([(1, 0)]), 0)
    life.request(operations.CancelJobs([1, 2]), 0)
    life.request(operations.Bury([(3, 0)]), 0)
    life.request(operations.Delete([(3, 0), (4, 0)]), 0)
    life.check_state()
    assert (list(life.machine.jobs), life.machine.counts.reserved) == ([5], 1)


@pytest.mark.parametrize("kind", ["key", "result"])
@pytest.mark.parametrize(("age_ms", "count"), [(3_599_999, 1), (3_600_000, 0)])
def test_an_eviction_is_counted_only_before_the_item_expires(kind, age_ms, count):
    """An expired key or result remains until the next whole second."""
    life = PolicyLife()
    life.all_nodes_know_every_feature()
    policy = Policy(retain_ms=3_600_000 if kind == "result" else 0)
    life.request(operations.SetPolicies([PolicyChange("t", policy)]), 500)
    jobs = [operations.NewJob(0, 0, 1_000, b"")]
    life.request(operations.Put("t", jobs, "invoice" if kind == "key" else ""), 0)
    life.request(operations.Reserve(["t"]), 0)
    life.request(operations.Delete([(1, 0)], b"done"), 0)
    life.time_passes(age_ms)
    assert life.machine.kept.size_bytes > 0
    life.entry(c.MemoryLimit(1_000, 1))
    life.check_state()
    assert (life.machine.kept.size_bytes, life.machine.kept.evicted[kind]) == (0, count)


def test_delivered_token_is_ignored_below_its_level():
    life = Life()
    life.run(1, [c.Put(1, 0, 0, 0, b"", ""), c.Reserve(1, None), c.CloseSession(1, 0)])
    life.describes()
    assert life.machine.jobs[1].failures == 1


LIVES = settings().max_examples // 2
PolicyLife.TestCase.settings = SmallBudgetOfPolicies.TestCase.settings = settings(
    max_examples=LIVES, stateful_step_count=50
)
QueueLife.TestCase.settings = SmallBudget.TestCase.settings = settings(
    max_examples=LIVES, stateful_step_count=40
)
TestQueueLife = QueueLife.TestCase
TestSmallBudget = pytest.mark.extended(SmallBudget.TestCase)
TestPolicyLife = pytest.mark.extended(PolicyLife.TestCase)
TestSmallBudgetOfPolicies = pytest.mark.extended(SmallBudgetOfPolicies.TestCase)
