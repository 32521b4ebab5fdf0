"""The URIs by which certificates identify the nodes and users of a cluster."""

import re
from collections.abc import Collection, Iterable
from urllib.parse import quote, unquote

#: Matches cluster names that are valid as the host part of a URI.
_DOMAIN = re.compile(r"[A-Za-z0-9_~-]{1,63}(\.[A-Za-z0-9_~-]{1,63})*")


def _uri_prefixes(cluster: str) -> list[str]:
    """Return a cluster's URI prefixes: the current one, then the legacy one if it differs.

    Go's X.509 parser rejects a certificate if a URI's host is not a domain name, even when
    percent-encoded. A cluster name that is not a valid domain name is therefore placed in the path.
    """
    name = quote(cluster, safe="")
    legacy = f"raftd://{name}"
    return [legacy] if _DOMAIN.fullmatch(cluster) else [f"raftd:///{name}", legacy]


def node_uri(cluster: str, node: int) -> str:
    """Return the URI that identifies a node in a new certificate."""
    return f"{_uri_prefixes(cluster)[0]}/node/{node}"


def user_uri(cluster: str, user: str) -> str:
    """Return the URI that identifies a user in a new client certificate."""
    return f"{_uri_prefixes(cluster)[0]}/user/{quote(user, safe='')}"


def is_node(cluster: str, node: int, uris: Collection[str]) -> bool:
    """Return whether the URIs of a certificate identify this node of the cluster."""
    return any(f"{prefix}/node/{node}" in uris for prefix in _uri_prefixes(cluster))


def find_user(cluster: str, uris: Iterable[str]) -> str:
    """Return the user identified by a certificate's URIs, or ""."""
    return unquote(_find_name(cluster, "user", uris))


def find_node(cluster: str, uris: Iterable[str]) -> int | None:
    """Return the node identified by a certificate's URIs, or None."""
    id = _find_name(cluster, "node", uris)
    return int(id) if id.isascii() and id.isdigit() else None


def _find_name(cluster: str, kind: str, uris: Iterable[str]) -> str:
    """Return the name in the first URI of this kind, or ""."""
    prefixes = [f"{prefix}/{kind}/" for prefix in _uri_prefixes(cluster)]
    found = (
        uri.removeprefix(prefix) for uri in uris for prefix in prefixes if uri.startswith(prefix)
    )
    return next(found, "")
