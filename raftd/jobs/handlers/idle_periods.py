"""The idle periods of a restored state, which begin with the new cluster (docs/backups.md).

An unused tube and an open parent are removed unless a client acts within a period. No client can
act between a backup and the start of the new cluster, and the time of that start is not known in
advance. A restore therefore moves these timers out of reach, which a snapshot of any feature level
can express, and one of the cluster's first entries sets them again.
"""

from __future__ import annotations

from typing import cast

from raftd.jobs.containers.timers import Kind
from raftd.jobs.policies import tube_expiry
from raftd.jobs.state import Queue
from raftd.jobs.workflows import parents_and_replacements
from raftd.schema.levels import SCHEDULE_UPDATE_LEVEL

#: A log time that is never reached. A suspended timer is set to this time plus its period.
_SUSPENDED_MS = 1 << 60


def suspend(queue: Queue) -> None:
    """Stop all idle periods until `restart`. Repeating this has no effect."""
    for tube in queue.tubes.values():
        if tube.lease is not None and tube.lease.timer_ms:
            tube_expiry.set_timer(queue, tube, _SUSPENDED_MS + tube.lease.duration_ms)
    for id, parent in queue.workflows.parents.items():
        job, due_ms = queue.jobs.get(id), parent.timer_ms
        if parent.is_open and job is not None and due_ms is not None and due_ms < _SUSPENDED_MS:
            parents_and_replacements.set_timer(queue, id, _SUSPENDED_MS + due_ms - job.created_ms)


def restart(queue: Queue) -> None:
    """Begin the suspended idle periods, if there are any."""
    if queue.level < SCHEDULE_UPDATE_LEVEL:
        return
    while (timer := queue.timers.max()) is not None and timer[0] >= _SUSPENDED_MS:
        due_ms, kind, id = timer
        if kind is Kind.UNUSED:
            tube = queue.tubes[cast(str, id)]
            tube_expiry.reset(queue, tube, tube.is_temporary)
        else:
            due_ms += queue.now_ms - _SUSPENDED_MS
            parents_and_replacements.set_timer(queue, cast(int, id), due_ms)
