"""Cluster URLs: raftd://HOST[:PORT],HOST[:PORT],…, or raftds:// with TLS."""

import os

from raftd.common.addresses import parse_address
from raftd.protocol.connection.url_parameters import SCHEME, SECURE_SCHEME, without_secrets

HostPort = tuple[str, int]

DEFAULT_PORT = 11301
DEFAULT_URL = "raftd://127.0.0.1:11301"


def url_or_default(url: str | None) -> str:
    """Return `url` or, if it is None, $RAFTD_URL or the local node's URL.

    Raises ValueError if `url` is not a string.
    """
    if not isinstance(url, str | None):
        raise ValueError(
            f"url must be a string, not {type(url).__name__} (example: {SCHEME}HOST1,HOST2:PORT)"
        )
    return url if url is not None else os.environ.get("RAFTD_URL") or DEFAULT_URL


def replace_default_hosts(hosts: str) -> str:
    """Return the default URL with its addresses replaced by `hosts`."""
    scheme, separator, rest = url_or_default(None).rpartition("://")
    _, question_mark, parameters = rest.partition("?")
    return "".join((scheme, separator, hosts, question_mark, parameters))


def parse_addresses(url: str | None) -> list[HostPort]:
    """Return the node addresses in `url`, or in the default URL if `url` is None.

    A host without a port uses the port of the next host that specifies one. Raises ValueError.

    >>> parse_addresses("raftd://a,b:1,c:2")
    [('a', 1), ('b', 1), ('c', 2)]
    >>> parse_addresses("raftd://[::1]")
    [('::1', 11301)]
    """
    url = url_or_default(url)
    shown = without_secrets(url)
    hosts = url.partition("?")[0].removeprefix(SECURE_SCHEME).removeprefix(SCHEME)
    addresses: list[HostPort] = []
    port = DEFAULT_PORT
    for part in reversed(hosts.rstrip("/").split(",")):
        try:
            host, own_port = parse_address(part.strip())
        except ValueError as error:
            raise ValueError(f"invalid URL {shown!r}: {error}") from None
        port = own_port or port
        addresses.append((host, port))
    return addresses[::-1]
