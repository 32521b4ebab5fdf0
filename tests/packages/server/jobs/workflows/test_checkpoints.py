"""Checkpoints, signals and suspended jobs, and how they meet each other feature of the queue."""

import msgspec
import pytest

from raftd.common.limits import MAX_CHECKPOINTS_LISTED, MAX_JOURNAL_BYTES
from raftd.protocol.schema import commands as c
from raftd.protocol.schema import operations as o
from raftd.protocol.schema import replies as r
from raftd.protocol.schema.levels import downgrade, required_level
from raftd.protocol.schema.policy import Policy
from raftd.protocol.schema.users import Quota, SetQuota
from raftd.protocol.wire import client as w
from raftd.protocol.wire.validation import find_problem
from raftd.server.jobs.snapshot.write import dump
from tests.packages.server.jobs.capacity.harness import LIMIT, PRODUCER, Tenants
from tests.packages.server.jobs.harness import JOB, Schedules
from tests.packages.server.jobs.tracking.harness import CHANGED
from tests.packages.server.jobs.workflows.harness import HOUR_MS, Journals, to_release

STORED, TOO_LATE = r.Checkpointed(True), r.Checkpointed(False)
FIRST = r.Checkpointed(True, count=1)


def test_first_write_wins_and_ends_with_the_job():
    queue = Journals()
    id = queue.add("reserved")
    assert [queue.store(id, body=body) for body in (b"1", b"1", b"2")] == [FIRST, STORED, TOO_LATE]
    assert queue.values(id) == {"step:a": b"1"}
    queue.finish(id)
    assert queue.read(id).checkpoints is None
    assert queue.is_empty()


def test_write_needs_the_reservation():
    queue = Journals()
    id = queue.add("reserved")
    token = queue.machine.jobs[id].token
    queue.fail(id)
    assert queue.store(id) == r.NotFound()
    queue.reserve()
    assert queue.request(o.Checkpoint((id, token), "step:a", b"1")) == r.NotFound()


def test_delivery_counts_the_checkpoints_from_level_12():
    queue = Journals()
    id = queue.add()
    queue.signal(id)
    assert queue.reserve().checkpoints == 1
    queue.add()
    assert queue.reserve().checkpoints == 0
    queue.machine.level = 11
    queue.add()
    assert queue.reserve().checkpoints is None
    operations = to_release((1, 1)), o.Signal(1, "a", b""), o.Checkpoint((1, 1), "step:a")
    assert set(map(required_level, operations)) == {12}


def test_checkpoints_are_read_in_pages_with_their_times():
    queue = Journals()
    id = queue.add("reserved")
    for number in range(MAX_CHECKPOINTS_LISTED + 1):
        queue.request(o.Checkpoint((id, 0), f"step:{number}", b"1234", run_ms=7))
    queue.later(500)
    assert len(queue.read(id).checkpoints) == MAX_CHECKPOINTS_LISTED
    last = w.CheckpointInfo(f"step:{MAX_CHECKPOINTS_LISTED}", 500, 7, 4, b"12")
    page = queue.read(id, after=MAX_CHECKPOINTS_LISTED, body_bytes=2)
    assert page == w.CheckpointsFound([last], MAX_CHECKPOINTS_LISTED + 1)


@pytest.mark.parametrize(
    ("operation", "problem"),
    [
        (o.Checkpoint((1, 1), "charge"), "name: must start with one of step:"),
        (o.Checkpoint((1, 1), "step:"), "name: must be 1 to 200"),
        (o.Checkpoint((1, 1), "death#2:"), "name: only the cluster writes"),
        (o.Checkpoint((1, 1), "step#0:a"), "name: must start with one of step:"),
        (o.Signal(1, "x" * 201, b""), "name: must be 1 to 200"),
        (o.Checkpoint((1, 1), "child:a", child=o.Put("a", [JOB, JOB])), "child: count"),
        (o.Checkpoint((1, 1), "child:a", child=o.Put("a", [JOB], key="k")), "child: a child"),
        (to_release((1, 1), name=""), "name: must start"),
    ],
)
def test_invalid_operation_is_explained(operation, problem):
    assert find_problem(operation).startswith(problem)


# -- signals and waits --------------------------------------------------------------------------


def test_signal_wakes_only_its_own_job():
    queue = Journals()
    first, second = queue.sleeper(), queue.sleeper()
    assert (queue.info(first).awaits, queue.info(first).waits_for) == ("signal:go", "")
    assert queue.signal(second) == STORED
    assert queue.ids() == [second]
    assert queue.info(second).awaits == ""


