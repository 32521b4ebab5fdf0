"""Administrative requests, which any node accepts and forwards to the leader.

The node that received the request returns the result. Requests are not replicated: if the leader
fails, their outcome is `AdminOutcome.UNKNOWN`.
"""

from collections.abc import Callable
from dataclasses import dataclass

from raftd.common.errors import NotLeader
from raftd.raft.admin_results import DONE, AdminOutcome, AdminRefused, AdminResult
from raftd.raft.core import Raft
from raftd.raft.membership import add_learner, promote, remove
from raftd.raft.membership_changes import Change
from raftd.raft.messages import (
    AddMember,
    Admin,
    AdminReply,
    AdminRequest,
    PromoteMember,
    RemoveMember,
    TransferLeadership,
)
from raftd.server.node.environment import generate_request_numbers

#: Ticks to wait for a reply from a leader that has been replaced.
OLD_LEADER_REPLY_TICKS = 100
#: Ticks to wait for the leader's reply (10 s), which allows time for an election.
ADMIN_TIMEOUT_TICKS = 1_000
#: Ticks to wait for a leader to be elected: the longest an election normally takes.
LEADER_WAIT_TICKS = 500
#: Maximum number of pending requests from this node's clients.
MAX_ADMIN_REQUESTS = 64

#: Called once with the result of a request.
OnResult = Callable[[AdminResult], None]

#: Refusals that a reply from a follower could remove.
_MISSING_REPLIES = (
    AdminOutcome.NOT_ACTIVE,
    AdminOutcome.NOT_CAUGHT_UP,
    AdminOutcome.NO_MAJORITY_LEFT,
)

_ADMIN_ACTIONS: dict[type, str] = {
    TransferLeadership: "transfer-lead",
    AddMember: "add-member",
    PromoteMember: "promote-member",
    RemoveMember: "remove-member",
}


def describe_admin_request(request: AdminRequest) -> tuple[str, str]:
    """Return the action and its target for the audit log."""
    return _ADMIN_ACTIONS[type(request)], f"node {request.node}"


@dataclass
class _ForwardedRequest:
    """A request that was forwarded to `leader` and is awaiting a reply."""

    request: AdminRequest
    on_result: OnResult
    leader: int
    until_tick: int


