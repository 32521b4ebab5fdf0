"""Checks and adjustments that the client listener applies before it submits an operation."""

from itertools import islice

from msgspec.structs import replace

from raftd.common.limits import (
    MAX_COMPANION_BYTES,
    MAX_CREDIT,
    MAX_DELIVERED_BYTES,
    MAX_PUT_BYTES,
    SMALL_RESULT_BYTES,
)
from raftd.protocol.schema import operations
from raftd.protocol.schema import replies as r
from raftd.protocol.schema.levels import find_hidden_fields
from raftd.protocol.schema.policy import PolicyChange
from raftd.protocol.schema.users import Login
from raftd.protocol.wire import client as w
from raftd.protocol.wire.fingerprints import compute_fingerprint
from raftd.protocol.wire.job_sizes import find_oversize
from raftd.protocol.wire.policy_document import find_policy_problem
from raftd.raft.admin_results import AdminOutcome
from raftd.server.jobs.machine import StateMachine
from raftd.server.jobs.placement import apply_defaults
from raftd.server.listeners.auth.read_permissions import (
    PermissionsGetter,
    hide_unreadable_origin,
    keep_hidden_dead_letter,
)
from raftd.server.node.gateway.ordered_channel import count_put_bytes
from raftd.server.node.state import NodeState

#: Maximum bytes that are hashed in search of a put's parent, and the overhead of each job.
_MAX_HASHED_BYTES, _JOB_BYTES = 8 << 20, 100

_WITH_BODY = (operations.StoreResultRecord, operations.Checkpoint, operations.Signal)
#: Frequent operations that carry no data, and that `find_rejection`, `prepare` and `max_bytes`
#: therefore need not see.
WITHOUT_DATA = frozenset({operations.Flow, operations.Touch, operations.StartJobs})

DRAINING = w.Failed(
    AdminOutcome.DRAINING, "this node is draining and rejects new jobs; use another node"
)


def find_rejection(
    operation: operations.Operation, node: NodeState
) -> w.Failed | r.JobTooBig | None:
    """Return an error reply if the operation's jobs or its result are too large, otherwise None."""
    other_bytes = 0
    if type(operation) is operations.Put:
        if len(operation.jobs) == 1:
            return r.JobTooBig() if len(operation.jobs[0].body) > node.max_job_size else None
        sizes = [len(job.body) for job in operation.jobs]
        other_bytes = sum(map(len, operation.traits))
    elif type(operation) is operations.Delete:
        return _find_result_rejection(operation, node) if operation.result else None
    elif type(operation) is operations.Checkpoint and operation.child is not None:
        return find_rejection(operation.child, node)
    elif isinstance(operation, _WITH_BODY):
        return r.JobTooBig() if len(operation.body) > node.max_job_size else None
    elif type(operation) is operations.DeleteAndPut:
        delete = operations.Delete([operation.job], operation.result)
        if rejection := _find_result_rejection(delete, node):
            return rejection
        sizes = [len(job.body) for put in operation.puts for job in put.jobs]
        # Unlike the jobs of a put, successors have separate headers.
        other_bytes = sum(map(count_put_bytes, operation.puts)) - sum(sizes)
        if len(sizes) == 2 and min(sizes) <= MAX_COMPANION_BYTES:
            sizes = [max(sizes)]
    elif type(operation) is operations.SetSchedule and operation.plan is not None:
        sizes = [len(operation.plan.job.body)]
    else:
        return None
    if (oversize := find_oversize(sizes, node.max_job_size, MAX_PUT_BYTES, other_bytes)) is None:
        return None
    if oversize.exceeds_total:
        return w.Failed(
            AdminOutcome.INVALID, f"jobs: the total size must be at most {MAX_PUT_BYTES} bytes"
        )
    return r.JobTooBig()


def _find_result_rejection(delete: operations.Delete, node: NodeState) -> w.Failed | None:
    # Each job stores the result, and can evict as many bytes of older results.
    max_size = node.max_result_size if len(delete.jobs) == 1 else SMALL_RESULT_BYTES
    if len(delete.result) <= max_size:
        return None
    return w.Failed(AdminOutcome.INVALID, f"result: must be at most {max_size:,} bytes")


def add_fingerprint(
    request: w.OperationRequest, put: operations.Put, machine: StateMachine, login: Login | None
) -> operations.Put:
    """Return a put that has an idempotency key with a fingerprint.

    A key that was stored below feature level 11 can lack one, and a retry must match that.
    """
    if put.fingerprint:
        return put
    now_ms = machine.now_ms
    used = machine.keys.find(machine.access.scope_key(login, put.key, now_ms), now_ms)
    if used is not None and not used.fingerprint:
        return put
    return replace(put, fingerprint=_compute_fingerprint(request, put))


