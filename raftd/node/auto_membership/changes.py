"""Execution and auditing of automatic membership changes."""

from __future__ import annotations

from raftd.node.admin import OnResult, describe_admin_request
from raftd.node.node import Node
from raftd.raft.admin_results import AdminOutcome, AdminResult
from raftd.raft.messages import AdminRequest
from raftd.schema.commands import LogIn, Operate
from raftd.schema.users import Login

#: The login shown in the audit log. No user can have this name, because it contains a space.
_LOGIN = Login("node", "automatic membership")


def change_membership(node: Node, request: AdminRequest, on_result: OnResult) -> None:
    """Execute a request, and record it in the audit log unless the cluster refuses it.

    Refused requests are retried indefinitely, so recording them would flood the audit log.
    """

    def finished(result: AdminResult) -> None:
        if node.supports_users and (result.is_done or result.outcome is AdminOutcome.UNKNOWN):
            session = node.open_session(lambda: None)
            record = Operate(session.number, *describe_admin_request(request))
            session.submit(LogIn(session.number, _LOGIN), lambda reply, index: None)
            session.submit(record, lambda reply, index: session.close())
            node.wake()
        on_result(result)

    node.administer(request, finished)
