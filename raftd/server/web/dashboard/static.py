"""The dashboard's files (`docs/operating/dashboard.md`), which are served from memory.

The page uses `/v1` like any other client, and has only its user's permissions.
"""

import re
from hashlib import sha256
from importlib.resources import files
from typing import NamedTuple

from raftd.common.addresses import format_address, parse_ip
from raftd.server.config import Config, Dashboard, TlsMode
from raftd.server.web.auth.csrf import host_name
from raftd.server.web.http.site import HttpRequest

#: Media types by file suffix.
_KINDS = {
    ".html": "text/html; charset=utf-8",
    ".css": "text/css; charset=utf-8",
    ".js": "text/javascript; charset=utf-8",
    ".svg": "image/svg+xml",
}
#: The Content-Security-Policy. It allows only resources from the nodes, and forbids inline scripts,
#: HTML from strings (Trusted Types) and framing.
_POLICY = (
    "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src "
    "'self' {others}; base-uri 'none'; "
    "form-action 'none'; frame-ancestors 'none'; require-trusted-types-for 'script'; "
    "trusted-types 'none'"
)
_DIRECTORY = "page"
#: An address that can be used in a header without escaping.
_PLAIN = re.compile(r"[A-Za-z0-9_.:\[\]-]+")


class _File(NamedTuple):
    kind: str
    content: bytes
    tag: str  # the ETag, a hash of the content


def is_page(parts: list[str]) -> bool:
    """Return whether this is the path of a dashboard file. These files do not require a login."""
    return parts == [""] or (len(parts) == 2 and parts[0] == _DIRECTORY)


def find_dashboard_url(config: Config, node: int) -> str | None:
    """Return the URL of a node's dashboard, or None if the node does not serve it."""
    address = config.address(node)
    if address.http is None or config.dashboard is Dashboard.OFF:
        return None
    host = address.host
    if (ip := parse_ip(host)) and ip.is_unspecified:  # browsers refuse a wildcard address
        host = "127.0.0.1" if ip.version == 4 else "::1"
    scheme = "http" if config.tls is None else "https"
    return f"{scheme}://{format_address(host, address.http)}/"


def find_dashboard_origins(config: Config) -> list[str]:
    """Return every configured node's dashboard origin. The dashboard uses them for failover."""
    schemes = ["https"] if config.tls is not None else []
    if config.tls is None or config.tls.mode is not TlsMode.REQUIRED:
        schemes.append("http")
    addresses = [
        format_address(host_name(address.host), address.http)
        for address in config.nodes.values()
        if address.http is not None
    ]
    return [
        f"{scheme}://{address}"
        for scheme in schemes
        for address in addresses
        if _PLAIN.fullmatch(address)
    ]


class DashboardFiles:
    """Serves the files. `others` lists the dashboard origins of all nodes."""

    def __init__(self, mode: Dashboard, others: list[str]) -> None:
        self._policy = _POLICY.format(others=" ".join(others))
        self._files = _read() if mode is not Dashboard.OFF else {}

    def handles(self, call: HttpRequest) -> bool:
        """Serve a dashboard file. Return whether the request was handled."""
        if not is_page(call.parts):
            return False
        found = self._files.get(call.parts[-1] or "index.html")
        if found is None:
            call.problem("no-such-path")
        elif call.method not in ("GET", "HEAD"):
            call.problem("no-such-method", headers={"Allow": "GET, HEAD"})
        else:
            headers = {
                "Content-Security-Policy": self._policy,
                "ETag": found.tag,
                "Cache-Control": "no-cache",
            }
            if _has_tag(call.header("If-None-Match") or "", found.tag):
                call.reply(304, b"", found.kind, headers)
            else:
                call.reply(200, found.content, found.kind, headers)
        return True


def _has_tag(header: str, tag: str) -> bool:
    """Return whether the If-None-Match header contains the tag. Proxies that compress a file mark
    its tag as weak (`W/`)."""
    tags = [item.strip().removeprefix("W/") for item in header.split(",")]
    return tag in tags or tags == ["*"]


def _read() -> dict[str, _File]:
    found = {}
    for file in (files("raftd.server.web") / _DIRECTORY).iterdir():
        kind = _KINDS.get("." + file.name.rpartition(".")[2])
        if kind is not None:
            content = file.read_bytes()
            found[file.name] = _File(kind, content, f'"{sha256(content).hexdigest()[:16]}"')
    return found
