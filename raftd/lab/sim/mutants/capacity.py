"""Bugs in the limits: growth beyond the allowances (I52), and queues that do not drain (I53)."""

from __future__ import annotations

from typing import Any

from msgspec.structs import replace

from raftd.jobs.capacity import (
    admission,
    allowances,
    framework_results,
    kept_data_eviction,
    memory_and_disk_limits,
)
from raftd.jobs.capacity.allowances import Space
from raftd.jobs.capacity.request_costs import Cost
from raftd.jobs.state import Queue
from raftd.lab.sim.mutants.focus import SESSION_WORK, Focus
from raftd.lab.sim.mutants.registry import mutant
from raftd.schema.operations import Put

# -- the bounds (I28, I52) ----------------------------------------------------------------------


@mutant("started work has no limit", Space, "max_stored_bytes")
def _started_work_has_no_limit(original: Any) -> Any:
    return property(lambda space: 1 << 60)


@mutant("tasks overfill a tube without limit", allowances, "fits_allowance")
def _tasks_overfill_a_tube_without_limit(original: Any) -> Any:
    return lambda *arguments: True


@mutant("kept data is never evicted", kept_data_eviction, "_find_share")
def _kept_data_is_never_evicted(original: Any) -> Any:
    return lambda queue: 1 << 60


@mutant(
    "the key of a chord's callback is evicted",
    kept_data_eviction,
    "_renew",
    focus=Focus(
        {**dict.fromkeys(SESSION_WORK, 200), "session workflow": 100}, {"max_memory_bytes": 20_000}
    ),
)
def _key_of_callback_is_evicted(original: Any) -> Any:
    return lambda queue, key: False


@mutant("headers cost nothing", Cost, "add_put")
def _headers_cost_nothing(original: Any) -> Any:
    def add_put(cost: Cost, queue: Queue, put: Put, tubes: Any) -> None:
        original(cost, queue, replace(put, headers=()), tubes)

    return add_put


# -- draining (I53) -----------------------------------------------------------------------------


@mutant("follow-up treated as a producer", admission, "is_follow_up")
def _follow_up_treated_as_a_producer(original: Any) -> Any:
    return lambda *arguments: False


@mutant("full tube has no allowance", allowances, "fits_allowance")
def _full_tube_has_no_allowance(original: Any) -> Any:
    return lambda *arguments: False


@mutant("values count as part of the queue", framework_results, "is_pinned")
def _values_count_as_part_of_the_queue(original: Any) -> Any:
    return lambda put, key: True


@mutant("low memory never ends", memory_and_disk_limits, "SUFFICIENT_PERCENT")
def _low_memory_never_ends(original: Any) -> Any:
    return 0