def test_signal_during_the_attempt_prevents_the_delay():
    queue = Journals()
    id = queue.add("reserved")
    queue.signal(id)
    queue.suspend(id, seen=0)
    assert queue.ids() == [id]


def test_either_the_signal_or_the_timeout_wins():
    queue = Journals()
    late, early = queue.add("reserved"), queue.add("reserved")
    assert (queue.store(late, "signal:go", b""), queue.signal(late)) == (FIRST, TOO_LATE)
    assert (queue.signal(early), queue.store(early, "signal:go", b"")) == (STORED, TOO_LATE)
    assert (queue.signal(early), queue.signal(early, body=b"2")) == (STORED, TOO_LATE)


def test_signal_is_too_late_for_a_job_that_has_ended():
    queue = Journals()
    queue.finish(id := queue.add("reserved"))
    assert (queue.signal(id), queue.signal(id + 1)) == (TOO_LATE, r.NotFound())


def test_signal_does_not_shorten_a_backoff_or_the_delay_of_a_put():
    queue = Journals()
    retry, delayed = queue.sleeper(), queue.add("delayed")
    queue.signal(retry)
    queue.ids()
    queue.fail(retry, delay=HOUR_MS)
    assert [queue.signal(id, "other") for id in (retry, delayed)] == [STORED, STORED]
    assert (queue.ids(), queue.info(retry).awaits) == ([], "")


def test_kicked_job_keeps_its_checkpoints_and_suspends_again():
    queue = Journals()
    id = queue.sleeper()
    queue.request(o.KickJobs([id]))
    assert queue.reserve().checkpoints == 1
    queue.suspend(id)
    assert (queue.ids(), queue.info(id).awaits) == ([], "signal:go")


# -- children -----------------------------------------------------------------------------------


def test_child_is_put_once_and_its_end_wakes_the_parent():
    queue = Journals(packs=Policy(retain_ms=1))
    id = queue.add("reserved")
    replies = [queue.spawn(id, name) for name in "aab"]
    first, second = (r.Checkpointed(True, id + count, count=count) for count in (1, 2))
    assert replies == [first, TOO_LATE, second]
    assert queue.values(id) == {"child:a": b"%d" % (id + 1), "child:b": b"%d" % (id + 2)}
    queue.suspend(id, name="result:a", children=True)
    first, second = queue.ids("packs")
    queue.change(o.Delete, first, result=b"label")
    assert queue.ids() == []
    queue.finish(second)
    queue.later(HOUR_MS)
    assert queue.ids() == [id]
    assert queue.machine.policies.finished.find(first, queue.now).result == b"label"


def test_traits_are_stored_and_counted_but_not_compared():
    queue = Journals()
    id = queue.add("reserved")
    queue.store(id, traits=b"step")
    assert queue.store(id, traits=b"other").is_stored
    queue.store(id, "child:a", child=o.Put("packs", [JOB]), traits=b"child")
    queue.request(o.Signal(id, "go", b"1", traits=b"signal"))
    assert [each.traits for each in queue.read(id).checkpoints] == [b"step", b"child", b"signal"]
    queue.change(o.Bury, id)
    before_bytes = queue.machine.workflows.journals[id].size_bytes
    queue.request(o.Signal(id, "go", b"2", replaces=1))
    assert queue.read(id).checkpoints[2].traits == b""
    assert queue.machine.workflows.journals[id].size_bytes == before_bytes - len(b"signal")


def test_level_12_has_no_traits_in_requests_and_snapshots():
    for request in o.Checkpoint((1, 1), "step:a", traits=b"t"), o.Signal(1, "a", b"", traits=b"t"):
        assert required_level(request) == 12
        assert b"t" not in downgrade(request, 12)
    queue = Journals()
    queue.store(id := queue.add("reserved"))
    queue.machine.level = 12
    row = msgspec.msgpack.encode({"step:a": (queue.now, 0, b"1")})
    assert any(row in piece for piece in dump(queue.machine))
    assert queue.values(id) == {"step:a": b"1"}


def test_wait_for_children_that_have_ended_has_no_delay():
    queue = Journals()
    id = queue.add("reserved")
    queue.spawn(id)
    queue.drain("packs")
    queue.suspend(id, name="result:a", children=True)
    assert queue.ids() == [id]


def test_job_accepts_siblings_while_it_has_pending_children():
    queue = Journals()
    id = queue.add("reserved")
    queue.spawn(id)
    assert type(queue.send(tube="packs", parent=id)) is r.InsertedMany
    assert len(queue.drain("packs")) == 2
    assert queue.send(tube="packs", parent=id) == r.NotFound()


