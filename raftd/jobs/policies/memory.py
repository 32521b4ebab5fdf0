"""An estimate of the memory that the state uses, computed in constant time.

The resident size of the process is unsuitable for a limit, because it does not fall when jobs are
deleted. The estimate is an upper bound for a state that was loaded from a snapshot, in which no
objects are shared. It differs between nodes by the large bodies that they have in memory, so
transitions must not use it. `tests/jobs/policies/test_memory.py` measures the constants. The
table of endings has a fixed size, and counts as part of the process.
"""

from __future__ import annotations

from raftd.jobs.state import Queue
from raftd.jobs.workflows.tables import Workflows
from raftd.limits import MAX_PROGRESS_LENGTH

# Bytes for each item, without the bodies and strings that are counted by their length.
_JOB_BYTES = 350
_ACTIVITY_BYTES = 150
_LARGE_BODY_BYTES = 120
_TIMER_BYTES = 110
_RESERVATION_BYTES = 90
_POLICY_RECORD_BYTES = 290
_UNIQUE_KEY_BYTES = 80
_TTL_BYTES = 50
_DETAILS_BYTES = 200
_ATTEMPT_BYTES = 200 + MAX_PROGRESS_LENGTH
_MEMBER_BYTES = 250
_GROUP_BYTES = 950
_TUBE_GROUPS_BYTES = 1_000
_PARENT_BYTES = 500
_PENDING_CHILD_BYTES = 110
_CHILD_BYTES = 9
_IDEMPOTENCY_KEY_BYTES = 430
_RESULT_BYTES = 450
_TUBE_BYTES = 900
_POLICY_BYTES = 350
_WATCH_BYTES = 100
_CONNECTION_BYTES = 600
_SESSION_BYTES = 1_100
_SCHEDULE_BYTES = 900
_USER_BYTES = 500
_GRANT_OR_TOKEN_BYTES = 300
_AUDIT_RECORD_BYTES = 300


def estimate_bytes(queue: Queue) -> int:
    """Return the approximate memory that the whole state uses."""
    bodies, policies, access, clients = queue.bodies, queue.policies, queue.access, queue.clients
    connections = len(queue.closing)
    for gateway in queue.gateways.values():
        connections += len(gateway.sessions)
    return (
        len(queue.jobs) * _JOB_BYTES
        + queue.activities * _ACTIVITY_BYTES
        + bodies.inline_bytes
        + (len(bodies.resident) + bodies.stored_jobs) * _LARGE_BODY_BYTES
        + len(queue.timers) * _TIMER_BYTES
        + queue.counts.reserved * _RESERVATION_BYTES
        + clients.error_bytes
        + len(policies.policy_records) * _POLICY_RECORD_BYTES
        + len(policies.unique) * _UNIQUE_KEY_BYTES
        + policies.unique_key_bytes
        + len(policies.ttls) * _TTL_BYTES
        + len(queue.tracking.details) * _DETAILS_BYTES
        + queue.tracking.details_bytes
        + len(queue.tracking.attempts) * _ATTEMPT_BYTES
        + _estimate_workflow_bytes(queue.workflows, len(queue.tubes))
        + estimate_key_bytes(queue)
        + estimate_result_bytes(queue)
        + len(queue.tubes) * _TUBE_BYTES
        + len(policies.tubes) * _POLICY_BYTES
        + queue.watches * _WATCH_BYTES
        + connections * _CONNECTION_BYTES
        + len(clients.sessions) * _SESSION_BYTES
        + len(queue.schedules.by_name) * _SCHEDULE_BYTES
        + queue.schedules.body_bytes
        + len(access.users) * _USER_BYTES
        + access.grants_and_tokens * _GRANT_OR_TOKEN_BYTES
        + (len(access.records) + len(access.tube_audit_records)) * _AUDIT_RECORD_BYTES
    )


def _estimate_workflow_bytes(workflows: Workflows, tubes: int) -> int:
    return (
        workflows.members.count * _MEMBER_BYTES
        + workflows.group_count * _GROUP_BYTES
        + workflows.group_name_bytes
        + min(tubes, workflows.group_count) * _TUBE_GROUPS_BYTES
        + workflows.parents.count * _PARENT_BYTES
        + (workflows.parent_ids.count + len(workflows.successors)) * _PENDING_CHILD_BYTES
        + workflows.child_count * _CHILD_BYTES
    )


def estimate_key_bytes(queue: Queue) -> int:
    """Return the approximate memory that idempotency keys use."""
    return len(queue.keys.used) * _IDEMPOTENCY_KEY_BYTES + queue.keys.bytes


def estimate_result_bytes(queue: Queue) -> int:
    """Return the approximate memory that the results of finished jobs use."""
    finished = queue.policies.finished
    return len(finished.jobs) * _RESULT_BYTES + finished.bytes


def count_tubes(size_bytes: int) -> int:
    """Return the number of tubes with a policy that fit in `size_bytes`."""
    return size_bytes // (_TUBE_BYTES + _POLICY_BYTES)
