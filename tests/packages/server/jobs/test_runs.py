"""A run has the same effect as its single jobs (I75)."""

from collections import Counter
from contextlib import contextmanager
from unittest import mock

import pytest
from msgspec.structs import replace

from raftd.common.limits import MAX_DELIVERED_BYTES
from raftd.protocol.schema import commands as c
from raftd.protocol.schema import operations as o
from raftd.protocol.schema import replies as r
from raftd.protocol.schema import users as u
from raftd.protocol.schema.levels import FEATURE_LEVEL, required_level
from raftd.protocol.schema.policy import Policy, PolicyChange
from raftd.protocol.wire.validation import find_problem
from raftd.server.jobs.machine import StateMachine
from raftd.server.jobs.model.job import JobState
from raftd.server.jobs.model.job_events import JobEventKind
from raftd.server.jobs.sessions import runs
from raftd.server.node.monitoring.job_events import JobEventBuffer
from tests.packages.server.jobs.harness import JOB, Policies
from tests.releases.random_logs import RandomLog

RESERVED, DELETED = JobEventKind.RESERVED, JobEventKind.DELETED
TASKS = Policy(max_attempts=10, retain_ms=60_000, has_history=True)
POLICIES = [
    *[None, TASKS] * 2,
    *(Policy(concurrency=7), Policy(rate=5_000, burst=3), Policy(time_limit_ms=900)),
    *(Policy(group_concurrency=3), Policy(is_ordered=True)),
]


class BusyHistory(RandomLog):
    """The random entries with every kind of job, and many requests for several jobs among them."""

    def _choose_commands(self):
        machine, pick = self._machine, self._pick
        attached = machine.gateways[1].attached
        if not attached or self._random.random() < 0.35:
            return super()._choose_commands()
        number, session = pick(*attached.items())
        what = self._choose_for_many(session)
        if required_level(what) > machine.level:
            return []
        if type(what) not in (o.Subscribe, o.Flow) and pick(False, False, False, True):
            return [c.Perform(pick(1, 2), what)] if machine.level >= 8 else []
        if type(what) is o.Delete and machine.level >= 13 and pick(False, True):
            results = tuple(pick(b"a", b"bb", b"ccc") for _ in what.jobs)
            what = replace(what, result=b"", results=results)
        self._commands.first_id = id = max(self._commands.first_id, session.last_id) + 1
        request = c.SessionRequest(number, id, max(0, id - pick(0, 5)), [], what)
        return pick(*[[request]] * 20, [request, request])

    def _choose_for_many(self, session):
        pick, tube = self._pick, self._pick(*self._tubes)
        tubes, flag = pick([tube], [tube], self._tubes), pick(False, True)
        wait = session.waits[pick(*session.waits)] if session.waits else None
        match pick("put", "put", "reserve", "subscribe", "flow", *["delete"] * 3, "policy", "step"):
            case "put":
                return self._choose_many_puts(tube)
            case "reserve":
                return o.Reserve(tubes, pick(2, 9), 0, takes_turns=flag)
            case "subscribe" if len(session.waits) < 2:
                if self._machine.level >= 13 and pick(False, True):
                    tubes = tubes * 101  # with a tube set
                return o.Subscribe(tubes, pick(2, 12), pick(0, 1, 3), pick(False, True), flag)
            case "flow" | "subscribe" if wait is not None:
                return o.Flow(wait.request_id, wait.pushed - pick(0, 0, 1), pick(2, 12))
            case "policy":
                return o.SetPolicies([PolicyChange(tube, pick(*POLICIES))])
            case "step" if session.reserved:
                token, id = pick(*session.reserved)
                child = o.Put(tube, [o.NewJob(0, 0, 60_000, b"child")])
                return pick(
                    *[o.Checkpoint((id, token), pick("a", "b", "c"), b"", pick(None, child))] * 3,
                    o.Release([(id, token)], 5_000, until=o.Wakeup("signal:go", 9, flag)),
                    o.Signal(self._choose_id(), "go", b"value"),
                )
        return self._choose_delete(session)

    def _choose_many_puts(self, tube):
        pick = self._pick
        jobs = [o.NewJob(pick(0, 0, 2_000), 0, pick(5_000, 60_000), b"many") for _ in range(9)]
        return pick(
            *[o.Put(tube, jobs)] * 3,
            o.Put(tube, jobs, headers=(("trace", "é"),), time_limit_ms=pick(0, 500)),
            pick(o.Put(tube, jobs, ttl_ms=60_000), o.Put(tube, jobs, group=pick("a", "b"))),
            o.Put(tube, jobs, parent=pick(0, *self._machine.workflows.parents)),
        )

    def _choose_delete(self, session):
        random, pick, jobs = self._random, self._pick, self._machine.jobs
        own = [(id, token) for token, id in session.reserved]
        every = [(job.id, job.token) for job in jobs.values() if job.state is JobState.RESERVED]
        held = pick(own, own, every)[: pick(3, 30)]
        for _ in range(pick(0, 0, 1, 2)):  # a duplicate, a job without a token, or any other job
            odd = pick(self._choose_reserved(), (self._choose_id(), pick(0, 1)))
            held.insert(random.randint(0, len(held)), odd)
        if pick(False, False, True):
            random.shuffle(held)
        report = o.AttemptReport(pick("done", "failed"), "task", run_ms=5)
        reports = {id: report for id, _ in held if pick(False, True)} if pick(0, 0, 1) else {}
        return o.Delete(held or [(1, 0)], pick(b"", b"result"), reports or None)


