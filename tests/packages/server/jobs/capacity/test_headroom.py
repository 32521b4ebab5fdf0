"""The order in which workflows pause at the memory limit, and the jobs that are favored."""

from itertools import count

from raftd.protocol.schema import commands as c
from raftd.protocol.schema import operations as o
from raftd.protocol.schema import replies as r
from raftd.server.jobs.sessions.waits import describe_job
from tests.packages.server.jobs.capacity.harness import ANN, HOUR_MS, LIMIT, Tenants
from tests.packages.server.jobs.harness import JOB


class Backlog(Tenants):
    """Eight workflows that have begun, and a ninth job. Their journals are beyond the limit."""

    def __init__(self, sixteenths=1):
        super().__init__()
        self._names = (f"step:{number}" for number in count())
        self.perform(o.Put("mail", [JOB] * 9))
        for _ in range(8):
            key = self.reserve()
            self.store(key[0], 16_000)
            self.perform(o.Release([key], HOUR_MS))
        self.perform(o.Put("other", [o.NewJob(0, 0, 1_000, bytes(400))] * 60))
        while self.machine.usage.stored_bytes <= LIMIT + sixteenths * LIMIT // 16:
            assert type(self.put("other", is_follow_up=True)) is r.InsertedMany

    def run(self, id):
        self.restart()
        self.do(c.ReserveJob(ANN, id))
        return describe_job(self.machine, self.machine.jobs[id])

    def store(self, id, size_bytes=100, child=None):
        return self.perform(o.Checkpoint((id, 0), next(self._names), bytes(size_bytes), child))

    def sleep(self, id, delay_ms):
        self.perform(o.Release([(id, 0)], delay_ms, until=o.Wakeup("signal:a", 100)))


def test_four_jobs_continue_and_the_first_has_the_most_room():
    queue = Backlog()
    assert [queue.run(id).must_pause for id in range(1, 6)] == [False] * 4 + [True]
    assert queue.run(9).checkpoints is None
    for id in 5, 4, 3, 2, 1:
        replies = list(iter(lambda id=id: queue.store(id), r.OutOfMemory("memory")))
        assert replies[-1].must_pause is (id != 1)
    assert len(replies) >= LIMIT // 32 // 400


def test_only_the_first_keeps_its_place_through_a_long_wait():
    queue = Backlog()
    for id, delay_ms in (1, HOUR_MS), (2, HOUR_MS), (3, 5_000), (4, 5_000):
        queue.run(id)
        queue.sleep(id, delay_ms)
    assert [queue.run(id).must_pause for id in (5, 6)] == [False, True]
    queue.later(11_000)  # no worker has taken jobs 3 and 4
    assert not queue.store(6).must_pause
    assert sorted(queue.machine.workflows.favored) == [1, 5, 6]


def test_buried_job_loses_even_the_first_place():
    queue = Backlog()
    queue.run(1)
    queue.perform(o.Bury([(1, 0)]))
    queue.run(2)
    assert list(queue.machine.workflows.favored) == [2]


def test_children_take_the_place_of_their_parent_one_at_a_time():
    queue = Backlog(2)
    for id in range(1, 5):
        queue.run(id)
    first, second = (queue.store(1, 0, o.Put("mail", [JOB])).child for _ in range(2))
    queue.sleep(1, HOUR_MS)
    jobs = queue.run(first), queue.run(second)
    assert [(job.checkpoints, job.must_pause) for job in jobs] == [(0, False), (0, True)]
    queue.perform(o.Delete([(first, 0)]))
    assert not queue.store(second).must_pause


def test_backoff_stays_short_even_if_room_has_just_become_free():
    queue = Backlog()
    for number in range(10):
        queue.run(9)
        if number == 9:
            queue.perform(o.CancelJobs(list(range(10, 70))))
        queue.perform(o.Fail([(9, 0)], lacks_room=True))
        assert queue.machine.jobs[9].due_ms - queue.machine.now_ms <= 1_100
