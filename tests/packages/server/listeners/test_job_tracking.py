"""Waits, searches, stop notices and large results on the client listener."""

import msgspec
import pytest

from raftd.common.limits import MAX_FIND_LENGTH, MAX_WAIT_MS, SMALL_RESULT_BYTES
from raftd.common.passwords import hash_token
from raftd.protocol.schema import operations as o
from raftd.protocol.schema import replies as r
from raftd.protocol.schema import users as g
from raftd.protocol.schema.levels import FEATURE_LEVEL
from raftd.protocol.schema.policy import Policy, PolicyChange
from raftd.protocol.schema.search import Search
from raftd.protocol.wire import client as w
from raftd.server.node.gateway import job_waits
from tests.packages.server.listeners.harness import (
    Client,
    Listeners,
    change_access,
    make_users,
    put,
)
from tests.packages.server.node.bodies.harness import SMALL
from tests.support.levels import TRACKING_LEVEL

HELD = [(1, 0)]
JOB = put(b"x").jobs[0]
RESERVE = o.Reserve(["mail"], 1, 0)
RETAIN = o.SetPolicies([PolicyChange("mail", Policy(retain_ms=60_000))])


def connect(listeners, name="alpha", node=1, level=FEATURE_LEVEL, **hello):
    token = name.encode().ljust(16)
    return Client(listeners.client(node), token, name=name, level=level, **hello)


def replies(answers):
    return [reply for _, reply in answers]


def restart(listeners, **changes):
    cluster = listeners.cluster
    cluster.crash(1)
    cluster.config = msgspec.structs.replace(cluster.config, **changes)
    cluster.start(1)
    cluster.run(1_000)


# -- waits --------------------------------------------------------------------------------------


def test_waits_on_any_node_end_with_the_result_despite_a_failover():
    listeners = Listeners(3)
    leader = listeners.cluster.leader
    first, second = {1, 2, 3} - {leader}
    worker, waiter = connect(listeners, node=first), connect(listeners, "beta", second)
    worker.submit(RETAIN, put(b"x"), RESERVE, ms=200)
    assert waiter.send(w.WaitRequest(1, 1, 30_000), w.PingRequest(2)) == [(2, w.Done())]
    listeners.cluster.crash(leader)
    waiter.send(w.WaitRequest(3, 1, 30_000), ms=0)
    worker.submit(o.Delete(HELD, b"sent"), ms=3_000)
    done = w.Waited("done", "mail", 0, b"sent")
    assert dict(waiter.wait(0)) == {1: done, 3: done}
    assert waiter.send(w.WaitRequest(4, 1, 30_000)) == [(4, done)]
    assert not listeners.cluster[second].job_waits.by_job


def test_a_wait_for_an_unknown_job_is_answered_at_once():
    client = connect(Listeners())
    waits = [w.WaitRequest(1, job, 30_000) for job in (1, 0, -1, 2**64 - 1)]
    assert replies(client.send(*waits)) == [w.Waited("unknown")] * 4


@pytest.mark.parametrize(("timeout_ms", "ms"), [(500, 500), (2**63, MAX_WAIT_MS)])
def test_a_wait_times_out(timeout_ms, ms):
    client = connect(Listeners(), silence_ms=2 * MAX_WAIT_MS)
    client.submit(put(b"x"))
    assert client.send(w.WaitRequest(9, 1, timeout_ms), ms=ms - 50) == []
    assert client.wait(100) == [(9, w.Waited("pending", "mail"))]


def test_the_waits_of_a_connection_are_limited_and_end_with_it(monkeypatch):
    monkeypatch.setattr(job_waits, "MAX_WAITS", 2)
    listeners = Listeners()
    client = connect(listeners)
    client.submit(put(b"x"))
    waits = [w.WaitRequest(id, 1, 30_000) for id in (7, 8, 9)]
    assert client.send(*waits) == [(9, r.TooMany())]
    client.listener.hang_up()
    assert not listeners.cluster[1].job_waits.by_job


def test_results_are_held_back_while_the_client_does_not_read():
    listeners = Listeners()
    worker, waiter = connect(listeners), connect(listeners, "beta")
    worker.submit(RETAIN, put(b"x"), RESERVE)
    waiter.send(w.WaitRequest(1, 1, 30_000), w.WaitRequest(2, 1, 30_000))
    waiter.listener.protocol.pauseProducing()
    worker.submit(o.Delete(HELD, bytes(60_000)))
    assert waiter.wait(100) == []
    waiter.listener.protocol.resumeProducing()
    assert [len(reply.result) for reply in replies(waiter.wait(100))] == [60_000] * 2