def test_child_puts_siblings_and_successors_after_its_parent_is_done():
    queue = Journals()
    id = queue.add("reserved")
    queue.spawn(id)
    queue.finish(id)
    (child,) = queue.ids("packs")
    sibling = o.Put("packs", [JOB], parent=id)
    for operation in sibling, o.DeleteAndPut((child, 0), [sibling]):
        assert type(queue.request(operation)) is r.InsertedMany
    assert len(queue.drain("packs")) == 2
    queue.later(1)
    assert (queue.request(sibling), queue.is_empty()) == (r.NotFound(), True)


def test_job_is_not_put_back_while_its_children_continue():
    """Otherwise, it would count them among its new children, and miss the end of the last."""
    queue = Journals()
    id = queue.add("reserved")
    queue.spawn(id)
    queue.finish(id)
    queue.entry(c.OpenGateway(2, 1))
    queue.entry(c.Batch(2, 1, 1, [c.PutBack(1, id, "mail", 0, 1_000, b"")]))
    assert id not in queue.machine.jobs


def test_rejected_child_leaves_no_checkpoint():
    queue = Journals(packs=Policy(max_jobs=1), mail=Policy(max_jobs=1))
    id = queue.add("reserved")
    queue.add(tube="packs")
    assert (queue.spawn(id), queue.values(id), queue.children(id)) == (r.TubeFull(), {}, None)
    assert queue.spawn(id, tube="mail").is_stored  # otherwise, no job of the tube could finish


def test_cancellation_removes_a_suspended_job_and_its_children_at_level_12():
    queue = Journals()
    queue.machine.level = 12
    id = queue.add("reserved")
    queue.spawn(id)
    queue.suspend(id)
    queue.cancel(id)
    queue.later(1)
    assert queue.outcome(id) == "cancelled"
    assert queue.is_empty()


# -- policies -----------------------------------------------------------------------------------


@pytest.mark.parametrize("resets", [True, False])
def test_new_checkpoint_resets_the_attempts_on_request(resets):
    queue = Journals(mail=Policy(max_attempts=2))
    queue.fail(id := queue.add("reserved"))
    assert queue.reserve().is_last_attempt
    assert queue.store(id, resets_attempts=resets).is_last_attempt is not resets
    queue.fail(id)
    assert queue.outcome(id) == ("pending" if resets else "dead")


def test_dead_letter_keeps_its_checkpoints_for_the_replay():
    queue = Journals(mail=Policy(max_attempts=1, dead_letter="dead"))
    id = queue.add("reserved")
    queue.store(id)
    queue.fail(id)
    assert queue.where(id) == ("dead", "ready")
    assert queue.values(id) == {"step:a": b"1", "death:": b"mail"}
    queue.request(o.Replay(o.Selection("dead"), "move"))
    assert queue.reserve().checkpoints == 2


@pytest.mark.parametrize(("max_attempts", "outcome"), [(3, "pending"), (0, "expired")])
def test_time_to_live_treats_a_suspended_job_like_a_retry_at_level_12(max_attempts, outcome):
    queue = Journals(mail=Policy(max_attempts=max_attempts, ttl_ms=1_000))
    queue.machine.level = 12
    id = queue.sleeper()
    queue.later(2_000)
    assert queue.outcome(id) == outcome


def test_time_limit_and_concurrency_apply_to_each_attempt():
    queue = Journals(mail=Policy(concurrency=1, time_limit_ms=1_000))
    first, second = queue.sleeper(), queue.sleeper()
    queue.later(5_000)
    for id in first, second:
        queue.signal(id)
    assert queue.take(count=2) == [(first, 0)]
    queue.later(1_000)
    assert queue.info(first).failures == 1


def test_rate_limit_applies_to_each_attempt():
    queue = Journals(mail=Policy(rate=1_000))
    id = queue.sleeper()
    queue.signal(id)
    assert queue.ids() == []
    queue.later(1_000)
    assert queue.ids() == [id]


def test_suspended_job_keeps_its_place_in_an_ordered_group():
    queue = Journals(mail=Policy(is_ordered=True))
    first, second = queue.sleeper(group="a"), queue.add(group="a")
    assert queue.ids() == []
    queue.signal(first)
    assert queue.drain() == [first, second]


def test_suspended_job_blocks_its_schedule():
    queue = Schedules()
    queue.plan(skips_overlap=True)
    queue.tick(0, 1_000)
    queue.tick(1_000, 2_000)
    ((id, _),) = queue.take()
    queue.request(to_release((id, 0)))
    queue.tick(2_000, 3_000)
    assert len(queue.machine.jobs) == 1


