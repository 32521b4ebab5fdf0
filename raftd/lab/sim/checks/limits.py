"""The invariant of the limits: the state stays within its allowances and budgets (I52).

The check does not use the model, which shares the costs of the state machine.
"""

from raftd.common.limits import MAX_GROUP_LENGTH
from raftd.lab.sim.checks.records import require
from raftd.protocol.schema import commands as c
from raftd.server.jobs.capacity import sizes
from raftd.server.jobs.machine import StateMachine
from raftd.server.jobs.workflows.journals import measure_checkpoint

_EVENTS = "death", "kick"
#: The position of each pool, and the divisor of the limit that gives its largest share.
_KEYS, _ERRORS, _RESULTS = (0, 4), (2, 4), (3, 2)


def check_memory(machine: StateMachine, stored_before_bytes: int, data: bytes) -> None:
    """Check the state after the entry `data` against the limit and its allowances (I52)."""
    space, limit_bytes = machine.space, machine.space.limit_bytes
    if not limit_bytes:
        return
    usage = machine.usage
    if machine.next_due_ms() != machine.now_ms:
        _check_budgets(machine)
    # No request can be rejected for the tubes of sessions, or the tube and group of a dead letter.
    connections = sum(len(gateway.sessions) for gateway in machine.gateways.values())
    dead_bytes = sizes.TUBE + sizes.GROUP + sizes.TUBE_GROUPS + MAX_GROUP_LENGTH
    exempt_bytes = (machine.watches + connections) * sizes.TUBE + machine.policies.dead * dead_bytes
    for journal in machine.workflows.journals.values():  # nor for a job's wait, deaths and kicks
        exempt_bytes += sizes.JOURNAL + sizes.text_bytes(journal.awaits) if journal.awaits else 0
        events = (item for item in journal.checkpoints.items() if item[0].startswith(_EVENTS))
        exempt_bytes += sum(measure_checkpoint(name, stored.size_bytes) for name, stored in events)
    max_bytes = space.memory_base_bytes + 5 * limit_bytes // 16 + exempt_bytes
    if usage.stored_bytes > max(max_bytes, stored_before_bytes):
        commands = getattr(c.decode_payload(data), "commands", ())
        require(
            any(type(command) is c.PutBack for command in commands),
            "I52",
            f"the queue has grown to {usage.stored_bytes} bytes under a limit of {limit_bytes}",
        )


def _check_budgets(machine: StateMachine) -> None:
    """Check that kept data exceeds its smallest budgets only within the limits."""
    space, usage, pools = machine.space, machine.usage, machine.kept.pools[:4]
    limit_bytes = space.limit_bytes
    sizes_bytes = [pool.size_bytes + pool.tube_bytes for pool in pools]
    key_bytes, set_bytes, error_bytes, result_bytes = sizes_bytes
    max_bytes = space.memory_base_bytes + 5 * limit_bytes // 16
    shared_bytes = key_bytes + result_bytes
    is_borrowed = max(key_bytes, result_bytes) <= limit_bytes // 2 and (
        usage.job_bytes + sum(sizes_bytes) <= limit_bytes
        or shared_bytes <= min(limit_bytes // 8, max_bytes - usage.stored_bytes - set_bytes)
    )
    checked = [_ERRORS] if is_borrowed else [_KEYS, _ERRORS, _RESULTS]
    fits = (
        _fit(sizes_bytes, usage.job_bytes, limit_bytes, limit_bytes // 16, checked)
        and set_bytes <= max(limit_bytes // 16, max_bytes - usage.stored_bytes - key_bytes)
        and machine.clients.errors.size_bytes <= error_bytes
    )
    require(fits, "I52", f"kept data uses {sizes_bytes} bytes of memory beside {usage}")
    room_bytes = min(limit_bytes // 2, limit_bytes - usage.job_bytes - sum(sizes_bytes[:3]))
    history_bytes = machine.kept.history.size_bytes + machine.kept.history.tube_bytes
    fits = history_bytes <= max(limit_bytes // 16, room_bytes - result_bytes)
    require(fits, "I71", f"history uses {history_bytes} bytes beside {sizes_bytes} and {usage}")
    default_bytes = machine.kept.default_results.size_bytes
    unused_bytes = max(0, max(limit_bytes // 16, room_bytes) - result_bytes)
    fits = default_bytes <= min(unused_bytes, unused_bytes + limit_bytes // 16 - history_bytes)
    free_bytes = limit_bytes - usage.job_bytes - sum(sizes_bytes[:4]) - history_bytes
    fits |= default_bytes <= min(limit_bytes // 16, free_bytes)
    require(fits, "I76", f"default results use {default_bytes} bytes beside {sizes_bytes}")
    if limit_bytes := space.disk_limit_bytes:
        sizes_bytes = [pool.size_bytes + pool.tube_bytes + pool.large_bytes for pool in pools]
        checked = [_KEYS, _ERRORS, _RESULTS]
        fits = _fit(sizes_bytes, usage.disk_bytes, limit_bytes, space.disk_minimum_bytes, checked)
        fits &= sizes_bytes[1] <= max(limit_bytes, 4 * space.disk_minimum_bytes)
        require(fits, "I52", f"kept data uses {sizes_bytes} bytes on disk beside {usage}")


def _fit(
    sizes_bytes: list[int],
    job_bytes: int,
    limit_bytes: int,
    min_bytes: int,
    pools: list[tuple[int, int]],
) -> bool:
    """Return whether the `pools` fit in the space that is left."""
    return all(
        sizes_bytes[index]
        <= max(min_bytes, min(limit_bytes // divisor, limit_bytes - job_bytes - before_bytes))
        for index, divisor in pools
        for before_bytes in [sum(sizes_bytes[:index])]
    )
