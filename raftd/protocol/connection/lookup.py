"""The IP addresses of a host name."""

import socket
from collections.abc import Iterable


def find_ips(host: str) -> list[str]:
    """Return the addresses of a host. Raises OSError or UnicodeError."""
    found = socket.getaddrinfo(host, None, type=socket.SOCK_STREAM)
    return order_ips(str(address[0]) for *_, address in found)


def order_ips(ips: Iterable[str]) -> list[str]:
    """Return the distinct addresses in the order in which to try them.

    IPv4 comes first, because a node at `localhost` does not listen on IPv6 by default. Otherwise,
    the resolver's order is kept, which can spread clients over the nodes.
    """
    return sorted(dict.fromkeys(ips), key=lambda ip: ":" in ip)