def match_earlier_sibling(
    request: w.OperationRequest, put: operations.Put, machine: StateMachine, token: bytes
) -> operations.Put:
    """Return `put` with the stored fingerprint of its key, if it only lacks its earlier parent.

    A child loses its parent when it dies. After a replay, its worker thus repeats the put of a
    sibling without the parent. `token` identifies the worker's session.
    """
    former_ids = machine.workflows.former_parent_ids
    if not former_ids.count or put.parent:
        return put
    session, now_ms = machine.clients.by_token.get(token), machine.now_ms
    key = machine.access.scope_key(session.login if session else None, put.key, now_ms)
    used = machine.keys.find(key, now_ms)
    if session is None or used is None or used.fingerprint == put.fingerprint:
        return put
    parents = dict.fromkeys(former_ids.get(id) for _, id in islice(session.reserved, MAX_CREDIT))
    size_bytes = count_put_bytes(put) + _JOB_BYTES * len(put.jobs)
    for parent in islice(filter(None, parents), 1 + _MAX_HASHED_BYTES // max(1, size_bytes)):
        if _compute_fingerprint(request, replace(put, parent=parent)) == used.fingerprint:
            return replace(put, fingerprint=used.fingerprint)
    return put


def _compute_fingerprint(request: w.OperationRequest, put: operations.Put) -> bytes:
    run_at_s = None if request.run_at_ms is None else request.run_at_ms / 1000
    return compute_fingerprint(put, [run_at_s] * len(put.jobs))


def prepare(
    operation: operations.Operation,
    machine: StateMachine,
    get_permissions: PermissionsGetter,
    client_level: int,
) -> operations.Operation:
    """Prepare an operation for the log: apply tube defaults, and ensure that it neither reveals an
    unreadable source tube nor unsets a part of a policy that the client cannot see."""
    if type(operation) is operations.Put:
        return _with_defaults(operation, machine)
    if type(operation) is operations.DeleteAndPut:
        return replace(operation, puts=[_with_defaults(put, machine) for put in operation.puts])
    if type(operation) is operations.Checkpoint and operation.child is not None:
        return replace(operation, child=_with_defaults(operation.child, machine))
    if type(operation) is operations.SetPolicies:
        permissions = get_permissions()
        changes = (_keep_newer_fields(each, machine, client_level) for each in operation.changes)
        return operations.SetPolicies(
            [keep_hidden_dead_letter(permissions, change) for change in changes]
        )
    if type(operation) is operations.Replay:
        return hide_unreadable_origin(get_permissions(), operation)
    return operation


def _keep_newer_fields(change: PolicyChange, machine: StateMachine, level: int) -> PolicyChange:
    """Keep the fields of the current policy that a client at feature level `level` does not know,
    unless they conflict with the fields that it has set."""
    tube = machine.policies.tubes.get(change.tube)
    if change.policy is None or tube is None or tube.policy is None:
        return change
    policy = change.policy
    for name, value in find_hidden_fields(tube.policy, level).items():
        if not find_policy_problem(kept := replace(policy, **{name: value})):
            policy = kept
    return replace(change, policy=policy)


def _with_defaults(put: operations.Put, machine: StateMachine) -> operations.Put:
    """Replace a missing priority or time to run with the tube's default, as known to this node."""
    tube = machine.policies.tubes.get(put.tube)
    policy = tube.policy if tube is not None else None
    if policy is None or (policy.default_pri is None and not policy.default_ttr_ms):
        return put
    selected = put.takes_default_pri, put.takes_default_ttr
    return replace(
        put, jobs=[apply_defaults(machine, put.tube, job, *selected) for job in put.jobs]
    )


def describe(operation: operations.Operation) -> str:
    """Return a description of an operation for log messages."""
    tubes = getattr(operation, "tubes", None) or [getattr(operation, "tube", "")]
    return f"{type(operation).__name__.lower()} {' '.join(tubes)}".strip()


def max_bytes(operation: operations.Operation) -> int:
    """Return the maximum size of the bodies or the result in an operation or its reply."""
    if type(operation) is operations.Put:
        return operations.total_body_bytes(operation.jobs) + sum(map(len, operation.traits))
    if type(operation) is operations.Delete:
        return sum(map(len, operation.results)) if operation.results else len(operation.result)
    if type(operation) is operations.Checkpoint and operation.child is not None:
        return count_put_bytes(operation.child) + len(operation.traits)
    if isinstance(operation, _WITH_BODY):
        return len(operation.body) + len(getattr(operation, "traits", b""))
    if type(operation) is operations.DeleteAndPut:
        # Unlike the jobs of a put, successors have separate headers.
        return len(operation.result) + sum(map(count_put_bytes, operation.puts))
    if isinstance(operation, operations.Reserve | operations.StopReserving):
        return MAX_DELIVERED_BYTES
    return 0
