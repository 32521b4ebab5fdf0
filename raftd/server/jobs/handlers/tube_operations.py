"""Operations on tubes: pause, declarations, policies and expiration."""

from raftd.common.limits import MAX_SESSION_TUBES
from raftd.protocol.schema import commands as c
from raftd.protocol.schema import operations as o
from raftd.protocol.schema import replies as r
from raftd.protocol.schema.policy import PolicyChange
from raftd.server.jobs import placement, reservations
from raftd.server.jobs.auth import audit, permissions
from raftd.server.jobs.containers.timers import Kind
from raftd.server.jobs.handlers import idle_periods
from raftd.server.jobs.model.session import AnySession, ClientSession
from raftd.server.jobs.model.tube import Tube
from raftd.server.jobs.policies import policy_changes, tube_expiry
from raftd.server.jobs.state import Queue
from raftd.server.jobs.tracking.departures import Departure


def pause(queue: Queue, session: AnySession, pause: o.Pause | c.PauseTube) -> r.Paused | r.NotFound:
    """Begin, replace or end the pause of a tube.

    A pause keeps its tube, so that it outlasts a restart of the workers. `pause-tube` does not, as
    in beanstalkd. Without room or quota for further tubes, a pause still applies while the tube
    exists, because a user must be able to stop a failing tube.
    """
    tube = queue.tubes.get(pause.tube)
    if tube is None:
        return r.NotFound()
    audit.record(queue, session, "pause", tube.name)
    tube.cmd_pause_tube += 1
    if not pause.pause_ms:
        resume(queue, tube)
        return r.Paused()
    _set_pause(queue, tube, pause.pause_ms)
    if (
        type(pause) is o.Pause
        and queue.rules.keeps_paused_tubes
        and not queue.find_tube_rejection(1)
    ):
        _keep_paused_tube(queue, session, tube)
    return r.Paused()


def _keep_paused_tube(queue: Queue, session: AnySession, tube: Tube) -> None:
    if tube.name in queue.kept_by_pause:
        return
    if tube.is_declared or not queue.rules.charges_paused_tubes:
        queue.kept_by_pause.add(tube.name, "")
    elif queue.access.can_keep_tube(session.login, queue.now_ms):
        queue.kept_by_pause.add(tube.name, permissions.identity(queue, session))


def resume(queue: Queue, tube: Tube) -> None:
    _set_pause(queue, tube, 0)
    reservations.dispatch(queue, tube)
    if tube.name in queue.kept_by_pause:
        queue.kept_by_pause.discard(tube.name)
        queue.drop_if_unused(tube)


def _set_pause(queue: Queue, tube: Tube, pause_ms: int) -> None:
    if tube.pause_until_ms:
        queue.timers.remove((tube.pause_until_ms, Kind.PAUSE, tube.name))
    tube.pause_ms = pause_ms
    tube.pause_until_ms = queue.now_ms + pause_ms if pause_ms else 0
    if pause_ms:
        queue.timers.add((tube.pause_until_ms, Kind.PAUSE, tube.name))


def declare(
    queue: Queue, session: AnySession, declare: o.Declare
) -> r.Declared | r.OverQuota | r.TooMany | r.OutOfMemory:
    name, access = declare.tube, queue.access
    is_new = name not in queue.declarations
    if rejection := queue.find_tube_rejection(is_new):
        return rejection
    is_temporary = declare.temporary if is_new else queue.tubes[name].is_temporary
    client = session if isinstance(session, ClientSession) and is_temporary else None
    if client and name not in client.declared and len(client.declared) >= MAX_SESSION_TUBES:
        return r.TooMany()
    if is_new:
        owner = permissions.identity(queue, session)
        is_counted = queue.kept_by_pause.get(name) == owner
        if owner and not is_counted and not access.can_keep_tube(session.login, queue.now_ms):
            return r.OverQuota()
        if name in queue.kept_by_pause:
            queue.kept_by_pause.add(name, "")
        queue.declarations.add(name, owner)
        audit.record(queue, session, "declare", name)
    tube = queue.tube(name)
    tube.is_declared = True
    if client:
        client.add_declared(tube)
    tube_expiry.reset(queue, tube, is_temporary)
    return r.Declared(is_new)


def undeclare(
    queue: Queue, session: AnySession, undeclare: o.Undeclare
) -> r.Deleted | r.NotFound | r.NotEmpty:
    tube = queue.tubes.get(undeclare.tube)
    # Drop the session's reference to a temporary tube even if the tube is not empty.
    if tube and isinstance(session, ClientSession) and session.declared.pop(tube.name, None):
        tube.declaring -= 1
        tube_expiry.renew(queue, [tube])
        queue.drop_if_unused(tube)
    if tube is None or not tube.is_declared:
        return r.NotFound()
    if tube.jobs:
        return r.NotEmpty(tube.jobs)
    audit.record(queue, session, "undeclare", tube.name)
    _remove_declaration(queue, tube)
    return r.Deleted()


def _remove_declaration(queue: Queue, tube: Tube) -> None:
    queue.declarations.discard(tube.name)
    tube.is_declared = False
    queue.kept_by_pause.discard(tube.name)
    tube_expiry.reset(queue, tube, is_temporary=False)
    queue.drop_if_unused(tube)


def set_policies(
    queue: Queue, session: AnySession, operation: o.SetPolicies
) -> r.PoliciesSet | r.PolicyRefused | r.OutOfMemory:
    added = sum(
        change.policy is not None and change.tube not in queue.policies.tubes
        for change in operation.changes
    )
    if rejection := queue.find_tube_rejection(added):
        return rejection
    reply = policy_changes.apply_changes(queue, operation.changes)
    if type(reply) is r.PoliciesSet:
        for change in operation.changes:
            action = "set-policy" if change.policy is not None else "remove-policy"
            audit.record(queue, session, action, change.tube)
    return reply


def lease_timed_out(queue: Queue, tube: Tube) -> None:
    """Perform one step of removing a tube, unless it was used since the timer was set.

    Each step removes one job and sets the timer to fire again immediately, so that the work is
    limited by the entry's budget. The last step removes the declaration and the policy.
    """
    assert tube.lease is not None
    if idle_periods.is_interrupted(queue, tube.lease.timer_ms):
        tube_expiry.renew(queue, [tube])
    due_ms = tube.lease.used_ms + tube.lease.duration_ms
    if tube.is_in_use or due_ms > queue.now_ms:
        tube_expiry.set_timer(queue, tube, 0 if tube.is_in_use else due_ms)
        return
    queue.work_units += queue.costs.eviction
    if first := tube.ready.min() or tube.delayed.min() or tube.buried.min():
        tube_expiry.set_timer(queue, tube, queue.now_ms)  # other due timers fire first
        job = queue.jobs[first[1]]
        reservations.dequeue(queue, [job])
        queue.policies.expired += 1
        placement.discard(queue, job, Departure.TUBE_EXPIRED)
        return
    _remove_declaration(queue, tube)
    if tube.policy is not None:
        policy_changes.apply_changes(queue, [PolicyChange(tube.name, None)])
