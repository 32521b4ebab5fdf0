"""The records of finished jobs, and the time to live of dead jobs."""

import pytest
from msgspec.structs import replace

from raftd.common.limits import MAX_RECORDED_BODY_BYTES, MAX_SEARCHED_JOBS
from raftd.protocol.schema import commands as c
from raftd.protocol.schema import operations as o
from raftd.protocol.schema import replies as r
from raftd.protocol.schema.policy import Policy, PolicyChange
from raftd.protocol.schema.search import Search
from raftd.server.jobs.model.job import StoredBody
from raftd.server.jobs.tracking.search import select_jobs, select_records
from raftd.server.listeners.native.finished_jobs import find_former_holder
from tests.packages.server.jobs.auth.harness import ROOT
from tests.packages.server.jobs.capacity.harness import HOUR_MS, LIMIT, PRODUCER, Tenants
from tests.packages.server.jobs.tracking.harness import HEADERS
from tests.packages.server.jobs.workflows.harness import Flows, new_job

HISTORY = Policy(retain_ms=HOUR_MS, has_history=True)
LARGE = b"x" * 2_000


def find(queue, id):
    queue.restarted()
    return queue.machine.policies.history.find(id, queue.now)


def search(queue, max_jobs=2, **conditions):
    """Return the ids of the matching records, read in small pages."""
    wanted, ids, after, is_done = Search("mail", **{"outcome": "any", **conditions}), [], 0, False
    while not is_done:
        page, after, is_done = select_records(
            queue.machine, wanted, ["mail"], queue.now, after, max_jobs
        )
        ids += [id for id, _ in page]
    return ids


def test_record_tells_the_life_of_a_job():
    queue = Flows(mail=HISTORY)
    created_ms = queue.now
    id = queue.add("reserved", headers=HEADERS, unique=o.Unique("order-7"), group="ann")
    queue.fail(id, "no route", delay=100)
    queue.later(100)
    queue.ids()
    queue.later(20)
    queue.finish(id)
    record = find(queue, id)
    assert (record.outcome, record.body, record.headers) == ("done", b"hello", HEADERS)
    assert (record.unique, record.group, record.worker) == ("order-7", "ann", "alpha")
    assert (record.failures, record.error) == (1, "no route")
    times_ms = record.created_ms, record.started_ms, record.finished_ms
    assert times_ms == (created_ms, created_ms + 100, created_ms + 120)


@pytest.mark.parametrize(
    ("outcome", "end"),
    [
        ("cancelled", lambda queue: queue.cancel(queue.add())),
        ("expired", lambda queue: (queue.add(ttl_ms=5), queue.later(5))),
        ("removed", lambda queue: (queue.add(), queue.request(o.Clear("mail", "ready")))),
        ("dead", lambda queue: (queue.fail(queue.add("reserved")), queue.do(c.Delete(1, 1)))),
    ],
)
def test_record_of_an_unsuccessful_job_is_no_result(outcome, end):
    queue = Flows(mail=replace(HISTORY, max_attempts=1))
    end(queue)
    assert find(queue, 1).outcome == queue.outcome(1) == outcome
    assert queue.machine.policies.finished.find(1, queue.now) is None


def test_tube_without_a_history_keeps_nothing():
    queue = Flows(mail=Policy(retain_ms=HOUR_MS), other=HISTORY)
    queue.finish(queue.add("reserved", unique=o.Unique("key")))
    assert not queue.machine.policies.history.by_id.count


def test_dead_letter_is_recorded_where_it_died():
    queue = Flows(mail=replace(HISTORY, max_attempts=1, dead_letter="dead"))
    queue.fail(queue.add("reserved", unique=o.Unique("key")))
    queue.finish(*queue.ids("dead"))
    record = find(queue, 1)
    assert (record.tube, record.outcome, record.failures, record.unique) == (
        "mail",
        "dead",
        1,
        "key",
    )


def test_long_body_is_cut_although_it_has_moved_to_a_file():
    queue, body = Flows(mail=HISTORY), bytes(range(250)) * 40
    queue.send(new_job(body))
    queue.take()
    queue.machine.bodies.move(queue.machine.jobs[1], StoredBody(1, 0, len(body), 0))
    queue.finish(1)
    record = find(queue, 1)
    assert (record.body, record.size_bytes) == (body[:MAX_RECORDED_BODY_BYTES], len(body))


