"""Results of administrative requests: codes for programs and messages for users."""

from enum import IntEnum

import msgspec

from raftd.common.errors import RaftdError


class AdminOutcome(IntEnum):
    """The outcome of an administrative request.

    Programs compare codes, never messages. The codes are part of the peer and client protocols, so
    their meaning must not change once released.
    """

    DONE = 0
    #: The request may have taken effect. Check the member list to find out.
    UNKNOWN = 1
    #: The request is invalid. This and all higher codes mean that nothing was changed.
    INVALID = 2
    BUSY = 3
    DRAINING = 4
    NO_LEADER = 5
    NOT_LEADER = 6
    #: The leader has not committed an entry in its term yet (R23).
    LEADER_NOT_READY = 7
    CHANGE_IN_PROGRESS = 8
    TRANSFER_IN_PROGRESS = 9
    TRANSFER_FAILED = 10
    ALREADY_LEADER = 11
    ALREADY_MEMBER = 12
    ALREADY_VOTER = 13
    NOT_MEMBER = 14
    NOT_VOTER = 15
    #: The id belonged to a former member.
    ID_USED_BEFORE = 16
    ADDRESS_IN_USE = 17
    NOT_CAUGHT_UP = 18
    #: The node has not replied to the leader within an election timeout.
    NOT_ACTIVE = 19
    LAST_VOTER = 20
    #: The remaining voters would not have a quorum.
    NO_MAJORITY_LEFT = 21
    NO_SNAPSHOT = 22
    #: The client is not authenticated or lacks the required permission.
    NOT_AUTHORIZED = 23


class AdminResult(msgspec.Struct, frozen=True, gc=False):
    """An outcome and its explanation, which is empty on success."""

    outcome: AdminOutcome
    text: str = ""

    @property
    def is_done(self) -> bool:
        return self.outcome is AdminOutcome.DONE


DONE = AdminResult(AdminOutcome.DONE)


class AdminRefused(RaftdError):
    """An administrative request cannot be carried out. Nothing was changed."""

    def __init__(self, outcome: AdminOutcome, text: str) -> None:
        super().__init__(text)
        self.result = AdminResult(outcome, text)
