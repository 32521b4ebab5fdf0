"""Options and queries of TCP sockets."""

import select
import socket
import sys

if sys.platform == "linux":
    import fcntl
    import struct

    #: The `poll` event for a peer that has stopped sending, and those for a peer that is gone.
    HANG_UP_EVENT, GONE_EVENTS = select.POLLRDHUP, select.POLLHUP | select.POLLERR
    #: `tcpi_retransmits`, `tcpi_probes` and `tcpi_last_ack_recv` in `struct tcp_info`.
    _TCP_INFO = struct.Struct("=2xBB52xI")
    #: SIOCOUTQNSD, the `ioctl` request for the number of bytes that a socket has not sent.
    _UNSENT_REQUEST = 0x894B
    _INT = struct.Struct("i")

    def count_unsent_bytes(handle: socket.socket) -> int:
        """Return the number of bytes that the socket has accepted but not sent, or 0 if unknown."""
        try:
            return int(_INT.unpack(fcntl.ioctl(handle, _UNSENT_REQUEST, bytes(_INT.size)))[0])
        except OSError:
            return 0

    def measure_silence_ms(handle: socket.socket) -> int:
        """Return how long the remote host has ignored data or probes, or 0 if unknown."""
        info = handle.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, _TCP_INFO.size)
        retransmits, probes, last_ack_ms = _TCP_INFO.unpack(info)
        # The reply to a single probe may still be in transit.
        return int(last_ack_ms) if retransmits or probes > 1 else 0

    def set_send_timeout(handle: socket.socket, timeout_ms: int) -> None:
        """Have the kernel close the connection if data remains unacknowledged for too long."""
        handle.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, timeout_ms)
else:
    # macOS reports POLLHUP only on request, and also if the peer has merely stopped sending.
    HANG_UP_EVENT, GONE_EVENTS = select.POLLHUP, select.POLLERR

    def count_unsent_bytes(handle: socket.socket) -> int:
        return 0  # SO_NWRITE of macOS also counts unacknowledged bytes, which may have arrived

    def measure_silence_ms(handle: socket.socket) -> int:
        return 0

    def set_send_timeout(handle: socket.socket, timeout_ms: int) -> None:
        """Keep the system's timeout for retransmissions."""


if sys.platform == "darwin":
    _IDLE_OPTION = socket.TCP_KEEPALIVE
else:
    _IDLE_OPTION = socket.TCP_KEEPIDLE


def set_keepalive_times(handle: socket.socket, idle_s: int, interval_s: int, count: int) -> None:
    """Have the kernel send up to `count` probes once the connection has been idle for `idle_s`."""
    handle.setsockopt(socket.IPPROTO_TCP, _IDLE_OPTION, idle_s)
    handle.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPINTVL, interval_s)
    handle.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPCNT, count)