class Observed:
    """A state machine, with everything that a node derives from it."""

    def __init__(self, machine):
        self.machine, self.events = machine, JobEventBuffer(machine)
        self.events.observer.max_ended_jobs = 4
        self.longest = Counter()  # run, by kind of event
        add = machine.on_job_event

        def measure(kind, jobs, *rest):
            self.longest[kind] = max(self.longest[kind], len(jobs))
            add(kind, jobs, *rest)

        machine.on_job_event = measure

    def apply(self, entry):
        machine, events, start = self.machine, self.events, self.events.end
        return {
            "effects": machine.apply(*entry),
            "state": machine.digest(),
            "work units": machine.work_units,
            "events": [events[position] for position in range(start, events.end)],
            "figures": events.observer.outcomes.update(machine.now_ms),
            "starts": [
                events.observer.find_started_ms(job)
                for job in machine.jobs.values()
                if job.state is JobState.RESERVED
            ],
        }


@contextmanager
def without_runs():
    with (
        mock.patch.object(runs, "find_ready", lambda queue, job, max_jobs: [job]),
        mock.patch.object(runs, "find_completable", lambda queue, session, job, *_: [job]),
    ):
        yield


def compare(entries, costs):
    """Apply the entries in runs and one job at a time. Return the longest runs."""
    together, alone = Observed(StateMachine(costs)), Observed(StateMachine(costs))
    for entry in entries:
        with without_runs():
            expected = alone.apply(entry)
        assert together.apply(entry) == expected, c.decode_payload(entry[2])
    assert alone.longest[RESERVED] <= 1 >= alone.longest[DELETED]
    return together.longest


def compare_history(seed, level):
    history = BusyHistory(seed)
    return compare(history.generate(level, 120), history.costs)


def test_runs_give_the_same_state_replies_and_events_as_single_jobs():
    longest = compare_history(1, FEATURE_LEVEL)
    assert min(longest[RESERVED], longest[DELETED]) > 1


@pytest.mark.extended
@pytest.mark.parametrize("level", [*range(3, FEATURE_LEVEL), *[FEATURE_LEVEL] * 6])
def test_runs_equal_single_jobs_at_every_feature_level(level, request):
    for seed in range(4):
        compare_history(f"{request.node.name} {seed}", level)


class Recorded(Policies):
    """A queue that records its entries."""

    def __init__(self, **policies):
        self.entries = [(1, 0, c.encode_payload(c.Features(FEATURE_LEVEL)))]
        super().__init__(**policies)

    def entry(self, payload=None, later=0):
        data = c.encode_payload(payload) if payload is not None else b""
        self.entries.append((len(self.entries) + 1, self.now + later, data))
        return super().entry(payload, later)

    def delete(self, *ids, result=b""):
        return self.request(o.Delete([(id, self.machine.jobs[id].token) for id in ids], result))

    def compare(self):
        return compare(self.entries, self.machine.costs)


def test_a_backlog_of_tasks_is_delivered_and_completed_in_runs():
    queue = Recorded(mail=TASKS)
    grants = [u.AddGrant("ann", u.Grant(right, "*")) for right in u.Right]
    queue.do(c.ChangeAccess(1, [u.AddUser("ann"), *grants]))
    queue.do(c.AttachAs(11, b"task worker", u.Login("local", "ann")))
    queue.request(o.Put("mail", [JOB] * 200, headers=(("traceparent", "00"),)))
    queue.request(o.Subscribe(["mail"], 101, concurrency=1))
    queue.delete(*range(1, 101))
    longest = queue.compare()
    assert (longest[RESERVED], longest[DELETED]) == (100, 100)