def test_waits_and_searches_reveal_nothing_without_the_right_to_read():
    listeners = Listeners()
    make_users(listeners, "root")
    grant = g.Grant(g.Right.READ, "mail")
    token = g.AddToken("ann", "first", hash_token("ann"))
    change_access(listeners, "root", g.AddUser("ann"), token, g.AddGrant("ann", grant))
    root, ann = (connect(listeners, name, user_token=name) for name in ("root", "ann"))
    root.submit(put(b"x"), put(b"x", tube="secret"))
    assert ann.send(w.WaitRequest(1, 1, 30_000), w.WaitRequest(2, 2, 30_000)) == [
        (2, w.Waited("unknown"))
    ]
    refusals = replies(ann.send(*(w.FindRequest(3, Search(tube)) for tube in ("secret", "none"))))
    # Each refusal names only the tube of its request.
    assert w.Failed(refusals[0].outcome, refusals[0].text.replace("secret", "none")) == refusals[1]
    change_access(listeners, "root", g.RemoveGrant("ann", grant))
    root.submit(o.CancelJobs([1]))
    assert ann.wait(0) == [(1, w.Waited("unknown"))]


# -- notices and results ------------------------------------------------------------------------


@pytest.mark.parametrize("level", [TRACKING_LEVEL - 1, TRACKING_LEVEL])
def test_only_clients_that_know_stop_notices_receive_them(level):
    listeners = Listeners()
    worker = connect(listeners, level=level)
    worker.submit(put(b"x"), RESERVE)
    connect(listeners, "beta").submit(o.CancelJobs([1]))
    stop_notices = [(0, r.StopNotice(1, 1, "cancelled"))] * (level == TRACKING_LEVEL)
    assert worker.wait(10) == stop_notices


def test_a_result_can_be_as_large_as_a_job_unless_several_jobs_share_it():
    listeners = Listeners()
    client, size = connect(listeners), listeners.cluster[1].max_job_size
    client.submit(RETAIN, put(b"x"), RESERVE)
    too_large, shared, stored = replies(
        client.submit(
            o.Delete(HELD, bytes(size + 1)),
            o.Delete([*HELD, (2, 0)], bytes(SMALL_RESULT_BYTES + 1)),
            o.Delete(HELD, bytes(size)),
        )
    )
    assert too_large.text == f"result: must be at most {size:,} bytes"
    assert shared.text == "result: must be at most 4,096 bytes"
    assert stored == r.UnchangedJobs([])


def test_a_job_shows_its_attempt_and_its_failures():
    client = connect(Listeners())
    client.submit(o.Put("mail", [JOB], headers=(("a", "b"),), time_limit_ms=9_000), RESERVE)
    client.submit(o.Fail(HELD, 0, "failed", traceback="line 1"), RESERVE, ms=2_000)
    client.submit(o.Touch(HELD), o.ReportProgress(HELD, 0.5, "half"), o.CancelJobs([1]))
    job = client.send(w.JobRequest(99, 1))[0][1].job
    assert (job.headers, job.time_limit_ms, job.worker) == ((("a", "b"),), 9_000, "alpha")
    assert (job.progress, job.progress_text, job.is_cancelled) == (0.5, "half", True)
    (failure,) = job.failed_attempts
    assert (failure.worker, failure.error, job.traceback) == ("alpha", "failed", "line 1")
    assert 1_900 < job.running_ms <= failure.ago_ms < 2_200


# -- searches -----------------------------------------------------------------------------------


def test_a_search_compares_the_bodies_on_disk():
    listeners = Listeners()
    restart(listeners, limits=SMALL)
    client = connect(listeners)
    for number in range(1, 21):
        client.submit(put((b"Even" if number % 2 == 0 else b"Odd").rjust(1_000, b".")))
    assert listeners.cluster.run(3_000, lambda: listeners.cluster[1].machine.bodies.stored_jobs)
    jobs, found = [], w.JobsFound([], 0, is_done=False)
    while not found.is_done:
        request = w.FindRequest(99, Search("mail", body="EVEN"), found.after, 3, body_bytes=2)
        ((_, found),) = client.send(request, ms=100)
        jobs += [(job.id, job.body, job.size_bytes) for job in found.jobs]
    assert jobs == [(id, b"..", 1_000) for id in range(2, 21, 2)]


def test_the_reply_to_a_search_is_limited_in_size():
    client = connect(Listeners())
    client.submit(o.Put("mail", [JOB] * 200, headers=(("a", "é" * 4_000),)))
    ((_, found),) = client.send(w.FindRequest(9, Search("mail"), limit=1_000, body_bytes=0))
    assert 0 < len(found.jobs) == found.after < 100
    assert not found.is_done


def test_an_invalid_search_is_rejected():
    client = connect(Listeners())
    requests = {
        "tube": w.FindRequest(1, Search("no spaces")),
        "body": w.FindRequest(1, Search("mail", body="x" * (MAX_FIND_LENGTH + 1))),
        "headers": w.FindRequest(1, Search("mail", headers=(("", "x"),))),
        "after": w.FindRequest(1, Search("mail"), after=-1),
        "body_bytes": w.FindRequest(1, Search("mail"), body_bytes=-1),
    }
    failures = replies(client.send(*requests.values()))
    assert [failure.text.partition(":")[0] for failure in failures] == list(requests)
