"""The leader puts due occurrences once, despite failures, and missed ones as configured."""

import msgspec
import pytest

from raftd.lab.sim.cluster import SimCluster
from raftd.protocol.schema import commands as c
from raftd.protocol.schema import operations
from raftd.protocol.schema.policy import Policy, PolicyChange
from raftd.server.jobs.containers.schedule_table import Schedule
from raftd.server.node.leader.schedules import MISSED_AFTER_MS
from tests.packages.server.node.harness import Client, follower, started

JOB = operations.NewJob(1, 0, 60_000, b"tick")
HOUR_MS = 3_600_000


def scheduled(every_ms: int = 1_000, **more: object) -> SimCluster:
    cluster = started()
    client = Client(cluster, follower(cluster))
    client.submit(
        c.ChangeSchedule(
            client.session.number,
            operations.SetSchedule("beat", operations.Plan("t", JOB, every_ms=every_ms, **more)),
        )
    )
    assert cluster.run(5_000, lambda: bool(client.results))
    return cluster


def beat(cluster: SimCluster) -> Schedule:
    return cluster[cluster.leader].machine.schedules.by_name["beat"]


def test_schedules_that_are_due_together_fire_at_1000_per_second():
    """At a fifth of this rate, the last of 10,000 schedules would almost miss its occurrence."""
    cluster = started()
    client, at_ms = Client(cluster, cluster.leader), int(cluster.wall_s(1) * 1000) + 3_000
    for number in range(300):
        operation = operations.SetSchedule(f"s{number}", operations.Plan("t", JOB, at_ms=at_ms))
        client.submit(c.ChangeSchedule(client.session.number, operation))
    machine = cluster[cluster.leader].machine
    assert cluster.run(5_000, lambda: machine.total_jobs > 0)
    assert cluster.run(400, lambda: machine.total_jobs == 300)


def test_occurrences_are_put_once_despite_leader_failures():
    cluster = scheduled()
    cluster.run(3_000)
    for _ in range(3):
        dead = cluster.leader
        cluster.crash(dead)
        assert cluster.run(
            10_000,
            lambda: cluster.leader != 0 and cluster[cluster.leader].raft.has_committed_in_term,
        )
        cluster.run(2_000)
        cluster.start(dead)
        cluster.run(1_000)
    cluster.run(500)
    schedule = beat(cluster)
    first_ms = schedule.last_ms - (schedule.put - 1) * 1_000
    occurrences = (int(cluster.wall_s(1) * 1000) - first_ms) // 1_000 + 1
    assert schedule.put == occurrences == len(cluster[cluster.leader].machine.jobs)
    assert schedule.put > 10
    assert schedule.skipped == 0


@pytest.mark.extended
@pytest.mark.parametrize("puts_missed", [False, True])
def test_missed_occurrences_put_one_job_or_none(puts_missed):
    cluster = scheduled(every_ms=10_000, puts_missed=puts_missed)
    cluster.run(15_000)
    before = beat(cluster).put
    assert before == 1
    for node in cluster.config.voters:
        cluster.crash(node)
    cluster.run(MISSED_AFTER_MS + 45_000)
    cluster.start()
    assert cluster.run(
        10_000, lambda: cluster.leader != 0 and cluster[cluster.leader].raft.has_committed_in_term
    )
    cluster.run(500)
    schedule = beat(cluster)
    assert schedule.put == before + puts_missed
    assert schedule.next_ms > cluster.wall_s(1) * 1000
    cluster.run(10_000)
    assert beat(cluster).put == before + puts_missed + 1


def test_slightly_late_occurrences_are_put():
    cluster = scheduled(every_ms=10_000)
    cluster.run(15_000)
    first_ms = beat(cluster).last_ms
    for node in cluster.config.voters:
        cluster.crash(node)
    cluster.run(MISSED_AFTER_MS - 20_000)
    cluster.start()
    cluster.run(15_000)
    schedule = beat(cluster)
    assert schedule.skipped == 0
    assert schedule.last_ms > cluster.wall_s(1) * 1000 - 10_000
    assert schedule.put == (schedule.last_ms - first_ms) // 10_000 + 1


