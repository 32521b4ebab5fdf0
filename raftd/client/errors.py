"""Client exceptions. The exception type indicates whether the request took effect."""

import builtins

from raftd.common.errors import RaftdError as RaftdError  # the base class of all errors


class Unreachable(RaftdError):
    """No node was reachable in time. The request did not take effect."""


class TimedOut(RaftdError):
    """The request took effect, but its reply was late. In `wait`, the job has not ended yet."""


class OutcomeUnknown(RaftdError):
    """The request was sent, but no reply arrived. It may have taken effect, or may do so later."""


#: The exceptions raised when a request receives no reply.
CONNECTION_ERRORS = (Unreachable, OutcomeUnknown, TimedOut)


class Refused(RaftdError):
    """The cluster rejected the request, which did not take effect. The message gives the reason."""


class NotFound(Refused):
    """The job, tube or schedule does not exist."""


class ResultGone(NotFound):
    """A result is missing, or the results of a parent's children are incomplete.

    The message states the cause.
    """


class TooLarge(Refused):
    """A job or its result exceeds the cluster's size limit."""


class TubeFull(Refused):
    """The tube is full or, with a subclass, the memory or the disk. Try again later."""


class MemoryFull(TubeFull):
    """A node has no memory for the request. The message names the node and the remedy."""


class DiskFull(TubeFull):
    """Too few nodes have free disk space. The message names those that are low on space."""


class OverQuota(Refused):
    """The user's quota is exhausted: too many recent puts, or too many tubes."""


#: The exceptions for a request that can succeed when the cluster or the user has room again.
NO_ROOM_ERRORS = (TubeFull, OverQuota)


class Draining(Refused):
    """All known nodes are draining, and reject new jobs. Try again later."""


class NotAuthorized(Refused):
    """Authentication failed, or the user lacks permission."""


class Conflict(Refused):
    """Another client has changed the policy or schedule."""


class KeyReused(Refused):
    """The idempotency key was used for a different put, or a successor's unique key is held."""


class LostReservation(RaftdError):
    """The job's reservation has expired, or its session has ended.

    Another worker may have reserved the job.
    """


class StaleToken(LostReservation, NotFound):
    """The token does not match the job's current reservation.

    This is also a `NotFound`, because no job has this id and token.
    """


#: The reason if the cluster has no room for a request of a running task.
ALLOWANCE_USED_UP = "the allowance for running tasks is used up"


def version_conflict(name: str, version: int) -> Conflict:
    """Return a Conflict for a policy or schedule now at `version` (0 if it does not exist)."""
    state = f"is now at version {version}" if version else "does not exist"
    return Conflict(f"version conflict: {name} {state}; review the current state and try again")


def is_built_in_error(name: str) -> bool:
    """Return whether `name` is the name of a built-in exception class."""
    found = getattr(builtins, name, None)
    return isinstance(found, type) and issubclass(found, BaseException)


def describe_error(error: BaseException | str) -> str:
    """Return an error's message, escaping characters that cannot be encoded.

    A class that could be mistaken for a built-in class is named with its module.
    """
    kind = type(error)
    name = kind.__name__
    if kind.__module__ != "builtins" and is_built_in_error(name):
        name = f"{kind.__module__}.{kind.__qualname__}"
    try:
        text = error if isinstance(error, str) else f"{name}: {error}".removesuffix(": ")
    except BaseException:  # the exception's __str__ can fail, or call sys.exit
        text = name
    return text.encode(errors="backslashreplace").decode()
