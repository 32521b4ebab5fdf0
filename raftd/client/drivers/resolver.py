"""Lookups of host names in the background."""

import socket
import threading

from raftd.client.core.node_choice import PendingName
from raftd.protocol.connection.lookup import find_ips
from raftd.protocol.connection.tls import describe_connection_error

#: Seconds between checks whether the lookup for a connection attempt has ended.
LOOKUP_POLL_S = 0.002


def start_lookup(lookup: PendingName) -> None:
    """Resolve a name in a daemon thread.

    In an event loop's thread pool, slow lookups would delay other work and the program's exit.
    """
    try:
        threading.Thread(target=_resolve, args=(lookup,), name="raftd lookup", daemon=True).start()
    except RuntimeError as error:  # the interpreter is exiting, or there are too many threads
        lookup.problem, lookup.is_running = str(error), False


def _resolve(lookup: PendingName) -> None:
    try:
        lookup.ips = find_ips(lookup.host)
    except (OSError, UnicodeError) as error:
        lookup.problem = describe_connection_error(error)
        if getattr(error, "errno", None) != socket.EAI_AGAIN:  # keep addresses while DNS is down
            lookup.ips = []
    finally:
        lookup.is_running = False