def test_suspended_job_keeps_its_key_and_a_replacement_starts_afresh():
    queue = Journals()
    id = queue.sleeper(unique=o.Unique("a"))
    assert queue.send(unique=o.Unique("a")) == r.InsertedMany(id, 1, True)
    new = queue.add(unique=o.Unique("a", replaces=True))
    queue.finish(queue.reserve().id)
    assert (queue.reserve().checkpoints, queue.values(new)) == (0, {})


def test_history_keeps_the_names_and_times_but_not_the_values():
    queue = Journals(mail=Policy(retain_ms=HOUR_MS, has_history=True))
    id = queue.add("reserved")
    queue.store(id, body=b"secret", run_ms=7)
    queue.later(500)
    queue.finish(id)
    assert queue.read(id).checkpoints is None  # a worker must not take them for empty values
    found = queue.read(id, includes_history=True).checkpoints
    assert found == [w.CheckpointInfo("step:a", 500, 7, 6, b"")]


# -- limits -------------------------------------------------------------------------------------


def test_each_value_and_their_sum_are_limited():
    queue = Journals()
    id, largest = queue.add("reserved"), bytes(queue.machine.settings.max_job_size)
    assert queue.store(id, body=largest + b"1") == r.JobTooBig()
    count = MAX_JOURNAL_BYTES // len(largest)
    replies = [queue.request(o.Checkpoint((id, 0), f"step:{n}", largest)) for n in range(count)]
    assert (replies[0], replies[-1]) == (FIRST, r.JobTooBig())


def test_step_is_a_debt_and_only_an_unawaited_signal_needs_quota():
    queue = Tenants()
    queue.put()
    job = queue.reserve()
    for user in "ann", "web":
        queue.change(SetQuota(user, Quota(bytes_per_s=1_000)))
    for name in "ab":
        assert queue.perform(o.Checkpoint(job, f"step:{name}", bytes(4_000))).is_stored
    assert queue.put() == r.OverQuota()
    queue.perform(to_release(job, seen=2))
    replies = [queue.perform(o.Signal(job[0], n, bytes(8_000)), PRODUCER) for n in ("a", "b", "go")]
    assert replies == [STORED, r.OverQuota(), STORED]


def test_steps_and_awaited_signals_use_the_allowance_until_it_is_exhausted():
    queue = Tenants()
    queue.fill()
    job = queue.reserve()
    queue.perform(to_release(job))
    assert type(queue.perform(o.Signal(job[0], "other", bytes(500)), PRODUCER)) is r.OutOfMemory
    assert queue.perform(o.Signal(job[0], "go", bytes(500)), PRODUCER) == STORED
    job = queue.reserve()
    steps = [o.Checkpoint(job, f"step:{number}", bytes(LIMIT // 6)) for number in range(2)]
    assert [type(queue.perform(step)) for step in steps] == [r.Checkpointed, r.OutOfMemory]
    queue.entry(c.MemoryLimit(2 * LIMIT, 1))
    assert queue.perform(steps[1]).is_stored


def test_successor_takes_the_room_of_the_checkpoints_at_an_exhausted_allowance():
    queue = Tenants()
    queue.fill()
    job = queue.reserve()
    steps = (o.Checkpoint(job, f"step:{number}", bytes(100)) for number in range(10_000))
    assert any(type(queue.perform(step)) is r.OutOfMemory for step in steps)
    successors = [o.Put("mail", [JOB] * 5)]
    assert type(queue.perform(o.DeleteAndPut(job, successors))) is r.InsertedMany


@pytest.mark.parametrize("puts_first", [True, False])
def test_queue_at_its_memory_limit_and_full_of_sleeping_jobs_drains(puts_first):
    queue, postponed = Tenants(), 0

    def run_ready_jobs():
        nonlocal postponed
        while jobs := queue.perform(o.Reserve(["mail"], 1, 0)).jobs:
            key, count = (jobs[0].id, jobs[0].token), jobs[0].checkpoints
            if count is None:
                postponed += 1
                queue.perform(o.Fail([key], lacks_room=True))
                continue
            for number in range(count, count + 3):
                assert queue.perform(o.Checkpoint(key, f"step:{number}", bytes(100))).is_stored
            ending = o.Delete([key]) if count else to_release(key, delay_ms=HOUR_MS, seen=3)
            assert queue.perform(ending) == CHANGED

    while not puts_first and type(queue.put(session=PRODUCER)) is r.InsertedMany:
        run_ready_jobs()
    queue.fill()
    for _ in range(100):
        run_ready_jobs()
        queue.later(HOUR_MS)
    assert (len(queue.machine.jobs), queue.machine.workflows.journals.size_bytes) == (0, 0)
    assert postponed or not puts_first
