"""Choosing the commands for a connection's operation.

An operation is submitted in `Perform`, with two exceptions. A put of one job without options uses
the short command of the line protocol, which is faster to apply. And older commands stand in while
the cluster's feature level is too low: during a rolling upgrade, and in a new cluster until all
members have connected. New operations and fields have no fallback.
"""

from __future__ import annotations

from raftd.schema import commands as c
from raftd.schema import operations as o
from raftd.schema.levels import OPERATIONS_LEVEL, required_level


def to_commands(session: int, operation: o.ConnectionOperation, level: int) -> list[c.Command]:
    """Return the commands that perform `operation` in a cluster at feature level `level`.

    The caller must check their `required_level`. Older commands for a reserve or a kick select
    tubes in the session, and those for a single job have their own reply types.
    """
    if type(operation) is o.Put and operation == o.Put(operation.tube, operation.jobs[:1]):
        job = operation.jobs[0]
        return [c.Put(session, job.pri, job.delay_ms, job.ttr_ms, job.body, operation.tube)]
    # Older commands would drop a newer field.
    if level < OPERATIONS_LEVEL and required_level(operation) < OPERATIONS_LEVEL:
        if type(operation) is o.Reserve:
            return _reserve(session, operation)
        if level < c.Perform.since and (commands := _find_older_commands(session, operation)):
            return commands
    return [c.Perform(session, operation)]


def _reserve(session: int, reserve: o.Reserve) -> list[c.Command]:
    commands: list[c.Command] = [c.Watch(session, tube) for tube in reserve.tubes]
    if "default" not in reserve.tubes:
        commands.append(c.Ignore(session, "default"))
    commands.append(c.Reserve(session, reserve.timeout_ms))
    return commands + [c.Reserve(session, 0)] * (reserve.count - 1)


def _find_older_commands(session: int, operation: o.ConnectionOperation) -> list[c.Command]:
    """Return the commands that had the same effect before `Perform`, or [] if there are none."""
    match operation:
        case o.Put(unique=None, ttl_ms=0, copy_to=(), only_existing=False) as put:
            return [c.PutMany(session, put.tube, put.jobs, put.key, put.fingerprint)]
        case o.Put(unique=o.Unique() as unique, ttl_ms=0, copy_to=(), only_existing=False) as put:
            return [c.PutUnique(session, put.tube, put.jobs[0], unique, put.key, put.fingerprint)]
        case o.Delete([(id, token)], result=b""):
            return [c.Delete(session, id, token)]
        case o.Release([(id, token)], delay_ms, pri):
            return [c.Release(session, id, pri, delay_ms, token)]
        case o.Bury([(id, token)], pri, error=""):
            return [c.Bury(session, id, pri, token)]
        case o.Touch([(id, token)]):
            return [c.Touch(session, id, token)]
        case o.KickJobs([id]):
            return [c.KickJob(session, id)]
        case o.Kick(tube, count):
            return [c.Use(session, tube), c.Kick(session, count)]
        case o.Pause(tube, pause_ms):
            return [c.PauseTube(session, tube, pause_ms)]
        case o.Declare(tube, temporary=False):
            return [c.Declare(session, tube)]
        case o.Undeclare(tube):
            return [c.Undeclare(session, tube)]
        case o.SetPolicies(changes):
            return [c.SetPolicies(session, changes)]
        case o.Replay():
            return [c.Replay(session, operation)]
        case o.SetSchedule() | o.PauseSchedule() | o.RunSchedule():
            return [c.ChangeSchedule(session, operation)]
    return []
