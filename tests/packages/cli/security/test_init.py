"""`raftd init` while a new cluster starts."""

from importlib import import_module
from types import SimpleNamespace

from raftd.cli.support.cluster_options import ClusterClient
from raftd.common.errors import NodeNotResponding
from raftd.protocol.wire.client import Status

init = import_module("raftd.cli.security.init")


def test_command_waits_until_the_cluster_has_a_leader(monkeypatch):
    leaders, failures = [0, 0, 0, 2], [NodeNotResponding("handshake timed out")]

    def connect():
        if failures:
            raise failures.pop()
        return SimpleNamespace(send_request=send_request)

    def send_request(request):
        fields = dict.fromkeys(Status.__struct_fields__) | {"leader": leaders.pop(0)}
        return SimpleNamespace(reply=Status(**fields))

    cluster = ClusterClient(config="cluster.yaml")
    monkeypatch.setattr(cluster, "connect", connect)
    monkeypatch.setattr(cluster, "enter_context", lambda connection: connection)
    monkeypatch.setattr(init, "_POLL_S", 0)
    init._wait_for_leader(cluster)
    assert not leaders
