"""Read the policies of a worker's tubes, if its user has the permission.

The policy of a tube that has none is empty. A policy that cannot be read is None.
"""

from collections.abc import Callable
from weakref import WeakKeyDictionary

from raftd.client import internal
from raftd.client.calls import tubes as tube_calls
from raftd.client.drivers.base import Driver
from raftd.client.errors import NotAuthorized, RaftdError
from raftd.protocol.wire.policy_document import PolicyDocument, TubePolicy
lazy from raftd.client import Client

#: The tubes that each client does not read again, because the node logs each rejected request.
_unreadable: WeakKeyDictionary[Driver, set[str]] = WeakKeyDictionary()


def find_unreadable(client: Driver) -> set[str]:
    """Return the tubes for which the client is known to lack the read right."""
    return _unreadable.setdefault(client, set())


def read_policy(client: Client, tube: str) -> PolicyDocument | None:
    """Return the policy of a tube."""
    if tube in find_unreadable(client):
        return None
    try:
        found: TubePolicy | RaftdError | None = client.policy(tube)
    except RaftdError as error:
        found = error
    return _to_policy(client, tube, found)


def request_policy(
    client: Driver, tube: str, on_read: Callable[[PolicyDocument | None], None]
) -> None:
    """Read the policy of a tube in the background. `on_read` must not block."""
    call = tube_calls.policy(tube)
    if tube in find_unreadable(client):
        on_read(None)
    else:
        internal.submit(
            client, call, lambda reply: on_read(_to_policy(client, tube, call.to_outcome(reply)))
        )


def _to_policy(
    client: Driver, tube: str, found: TubePolicy | RaftdError | None
) -> PolicyDocument | None:
    if isinstance(found, NotAuthorized):
        find_unreadable(client).add(tube)
    if isinstance(found, RaftdError):
        return None
    return PolicyDocument() if found is None else found.policy