def test_resumed_schedule_continues():
    """The leader must propose the next occurrence again after the schedule is resumed."""
    cluster = scheduled(every_ms=1_000)
    client = Client(cluster, follower(cluster))
    for _ in range(3):
        cluster.run(300)
        for is_paused in (True, False):
            client.submit(
                c.ChangeSchedule(client.session.number, operations.PauseSchedule("beat", is_paused))
            )
            cluster.run(100)
    cluster.run(2_500)
    assert beat(cluster).put == 3  # the pauses do not shift the occurrences


def test_paused_schedule_appends_no_entries():
    cluster = scheduled(every_ms=100)
    client = Client(cluster, follower(cluster))
    client.submit(c.ChangeSchedule(client.session.number, operations.PauseSchedule("beat", True)))
    assert cluster.run(5_000, lambda: bool(client.results))
    cluster.run(200)
    last = cluster[cluster.leader].raft.log.last_index
    cluster.run(5_000)
    assert cluster[cluster.leader].raft.log.last_index == last


class Clocks(SimCluster):
    """Nodes whose wall clocks can be set."""

    def __init__(self, count: int = 1) -> None:
        self.ahead_ms = dict.fromkeys(range(1, count + 1), 0)
        super().__init__(count)
        self.start()
        assert self.run(5_000, lambda: self.leader != 0 and self[self.leader].is_at_min_level)

    def wall_s(self, node: int) -> float:
        return super().wall_s(node) + self.ahead_ms[node] / 1000

    def plan(self, **times: object) -> None:
        client = Client(self, self.leader)
        plan = operations.Plan("t", JOB, **times)
        client.submit(c.ChangeSchedule(client.session.number, operations.SetSchedule("beat", plan)))
        assert self.run(5_000, lambda: bool(client.results))
        self.run(500)

    def put_in(self, ms: int) -> int:
        """Return the number of jobs that the schedule puts during this time."""
        before = beat(self).put
        self.run(ms)
        return beat(self).put - before


