"""Shared exceptions."""

import re

import msgspec

#: Exceptions that msgspec raises for invalid data: UnicodeDecodeError for text that is not UTF-8,
#: and RecursionError for deeply nested data.
UNDECODABLE = (msgspec.DecodeError, UnicodeDecodeError, RecursionError)

#: Advice shown when a damaged data directory prevents startup.
ADVICE = "Do not restore an older copy of the directory; see `raftd docs repairs`"


def reduce_error(error: BaseException) -> tuple[object, ...]:
    """Implement `__reduce__` for an exception whose constructor does not accept its `args`."""
    return type(error).__new__, (type(error), *error.args), vars(error)


class RaftdError(Exception):
    """Base class for raftd exceptions. Their messages are shown to users."""


class ConfigError(RaftdError):
    """The configuration is invalid. The message names the invalid key."""


class NotLeader(RaftdError):
    """The node is not the leader. `leader` is the current leader, or 0 if unknown."""

    def __init__(self, leader: int) -> None:
        super().__init__(f"the leader is node {leader}" if leader else "no leader is known")
        self.leader = leader

    __reduce__ = reduce_error


class Overloaded(RaftdError):
    """Too many entries are waiting to be committed. Nothing was proposed."""


class CommandRefused(RaftdError):
    """A `raftd` command failed without changing anything."""


class NoReply(RaftdError):
    """The node is not reachable, or did not send a valid reply. The message is the reason."""


class NodeUnreachable(NoReply):
    """The node is not reachable. No request was sent."""


class NodeNotResponding(NodeUnreachable):
    """The node is not reachable for a reason that can pass, such as a timeout."""


class NodeNotListening(NodeNotResponding):
    """No process is listening on the node's port."""


class LoginFailed(NoReply):
    """Authentication failed. No request was sent."""


class LocalError(RaftdError):
    """A child process failed. The message includes the last lines of its output."""


class LoadError(RaftdError):
    """The load generator received an unexpected reply, or no reply."""


class FrameError(RaftdError):
    """A connection received an invalid frame, or a frame that exceeds the size limit."""


class HelloRefused(FrameError):
    """The node refused the connection. The message is the reason."""


class UnknownUser(HelloRefused):
    """Authentication failed."""


class StorageError(RaftdError):
    """The data directory cannot be used."""


class DirectoryLocked(StorageError):
    """Another process is using the data directory."""


class TooOld(StorageError):
    """The cluster uses features that this version of raftd does not support."""


class Retired(StorageError):
    """No node may use the data directory again, for example because it is an outdated copy."""


class CorruptionError(StorageError):
    """Stored data is damaged. Nothing was changed. The message contains the file and the offset."""

    def __init__(self, problem: str, *notes: str) -> None:
        super().__init__(". ".join((problem, *notes)))
        #: The message without `notes`, which explain the consequences and how to recover.
        self.problem = problem


_STEP = re.compile(r"\.?(\w+)|\[(\d+)\]")
_SHOWN_CHARACTERS = 60


def describe_value(data: object, path: str) -> str:
    """Return the value at `path` in `data`, with a leading space, for an error message.

    `path` has the form `backoff[1]`. Return "" if the value does not exist, or is null, a list or a
    mapping.
    """
    for name, number in _STEP.findall(path):
        if isinstance(data, dict) and name in data:
            data = data[name]
        elif isinstance(data, list) and number and int(number) < len(data):
            data = data[int(number)]
        else:
            return ""
    if not isinstance(data, str | int | float):
        return ""
    text = repr(str(data) if isinstance(data, str) else data)
    return f" {text}" if len(text) <= _SHOWN_CHARACTERS else f" {text[:_SHOWN_CHARACTERS]}…"


def describe_linux_requirement(subject: str) -> str:
    """Return the error message for a feature that is not available on this operating system."""
    return f"{subject} needs Linux: on this system, use the container image"
