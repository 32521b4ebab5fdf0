"""Bugs in the limits: growth beyond the allowances (I52), and queues that do not drain (I53)."""

from collections.abc import Callable
from typing import Any

from msgspec.structs import replace

from raftd.lab.sim.mutants.focus import SESSION_WORK, Focus
from raftd.lab.sim.mutants.registry import mutant
from raftd.protocol.schema.operations import Put
from raftd.server.jobs.capacity import (
    abandoned_sets,
    admission,
    allowances,
    budgets,
    depths,
    eviction,
    framework_results,
    memory_and_disk_limits,
    memory_estimate,
    upkeep,
)
from raftd.server.jobs.capacity.allowances import Space
from raftd.server.jobs.capacity.kept_data import Kept
from raftd.server.jobs.capacity.request_costs import Cost
from raftd.server.jobs.containers.idempotency_keys import IdempotencyKeys
from raftd.server.jobs.containers.kept_errors import KeptErrors
from raftd.server.jobs.handlers import successors
from raftd.server.jobs.state import Queue

_FULL_OF_KEYS = Focus({"client put": 40, **SESSION_WORK}, {"max_memory_bytes": 20_000})

# -- the bounds (I28, I52) ----------------------------------------------------------------------


@mutant("started work has no limit", Space, "max_stored_bytes")
def _started_work_has_no_limit(original: Any) -> Any:
    return property(lambda space: 1 << 60)


@mutant("tasks overfill a tube without limit", allowances, "fits_allowance")
def _tasks_overfill_a_tube_without_limit(original: Any) -> Any:
    return lambda *arguments: True


@mutant("kept data is never evicted", budgets, "find_excess")
def _kept_data_is_never_evicted(original: Any) -> Any:
    return lambda queue: None


@mutant("borrowed memory is never returned", budgets, "_find_unused_memory", focus=_FULL_OF_KEYS)
def _borrowed_memory_is_kept(original: Any) -> Any:
    return lambda queue, pool: original(queue, pool) and queue.space.limit_bytes // 2


@mutant("chosen keys are evicted at once", IdempotencyKeys, "add", focus=_FULL_OF_KEYS)
def _chosen_keys_are_evicted_at_once(original: Any) -> Any:
    return lambda keys, key, used, is_protected=False: original(keys, key, used)


@mutant("protected keys have no limit", IdempotencyKeys, "can_protect")
def _protected_keys_have_no_limit(original: Any) -> Any:
    return lambda *arguments: True


@mutant("kept data has no limit on disk", budgets, "_list_excesses")
def _kept_data_has_no_limit_on_disk(original: Any) -> Any:
    return lambda queue, resource: original(queue, resource) if resource == "memory" else iter(())


@mutant("tubes of values have no budget", Kept, "count_tube")
def _tubes_of_values_have_no_budget(original: Any) -> Any:
    return lambda *arguments: None


@mutant("errors have no budget", KeptErrors, "recount")
def _errors_have_no_budget(original: Any) -> Any:
    return lambda *arguments: None


@mutant(
    "the key of a chord's callback is evicted",
    eviction,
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


@mutant("rejection names the wrong resource", Queue, "reject_for_lack_of", focus=_FULL_OF_KEYS)
def _wrong_resource(original: Any) -> Any:
    return lambda queue, resource: original(queue, "disk")


# -- draining (I53) -----------------------------------------------------------------------------


@mutant("follow-up treated as a producer", admission, "is_follow_up")
def _follow_up_treated_as_a_producer(original: Any) -> Any:
    return lambda *arguments: False


@mutant("first stage takes the room of later stages", depths, "find_extension_bytes")
def _first_stage_takes_all_room(original: Callable[[int, int], int]) -> Callable[[int, int], int]:
    return lambda allowance_bytes, depth: original(allowance_bytes, depths.MAX_DEPTH)


@mutant("jobs of running tasks have no depth", depths, "MAX_DEPTH")
def _jobs_have_no_depth(original: int) -> int:
    return 0


@mutant("steps of a child grow its parent", successors, "_can_forget_child")
def _steps_of_a_child_grow_its_parent(original: object) -> object:
    return lambda *arguments: False


@mutant("full tube has no allowance", allowances, "fits_allowance")
def _full_tube_has_no_allowance(original: Any) -> Any:
    return lambda *arguments: False


@mutant("full tubes wait for each other", successors, "_closes_cycle")
def _full_tubes_wait_for_each_other(original: Any) -> Any:
    return lambda *arguments: False


@mutant("sets stop all producers", memory_estimate, "COUNTED_RESULT_SETS_SHARE")
def _sets_stop_all_producers(original: Any) -> Any:
    return 100


@mutant(
    "results of dead parents stop producers",
    abandoned_sets,
    "_is_parent_stopped",
    seed=2,
    focus=Focus(
        {"session workflow": 300, "session reserve": 300, "session finish": 300},
        {"max_memory_bytes": 200_000},
        policy="retain_ms",
    ),
)
def _results_of_dead_parents_stop_producers(original: Any) -> Any:
    return lambda queue, id: id not in queue.jobs


@mutant("result rejected for lack of space", admission, "admit_record")
def _result_rejected_for_lack_of_space(original: Any) -> Any:
    def admit_record(queue: Queue, session: Any, cost: Cost) -> Any:
        cost.memory_bytes = cost.body_bytes
        return admission.admit(queue, None, cost, is_started=False)

    return admit_record


@mutant("dropped set leaves no mark", framework_results, "store_tombstone")
def _dropped_set_leaves_no_mark(original: Any) -> Any:
    return lambda *arguments: None


@mutant("parent receives partial results", eviction, "drop_set")
def _parent_receives_partial_results(original: Any) -> Any:
    def drop_set(queue: Queue, *arguments: Any) -> None:
        original(queue, *arguments)
        for parent in queue.workflows.parents.values():
            parent.lacked = ""

    return drop_set


@mutant("expired results wait for a command", upkeep, "find_next_due_ms")
def _expired_results_wait_for_a_command(original: Any) -> Any:
    return lambda queue: None if (due_ms := original(queue)) != queue.now_ms else due_ms


@mutant("low memory never ends", memory_and_disk_limits, "SUFFICIENT_PERCENT")
def _low_memory_never_ends(original: Any) -> Any:
    return 0
