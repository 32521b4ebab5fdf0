"""`raftd bench entries`, with a small queue."""

import pytest

from raftd.lab.bench.entries import BENCHMARKS, Size, WorstCaseQueue, find_slowest

pytestmark = [pytest.mark.slow, pytest.mark.measured, pytest.mark.wide]


@pytest.mark.load
def test_benchmarks_end_and_the_memory_limit_of_one_does_not_affect_the_next():
    queue = WorstCaseQueue(Size(jobs=20_000, tubes=100, sessions=1_000))
    counts = {name: len(list(benchmark(queue))) for name, benchmark in BENCHMARKS.items()}
    assert counts["puts into new groups"]
    assert any(queue.machine.kept.evicted.values())
    assert not queue.machine.space.limit_bytes


def test_an_entry_is_slow_only_if_it_is_slow_in_every_round():
    stopped = [[(5, 0.1), (9, 0.004)], [(5, 0.002), (9, 0.1)], [(5, 0.003), (9, 0.1)]]
    slowest = find_slowest("put", stopped)
    assert (slowest.commands, slowest.entries, slowest.ms, slowest.is_slow) == (9, 2, 4, False)
    expensive = [[(5, 0.002), (9, seconds)] for seconds in (0.07, 0.06, 0.16)]
    slowest = find_slowest("put", expensive)
    assert (slowest.ms, slowest.is_slow) == (60, True)
