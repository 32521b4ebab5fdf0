"""The base classes of messages, and the replies that many requests share."""

import msgspec

from raftd.raft.admin_results import AdminOutcome


class BaseMessage(msgspec.Struct, frozen=True, array_like=True):
    """Base class of messages and their parts. Unknown fields are ignored."""


class BaseRequest(BaseMessage, frozen=True, tag=True):
    """Base class of requests. The client chooses `id`."""

    id: int


class Failed(BaseMessage, frozen=True, tag=41):
    """The request failed. `text` is the error message.

    With `AdminOutcome.UNKNOWN`, the request may have been applied.
    """

    outcome: AdminOutcome
    text: str


def is_authorization_failure(failed: Failed) -> bool:
    """Return whether authentication failed or the user lacks the permission."""
    return failed.outcome is AdminOutcome.NOT_AUTHORIZED


def is_drain_rejection(failed: Failed) -> bool:
    """Return whether a put was rejected because the node is draining."""
    return failed.outcome is AdminOutcome.DRAINING


class Done(BaseMessage, frozen=True, tag=42):
    """The request succeeded and has no other result."""
