"""The waiters of an unreachable node, and the backoff after a lost worker."""

import pytest

from raftd.protocol.schema import commands as c
from raftd.protocol.schema import operations as o
from raftd.protocol.schema.policy import Policy
from tests.packages.server.jobs.harness import Policies

LOST, FOUND = c.Reachability(1, 1, False), c.Reachability(1, 1, True)
PATIENCE_MS = 50_000


class TwoNodes(Policies):
    """The workers are at node 1, and the producer is at node 2."""

    def __init__(self, **policies):
        super().__init__(**policies)
        self.entry(c.OpenGateway(2, 1))
        self._other_seq = 0

    def do_elsewhere(self, *commands):
        self._other_seq += 1
        self.entry(c.Batch(2, 1, self._other_seq, list(commands)))

    def put_elsewhere(self, tube="mail"):
        self.do_elsewhere(c.Put(1, 10, 0, 60_000, b"b", tube))
        return self.machine.last_id


def wait_on_connection(queue):
    queue.do(c.Watch(2, "mail"), c.Reserve(2, None))


def subscribe(queue):
    queue.request(o.Subscribe(["mail"], 1))


@pytest.mark.parametrize("wait", [wait_on_connection, subscribe])
def test_job_goes_to_a_later_waiter_and_the_next_job_waits_for_the_node(wait):
    queue = TwoNodes()
    wait(queue)
    queue.do_elsewhere(c.Watch(2, "mail"), c.Reserve(2, None))
    queue.entry(LOST)
    queue.restarted()
    first, second = queue.put_elsewhere(), queue.put_elsewhere()
    queue.restarted()
    assert queue.machine.jobs[first].activity.holder == (2, 2)
    assert queue.where(second) == ("mail", "ready")
    queue.entry(FOUND)
    assert queue.where(second) == ("mail", "reserved")


def test_skipped_reserve_that_has_timed_out_does_not_wait_again():
    queue = TwoNodes()
    queue.do(c.Watch(2, "mail"), c.Reserve(2, 1_000))
    queue.entry(LOST)
    id = queue.put_elsewhere()
    queue.entry(FOUND, later=1_000)
    assert queue.where(id) == ("mail", "ready")


def test_report_does_not_apply_to_the_next_incarnation():
    queue = TwoNodes()
    queue.entry(LOST)
    queue.entry(c.OpenGateway(1, 2))
    queue.entry(LOST)
    queue.entry(c.Batch(1, 2, 1, [c.Watch(2, "mail"), c.Reserve(2, None)]))
    assert queue.where(queue.put_elsewhere()) == ("mail", "reserved")


@pytest.mark.extended
def test_many_waiters_are_skipped_and_return_in_several_entries():
    queue, sessions = TwoNodes(), range(20, 5_020)
    queue.in_batches([c.Reserve(session, None) for session in sessions], size=100)
    queue.entry(LOST)
    queue.put_elsewhere("default")
    assert queue.settle() >= 1
    queue.restarted()
    queue.entry(FOUND)
    assert queue.machine.unreachable
    while queue.machine.unreachable:
        queue.entry(FOUND)
    assert queue.is_bounded()
    assert [waiter.key[1] for waiter in queue.machine.default.waiters] == list(sessions[1:])


def disconnect(queue):
    queue.do(c.Detach(11))
    queue.later(PATIENCE_MS)


def fall_silent(queue):
    queue.do(c.Liveness(11, True, PATIENCE_MS))
    queue.later(30_000)
    disconnect(queue)


def lose_node(queue):
    queue.entry(LOST)
    queue.entry(c.CloseGateway(1, 1), later=5_000)
    queue.restarted()
    queue.later(PATIENCE_MS)


def return_and_crash(queue):
    queue.do(c.Detach(11))
    queue.do(c.Attach(11, b"worker"), later=4_000)
    queue.do(c.Detach(11, is_client_gone=True), later=5_000)
    queue.later(5_000)


@pytest.mark.parametrize(
    ("lose", "level", "run_ms"),
    [
        (disconnect, 12, 1_000),
        (fall_silent, 12, 1_000),
        (lose_node, 12, 1_000),
        (return_and_crash, 12, 10_000),
        (disconnect, 11, 1_000 + PATIENCE_MS),
    ],
)
def test_backoff_is_twice_the_time_until_the_worker_was_lost(lose, level, run_ms):
    queue = TwoNodes(mail=Policy(max_attempts=5))
    queue.machine.level = level
    queue.do(c.Liveness(11, False, PATIENCE_MS))
    queue.request(o.Put("mail", [o.NewJob(0, 0, 3_600_000, b"")]))
    queue.take()
    queue.fail(1)
    queue.take()
    queue.later(1_000)
    lose(queue)
    assert queue.machine.jobs[1].time_left_ms(queue.now) == pytest.approx(2 * run_ms, rel=0.1)
