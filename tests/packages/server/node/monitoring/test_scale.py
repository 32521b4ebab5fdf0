"""The memory and the pauses of the observations with 20,000 active tubes."""

import gc
import sys
import time
from collections.abc import Iterator
from random import Random

import msgspec
import pytest

from raftd.common.limits import MAX_ERROR_LENGTH, MAX_TRACEBACK_LENGTH
from raftd.server.listeners.context import ServerContext
from raftd.server.node.monitoring import observations as limits
from raftd.server.node.monitoring.job_counts import MAX_METRIC_TUBES, EndedJob, TubeChanges
from raftd.server.node.monitoring.recent_errors import MAX_KINDS
from raftd.server.node.monitoring.tube_samples import PackedTube
from raftd.server.web.metrics import Metrics
from tests.packages.server.node.harness import started
from tests.packages.server.node.monitoring.harness import Queue
from tests.support.pauses import collect_like_a_node

pytestmark = [pytest.mark.load, pytest.mark.timed]

NAMES = [f"customer-{number:05}.mail" for number in range(20_000)]
MAX_PAUSE_S = 0.02


def make_changes(random: Random, jobs: int) -> TubeChanges:
    """Return the changes of a tube whose times vary by a factor of 30, and whose jobs can fail."""
    waits, runs = (bytearray(random.choices(range(30, 60), k=jobs)) for _ in range(2))
    task = "shop.tasks.send_mail"
    done = [(10**9 + jobs, 10**12, 1_000, 1, task) for _ in range(2)]
    dead = EndedJob(10**9, "dead", 10**12, 1_000, 5, task, "TimeoutError: no reply")
    return TubeChanges(jobs, jobs, 0, 0, jobs, 0, jobs, 1, 1, waits, runs, done, [dead])


def fill(queue: Queue) -> None:
    """Give each tube a week of observations with a job per second, and fill the table of errors.

    The week is simulated for one tube, and loaded for all.
    """
    random, source = Random(57), Queue()
    source.machine.now_ms = 1_800_000_000_000
    source.sample()
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(limits, "MAX_DETAILED_TUBES", 0)
        for seconds in [3_600] * 170 + [600] * 20 + [60] * 16 + [5] * 15:
            source.events.observer.outcomes.pending["t"] = make_changes(random, seconds)
            source.wait(seconds)
    node, *_, tubes = source.observations.save()
    encoded = msgspec.msgpack.encode(tubes.tubes[0])
    queue.machine.now_ms = source.machine.now_ms
    queue.observations.load(node)
    for name in NAMES:
        tube = msgspec.msgpack.decode(encoded, type=PackedTube)
        tube.name = queue.machine.tube(name).name
        queue.observations.load(limits.SavedTubes([tube]))
    for name in NAMES[:MAX_KINDS]:
        texts = "e" * MAX_ERROR_LENGTH, "t" * MAX_TRACEBACK_LENGTH
        queue.observations.errors.add(name, 1, "task", *texts, queue.machine.now_ms)


def measure_bytes(*roots: object) -> int:
    """Return the memory of all objects that the roots refer to, as the allocator rounds it."""
    seen, pending, total = set(), list(roots), 0
    while pending:
        if id(item := pending.pop()) in seen or isinstance(item, type):
            continue
        seen.add(id(item))
        total += (sys.getsizeof(item) + 15) // 16 * 16
        if isinstance(item, msgspec.Struct):
            pending += msgspec.structs.astuple(item)
        else:
            pending += gc.get_referents(item)
    return total


def measure_pause_s(slices: Iterator[object]) -> float:
    """Return the CPU time of the longest slice."""
    longest_s, is_done = 0.0, False
    while not is_done:
        began_s = time.thread_time()
        is_done = next(slices, slices) is slices
        longest_s = max(longest_s, time.thread_time() - began_s)
    return longest_s


def test_history_of_20_000_active_tubes_is_small_and_never_pauses_the_node():
    queue, random = Queue(), Random(57)
    observations, outcomes = queue.observations, queue.events.observer.outcomes
    fill(queue)
    with collect_like_a_node():
        pauses_s = {}
        for name, seconds in {"sample": 5, "sample that ends all steps": 43_200}.items():
            outcomes.pending.update((name, make_changes(random, 5)) for name in NAMES)
            queue.machine.now_ms += seconds * 1_000
            pending_bytes = measure_bytes(dict(outcomes.pending))
            pauses_s[name] = measure_pause_s(observations.sample())
            if seconds == 5:
                assert min(observations.recent(name).completed for name in NAMES) > 100
                size_bytes = measure_bytes(
                    observations._tubes, observations._recent, observations.errors
                )
                size_bytes += pending_bytes
        pauses_s["save"] = measure_pause_s(map(msgspec.msgpack.encode, observations.save()))
        pauses_s["sum"] = measure_pause_s(observations.sum_series(lambda name: "00." in name, "1w"))
    print(f"{size_bytes:,} bytes, {observations.size_bytes:,} estimated, pauses: {pauses_s}")
    assert len(observations.active_tubes()) == len(NAMES)
    assert observations.tube_series(NAMES[0], "1w").completed[0] > 0
    assert size_bytes < 100_000_000
    assert max(pauses_s.values()) < MAX_PAUSE_S, pauses_s


def test_metrics_of_20_000_active_tubes_never_pause_the_node():
    node, random = started()[1], Random(57)
    outcomes = node.job_events.observer.outcomes
    for name in NAMES:
        outcomes.pending[node.machine.tube(name).name] = make_changes(random, 1)
    metrics = Metrics(node, ServerContext())
    with collect_like_a_node():
        pause_s = measure_pause_s(metrics.render())
    print(f"pause: {pause_s}")
    assert len(outcomes.tubes) == MAX_METRIC_TUBES
    assert pause_s < MAX_PAUSE_S
