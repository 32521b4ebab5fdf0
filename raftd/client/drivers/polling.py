"""Waiting for sockets on any operating system."""

from __future__ import annotations

import selectors
from collections.abc import Mapping
from selectors import EVENT_READ as READ
from selectors import EVENT_WRITE as WRITE

__all__ = ["READ", "WRITE", "wait_until_ready"]

#: Unlike select(), poll() accepts any descriptor number, but Windows does not have it. The default
#: selector would need a descriptor of its own.
_Selector = getattr(selectors, "PollSelector", selectors.SelectSelector)


def wait_until_ready(events: Mapping[int, int], timeout_s: float | None = None) -> dict[int, int]:
    """Wait for the `events` of any descriptor, and return the events that have occurred.

    An error or a closed connection counts as each requested event.
    """
    with _Selector() as selector:
        for descriptor, mask in events.items():
            if mask:
                selector.register(descriptor, mask)
        return {key.fd: mask for key, mask in selector.select(timeout_s)}
