"""Waiting for sockets on any operating system."""

import select
import selectors
from collections.abc import Mapping
from selectors import EVENT_READ as READ
from selectors import EVENT_WRITE as WRITE

__all__ = ["READ", "WRITE", "wait_until_ready"]


def wait_until_ready(events: Mapping[int, int], timeout_s: float | None = None) -> dict[int, int]:
    """Wait for the `events` of any descriptor, and return the events that have occurred.

    An error or a closed connection counts as each requested event.
    """
    # Unlike select(), poll() accepts any descriptor. Windows lacks it, and eventlet removes it.
    if not hasattr(select, "poll"):
        with selectors.SelectSelector() as selector:
            for descriptor, mask in events.items():
                if mask:
                    selector.register(descriptor, mask)
            return {key.fd: mask for key, mask in selector.select(timeout_s)}
    poll = select.poll()  # several times faster than a selector
    for descriptor, mask in events.items():
        if mask:
            poll.register(
                descriptor, (mask & READ and select.POLLIN) | (mask & WRITE and select.POLLOUT)
            )
    ready = {}
    for descriptor, found in poll.poll(None if timeout_s is None else max(0, timeout_s) * 1000):
        mask = (found & ~select.POLLOUT and READ) | (found & ~select.POLLIN and WRITE)
        ready[descriptor] = mask & events[descriptor]
    return ready
