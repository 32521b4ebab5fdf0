"""Protection against cross-site request forgery (CSRF).

In a cluster without users, every browser on the network has full access, so other sites must not be
able to send requests. Browsers describe the origin of a request in several headers, but none of
these headers is always present. Non-browser clients send none of them, and are allowed.
"""

import re
from collections.abc import Callable, Container
from ipaddress import ip_address
from urllib.parse import urlsplit

import idna

from raftd.common.addresses import parse_address

#: A request that has none of these headers passes all checks in this module.
BROWSER_HEADERS = frozenset({b"sec-fetch-site", b"origin", b"referer", b"accept-language"})
#: Accepted values of Sec-Fetch-Site: same-origin requests, and URLs entered by the user.
_ALLOWED_FETCH_SITES = ("same-origin", "none")
_HOST = re.compile(r"[a-z0-9_.:%-]+")


def host_name(text: str) -> str:
    """Return the host in an address or URL as browsers normalize it: lowercase, with international
    names in ASCII. Return "" if it is invalid."""
    try:
        host, _ = parse_address(text.rpartition("://")[2].partition("/")[0])
        name = host if host.isascii() else idna.encode(host, uts46=True).decode()
    except ValueError:
        return ""
    name = name.lower().rstrip(".")
    return name if _HOST.fullmatch(name) else ""


def is_cross_site(method: str, header: Callable[[str], str | None], names: Container[str]) -> bool:
    """Return whether the request comes from another site, or from a browser that hides the origin.

    `names` are the cluster's host names as normalized by `host_name`. A different name may belong
    to an attacker and resolve to the address of this node (DNS rebinding).
    """
    host, site = header("Host"), header("Sec-Fetch-Site")
    if has_unknown_host(method, header, names):
        return True
    if site is not None and site not in _ALLOWED_FETCH_SITES:
        return True
    if (origin := header("Origin")) is not None:
        return _host_of(origin) != host
    if site is not None:
        return False
    if (referer := header("Referer")) is not None:
        return _host_of(referer) != host
    return _is_browser(method, header)


def has_unknown_host(
    method: str, header: Callable[[str], str | None], names: Container[str]
) -> bool:
    """Return whether a browser uses a host name that does not belong to the cluster. A page served
    by that name's owner could read the reply."""
    return _is_browser(method, header) and not _is_allowed_host(header("Host"), names)


def _is_browser(method: str, header: Callable[[str], str | None]) -> bool:
    # Browsers always send the origin with methods other than GET and HEAD. For an image on a page
    # that hides its origin, they send neither Origin nor Sec-Fetch-Site over plain HTTP. Such
    # requests are detected by User-Agent and Accept-Language. Other clients with a Mozilla user
    # agent do not send Accept-Language.
    hides_origin = (
        method == "GET"
        and (header("User-Agent") or "").startswith("Mozilla/")
        and header("Accept-Language") is not None
    )
    return header("Sec-Fetch-Site") is not None or header("Origin") is not None or hides_origin


def _is_allowed_host(host: str | None, names: Container[str]) -> bool:
    name = host_name(host or "")
    if name == "localhost" or name in names:
        return True
    try:
        ip_address(name)
    except ValueError:
        return False
    return True


def _host_of(url: str) -> str | None:
    try:
        return urlsplit(url).netloc or None
    except ValueError:
        return None
