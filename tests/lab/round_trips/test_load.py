"""The fsyncs for which a put waits under load, as in `docs/start/performance.md`."""

from itertools import accumulate, cycle
from random import Random
from statistics import median

import pytest

from raftd.lab.sim.environment.disk import DiskSpeed
from raftd.lab.sim.environment.scheduler import US
from raftd.protocol.schema import commands as c
from tests.packages.server.node.harness import started

FSYNC_US = 10_000


def measure_puts(nodes, per_s, seconds, round_trip_us=100):
    """Put jobs at random times through all nodes. Return their durations in microseconds."""
    cluster, durations, random = started(nodes), [], Random(1)
    cluster.run(1_000)  # the nodes of a new cluster write their identities
    cluster.network.conditions.delay_us = (round_trip_us // 2,) * 2
    for process in cluster.processes.values():
        process.disk.speed = DiskSpeed(FSYNC_US, 1 << 40)
    scheduler = cluster.scheduler

    def put(node):
        began_us, session = scheduler.now_us, node.open_session(pytest.fail)
        command = c.Put(session.number, 0, 0, 60_000, b"x")
        session.submit(command, lambda *_: durations.append(scheduler.now_us - began_us))
        node.wake()

    count = round(per_s * seconds)
    times_s = accumulate(random.expovariate(per_s) for _ in range(count))
    for time_s, node in zip(times_s, cycle(cluster.config.voters)):
        scheduler.after(round(time_s * US), put, cluster[node])
    assert cluster.run(2_000 * seconds, lambda: len(durations) == count)
    return durations


# Five seconds include each kind of regular update of the vote file.
@pytest.mark.parametrize(("nodes", "per_s", "seconds"), [(1, 300, 2), (3, 300, 5), (3, 2_000, 0.5)])
def test_put_waits_for_the_fsync_in_progress_and_for_its_own(nodes, per_s, seconds):
    durations = measure_puts(nodes, per_s, seconds)
    assert median(durations) < 1.7 * FSYNC_US
    assert max(durations) < 2.3 * FSYNC_US


def test_put_does_not_wait_for_a_long_round_trip_in_progress():
    durations = measure_puts(3, 300, 1, round_trip_us=100_000)
    assert max(durations) < 2 * 100_000 + 3.3 * FSYNC_US  # at a follower, with one tick
