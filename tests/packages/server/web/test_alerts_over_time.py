"""The alerts that fire if Prometheus scrapes a node every minute of an incident."""

import shutil
from collections import defaultdict
from functools import partial
from types import SimpleNamespace

import pytest
from twisted.internet.task import Clock

from raftd.protocol.schema import operations as o
from raftd.server.listeners.attention.concerns import Attention
from raftd.server.listeners.runtime.deferreds import run_at_once
from raftd.server.node.monitoring.series import SAMPLE_INTERVAL_S
from raftd.server.web.metrics import NodeCollector
from tests.packages.server.web.incidents import DAY_MS, ORDERED, Scene
from tests.support.alerts import assert_alerts
from tests.support.paths import ROOT

pytestmark = pytest.mark.extended


class ScrapedScene(Scene):
    """A scene that records the symptoms in the metrics after each minute."""

    def __init__(self, **policy) -> None:
        super().__init__(**policy)
        self.minutes = 0
        self.seen = defaultdict(set)
        self._clock = Clock()
        self._attention = Attention(self.node, self._clock)

    def scrape(self, *steps, minutes: int = 1) -> None:
        collector = NodeCollector(self.node, SimpleNamespace(attention=self._attention))
        for _ in range(minutes):
            self.repeat(*steps, minutes=1)
            self.minutes += 1
            self._clock.advance(60)
            for _ in range(60 // SAMPLE_INTERVAL_S):
                self._attention.observe()
            for sample in run_at_once(collector.find_symptoms()).samples:
                self.seen[tuple(sample.labels.items())].add(self.minutes)

    def find_values(self, label: str) -> set[str]:
        return {dict(labels)[label] for labels in self.seen}

    def assert_alerts(self, directory, name, expected, labels="severity, tube") -> None:
        """Check the labels of the firing alerts with this name, by minute."""
        series = []
        for pairs, minutes in self.seen.items():
            selector = ", ".join(f'{label}="{value}"' for label, value in pairs)
            values = ("1" if at in minutes else "stale" for at in range(self.minutes + 1))
            series.append({"series": f"raftd_symptom{{{selector}}}", "values": " ".join(values)})
        shutil.copy(ROOT / "conf/monitoring/alerts.yml", directory)
        query = f'count by ({labels}) (ALERTS{{alertname="{name}", alertstate="firing"}})'
        by_time = {f"{minute}m": alerts for minute, alerts in expected.items()}
        assert_alerts(directory, [(series, by_time)], query)

    def attempt(self, failed: int, completed: int) -> None:
        self.add(failed + completed)
        for outcome in ["retried"] * failed + ["done"] * completed:
            self.complete(o.AttemptReport(outcome, error="E" * (outcome != "done")))

    def kill(self) -> None:
        self.perform(o.DeadLetter([(self.reserve("t"), 0)]))


def fail_steadily(scene, failed, completed, minutes=10):
    scene.scrape(partial(scene.attempt, failed, completed), minutes=minutes)


def fail_around_a_fifth(scene):
    for failed in (15, 30, 10, 30, 10, 30, 10):
        scene.scrape(partial(scene.attempt, failed, 100 - failed))


def work_at_the_rate_limit(scene):
    scene.add(100)
    scene.scrape(scene.complete, minutes=17)


def serve_late_batches(scene):
    for _ in range(4):
        scene.add(3)
        scene.scrape(minutes=3)
        scene.scrape(*[scene.complete] * 3)


def retry_the_first_of_a_group_tomorrow(scene):
    scene.add(3, group="a")
    scene.perform(o.Fail([(scene.reserve("t"), 0)], error="E", delay_ms=DAY_MS))
    scene.scrape(minutes=31)


def hold_the_only_group(scene):
    scene.add(3, group="a")
    scene.kill()
    scene.scrape(minutes=15)


def let_all_jobs_expire(scene):
    scene.scrape(scene.add, minutes=15)


def grow_slowly(scene):
    for _ in range(100):
        scene.add(1_000)
    scene.scrape(lambda: scene.add(2), scene.complete, minutes=33)


def consume_the_dead_letters(scene):
    def consume():
        scene.perform(o.Delete([(scene.reserve("dead"), 0)]))

    succeed = partial(scene.attempt, failed=0, completed=20)
    scene.scrape(*[scene.add, scene.kill, consume, succeed] * 2, minutes=12)


PATIENT = {"max_wait_ms": DAY_MS}
HOLDING = {**ORDERED, "holds_on_dead": True, "dead_letter": "dead"}
OF_TUBE, OF_CLUSTER = 'severity="warning", tube="t"', 'severity="warning"'
#: The alert, an incident that meets its released description, the policy, the alert's labels, and
#: the worst level in `raftd attention`.
DESCRIBED = [
    ("FailureShareHigh", partial(fail_steadily, failed=3, completed=17), {}, OF_TUBE, "notice"),
    ("FailureShareHigh", fail_around_a_fifth, {}, OF_TUBE, "warning"),
    ("FailureShareHigh", partial(fail_steadily, failed=9, completed=0), {}, OF_TUBE, "critical"),
    ("JobsFail", partial(fail_steadily, failed=3, completed=1, minutes=17), {}, OF_TUBE, "warning"),
    ("JobsWaitLong", work_at_the_rate_limit, {"rate": 17}, OF_TUBE, "notice"),
    ("JobsWaitLong", serve_late_batches, {"max_wait_ms": 200_000}, OF_TUBE, "notice"),
    ("TubeBlocked", retry_the_first_of_a_group_tomorrow, ORDERED | PATIENT, OF_TUBE, "notice"),
    ("TubeNotConsumed", hold_the_only_group, HOLDING, OF_TUBE, "critical"),
    ("TubeNotConsumed", let_all_jobs_expire, {"ttl_ms": 25_000}, OF_TUBE, "critical"),
    ("QueueGrows", grow_slowly, PATIENT, OF_CLUSTER, "notice"),
    ("DeadLetters", consume_the_dead_letters, {"dead_letter": "dead"}, OF_CLUSTER, "notice"),
]


@pytest.mark.parametrize(("alert", "stage", "policy", "labels", "level"), DESCRIBED)
def test_alert_fires_where_its_description_says(tmp_path, alert, stage, policy, labels, level):
    stage(scene := ScrapedScene(**policy))
    scene.assert_alerts(tmp_path, f"Raftd{alert}", {scene.minutes: [labels]})
    assert min(scene.find_values("level"), key=["critical", "warning", "notice"].index) == level


def test_one_late_batch_raises_no_alert(tmp_path):
    scene = ScrapedScene(max_wait_ms=300_000)
    scene.add(9)
    scene.scrape(scene.complete, minutes=9)
    scene.scrape(minutes=9)
    assert scene.find_values("level") == {"warning", "notice"}
    scene.assert_alerts(tmp_path, "RaftdJobsWaitLong", {minute: [] for minute in range(19)})


def test_critical_failures_replace_the_warning(tmp_path):
    fail_steadily(scene := ScrapedScene(), failed=9, completed=0, minutes=20)
    assert "most-fail" in scene.find_values("kind")
    scene.assert_alerts(tmp_path, "RaftdJobsFail", {20: ['severity="critical", tube="t"']})


@pytest.mark.parametrize("period_min", [3, 5])
def test_worker_in_a_crash_loop_raises_a_steady_critical_alert(tmp_path, period_min):
    def crash():
        scene.perform(o.Fail([(scene.reserve("t"), 0)], error="the worker was lost"))

    scene = ScrapedScene()
    scene.add(50)
    for _ in range(30 // period_min):
        scene.scrape(crash)
        scene.scrape(minutes=period_min - 1)
    scene.scrape(*[scene.complete] * 50)
    alerts = [
        f'kind="{kind}", level="critical", name="t", severity="critical", tube="t"'
        for kind in ("no-workers", "stalled")
    ]
    expected = dict.fromkeys(range(15, 31), alerts) | {31: []}
    labels = "kind, level, name, severity, tube"
    scene.assert_alerts(tmp_path, "RaftdTubeNotConsumed", expected, labels)
