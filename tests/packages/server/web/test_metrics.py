"""Metrics about jobs and backups, on simulated nodes."""

import time

import pytest

from raftd.protocol.schema import commands as c
from raftd.protocol.schema import operations as o
from raftd.server.listeners.context import ServerContext
from raftd.server.listeners.runtime.deferreds import run_at_once
from raftd.server.node.monitoring.job_counts import IDLE_TUBE_MS, MAX_METRIC_TUBES, Outcomes
from raftd.server.web.metrics import Metrics
from tests.packages.server.node.harness import Client, started
from tests.packages.server.node.monitoring.harness import Queue
from tests.packages.server.node.snapshots.harness import Asked, filled, read
from tests.packages.server.web.harness import scrape


def test_each_job_is_counted_once_and_oldest_ready_job_ages():
    cluster = filled(20)
    cluster.run(2_000)
    assert scrape(cluster[2], "jobs")["urgent"] == 20
    assert sum(scrape(cluster[2], "queue_jobs").values()) == 20
    assert 2 <= scrape(cluster[2], "tube_oldest_ready_age_seconds")["default"] < 3


def test_outcomes_count_only_reserved_jobs_and_survive_tube_removal():
    queue = Queue()
    queue.put("mail", 3)
    reserve = c.Reserve(1, 0)
    queue.run(c.Watch(1, "mail"), reserve, c.Delete(1, 1))
    queue.run(reserve, c.Release(1, 2, 1, 0), reserve, c.Perform(1, o.Fail([(2, 0)], 1_000_000)))
    queue.run(reserve)
    queue.machine.now_ms += 60_000  # the reservation expires
    queue.run(reserve, c.Bury(1, 3, 1), c.Ignore(1, "mail"))
    queue.run(c.Delete(1, 2), c.Perform(1, o.Clear("mail", "buried")))
    queue.sample()
    assert "mail" not in queue.machine.tubes
    counts = queue.events.observer.outcomes.tubes["mail"]
    assert (counts.completed, counts.failed) == (1, 3)


def test_restarted_node_does_not_count_its_log_again():
    cluster = started()
    client = Client(cluster, 1)
    client.put(b"x")
    session = client.session
    for command in (c.Reserve(session.number, 0), c.Delete(session.number, 1)):
        session.submit(command, lambda reply, index: None)
    cluster.run(200)
    cluster.crash(3)
    cluster.start(3)
    assert cluster.run(5_000, lambda: cluster[3].is_gateway_open)
    assert scrape(cluster[2], "tube_jobs_completed_total") == {"default": 1}
    assert scrape(cluster[3], "jobs_completed_total") == {"": 0}


def test_busiest_new_tubes_replace_only_idle_ones():
    outcomes = Outcomes()

    def complete(now_ms: int, jobs: dict[str, int]) -> None:
        for name, count in jobs.items():
            outcomes.pending[name].completed += count
        list(outcomes.select_tubes(now_ms))
        outcomes.update(now_ms)

    active = dict.fromkeys(map(str, range(MAX_METRIC_TUBES - 1)), 1)
    complete(0, {"idle": 1, **active})
    complete(IDLE_TUBE_MS - 1, {"busy": 9})
    assert set(outcomes.tubes) == {"idle", *active}
    complete(IDLE_TUBE_MS, {"quiet": 2, "busy": 9, **active})
    assert set(outcomes.tubes) == {"busy", *active}
    assert outcomes.total.completed == 2 * len(active) + 21


def test_sample_during_a_selection_keeps_the_counts_of_the_busiest_tubes():
    queue = Queue()
    outcomes = queue.events.observer.outcomes
    puts = {f"t{number}": number * 77 % 2_500 for number in range(2_500)}
    for name, count in puts.items():
        outcomes.pending[name].put = count
    selection, sample = outcomes.select_tubes(0), queue.observations.sample()
    next(selection)
    next(sample)
    assert not outcomes.tubes
    list(sample)
    list(selection)
    busiest = {name: count for name, count in puts.items() if count >= 2_500 - MAX_METRIC_TUBES}
    assert {name: counts.put for name, counts in outcomes.tubes.items()} == busiest
    assert outcomes.total.put == sum(puts.values())


def test_overlapping_selections_do_not_reset_a_count():
    outcomes = Outcomes()
    outcomes.pending["mail"].put = 7
    for number in range(2_500):
        outcomes.pending[f"t{number}"].gone = 1
    selection = outcomes.select_tubes(0)
    next(selection)
    list(outcomes.select_tubes(0))
    outcomes.update(0)
    list(selection)
    assert {name: counts.put for name, counts in outcomes.tubes.items()} == {"mail": 7}


def test_tubes_can_be_removed_during_a_scrape():
    node = started()[1]
    for number in range(2_500):
        node.machine.tube(f"t{number}")
    slices = Metrics(node, ServerContext()).render()
    next(slices)
    del node.machine.tubes["t0"], node.machine.tubes["t2499"]
    text = run_at_once(slices)
    assert b'raftd_tube_waiting{tube="t1"}' in text
    assert b'tube="t0"' not in text


def test_backup_time_is_set_after_a_complete_download():
    cluster = filled()
    asked = Asked(cluster, 2)
    assert cluster.run(1_000, lambda: bool(asked.answers))
    assert scrape(cluster[2], "last_backup_timestamp_seconds") == {"": 0}
    read(cluster, 2, asked.answers[0][0])
    now = pytest.approx(time.time(), abs=10)
    assert scrape(cluster[2], "last_backup_timestamp_seconds") == {"": now}