class Administration:
    """A node's administrative requests. `send` sends a message to another node."""

    def __init__(self, raft: Raft, send: Callable[[int, Admin | AdminReply], None]) -> None:
        self._raft = raft
        self._send = send
        self._numbers = generate_request_numbers(raft.incarnation)
        #: Forwarded requests by number.
        self._forwarded: dict[int, _ForwardedRequest] = {}
        #: The current leadership transfer: target, callback and deadline tick.
        self._transfer: tuple[int, OnResult, int] | None = None
        #: Membership changes in the log: term, index and callback.
        self._changes: list[tuple[int, int, OnResult]] = []
        #: Requests that this leader is too new to decide.
        self._deferred: list[tuple[AdminRequest, OnResult]] = []
        #: Requests waiting for a leader to be elected, with their deadlines.
        self._without_leader: list[tuple[AdminRequest, OnResult, int]] = []

    def submit(self, request: AdminRequest, on_result: OnResult) -> None:
        """Process a request from a local client."""
        leader = self._raft.leader
        queues = (self._forwarded, self._without_leader, self._deferred, self._changes)
        if sum(map(len, queues)) >= MAX_ADMIN_REQUESTS:
            text = "too many administrative requests are in progress: nothing was changed"
            on_result(AdminResult(AdminOutcome.BUSY, f"{text}. Try again later"))
        elif self._raft.is_leader:
            self._execute(request, on_result)
        elif leader:
            number = next(self._numbers)
            self._forwarded[number] = _ForwardedRequest(
                request, on_result, leader, self._raft.tick_count + ADMIN_TIMEOUT_TICKS
            )
            self._send(leader, Admin(number, request))
        else:
            self._without_leader.append(
                (request, on_result, self._raft.tick_count + LEADER_WAIT_TICKS)
            )

    def receive(self, sender: int, message: Admin | AdminReply) -> None:
        """Process a message from another node."""
        if type(message) is Admin:
            number = message.number
            self._execute(
                message.request,
                lambda result: self._send(sender, AdminReply(number, result.outcome, result.text)),
            )
        elif type(message) is AdminReply and message.number in self._forwarded:
            self._forwarded.pop(message.number).on_result(
                AdminResult(message.outcome, message.text)
            )

    def _execute(self, request: AdminRequest, on_result: OnResult) -> None:
        try:
            match request:
                case TransferLeadership(node=node):
                    self._begin_transfer(node, on_result)
                case AddMember(node=node, address=address):
                    self._change(
                        lambda configuration: add_learner(configuration, node, address), on_result
                    )
                case PromoteMember(node=node):
                    replication = self._raft.replication
                    is_caught_up = replication is not None and replication.is_caught_up(node)
                    self._change(
                        lambda configuration: promote(configuration, node, is_caught_up), on_result
                    )
                case RemoveMember(node=node) if (
                    node == self._raft.node and self._raft.leadership.find_transfer_target()
                ):
                    self._transfer_and_resubmit(request, on_result)
                case RemoveMember(node=node):
                    self._change(lambda configuration: remove(configuration, node), on_result)
        except NotLeader:
            on_result(
                AdminResult(
                    AdminOutcome.NOT_LEADER,
                    "the node that processed the request is no longer the leader: try again",
                )
            )
        except AdminRefused as refused:
            if self._is_premature(refused.result.outcome):
                self._deferred.append((request, on_result))
            else:
                on_result(refused.result)

    def _is_premature(self, refusal: AdminOutcome) -> bool:
        """Return whether a refusal may be due only to the recent election of this leader.

        A new leader cannot change the membership before its first commit (R23), and cannot tell a
        stopped node from one whose first reply is still on its way.
        """
        return refusal is AdminOutcome.LEADER_NOT_READY or (
            refusal in _MISSING_REPLIES and self._raft.leadership.is_new
        )

    def _transfer_and_resubmit(self, request: AdminRequest, on_result: OnResult) -> None:
        """Transfer leadership, then submit the request to the new leader.

        This node would be unable to report the result after removing itself.
        """
        self._begin_transfer(
            self._raft.leadership.find_transfer_target(),
            lambda result: (
                on_result(result) if self._raft.is_leader else self.submit(request, on_result)
            ),
        )

    def _begin_transfer(self, target: int, on_result: OnResult) -> None:
        # First report any transfer that timed out on this tick.
        self._poll_transfer()
        self._raft.leadership.transfer(target)
        self._transfer = (target, on_result, self._raft.tick_count + ADMIN_TIMEOUT_TICKS)

    def _change(self, make: Change, on_result: OnResult) -> None:
        self._changes.append((self._raft.term, self._raft.changes.change(make), on_result))

    def poll(self) -> None:
        """Report the results of finished requests. Called once in each loop iteration."""
        if self._without_leader or self._deferred:
            self._poll_waiting()
        if self._changes:
            self._poll_changes()
        if self._transfer:
            self._poll_transfer()
        if self._forwarded:
            self._poll_forwarded()

    def _poll_waiting(self) -> None:
        """Retry the requests that are waiting for a leader, or that it has deferred."""
        raft = self._raft
        without_leader, self._without_leader = self._without_leader, []
        for request, on_result, until_tick in without_leader:
            if raft.leader:
                self.submit(request, on_result)
            elif raft.tick_count >= until_tick:
                on_result(
                    AdminResult(
                        AdminOutcome.NO_LEADER, "no leader is known: try again when one is elected"
                    )
                )
            else:
                self._without_leader.append((request, on_result, until_tick))
        deferred, self._deferred = self._deferred, []
        for request, on_result in deferred:
            self._execute(request, on_result)

    def _poll_forwarded(self) -> None:
        """Complete forwarded requests to which the leader has not replied."""
        raft = self._raft
        for number, forwarded in list(self._forwarded.items()):
            if raft.leader not in (0, forwarded.leader):
                if forwarded.request == TransferLeadership(raft.leader):
                    del self._forwarded[number]
                    forwarded.on_result(DONE)
                    continue
                forwarded.until_tick = min(
                    forwarded.until_tick, raft.tick_count + OLD_LEADER_REPLY_TICKS
                )
            if raft.tick_count >= forwarded.until_tick:
                del self._forwarded[number]
                text = (
                    f"the leader (node {forwarded.leader}) has not replied: "
                    "the request may or may not have taken effect"
                )
                forwarded.on_result(AdminResult(AdminOutcome.UNKNOWN, text))

    def _poll_transfer(self) -> None:
        """Report a transfer's result when a leader is known, or after `ADMIN_TIMEOUT_TICKS`."""
        raft = self._raft
        if self._transfer is None or raft.is_transferring:
            return
        target, on_result, until_tick = self._transfer
        if not raft.leader and raft.tick_count < until_tick:
            return
        self._transfer = None
        if raft.is_leader:
            text = (
                f"node {target} did not become leader within an election timeout: "
                f"node {raft.node} remains the leader"
            )
            on_result(AdminResult(AdminOutcome.TRANSFER_FAILED, text))
        elif raft.leader == target:
            on_result(DONE)
        elif raft.leader:
            text = f"node {raft.leader} became leader, not node {target}"
            on_result(AdminResult(AdminOutcome.TRANSFER_FAILED, text))
        else:
            text = f"node {raft.node} is no longer the leader, and the new leader is unknown"
            on_result(AdminResult(AdminOutcome.UNKNOWN, text))

    def _poll_changes(self) -> None:
        """Report the results of membership changes.

        A change is complete when it is committed and the cluster has left the joint configuration.
        If this node is no longer the leader, it may never learn the outcome and reports it as
        unknown.
        """
        raft = self._raft
        for change in list(self._changes):
            term, index, on_result = change
            if (
                raft.log.commit_index >= index
                and raft.log.term_at(index) in (term, None)
                and self._is_change_complete
            ):
                self._changes.remove(change)
                on_result(DONE)
            elif raft.term != term or not raft.is_leader:
                self._changes.remove(change)
                text = (
                    "the leader has changed: `raftd member list` shows whether the change succeeded"
                )
                on_result(AdminResult(AdminOutcome.UNKNOWN, text))

    @property
    def _is_change_complete(self) -> bool:
        membership = self._raft.membership
        return membership.index <= self._raft.log.commit_index and not membership.latest.outgoing
