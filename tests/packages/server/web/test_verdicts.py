"""`raftd attention`, the dashboard and Prometheus give the same verdict on each incident."""

import shutil
from types import SimpleNamespace

import pytest
from twisted.internet.defer import Deferred
from twisted.internet.task import Clock

from raftd.cli.cluster.attention import describe_concerns
from raftd.server.listeners.attention.concerns import Attention
from raftd.server.listeners.runtime.deferreds import run_at_once
from raftd.server.web.metrics import NodeCollector
from tests.packages.server.web.incidents import INCIDENTS, Scene
from tests.support.alerts import assert_alerts
from tests.support.paths import ROOT

pytestmark = pytest.mark.extended


def ask_as_the_command(scene):
    """Return the first line of `raftd attention`, and the symptoms in the reply to it."""
    viewer = SimpleNamespace(
        now_ms=scene.machine.now_ms, readable={"t"}, can_read=bool, can_read_all=False
    )
    clock, replies = Clock(), []
    report = Attention(scene.node, clock).report(lambda: viewer)
    Deferred.fromCoroutine(report).addBoth(replies.append)
    clock.pump([0] * 10)
    (concern,) = replies[0].concerns
    return next(describe_concerns([concern])), concern.symptoms


def scrape_symptoms(scene):
    context = SimpleNamespace(attention=Attention(scene.node, Clock()))
    return run_at_once(NodeCollector(scene.node, context).find_symptoms()).samples


def test_all_three_agree_in_each_incident(tmp_path):
    cases = []
    for stage, policy, worst, _ in INCIDENTS:
        stage(scene := Scene(**policy))
        shown = [(symptom.level, symptom.kind) for symptom in scene.examine()]
        line, symptoms = ask_as_the_command(scene)
        assert " ".join(shown[0]) == worst
        assert line.startswith(f"{shown[0][0].upper()} tube t:")
        assert [(symptom.level, symptom.kind) for symptom in symptoms] == shown
        series = [{"series": 'up{job="raftd"}', "values": "1x10"}]
        for sample in scrape_symptoms(scene):
            labels = ", ".join(f'{name}="{value}"' for name, value in sample.labels.items())
            series.append({"series": f"{sample.name}{{{labels}}}", "values": f"{sample.value}x10"})
        alerts = [
            f'name="t", kind="{kind}", severity="{"warning" if level == "notice" else level}"'
            for level, kind in shown
            if level != "notice" or kind in ("idle", "most-fail")
        ]
        cases.append((series, {"10m": alerts}))
    shutil.copy(ROOT / "conf/monitoring/alerts.yml", tmp_path)
    assert_alerts(tmp_path, cases, 'count by (name, kind, severity) (ALERTS{alertstate="firing"})')
