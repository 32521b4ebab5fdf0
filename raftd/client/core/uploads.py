"""The time that large requests may take on a slow link, without I/O.

Pings wait behind a large request, so its node seems silent until the request has arrived. A client
cannot observe the progress, because the buffers of kernels and proxies accept the data at once. It
therefore first suspects the node, which keeps failovers fast, and then the link.
"""

#: The rate of the slowest supported link, in bytes per second.
_MIN_BYTES_PER_S = 4 << 10
#: The size from which a request takes over a second on such a link.
LARGE_REQUEST_BYTES = _MIN_BYTES_PER_S


class Uploads:
    """The large requests that have no reply yet. `timeout_s` is the usual limit of silence."""

    def __init__(self, timeout_s: float) -> None:
        self._timeout_s = timeout_s
        #: The size and the start time of each request, by id.
        self.pending: dict[int, tuple[int, float]] = {}
        self._stalled_bytes = 0  # of the request that has timed out, while the link counts as slow

    @property
    def max_silence_s(self) -> float:
        """The time for which the node may send nothing."""
        size_bytes = self._largest_bytes if self._stalled_bytes else 0
        return self._timeout_s + size_bytes / _MIN_BYTES_PER_S

    @property
    def _largest_bytes(self) -> int:
        return max((size_bytes for size_bytes, _ in self.pending.values()), default=0)

    def connection_timed_out(self) -> None:
        self._stalled_bytes = self._largest_bytes

    def reply_received(self, id: int, now_s: float) -> None:
        size_bytes, started_s = self.pending.pop(id)
        # A repeated request can be a few bytes smaller.
        if (
            size_bytes > self._stalled_bytes - LARGE_REQUEST_BYTES
            and now_s < started_s + self._timeout_s
        ):
            self._stalled_bytes = 0
