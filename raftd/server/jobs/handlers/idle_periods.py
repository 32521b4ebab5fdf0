"""Idle periods, which begin again after an outage or a restore.

For their effect on tubes, see docs/reference/job-behavior.md: Temporary tubes.

An unused tube and an open parent are removed unless a client acts within a period. A working leader
appends an entry when a timer is due, so a timer that fires late shows that clients could not act.

No client can act between a backup and the start of the new cluster either, and the time of that
start is not known in advance. A restore therefore moves these timers out of reach, which a snapshot
of any feature level can express, and one of the cluster's first entries sets them again.
"""

from typing import cast

from raftd.server.jobs.containers.timers import Kind
from raftd.server.jobs.policies import tube_expiry
from raftd.server.jobs.state import Queue
from raftd.server.jobs.workflows import parents_and_replacements

#: A log time that is never reached. A suspended timer is set to this time plus its period.
_SUSPENDED_MS = 1 << 60
#: The longest delay of a timer that does not count as an outage.
_MAX_DELAY_MS = 1_000


def is_interrupted(queue: Queue, due_ms: int) -> bool:
    """Return whether the cluster was unavailable when a timer that fires now was due."""
    return queue.rules.restarts_idle_periods and queue.now_ms - due_ms > _MAX_DELAY_MS


def suspend(queue: Queue) -> None:
    """Stop all idle periods until `restart`. Repeating this has no effect."""
    for tube in queue.tubes.values():
        if tube.lease is not None and tube.lease.timer_ms:
            tube_expiry.set_timer(queue, tube, _SUSPENDED_MS + tube.lease.duration_ms)
    for id, parent in queue.workflows.parents.items():
        job, due_ms = queue.jobs.get(id), parent.timer_ms
        if parent.is_open and job is not None and due_ms is not None and due_ms < _SUSPENDED_MS:
            period_ms = parent.find_period_ms(job.created_ms)
            parents_and_replacements.set_timer(queue, id, _SUSPENDED_MS + period_ms)


def restart(queue: Queue) -> None:
    """Begin the suspended idle periods, if there are any."""
    if not queue.rules.restarts_idle_periods:
        return
    while (timer := queue.timers.max()) is not None and timer[0] >= _SUSPENDED_MS:
        due_ms, kind, id = timer
        if kind is Kind.UNUSED:
            tube = queue.tubes[cast(str, id)]
            tube_expiry.reset(queue, tube, tube.is_temporary)
        else:
            parents_and_replacements.restart_period(queue, cast(int, id), due_ms - _SUSPENDED_MS)
