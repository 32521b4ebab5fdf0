"""Incidents of a tube over half an hour, with a real queue and its observations."""

import itertools
from types import SimpleNamespace

from msgspec import msgpack
from twisted.internet.task import Clock

from raftd.protocol.schema import commands as c
from raftd.protocol.schema import operations as o
from raftd.protocol.schema.levels import FEATURE_LEVEL
from raftd.protocol.schema.policy import Policy, PolicyChange
from raftd.server.listeners.attention.concerns import Attention
from raftd.server.listeners.runtime.deferreds import run_at_once
from raftd.server.node.monitoring.job_events import JobEventBuffer
from raftd.server.node.monitoring.observations import Observations, SavedPart
from tests.packages.server.node.monitoring.harness import Queue

DAY_MS = 86_400_000


class Scene(Queue):
    """The tube `t`, which has completed a job at once."""

    def __init__(self, **policy) -> None:
        super().__init__()
        self.entry(c.Features(FEATURE_LEVEL))
        self.machine.now_ms = 10 * DAY_MS
        if policy:
            self.run(c.SetPolicies(7, [PolicyChange("t", Policy(**policy))]))
        self.add()
        self.complete()
        self.sample()

    def add(self, count: int = 1, pri: int = 5, **options) -> None:
        self.perform(o.Put("t", [o.NewJob(pri, 0, DAY_MS, b"x")] * count, **options))

    def complete(self, report: o.AttemptReport | None = None) -> None:
        id = self.reserve("t")
        self.perform(o.Delete([(id, 0)], reports=report and {id: report}))

    def repeat(self, *steps, minutes: int = 30, every: int = 1) -> None:
        for _ in range(minutes // every):
            self.machine.now_ms += every * 60_000
            self.run()
            for step in steps:
                step()
            self.sample()

    def restart(self) -> None:
        """Keep only the queue and the saved observations."""
        parts = [msgpack.encode(part) for part in self.observations.save()]
        self.events = JobEventBuffer(self.machine)
        self.observations = Observations(
            lambda: self.machine,
            self.events,
            self.commit_s,
            self.fsync_s,
            lambda: self.machine.now_ms,
        )
        for part in parts:
            self.observations.load(msgpack.decode(part, type=SavedPart))

    @property
    def node(self) -> SimpleNamespace:
        return SimpleNamespace(
            config=SimpleNamespace(cluster="shop"),
            machine=self.machine,
            observations=self.observations,
            raft=SimpleNamespace(
                clock_ms=lambda: None,
                leader=1,
                log=SimpleNamespace(commit_index=0, applied_index=0),
            ),
            statuses=SimpleNamespace(get_local_status=None),
        )

    def examine(self) -> list:
        clock, viewer = Clock(), SimpleNamespace(now_ms=self.machine.now_ms, can_read_all=True)
        attention = Attention(self.node, clock)
        attention.refresh(lambda: None)
        clock.advance(0)
        symptoms = attention.find_symptoms("t", viewer)
        assert run_at_once(attention.select_tubes({"t"})) == ["t"] * bool(symptoms)
        return symptoms


def hang_the_worker(scene):
    scene.add(3)
    scene.reserve("t")
    scene.repeat()


def hang_one_of_two_workers(scene):
    scene.add()
    scene.reserve("t")
    scene.repeat(scene.add, scene.complete)


def pause(scene):
    scene.add(3)
    scene.perform(o.Pause("t", 30 * DAY_MS))
    scene.repeat()


def hang_a_group(scene, *steps):
    scene.add(3, group="a")
    scene.reserve("t")
    scene.repeat(*steps)


def hang_one_of_two_groups(scene):
    hang_a_group(scene, lambda: scene.add(group="b"), scene.complete)


def starve(scene):
    scene.add(pri=9)
    scene.repeat(scene.add, scene.complete)


def serve_nothing(scene):
    scene.repeat(scene.add)


def expire_without_a_policy(scene):
    scene.repeat(lambda: scene.add(ttl_ms=1), lambda: scene.finish(o.Pause("t", 0), 10))
    assert "t" not in scene.machine.tubes


def serve_half(scene):
    scene.repeat(lambda: scene.add(2), scene.complete)


def release_forever(scene):
    scene.add()
    scene.repeat(lambda: scene.perform(o.Release([(scene.reserve("t"), 0)], delay_ms=30_000)))


def snooze_every_job(scene):
    def snooze():
        while scene.machine.tubes["t"].unblocked:
            scene.perform(o.Release([(scene.reserve("t"), 0)], delay_ms=30_000))

    scene.repeat(scene.add, snooze, minutes=10)


def retry_a_task_forever(scene, error="E"):
    """Retry as a framework does, with a new job for each attempt, while other tasks complete."""
    job = o.NewJob(5, 60_000, DAY_MS, b"x")
    scene.perform(o.Put("t", [job]))
    attempts = itertools.count(1)

    def retry():
        id = scene.reserve("t")
        scene.perform(o.Put("t", [job]))
        successor = scene.machine.last_id
        report = o.AttemptReport("retried", attempts=next(attempts), error=error, retry=successor)
        scene.perform(o.Delete([(id, 0)], reports={id: report}))

    scene.repeat(retry, lambda: scene.add(9), *[scene.complete] * 9)


def fail_rarely(scene):
    scene.repeat(scene.add, lambda: scene.complete(o.AttemptReport("failed", error="E")), every=4)


def back_off(scene):
    scene.add()
    scene.repeat(lambda: scene.perform(o.Fail([(scene.reserve("t"), 0)], error="E")), minutes=3)
    scene.repeat()


def poll(scene):
    for outcome in ("retried",) * 9 + ("done",):
        scene.add()
        scene.complete(o.AttemptReport(outcome))


def run_long_jobs(scene):
    scene.add(9)
    for _ in range(2):
        id = scene.reserve("t")
        scene.repeat(minutes=20, every=20)
        scene.perform(o.Delete([(id, 0)]))
    scene.reserve("t")
    scene.repeat(minutes=15, every=15)


ORDERED = {"is_ordered": True}
INCIDENTS = [
    (hang_the_worker, {}, "critical stalled", "Job 2 has been running for 30 min."),
    (hang_the_worker, {"max_wait_ms": 600_000}, "critical stalled", "finished for 30 min"),
    (hang_one_of_two_workers, {}, "warning stuck", "Job 2 has been running for 30 min."),
    (pause, {}, "critical stalled", "The tube is paused."),
    (hang_a_group, ORDERED, "critical stalled", "The group “a” waits for job 2."),
    (hang_one_of_two_groups, ORDERED, "warning late", "The group “a” waits for job 2."),
    (starve, {}, "warning late", "the oldest for 30 min"),
    (serve_nothing, {"max_wait_ms": 600_000}, "critical no-workers", "30 waiting"),
    (serve_nothing, {"ttl_ms": 25_000}, "critical lost", "29 jobs expired"),
    (serve_nothing, {"max_jobs": 1, "overflow": "drop_oldest"}, "critical lost", "29 jobs evicted"),
    (expire_without_a_policy, {}, "critical lost", "30 jobs expired"),
    (serve_half, {"ttl_ms": 25_000}, "warning lost", "29 jobs expired"),
    (release_forever, {}, "warning stuck", "after 30 attempts"),
    (snooze_every_job, {}, "warning stuck", "No job has finished for 9 min: 10 unfinished."),
    (retry_a_task_forever, {}, "warning stuck", "after 30 attempts in 29 min. Last error: E"),
    (fail_rarely, {}, "warning failures", "7 of 8 attempts failed"),
    (back_off, {"backoff_ms": (1, 1, DAY_MS)}, "warning stuck", "Last error: E"),
]
