"""The URL of the dashboard, which a node logs when it starts."""

import pytest

from raftd.server.config import check
from raftd.server.web.dashboard.static import find_dashboard_url

TLS = {"ca": "ca.pem", "certificate": "node.pem", "key": "node.key"}


@pytest.mark.parametrize(
    ("address", "settings", "url"),
    [
        ({}, {}, "http://a.example:80/"),
        ({"listen": "0.0.0.0"}, {}, "http://a.example:80/"),
        ({"host": "0.0.0.0"}, {}, "http://127.0.0.1:80/"),
        ({"host": "::"}, {}, "http://[::1]:80/"),
        ({}, {"tls": TLS}, "https://a.example:80/"),
        ({}, {"tls": TLS | {"mode": "accept"}}, "https://a.example:80/"),
        ({}, {"tls": TLS | {"mode": "off"}}, "http://a.example:80/"),
        ({"http": None}, {}, None),
        ({}, {"dashboard": "off"}, None),
    ],
)
def test_url_of_the_dashboard(address, settings, url):
    nodes = {1: {"host": "a.example", "peer": 7, "http": 80} | address}
    config = check({"cluster": "c", "data": "d", "nodes": nodes} | settings)
    assert find_dashboard_url(config, 1) == url
