"""The checks that a node performs before it joins a cluster."""

import socket
from types import SimpleNamespace

import pytest

from raftd.common.errors import ConfigError
from raftd.protocol.wire.client import Done, Failed
from raftd.raft.admin_results import AdminOutcome
from raftd.server.config import check
from raftd.server.listeners.membership import manual_join
from raftd.server.listeners.membership.manual_join import join


def test_ports_are_checked_on_the_bind_address(tmp_path):
    """Behind NAT, `host` is not an address of the machine."""
    with socket.socket() as used:
        used.bind(("127.0.0.1", 0))
        port = used.getsockname()[1]
        nodes = {2: {"host": "127.0.0.2", "listen": "127.0.0.1", "peer": port}}
        config = check({"cluster": "test", "data": str(tmp_path), "nodes": nodes})
        with pytest.raises(ConfigError, match=f"cannot listen on 127.0.0.1:{port}"):
            join(("127.0.0.1", port), config, 2, has_file=True)


def request(*outcomes):
    """Send a request to a node that refuses it with `outcomes`, and then accepts it."""
    replies = iter([*(Failed(outcome, outcome.name) for outcome in outcomes), Done()])
    connection = SimpleNamespace(send_request=lambda _: SimpleNamespace(reply=next(replies)))
    return manual_join._request(connection, None, Done)


def test_node_waits_while_another_node_joins(monkeypatch):
    monkeypatch.setattr(manual_join, "_RETRY_S", 0)
    assert request(AdminOutcome.NO_LEADER, AdminOutcome.CHANGE_IN_PROGRESS) == Done()
    with pytest.raises(ConfigError, match="ID_USED_BEFORE"):
        request(AdminOutcome.ID_USED_BEFORE)
    monkeypatch.setattr(manual_join, "_TIMEOUT_S", 0)
    with pytest.raises(ConfigError, match="CHANGE_IN_PROGRESS"):
        request(AdminOutcome.CHANGE_IN_PROGRESS)
