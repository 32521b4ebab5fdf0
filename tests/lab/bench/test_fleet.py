"""Test `raftd bench fleet`, and with it a cluster whose workers all connect at once."""

import io
import re

import pytest
from rich.console import Console

from raftd.lab.bench.fleet import events
from raftd.lab.bench.servers.production import ProductionServer
from raftd.server.listeners.client_limits import max_client_connections

pytestmark = [pytest.mark.load, pytest.mark.timed, pytest.mark.measured]

WORKERS = 1_500


def test_fleet_neither_deposes_the_leader_nor_loses_jobs(tmp_path):
    assert max_client_connections() > WORKERS
    with ProductionServer(tmp_path) as server:
        trial = events.Trial(server, WORKERS, aftermath_s=0)
        with trial.fleet:
            start, stop, restart = trial.start(), trial.stop_follower(), trial.restart_all()
    assert (start.elections, stop.elections) == (0, 0)
    assert max(start.slowest_put_s, stop.slowest_put_s) < 1
    assert 0 < stop.returning < restart.returning == WORKERS
    assert [(result.dropped, result.repeated) for result in (start, stop, restart)] == [(0, 0)] * 3


def test_table_has_a_row_for_each_event(tmp_path, monkeypatch):
    monkeypatch.setattr(events, "_AFTERMATH_S", 0)
    console = Console(file=io.StringIO())
    events.run(30, tmp_path, console)
    rows = re.findall(r"(?m)^  ([a-z ]+?) +(\d+) ", console.file.getvalue())
    assert (len(rows), rows[1]) == (len(events.EVENTS), ("deploy", "30"))
