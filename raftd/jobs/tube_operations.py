"""Operations on tubes: pause, declarations and policies."""

from __future__ import annotations

from raftd.jobs import audit, permissions, policies, reservations
from raftd.jobs import operations as o
from raftd.jobs import replies as r
from raftd.jobs.model import AnySession
from raftd.jobs.queue import Queue
from raftd.jobs.timers import Kind


def pause(queue: Queue, session: AnySession, pause: o.Pause) -> r.Paused | r.NotFound:
    tube = queue.tubes.get(pause.tube)
    if tube is None:
        return r.NotFound()
    audit.record(queue, session, "pause", tube.name)
    tube.cmd_pause_tube += 1
    if tube.pause_until_ms:
        queue.timers.remove((tube.pause_until_ms, Kind.PAUSE, tube.name))
    tube.pause_ms = pause.pause_ms
    tube.pause_until_ms = queue.now_ms + pause.pause_ms if pause.pause_ms else 0
    if pause.pause_ms:
        queue.timers.add((tube.pause_until_ms, Kind.PAUSE, tube.name))
    else:
        reservations.dispatch(queue, tube)
    return r.Paused()


def declare(queue: Queue, session: AnySession, declare: o.Declare) -> r.Declared | r.OverQuota:
    name, access = declare.tube, queue.access
    is_new = name not in queue.topics
    if is_new:
        owner = permissions.identity(queue, session) if access.is_enabled else ""
        if owner and not access.can_declare_tube(session.login, queue.now_ms):
            return r.OverQuota()
        queue.add_topic(name, owner)
        audit.record(queue, session, "declare", name)
    queue.tube(name).is_declared = True
    return r.Declared(is_new)


def undeclare(
    queue: Queue, session: AnySession, undeclare: o.Undeclare
) -> r.Deleted | r.NotFound | r.NotEmpty:
    if undeclare.tube not in queue.topics:
        return r.NotFound()
    tube = queue.tubes[undeclare.tube]
    if tube.jobs:
        return r.NotEmpty(tube.jobs)
    audit.record(queue, session, "undeclare", tube.name)
    owner = queue.topics.pop(tube.name)
    if owner:
        queue.access.declared_counts[owner] -= 1
    tube.is_declared = False
    queue.drop_if_unused(tube)
    return r.Deleted()


def set_policies(
    queue: Queue, session: AnySession, operation: o.SetPolicies
) -> r.PoliciesSet | r.PolicyRefused:
    reply = policies.apply_changes(queue, operation.changes)
    if type(reply) is r.PoliciesSet:
        for change in operation.changes:
            action = "set-policy" if change.policy is not None else "remove-policy"
            audit.record(queue, session, action, change.tube)
    return reply
