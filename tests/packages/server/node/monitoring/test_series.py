"""Time series of a node."""

import pytest

from raftd.common.histogram import quantile
from raftd.protocol.schema import commands as c
from raftd.server.node.monitoring.observations import SAMPLES_PER_TUBE
from raftd.server.node.monitoring.series import SAMPLE_INTERVAL_S, SPANS
from tests.packages.server.node.monitoring.harness import Queue


def test_rates_cover_interval_between_samples():
    queue = Queue()
    queue.sample()
    queue.put("mail", 50)
    queue.commit_s.observe(0.004)
    queue.sample()
    newest = queue.observations.newest
    assert (newest["put"], newest["taken"], newest["gone"], newest["ready"]) == (
        50 / SAMPLE_INTERVAL_S,
        0,
        0,
        50,
    )
    # interpolated in the bucket from 2 to 5 ms
    assert newest["commit_p50_s"] == pytest.approx(0.0035)
    assert newest["commit_p99_s"] == pytest.approx(0.00497)
    assert newest["fsync_p99_s"] != newest["fsync_p99_s"]  # NaN: nothing was written
    queue.run(c.Watch(7, "mail"), c.Reserve(7, 0))
    id = queue.machine.last_token
    queue.run(c.Delete(7, id))
    queue.sample()
    assert (
        queue.observations.newest["taken"],
        queue.observations.newest["gone"],
        queue.observations.newest["ready"],
    ) == (0.2, 0.2, 49)
    (finest, *_) = queue.observations.series
    assert finest.points("put") == [0, 10, 0]
    assert finest.points("fsync_p99_s") == [None, None, None]


def test_disk_is_slow_only_while_most_samples_have_slow_writes():
    queue = Queue()

    def write(*seconds):
        for duration_s in seconds:
            queue.fsync_s.observe(duration_s)
            queue.sample()
        return queue.observations.find_slow_write_s()

    assert write(0.4) == 0
    assert write(0.001, 0.001) <= 0.001
    assert write(0.4, 0.4) > 0.2
    assert write(*[0.001] * 7) <= 0.001


@pytest.mark.parametrize(
    ("counts", "share", "expected"),
    [
        ([4, 0, 0, 0], 0.5, 0.5),  # the first bucket starts at 0
        ([0, 0, 4, 0], 0.5, 3.0),
        ([1, 1, 2, 0], 0.5, 2.0),
        ([90, 0, 10, 0], 0.99, 3.8),
        ([1, 0, 0, 9], 0.5, 4.0),  # values above the highest bound
    ],
)
def test_quantiles_match_prometheus(counts, share, expected):
    """The expected values are results of `histogram_quantile` for the same buckets."""
    assert quantile((1.0, 2.0, 4.0), counts, share) == pytest.approx(expected)


def test_replaced_state_does_not_count_as_traffic():
    queue = Queue()
    queue.put("mail", 10)
    queue.sample()
    other = Queue()
    other.put("mail", 5_000)
    queue.machine = other.machine
    queue.events.follow(other.machine)
    queue.sample()
    assert queue.observations.points("mail") == [(10, 0), (0, 0)]
    assert queue.observations.newest["put"] == 0
    assert queue.observations.newest["ready"] == 5_000


def test_long_span_has_mean_rates_and_maximum_latency():
    queue = Queue()
    steps = SPANS[1][0] // SAMPLE_INTERVAL_S
    for step in range(steps):
        queue.put("mail", 12)
        queue.commit_s.observe(0.001 if step else 0.5)
        queue.sample()
    finest, hours, day, _ = queue.observations.series
    assert len(finest.points("put")) == steps
    assert hours.points("put") == [12 / SAMPLE_INTERVAL_S]
    # interpolated in the bucket from 0.2 to 0.5 s
    assert hours.points("commit_p99_s") == [0.497]
    assert day.points("put") == []


def test_memory_is_bounded():
    queue = Queue()
    queue.sample(SPANS[0][1] * 3)
    assert [len(series.points("put")) for series in queue.observations.series] == [180, 45, 4, 0]


def test_tube_series_counts_added_and_removed_jobs():
    queue = Queue()
    queue.put("mail", 1)
    queue.sample()
    assert queue.observations.points("mail") == [(1, 0)]
    queue.put("mail", 10)
    queue.sample()
    assert queue.observations.rates("mail") == (2.0, 0.0)
    queue.run(c.Watch(7, "mail"), c.Reserve(7, 0), c.Delete(7, 1))
    queue.sample()
    assert queue.observations.points("mail") == [(1, 0), (10, 0), (0, 1)]
    queue.sample(2)
    assert queue.observations.rates("mail") == (0.0, 0.0)
    assert queue.observations.points("mail") == [(1, 0), (10, 0), (0, 1), (0, 0), (0, 0)]
    assert queue.observations.points("nothing") == []


def test_old_points_of_unused_tube_do_not_reappear():
    queue = Queue()
    queue.put("mail", 1)
    queue.sample()
    queue.put("mail", 3)
    queue.sample(SAMPLES_PER_TUBE + 10)
    assert queue.observations.points("mail") == [(0, 0)] * SAMPLES_PER_TUBE
    queue.put("mail", 4)
    queue.sample()
    assert queue.observations.points("mail") == [(0, 0)] * (SAMPLES_PER_TUBE - 1) + [(4, 0)]


def test_series_of_excess_and_old_tubes_are_removed(monkeypatch):
    monkeypatch.setattr("raftd.server.node.monitoring.observations.MAX_SAMPLED_TUBES", 2)
    queue = Queue()
    for name in "babc":
        queue.put(name, 1)
        queue.sample()
    assert set(queue.observations._tubes) == {"b", "c"}
    queue.wait(7 * 86_400 - 2 * SAMPLE_INTERVAL_S)
    assert set(queue.observations._tubes) == {"b", "c"}
    queue.sample(2)
    assert set(queue.observations._tubes) == {"c"}


def test_many_new_tubes_are_sampled_in_slices(monkeypatch):
    monkeypatch.setattr("raftd.server.node.monitoring.observations.TUBES_PER_SLICE", 10)
    queue = Queue()
    for number in range(35):
        queue.put(f"t{number}", 1)
    sampled = [len(queue.observations._tubes) for _ in queue.observations.sample()]
    assert (sampled[-3:], len(queue.observations._tubes)) == ([10, 20, 30], 35)


def test_busy_tube_has_series_among_many_idle_tubes(monkeypatch):
    """Idle tubes must not displace busy tubes."""
    monkeypatch.setattr("raftd.server.node.monitoring.observations.MAX_SAMPLED_TUBES", 5)
    queue = Queue()
    for number in range(50):
        queue.put(f"t{number}", 1)
    queue.sample()
    for _ in range(3):
        queue.put("busy", 4)
        queue.sample()
    assert queue.observations.points("busy")[-2:] == [(4, 0), (4, 0)]
    assert len(queue.observations._tubes) == 5
