"""Incremental teardown of the state. Freeing all objects at once would stall the node."""

from collections.abc import Iterator, MutableMapping
from typing import Any

from raftd.server.jobs.model.group_data import TubeGroups
from raftd.server.jobs.state import Queue

#: Maximum number of objects that one step frees.
_FREED_PER_STEP = 64


def clear_in_steps(queue: Queue) -> Iterator[None]:
    """Clear the state incrementally."""
    yield from queue.jobs.clear_in_steps()
    yield from queue.timers.clear_in_steps()
    yield from queue.result_records.expiring.clear_in_steps()
    yield from queue.policies.finished.expiring.clear_in_steps()
    yield from queue.policies.finished.unpinned.clear_in_steps()
    yield from queue.policies.finished.extras.clear_in_steps()
    for records in queue.policies.history, queue.policies.lasting:
        for index in records.by_id, records.expiring, records.keys:
            yield from index.clear_in_steps()
    for pool in queue.kept.pools:
        for holding in pool.holdings.values():
            for items in holding.items.values():
                yield from items.clear_in_steps()
    for side_table in queue.side_tables.all:
        yield from side_table.clear_in_steps()
    yield from queue.tube_names.clear_in_steps()
    # Tubes and their waiting sessions refer to each other.
    for tubes in _pop_in_steps(queue.tubes):
        for tube in tubes:
            tube.waiters.clear()
            tube.sets = ()
            retries = (tube.retries.ready, tube.retries.line) if tube.retries else ()
            yield from tube.ungrouped.clear_in_steps()
            for jobs in (tube.delayed, tube.buried, *retries):
                yield from jobs.clear_in_steps()
            if tube.groups is not None:
                yield from _clear_groups(tube.groups)
        yield
    queue.clients.unsettled_sets.clear()
    while queue.clients.tube_sets:
        queue.clients.tube_sets.popitem()[1].waiters.clear()
        yield
    queue.clients.by_token.clear()
    queue.clients.detaching.clear()
    for sessions in _pop_in_steps(queue.clients.sessions):
        for session in sessions:
            session.waits.clear()
        yield
    closing = dict(enumerate(queue.closing))
    queue.closing.clear()
    queue.closed.clear()
    policies = queue.policies
    tables: list[MutableMapping[Any, Any]] = [
        *(gateway.sessions for gateway in queue.gateways.values()),
        closing,
        queue.bodies.resident,
        queue.bodies.files,
        policies.unique,
        policies.finished.jobs,
        queue.keys.used,
        queue.keys.protected,
        queue.result_sets.by_key,
        queue.result_sets.tubes,
        *queue.result_records.by_tube.values(),
    ]
    for shard in queue.tracking.endings.shards:
        shard.clear()
        yield
    for table in tables:
        for _ in _pop_in_steps(table):
            yield


def _clear_groups(groups: TubeGroups) -> Iterator[None]:
    groups.large.clear()
    for some in _pop_in_steps(groups.by_name):
        for group in some:
            if group.jobs > _FREED_PER_STEP:
                yield from group.ready.clear_in_steps()
                yield from group.line.clear_in_steps()
        yield
    yield from groups.heads.clear_in_steps()
    yield from groups.retry_heads.clear_in_steps()
    yield from groups.ready.clear_in_steps()


def _pop_in_steps[Key, Value](table: MutableMapping[Key, Value]) -> Iterator[list[Value]]:
    """Remove all items, yielding the removed values in batches."""
    while table:
        yield [table.popitem()[1] for _ in range(min(_FREED_PER_STEP, len(table)))]
