"""Addresses of listeners, with names, IPv4 and IPv6."""

import pytest

from raftd.cli.support.argument_types import parse_endpoint
from raftd.common.addresses import format_address, parse_address
from raftd.protocol.connection.url import parse_addresses
from raftd.server.config import check
from raftd.server.web.dashboard.static import find_dashboard_origins

pytestmark = pytest.mark.slow


@pytest.mark.parametrize(
    ("text", "host", "port"),
    [
        ("a", "a", None),
        ("a:1", "a", 1),
        ("::1", "::1", None),
        ("2001:db8::a:b", "2001:db8::a:b", None),
        ("::1:11301", "::1", 11301),
        ("[::1]", "::1", None),
        ("[fe80::1%eth0]:1", "fe80::1%eth0", 1),
    ],
)
def test_host_and_port_are_parsed(text, host, port):
    assert parse_address(text) == (host, port)
    assert parse_addresses(f"raftd://{text}") == [(host, port or 11301)]
    assert parse_endpoint(text, 7) == (host, port or 7)
    assert parse_address(format_address(host, port or 7)) == (host, port or 7)


@pytest.mark.parametrize(
    "text", ["", ":1", "a:b", "a:0", "a:1:2", "[::1", "[::1]1", "::1:80", "a/b"]
)
def test_invalid_and_ambiguous_addresses_are_rejected(text):
    with pytest.raises(ValueError, match=r"must be|ambiguous IPv6 address"):
        parse_address(text)
    with pytest.raises(ValueError, match="invalid URL"):
        parse_addresses(f"raftd://x,{text}")


@pytest.mark.parametrize(
    ("host", "link"), [("::1", "[::1]"), ("Köln.example", "xn--kln-sna.example")]
)
def test_links_to_dashboards_are_valid_urls(host, link):
    nodes = {1: {"host": host, "peer": 1, "http": 2}}
    assert find_dashboard_origins(check({"cluster": "c", "data": "d", "nodes": nodes})) == [
        f"http://{link}:2"
    ]
