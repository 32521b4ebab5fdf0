"""Twisted's epoll reactor, or its poll reactor on other systems.

On macOS, Twisted's default is select, which fails with descriptors above 1,023. Unlike kqueue, poll
can be tested on Linux.
"""

import sys

if sys.platform == "linux":
    from twisted.internet.epollreactor import EPollReactor

    class SystemReactor(EPollReactor):
        def __init__(self) -> None:
            super().__init__()
            self.wait_for_events = self._poller.poll
else:
    from twisted.internet.pollreactor import PollReactor

    class SystemReactor(PollReactor):
        def wait_for_events(self, timeout_s: float, max_events: int) -> list[tuple[int, int]]:
            """Return descriptors and their events, like `epoll.poll`. -1 means no timeout."""
            return self._poller.poll(timeout_s * 1000)
