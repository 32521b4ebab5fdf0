"""`raftd bench entries`, with a small queue."""

from __future__ import annotations

import pytest

from raftd.lab.bench.entries import BENCHMARKS, Size, WorstCaseQueue


@pytest.mark.load
def test_benchmarks_end_and_the_memory_limit_of_one_does_not_affect_the_next():
    queue = WorstCaseQueue(Size(jobs=20_000, tubes=100, sessions=1_000))
    counts = {name: len(list(benchmark(queue))) for name, benchmark in BENCHMARKS.items()}
    assert counts["puts into new groups"]
    assert any(queue.machine.kept.evicted.values())
    assert not queue.machine.space.limit_bytes
