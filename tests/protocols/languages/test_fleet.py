"""A fleet of workers behind one proxy."""

from contextlib import ExitStack, closing

import pytest

from raftd.common.system.processes import adjust_descriptor_limit
from tests.clusters.frameworks.harness import WAIT_S
from tests.clusters.harness import LineClient
from tests.protocols.languages.harness import Deployment

pytestmark = [pytest.mark.load, pytest.mark.timed, pytest.mark.wide]

CLIENTS_PER_PORT = 1_050
HTTP_REQUEST = b"GET /readyz HTTP/1.1\r\nHost: 127.0.0.1\r\n\r\n"


def test_proxy_admits_a_fleet_that_connects_at_once(tmp_path):
    adjust_descriptor_limit()
    with ExitStack() as stack:
        site = Deployment(tmp_path, stack)
        site.use_proxy()
        exchanges = [
            (site.line_port, b"use shop\r\n", b"USING shop"),
            (site.http_port, HTTP_REQUEST, b"HTTP/1.1 200 OK"),
        ]
        fleet = []
        for port, request, reply in exchanges * CLIENTS_PER_PORT:
            client = stack.enter_context(closing(LineClient(port, WAIT_S)))
            client.send(request)
            fleet.append((client, reply))
        for client, reply in fleet:
            assert client.read_line() == reply
