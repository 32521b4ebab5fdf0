"""An operator ends the session of a worker."""

import pytest

from raftd.common.limits import MAX_WATCHED_TUBES
from raftd.protocol.schema import commands as c
from raftd.protocol.schema import operations as o
from raftd.protocol.schema import replies as r
from raftd.protocol.schema.policy import Policy
from raftd.server.jobs.model.job import JobState
from tests.packages.server.jobs.harness import Policies

OPERATOR = 2
#: The client session of `Policies`, and connection 3 of its gateway.
CLIENT, CONNECTION = (0, 0, 1), (1, 1, 3)


def end(queue: Policies, id=CLIENT) -> list[tuple[int, r.Reply]]:
    return queue.do(c.Perform(OPERATOR, o.EndWorker(id)))


def test_started_jobs_fail_and_prefetched_jobs_do_not():
    queue = Policies(mail=Policy(max_attempts=1))
    started, prefetched = queue.put(), queue.put()
    queue.request(o.Subscribe(["mail"], 5, concurrency=1))
    assert end(queue) == [(11, r.Dismissed()), (OPERATOR, r.Ended())]
    assert [queue.where(id)[1] for id in (started, prefetched)] == ["buried", "ready"]
    assert dict(queue.machine.clients.errors) == {started: "the worker disconnected"}


def test_job_that_a_closed_connection_never_delivered_does_not_fail():
    queue = Policies(mail=Policy(max_attempts=1))
    ids = queue.put(), queue.put()
    queue.take(count=2)
    queue.do(c.Detach(11, queue.machine.jobs[ids[0]].token))
    assert end(queue) == [(OPERATOR, r.Ended())]
    assert [queue.where(id)[1] for id in ids] == ["buried", "ready"]
    queue.later(60_000)  # the timer of the session must not fire


def test_old_id_and_late_delete_do_not_affect_the_next_session():
    queue = Policies()
    id = queue.put()
    queue.take()
    late_delete = o.Delete([(id, queue.machine.jobs[id].token)])
    end(queue)
    assert queue.do(c.SessionRequest(11, 9, 0, [], late_delete)) == []
    assert queue.do(c.Attach(11, b"worker")) == [(11, r.Attached(2, 1, 0))]
    assert queue.request(late_delete) == r.UnchangedJobs([id])
    assert queue.take() == [(id, 1)]
    assert queue.request(late_delete) == r.UnchangedJobs([id])
    assert end(queue) == [(OPERATOR, r.NotFound())]
    assert queue.where(id) == ("mail", "reserved")


def test_connection_loses_its_jobs_and_its_wait_but_keeps_its_current_tube():
    queue = Policies()
    id = queue.put()
    queue.do(c.Use(3, "out"), c.Watch(3, "mail"), c.Reserve(3, 0), c.Reserve(3, None))
    assert end(queue, CONNECTION) == [(3, r.Dismissed()), (OPERATOR, r.Ended())]
    assert queue.take() == [(id, 1)]
    # These commands were in a batch before the gateway closed the connection.
    assert queue.do(c.Delete(3, id), c.Put(3, 0, 0, 60_000, b"b")) == [
        (3, r.NotFound()),
        (3, r.Inserted(id + 1)),
    ]
    assert queue.where(id + 1) == ("out", "ready")


def test_failure_has_the_name_of_an_http_worker():
    queue = Policies()
    id = queue.put()
    queue.do(c.Perform(3, o.Reserve(["mail"], worker_name="mail-1")))
    end(queue, CONNECTION)
    ((_, worker, error),) = queue.machine.tracking.find_details(id).failures
    assert (worker, error) == ("mail-1", "the worker disconnected")


def test_id_of_a_connection_is_not_reused_after_a_restart():
    queue = Policies()
    queue.entry(c.OpenGateway(1, 2))
    ends = [c.Perform(OPERATOR, o.EndWorker(id)) for id in (CONNECTION, (1, 2, 3))]
    replies = queue.entry(c.Batch(1, 2, 1, [c.Use(3, "mail"), *ends])).replies
    assert [reply for _, session, reply in replies if session == OPERATOR] == [
        r.NotFound(),
        r.Ended(),
    ]


def test_worker_can_end_its_own_session():
    queue = Policies()
    assert queue.do(c.SessionRequest(11, 1, 0, [], o.EndWorker(CLIENT))) == [(11, r.Dismissed())]
    queue.restarted()


def test_ending_is_audited_once():
    queue = Policies()
    queue.do(c.Attach(11, b"worker", "mail-1\n"))
    for _ in range(2):
        end(queue)
    records = queue.machine.access.tube_audit_records
    assert [(record.what, record.to) for record in records] == [("end-worker", r"1 'mail-1\n'")]


@pytest.mark.parametrize("shortage", [c.MemoryLimit(50_000, 1), c.DiskSpace(True)], ids=type)
def test_jobs_are_returned_while_puts_are_rejected(shortage):
    queue = Policies()
    id = queue.put()
    queue.take()
    queue.entry(shortage)
    assert queue.do(*[c.Put(1, 0, 0, 60_000, bytes(1_000))] * 100)[-1][1].resource in (
        "memory",
        "disk",
    )
    assert end(queue)[-1] == (OPERATOR, r.Ended())
    assert queue.where(id) == ("mail", "ready")


def test_many_jobs_are_returned_in_bounded_steps_and_across_a_snapshot():
    queue = Policies()
    queue.in_batches([c.Put(1, 0, 0, 60_000, b"b")] * 1_500)
    queue.in_batches([c.Reserve(3, 0)] * 1_500, size=200)
    queue.in_batches([c.Watch(3, f"t{number}") for number in range(MAX_WATCHED_TUBES - 1)])
    queue.do(c.Reserve(3, None))
    end(queue, CONNECTION)
    assert queue.machine.counts.reserved
    queue.restarted()
    queue.settle()
    assert {job.state for job in queue.machine.jobs.values()} == {JobState.READY}
    assert queue.is_bounded()