def test_each_job_of_a_delete_stores_its_own_result():
    queue = Recorded(mail=TASKS)
    queue.request(o.Put("mail", [JOB] * 9)), queue.take(count=9)
    held = [(id, 99 if id == 3 else id) for id in range(1, 10)]
    reply = queue.request(o.Delete(held, results=tuple(b"%d" % id for id, _ in held)))
    results = {id: job.result for id, job in queue.machine.policies.finished.jobs.items()}
    assert reply == r.UnchangedJobs([3])
    assert results == {id: b"%d" % id for id, _ in held if id != 3}
    assert queue.compare()[DELETED] == 6


@pytest.mark.parametrize(
    "fields",
    [
        {"results": (b"a",) * 299},
        {"results": (b"a",) * 300, "result": b"a"},
        {"results": (b"a",) * 300, "unsent": "too-large"},
        *({"results": (b"a",) * 299 + (bytes(size),)} for size in (0, 4_097)),
        {"results": (bytes(4_096),) * 300},
    ],
)
def test_invalid_results(fields):
    assert find_problem(o.Delete([(1, 1)] * 300, **fields)).startswith("results: ")


def test_a_run_ends_with_the_job_that_reaches_the_size_limit_of_deliveries():
    queue = Recorded()
    queue.entry(c.Settings(MAX_DELIVERED_BYTES, 10_000))
    for _ in range(9):
        queue.request(o.Put("mail", [replace(JOB, body=bytes(MAX_DELIVERED_BYTES // 4))]))
    assert len(queue.take(count=9)) == 4
    queue.request(o.Subscribe(["mail"], 9))
    assert queue.machine.counts.reserved == 8
    queue.compare()


def test_no_result_is_pinned_for_a_parent_that_the_same_request_has_deleted():
    queue = Recorded(mail=TASKS)
    queue.put(), queue.take()
    for name in ("first", "second"):
        queue.request(o.Checkpoint((1, 1), name, child=o.Put("mail", [JOB])))
    queue.take(count=2)
    queue.delete(2, 1, 3, result=b"result")
    assert queue.compare()[DELETED] == 2


def test_a_completed_job_of_a_group_unblocks_the_next_before_another_job_is_completed():
    queue = Recorded(mail=Policy(group_concurrency=2))
    queue.request(o.Put("mail", [JOB] * 4, group="a"))
    queue.request(o.Subscribe(["mail"], 9))
    queue.delete(1, 2)
    assert queue.compare()[DELETED] == 1


def test_a_dead_letter_keeps_its_outcome_among_other_jobs():
    queue = Recorded(mail=Policy(max_attempts=1, dead_letter="dead"))
    queue.put(), queue.put("dead"), queue.take(), queue.fail(1), queue.take("dead", 2)
    queue.delete(1, 2)
    assert queue.machine.tracking.endings.find(2) == ("dead", "empty")
    queue.compare()


def test_jobs_of_one_connection_can_belong_to_different_users():
    queue = Recorded()
    ann, bob = (c.LogIn(2, u.Login("local", name)) for name in ("ann", "bob"))
    grants = [u.AddGrant(name, u.Grant(right, "*")) for name in ("ann", "bob") for right in u.Right]
    queue.do(*[c.Put(1, 0, 0, 60_000, b"")] * 4)
    queue.do(c.ChangeAccess(1, [u.AddUser("ann"), u.AddUser("bob"), *grants]))
    queue.do(ann, c.Reserve(2, 0), c.Leave(2))  # a new connection then has the same number
    queue.do(ann, c.Reserve(2, 0), c.Reserve(2, 0), bob, c.Reserve(2, 0))
    replies = queue.do(c.Perform(2, o.Delete([(2, 2), (1, 1), (4, 4), (3, 3)])))
    assert replies == [(2, r.UnchangedJobs([1]))]
    queue.compare()


def test_a_node_builds_only_the_pushes_that_it_sends():
    for node, pushes in ((1, 2), (2, 0)):
        queue = Policies()
        queue.machine.local_node = node
        queue.request(o.Subscribe(["mail"], 2))
        queue.entry(c.OpenGateway(2, 1))
        effects = queue.entry(c.Batch(2, 1, 1, [c.PutMany(1, "mail", [JOB] * 2)]))
        replies = [reply for owner, _, reply in effects.replies if owner == 1]
        assert [type(reply.reply) for reply in replies] == [r.Pushed] * pushes
        assert pushes or 1 in effects.notified_nodes
