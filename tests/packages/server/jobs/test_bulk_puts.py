"""A bulk put has the same effect as its single puts (I51)."""

from unittest import mock

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from raftd.common.limits import MIN_STORED_BODY_BYTES
from raftd.protocol.schema import commands as c
from raftd.protocol.schema import operations as o
from raftd.protocol.schema import replies as r
from raftd.protocol.schema import users as u
from raftd.protocol.schema.policy import Policy, PolicyChange
from raftd.server.jobs import placement
from raftd.server.jobs.handlers import bulk_puts
from raftd.server.node.monitoring.job_events import JobEventBuffer
from tests.packages.server.jobs.harness import Queue, put

PRODUCERS, WORKERS, OPERATOR = (1, 2, 3), (4, 5), 9
TUBES = st.sampled_from(["default", "default", "mail"])
BODIES = st.sampled_from([b"", b"a", b"bb", b"ccc", bytes(MIN_STORED_BODY_BYTES)])
POLICIES = st.builds(
    Policy,
    dead_letter=st.just("dead"),
    max_jobs=st.sampled_from([0, 0, 7, 20]),
    max_bytes=st.sampled_from([0, 0, 12]),
    overflow=st.sampled_from(["reject", "drop_oldest", "dead_letter_oldest"]),
    ttl_ms=st.sampled_from([0, 0, 0, 500]),
    concurrency=st.sampled_from([0, 1]),
)
QUOTAS = st.builds(u.Quota, st.sampled_from([0, 3, 7, 1_000]), st.sampled_from([0, 7, 3_001]))
PRODUCER_BODIES = st.tuples(st.sampled_from(PRODUCERS), st.lists(BODIES, min_size=1, max_size=6))
#: Priority, delay and time to run.
FIELDS = st.tuples(*map(st.sampled_from, ([0, 5_000], [0, 0, 0, 300], [0, 60_000])))
OTHER_COMMANDS = st.one_of(
    st.builds(c.Use, st.sampled_from(PRODUCERS), TUBES),
    st.builds(c.Watch, st.sampled_from(WORKERS), TUBES),
    st.builds(c.Reserve, st.sampled_from([*WORKERS, 3]), st.none()),
    st.builds(
        lambda tube, policy: c.SetPolicies(OPERATOR, [PolicyChange(tube, policy)]), TUBES, POLICIES
    ),
    st.builds(lambda quota: c.ChangeAccess(OPERATOR, [u.SetQuota("ann", quota)]), QUOTAS),
    st.just(c.Perform(OPERATOR, o.Put("default", [o.NewJob(0, 0, 0, b"g")], group="group"))),
)
PAYLOADS = st.sampled_from(
    [None] * 5 + [c.DiskSpace(True), c.DiskSpace(False), c.Settings(2, 10_000)]
)
STEPS = st.tuples(
    st.lists(OTHER_COMMANDS, max_size=4), PAYLOADS, st.lists(PRODUCER_BODIES, max_size=4), FIELDS
)


def create_queue(has_users):
    """Return a queue in which session 2 may put only into the default tube."""
    queue = Queue()
    queue.events = JobEventBuffer(queue.machine, 16)
    grants = [u.AddGrant("ann", u.Grant(right, "*")) for right in u.Right]
    grants += [u.AddGrant("bob", u.Grant(u.Right.PUT, "default"))]
    grants += [u.AddGrant("bob", u.Grant(u.Right.READ, "*"))]
    if has_users:
        queue.do(c.ChangeAccess(OPERATOR, [u.AddUser("ann"), u.AddUser("bob"), *grants]))
    for session in (*PRODUCERS, *WORKERS, OPERATOR):
        queue.do(c.LogIn(session, u.Login("local", "bob" if session == 2 else "ann")))
    return queue


def describe(queue):
    events = [queue.events[at] for at in range(queue.events.begin, queue.events.end)]
    return (
        queue.machine.digest(),
        queue.machine.work_units,
        events,
        queue.events.first_complete_entry,
    )


def replies_by_session(replies, bulks=()):
    """Return the replies to each session, with a reply for each job of a bulk put."""
    counts = [len(bulk.bodies) for bulk in bulks]
    found = {}
    for session, reply in replies:
        is_for_bulk = counts and type(reply) not in (r.Reserved, r.ReserveTimedOut)
        singles = r.split_bulk_reply(reply, counts.pop(0)) if is_for_bulk else [reply]
        found.setdefault(session, []).extend(singles)
    return found


@pytest.mark.extended
@settings(max_examples=150, deadline=None)
@given(st.booleans(), st.lists(STEPS, max_size=6))
def test_bulk_puts_give_the_same_replies_events_and_state_as_single_puts(has_users, steps):
    alone, together, pipelined = queues = [create_queue(has_users) for _ in range(3)]
    for commands, payload, producers, fields in steps:
        for queue in queues:
            queue.do(*commands)
            queue.entry(payload, later=200)
        singles = [c.Put(number, *fields, body) for number, bodies in producers for body in bodies]
        with mock.patch.object(bulk_puts, "MIN_BULK_JOBS", 1_000):
            expected = alone.do(*singles)
        assert together.do(*singles) == expected
        bulks = [c.BulkPut(number, *fields, bodies) for number, bodies in producers]
        replies = pipelined.do(*bulks)
        assert replies_by_session(replies, bulks) == replies_by_session(expected)
        assert describe(together) == describe(pipelined) == describe(alone)


def test_puts_of_sessions_with_different_tubes_are_different_bulk_puts():
    queue = create_queue(has_users=False)
    queue.do(c.Use(3, "mail"), *[put(1), put(4)] * 2, *[put(3)] * 4)
    assert [job.tube.name for job in queue.machine.jobs.values()] == ["default"] * 4 + ["mail"] * 4


def test_runs_are_placed_in_bulk_with_users_a_quota_a_policy_and_a_waiting_worker():
    queue = create_queue(has_users=True)
    policy = Policy(max_attempts=3, dead_letter="dead", max_jobs=1_000)
    queue.do(
        c.SetPolicies(OPERATOR, [PolicyChange("default", policy)]),
        c.ChangeAccess(OPERATOR, [u.SetQuota("ann", u.Quota(1_000, 1_000))]),
        c.Reserve(4, None),
    )
    with mock.patch.object(placement, "place", wraps=placement.place) as place:
        queue.do(c.BulkPut(1, 10, 0, 60_000, [b"a"] * 20))
        queue.do(*[put(1), put(3)] * 10)
        queue.do(c.Perform(1, o.Put("default", [o.NewJob(0, 0, 0, b"b")] * 20)))
    assert place.call_count == 1  # the job for the waiting worker
    assert len(queue.machine.jobs) == 60
