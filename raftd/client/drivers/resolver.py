"""Background lookups of the host names that a client learns from the cluster."""

from __future__ import annotations

import socket
import threading

from raftd.client.core.node_choice import PendingName


def start_lookup(lookup: PendingName) -> None:
    """Resolve a name in a daemon thread.

    In an event loop's thread pool, slow lookups would delay other work and the program's exit.
    """
    try:
        threading.Thread(target=_resolve, args=(lookup,), name="raftd lookup", daemon=True).start()
    except RuntimeError:  # the interpreter is exiting, or the process has too many threads
        lookup.is_running = False


def _resolve(lookup: PendingName) -> None:
    try:
        found = socket.getaddrinfo(lookup.host, None, type=socket.SOCK_STREAM)
        lookup.ips = sorted({str(address[0]) for *_, address in found})
    except (OSError, UnicodeError) as error:
        if getattr(error, "errno", None) != socket.EAI_AGAIN:  # keep addresses while DNS is down
            lookup.ips = []
    finally:
        lookup.is_running = False