def test_unique_key_finds_its_newest_job():
    queue = Flows(mail=HISTORY)
    for key in "a", "a", "ab":
        queue.finish(queue.add("reserved", unique=o.Unique(key)))
    queue.restarted()
    history = queue.machine.policies.history
    assert [history.find_unique("mail", key) for key in ("a", "ab", "b")] == [2, 3, 0]
    assert history.find_unique("other", "a") == 0


def test_old_dead_job_does_not_hide_that_its_key_has_succeeded_since():
    queue = Flows(mail=replace(HISTORY, max_attempts=1, dead_ttl_ms=HOUR_MS * 3 // 2))
    queue.fail(queue.add("reserved", unique=o.Unique("key")))
    died_ms, found = queue.now, []
    for step in (
        lambda: None,
        lambda: queue.finish(queue.add("reserved", unique=o.Unique("key"))),
        lambda: queue.later(HOUR_MS + 1_000),
        lambda: queue.later(HOUR_MS // 2),
    ):
        step()
        found.append(find_former_holder(queue.machine, "mail", "key", queue.now))
    assert found == [1, 2, 0, 0]
    assert find(queue, 1).finished_ms == died_ms


def test_records_expire_and_leave_nothing():
    queue = Flows(mail=HISTORY)
    queue.finish(queue.add("reserved", unique=o.Unique("key")))
    queue.later(HOUR_MS - 1)
    assert find(queue, 1)
    queue.later(1_001)
    assert queue.machine.next_due_ms() is None
    assert queue.machine.kept.size_bytes == len(queue.machine.policies.history.keys) == 0


def test_search_reads_records_in_order_of_completion():
    queue = Flows(mail=HISTORY, other=HISTORY)
    for number in range(5):
        queue.send(new_job(b"Order %d" % number), group=str(number % 2), headers=HEADERS[:number])
    queue.cancel(4)
    queue.ids()
    queue.finish(5, 1, 3, 2)
    queue.finish(queue.add("reserved", "other"))
    assert search(queue) == [4, 5, 1, 3, 2]
    assert search(queue, is_newest_first=True) == [2, 3, 1, 5, 4]
    assert search(queue, outcome="done", group="1") == [2]
    assert search(queue, body="order 2") == [3]
    assert search(queue, headers=HEADERS[1:]) == [4, 5, 3]


def test_page_reads_a_bounded_number_of_records():
    queue = Flows(mail=HISTORY)
    for _ in range(MAX_SEARCHED_JOBS // 500 + 1):
        first = queue.add(count=500)
        queue.cancel(*range(first, first + 500))
    wanted = Search("mail", outcome="done")
    assert select_records(queue.machine, wanted, ["mail"], queue.now, 0, 1) == (
        [],
        MAX_SEARCHED_JOBS,
        False,
    )


def test_waiting_jobs_are_listed_newest_first():
    queue = Flows()
    queue.add(count=3)
    queue.machine.last_id += 100_000
    last = queue.add()
    wanted, ids, after, is_done = Search("mail", is_newest_first=True), [], 0, False
    while not is_done:
        jobs, after, is_done = select_jobs(queue.machine, wanted, ["mail"], after, 1)
        ids += [job.id for job in jobs]
    assert ids == [last, 3, 2, 1]


@pytest.fixture
def tenants():
    queue = Tenants()
    queue.do(c.SetPolicies(ROOT, [PolicyChange(tube, HISTORY) for tube in ("mail", "quiet")]))
    return queue


def test_oldest_records_are_evicted_before_any_result(tenants):
    history = tenants.machine.policies.history
    quiet = tenants.put("quiet").first
    tenants.perform(o.CancelJobs([quiet]))
    ids = [tenants.finish(b"result") for _ in range(150)]
    recorded = [id for id in ids if history.find(id, tenants.now)]
    assert 0 < len(recorded) < len(ids)
    assert recorded == ids[-len(recorded) :]
    assert all(tenants.result(id) == b"result" for id in ids)
    assert history.find(quiet, tenants.now)
    assert not any(tenants.machine.kept.evicted.values())


def test_newest_records_remain_when_results_fill_their_budget(tenants):
    ids = [tenants.finish(bytes(4_000)) for _ in range(40)]
    assert tenants.result(ids[0]) is None
    assert all(tenants.machine.policies.history.find(id, tenants.now) for id in ids[-10:])


def put_large(queue, tube="mail", count=1, **options):
    return queue.perform(o.Put(tube, [new_job(LARGE)] * count, **options), PRODUCER)


def test_record_has_its_body_and_key_although_the_history_was_full_while_it_waited(tenants):
    id = put_large(tenants, unique=o.Unique("key")).first
    for _ in range(100):
        tenants.perform(o.CancelJobs([put_large(tenants).first]))
    tenants.restart()
    tenants.perform(o.CancelJobs([id]))
    history = tenants.machine.policies.history
    assert history.find(id + 1, tenants.now) is None
    record = history.find(id, tenants.now)
    assert (record.body, record.unique, history.draft_bytes) == (LARGE, "key", 0)


def test_backlog_of_large_jobs_is_limited_and_leaves_the_newest_records(tenants):
    ids = [tenants.finish(b"") for _ in range(10)]
    assert type(put_large(tenants, count=80)) is r.JobTooBig
    while type(put_large(tenants, count=5)) is r.InsertedMany:
        assert tenants.machine.usage.queue_bytes <= LIMIT
    history = tenants.machine.policies.history
    assert LIMIT / 2 < len(tenants.machine.jobs) * len(LARGE) < history.draft_bytes < LIMIT
    assert all(history.find(id, tenants.now) for id in ids)
    tenants.restart()


def test_job_can_be_replaced_in_a_full_tube_with_a_history(tenants):
    unique = o.Unique("key", replaces=True)
    put_large(tenants, unique=unique)
    tenants.fill()
    usage = tenants.machine.usage.queue_bytes
    small = o.Put("mail", [new_job(LARGE[:600])], unique=unique)
    assert type(tenants.perform(small, PRODUCER)) is r.InsertedMany
    assert tenants.machine.usage.queue_bytes == usage - len(LARGE) + 600


def test_history_takes_no_room_from_jobs(tenants):
    plain = Tenants()
    plain.do(c.SetPolicies(ROOT, [PolicyChange("quiet", Policy(retain_ms=HOUR_MS))]))
    for queue in plain, tenants:
        for _ in range(100):
            queue.perform(o.CancelJobs([queue.put().first]))
    assert tenants.machine.kept.history.size_bytes > LIMIT / 10
    assert tenants.fill() == plain.fill()
    tenants.restart()


def test_dead_job_is_removed_after_its_time_to_live():
    queue = Flows(mail=Policy(1, max_jobs=2, dead_ttl_ms=1_000))
    queue.fail(queue.add("reserved"))
    queue.add("buried")
    queue.restarted()
    queue.later(999)
    assert queue.send() == r.TubeFull()
    queue.later(1)
    assert (list(queue.machine.jobs), queue.outcome(1)) == ([2], "dead")
    assert type(queue.send()) is r.InsertedMany


def test_expired_dead_job_forgets_its_replacement():
    queue, unique = Flows(mail=Policy(1, dead_ttl_ms=1_000)), o.Unique("key", replaces=True)
    queue.add("reserved", unique=unique)
    queue.send(unique=unique)
    queue.change(o.DeadLetter, 1)
    assert queue.machine.workflows.replacements == {1: 2}
    queue.later(1_000)
    assert (queue.drain(), queue.is_empty()) == ([2], True)


def test_replayed_job_is_not_removed():
    queue = Flows(mail=Policy(1, dead_ttl_ms=1_000))
    queue.fail(queue.add("reserved"))
    queue.request(o.KickJobs([1]))
    queue.later(1_000)
    assert queue.ids() == [1]


def test_dead_letter_is_not_removed_while_it_runs():
    queue = Flows(mail=Policy(1, dead_letter="dead", dead_ttl_ms=1_000))
    queue.fail(queue.add("reserved"))
    queue.ids("dead")
    queue.later(1_000)
    queue.change(o.Bury, 1)
    queue.later(10_000)
    assert queue.is_empty()
