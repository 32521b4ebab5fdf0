"""Listener addresses: HOST:PORT, with brackets around an IPv6 address."""

from ipaddress import IPv4Address, IPv6Address, ip_address

#: With `auto_membership`, a node id modulo this number is the node's slot: its key in `nodes`.
SLOTS = 100


def format_address(host: str, port: object) -> str:
    """Return the address in the form HOST:PORT or [HOST]:PORT.

    >>> format_address("::1", 11303)
    '[::1]:11303'
    """
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


def parse_address(text: str) -> tuple[str, int | None]:
    """Return the host, and the port if `text` has one. Raises ValueError with the reason.

    An IPv6 address requires brackets only if its last group could also be a port.

    >>> parse_address("[::1]:11301"), parse_address("::1"), parse_address("a")
    (('::1', 11301), ('::1', None), ('a', None))
    """
    if text.startswith("["):
        host, bracket, rest = text[1:].partition("]")
        separator, port = rest[:1] if bracket else text, rest[1:]
    elif _is_ipv6(text):
        host, separator, port = text, "", ""
        before, _, last = text.rpartition(":")
        if last.isdecimal() and _is_ipv6(before):
            raise ValueError(f"ambiguous IPv6 address: use [{text}] or [{before}]:{last}")
    else:
        host, separator, port = text.rpartition(":") if ":" in text else (text, "", "")
    is_plain = ":" not in host and not set("/@?") & set(host)
    if separator not in ("", ":") or not host or not (is_plain or _is_ipv6(host)):
        raise ValueError("must be HOST or HOST:PORT")
    if port and not (port.isascii() and port.isdigit() and 0 < int(port) < 1 << 16):
        raise ValueError("port must be between 1 and 65535")
    return host, int(port) if port else None


def parse_ip(host: str) -> IPv4Address | IPv6Address | None:
    """Return `host` as an IP address, or None if it is a host name.

    A listener on `::` reports IPv4 clients as `::ffff:a.b.c.d`. This form is converted to IPv4.
    """
    try:
        address = ip_address(host)
    except ValueError:
        return None
    return getattr(address, "ipv4_mapped", None) or address


def is_loopback(host: str) -> bool:
    """Return whether the address is reachable only from this machine."""
    address = parse_ip(host)
    return address.is_loopback if address else host.lower() == "localhost"


def _is_ipv6(text: str) -> bool:
    try:
        IPv6Address(text)
    except ValueError:
        return False
    return True
