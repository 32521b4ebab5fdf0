"""The search for a node that knows a leader. `core/leader_search.py` explains its purpose."""

import threading
from collections.abc import Callable
from contextlib import suppress
from functools import partial

from raftd.client.core.leader_search import LeaderSearch
from raftd.client.core.node_choice import Target
from raftd.common.errors import RaftdError
from raftd.protocol.connection.admin import AdminConnection
from raftd.protocol.connection.credentials import CredentialFiles
from raftd.protocol.connection.lookup import find_ips
from raftd.protocol.connection.tls import TlsFiles
from raftd.protocol.wire.client import Members, MembersRequest

#: Seconds for each step of a request. A node may have to hash a password.
_TIMEOUT_S = 5.0


def start_search(tls: TlsFiles | None, credentials: CredentialFiles, search: LeaderSearch) -> None:
    """Run a search in a daemon thread. Its connections have no session."""
    knows_leader = partial(_knows_leader, tls, credentials, search.cluster_id)
    try:
        threading.Thread(
            target=_search, args=(search, knows_leader), name="raftd search", daemon=True
        ).start()
    except RuntimeError:  # the interpreter is exiting, or there are too many threads
        search.is_running = False


def _search(search: LeaderSearch, knows_leader: Callable[[Target], bool]) -> None:
    try:
        search.found = next(filter(knows_leader, search.targets), None)
    finally:
        search.is_running = False


def _knows_leader(
    tls: TlsFiles | None, credentials: CredentialFiles, cluster_id: bytes, target: Target
) -> bool:
    try:
        ips = [target.ip] if target.ip else find_ips(target.host)
    except OSError, UnicodeError:
        return False
    for ip in ips:
        with (
            suppress(RaftdError),  # a node that is unreachable or refuses the client is of no use
            AdminConnection((target.host, target.port), _TIMEOUT_S, tls, credentials, ip) as node,
        ):
            reply = node.send_request(MembersRequest(1)).reply
            if (
                isinstance(reply, Members)
                and reply.configuration.cluster_id == cluster_id
                and reply.leader
            ):
                return True
    return False
