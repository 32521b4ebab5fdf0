"""The list of commands is frozen. New features are operations."""

from typing import get_args

from raftd.protocol.schema import commands as c

#: The short commands of the line protocol.
LINE = {
    *(c.Put, c.Use, c.Watch, c.Ignore, c.Reserve, c.ReserveJob, c.Delete, c.Release, c.Bury),
    *(c.BulkPut, c.Touch, c.Kick, c.KickJob, c.PauseTube),
}
#: Commands for sessions, users and the cluster.
SESSIONS = {
    *(c.CloseSession, c.Leave, c.ReleaseSessions, c.Attach, c.AttachAs, c.Detach),
    *(c.LogIn, c.Operate, c.ChangeAccess),
}
#: Commands that the topic API still needs: a put into a declared tube, and undoing a delete.
TOPICS = {c.PutMany, c.PutBack}
#: Commands that are sent only below the feature level of `Perform`.
REPLACED = {c.Declare, c.Undeclare, c.SetPolicies, c.PutUnique, c.Replay, c.ChangeSchedule}
#: Commands that no client may send, and that therefore cannot be operations.
OF_NODES = {c.SetAside, c.Liveness}
WRAPPERS = {c.Perform, c.SessionRequest}


def test_no_command_is_added_or_removed():
    assert set(get_args(c.Command)) == LINE | SESSIONS | TOPICS | REPLACED | OF_NODES | WRAPPERS, (
        "add an operation instead of a command (CONTRIBUTING.md); old commands must still decode"
    )