@pytest.mark.extended
@pytest.mark.parametrize("jump_ms", [HOUR_MS, -HOUR_MS])
@pytest.mark.parametrize("times", [{"every_ms": 1_000}, {"every_ms": 5_000}])
def test_schedule_continues_after_clock_was_wrong_for_seconds(jump_ms, times):
    clocks = Clocks()
    clocks.plan(**times)
    clocks.run(5_000)
    clocks.ahead_ms[1] = jump_ms
    clocks.run(3_000)
    clocks.ahead_ms[1] = 0
    clocks.run(100)
    assert clocks.put_in(30_000) in (30_000 // times["every_ms"], 30_000 // times["every_ms"] - 1)


def test_schedule_continues_with_clock_of_new_leader():
    clocks = Clocks(3)
    leader = clocks.leader
    clocks.ahead_ms[leader] = HOUR_MS
    clocks.plan(every_ms=1_000)
    clocks.run(5_000)
    clocks.crash(leader)
    assert clocks.run(5_000, lambda: clocks.leader not in (0, leader))
    clocks.run(1_000)
    assert clocks.put_in(10_000) in (9, 10, 11)


def test_schedule_that_is_set_again_during_its_correction_is_corrected():
    clocks = Clocks(3)
    leader = clocks.leader
    clocks.ahead_ms[leader] = HOUR_MS
    clocks.plan(every_ms=1_000)
    clocks.run(5_000)
    client, raft = Client(clocks, leader), clocks[leader].raft
    plan, last_index = msgspec.structs.replace(beat(clocks).plan, tube="other"), raft.log.last_index
    clocks.network.count_copies = lambda sender, to, message: 0
    client.submit(c.ChangeSchedule(client.session.number, operations.SetSchedule("beat", plan)))
    assert clocks.run(50, lambda: raft.log.last_index > last_index)
    clocks.ahead_ms[leader] = 0
    clocks.run(60)
    clocks.network.count_copies = None
    clocks.run(1_000)
    assert clocks.put_in(10_000) in (9, 10, 11)


@pytest.mark.parametrize("puts_missed", [False, True])
def test_occurrence_put_too_early_is_not_repeated(puts_missed):
    clocks = Clocks()
    clocks.plan(every_ms=HOUR_MS, puts_missed=puts_missed)
    due_ms = beat(clocks).next_ms
    clocks.ahead_ms[1] = due_ms - int(clocks.wall_s(1) * 1000)
    assert clocks.put_in(1_000) == 1
    clocks.ahead_ms[1] = 0
    clocks.run(1_000)
    assert beat(clocks).next_ms == due_ms + HOUR_MS


def test_occurrence_missed_only_by_wrong_clock_is_put_in_time():
    clocks = Clocks()
    clocks.plan(every_ms=20_000)
    due_ms = beat(clocks).next_ms
    clocks.ahead_ms[1] = HOUR_MS
    assert clocks.put_in(1_000) == 0
    clocks.ahead_ms[1] = 0
    clocks.run(1_000)
    assert beat(clocks).next_ms == due_ms
    assert clocks.put_in(20_000) == 1


def test_leader_with_clock_days_behind_puts_no_missed_occurrences():
    clocks = Clocks()
    clocks.plan(every_ms=2_000, puts_missed=True)
    clocks.run(4_000)
    last_ms = beat(clocks).last_ms
    clocks.ahead_ms[1] = -48 * HOUR_MS
    clocks.run(200)
    assert beat(clocks).next_ms < last_ms - HOUR_MS
    clocks.ahead_ms[1] = 0
    assert clocks.put_in(200) == 0


def test_small_clock_correction_does_not_repeat_occurrences():
    clocks = Clocks()
    clocks.plan(every_ms=1_000)
    clocks.run(5_000)
    next_ms = beat(clocks).next_ms
    clocks.ahead_ms[1] = -10_000
    clocks.run(2_000)
    assert beat(clocks).next_ms == next_ms


def fill_tube(clocks: Clocks, client: Client) -> None:
    number = client.session.number
    client.submit(c.SetPolicies(number, [PolicyChange("full", Policy(max_jobs=1))]))
    client.submit(c.Put(number, 0, 0, 60_000, b"first", "full"))
    clocks.run(500)


def set_overdue(client: Client, name: str) -> None:
    operation = operations.SetSchedule(name, operations.Plan("full", JOB, at_ms=1))
    client.submit(c.ChangeSchedule(client.session.number, operation))


@pytest.mark.extended
def test_one_time_schedule_waits_for_room_with_few_entries():
    clocks = Clocks()
    client, node = Client(clocks, 1), clocks[1]
    fill_tube(clocks, client)
    set_overdue(client, "once")
    clocks.run(60_000)
    last = node.raft.log.last_index
    clocks.run(60_000)
    assert node.raft.log.last_index - last == 2
    client.submit(c.Delete(client.session.number, 1))
    clocks.run(31_000)
    assert [job.body for job in node.machine.jobs.values()] == [JOB.body]
    assert not node.machine.schedules.by_name


def test_recurring_schedule_waits_for_room_with_few_entries_and_then_catches_up():
    clocks = Clocks()
    client, node = Client(clocks, 1), clocks[1]
    number = client.session.number
    client.submit(c.SetPolicies(number, [PolicyChange("t", Policy(max_jobs=1))]))
    clocks.plan(every_ms=200, puts_missed=True)
    last = node.raft.log.last_index
    clocks.run(5_000)
    assert node.raft.log.last_index - last <= 6
    assert (beat(clocks).put, beat(clocks).skipped) == (1, 0)
    client.submit(c.SetPolicies(number, [PolicyChange("t", None)]))
    assert clocks.run(8_000, lambda: beat(clocks).next_ms > clocks.wall_s(1) * 1000)
    assert beat(clocks).skipped == 0


def test_waiting_schedules_do_not_delay_others():
    clocks = Clocks()
    client = Client(clocks, 1)
    fill_tube(clocks, client)
    for number in range(300):
        set_overdue(client, f"once-{number}")
    assert clocks.run(20_000, lambda: len(clocks[1].machine.schedules.by_name) == 300)
    clocks.run(7_000)  # the first attempts are not retries
    clocks.plan(every_ms=500)
    assert clocks.put_in(3_000) in (5, 6, 7)
    assert len(clocks[1].machine.schedules.by_name) == 301
