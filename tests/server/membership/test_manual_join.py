"""The checks that a node performs before it joins a cluster."""

from __future__ import annotations

import socket

import pytest

from raftd.config import check
from raftd.errors import ConfigError
from raftd.server.membership.manual_join import join


def test_ports_are_checked_on_the_bind_address(tmp_path):
    """Behind NAT, `host` is not an address of the machine."""
    with socket.socket() as used:
        used.bind(("127.0.0.1", 0))
        port = used.getsockname()[1]
        nodes = {2: {"host": "127.0.0.2", "listen": "127.0.0.1", "peer": port}}
        config = check({"cluster": "test", "data": str(tmp_path), "nodes": nodes})
        with pytest.raises(ConfigError, match=f"cannot listen on 127.0.0.1:{port}"):
            join(("127.0.0.1", port), config, 2, has_file=True)
