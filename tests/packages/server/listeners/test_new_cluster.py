"""Requests in the first moments of a cluster, and in a cluster below the newest level."""

import msgspec
import pytest

from raftd.lab.sim.cluster import SimCluster
from raftd.protocol.schema.levels import FEATURE_LEVEL, MIN_LEVEL
from raftd.protocol.schema.operations import SetPolicies
from raftd.protocol.schema.policy import Policy, PolicyChange
from raftd.protocol.schema.replies import AccessChanged
from raftd.protocol.schema.users import ALL_TUBES, AddGrant, AddToken, AddUser, Grant, Quota, Right
from raftd.protocol.wire import client as w
from raftd.protocol.wire.frames import FrameDecoder
from tests.packages.server.listeners.harness import TOKEN, Client, Listeners, decode_responses
from tests.packages.server.web.harness import PUT, Listener

REQUESTS = [
    ("PUT", "/v1/tubes/t/policy", {"max_jobs": 5}),
    ("PUT", "/v1/schedules/beat", {"tube": "t", "every_s": 60}),
    ("POST", PUT, {"body": "a", "unique": {"key": "report"}}),
]


def begin(cluster: SimCluster):
    listener = Listener(cluster, 1)
    return [listener.begin(*request) for request in REQUESTS]


def run(cluster: SimCluster, calls, ms: int) -> list[int]:
    """Return the status of each response."""
    assert cluster.run(ms, lambda: all(call.response is not None for call in calls))
    return [call.response[0] for call in calls]


def test_http_requests_wait_for_the_first_leader():
    cluster = SimCluster(3)
    cluster.start()
    assert run(cluster, begin(cluster), 3_000) == [200, 200, 201]


def test_two_of_three_nodes_serve_all_requests():
    cluster = SimCluster(3)
    cluster.start(1, 2)
    assert run(cluster, begin(cluster), 3_000) == [200, 200, 201]
    assert cluster[1].machine.level == FEATURE_LEVEL


@pytest.fixture
def upgrading_cluster(monkeypatch):
    """A cluster in which one node is older, and seems to lack policies."""
    cluster = SimCluster(3)
    cluster.start(1, 2)
    cluster.config = msgspec.structs.replace(cluster.config, level=MIN_LEVEL)
    cluster.start(3)
    cluster.run(1_000)
    monkeypatch.setattr(SetPolicies, "since", FEATURE_LEVEL)
    return cluster


def test_http_rejects_a_new_feature_at_once_beside_an_older_node(upgrading_cluster):
    assert run(upgrading_cluster, begin(upgrading_cluster), 20) == [409, 200, 201]


def test_client_listener_rejects_a_new_feature_beside_an_older_node(upgrading_cluster):
    client = Client(Listeners(cluster=upgrading_cluster).client())
    ((_, reply),) = client.submit(SetPolicies([PolicyChange("t", Policy(max_jobs=1))]))
    assert reply.text == "not all nodes support this operation yet; upgrade all nodes"


def test_the_right_to_observe_is_unknown_to_older_nodes_and_clients(upgrading_cluster):
    listener = Listeners(cluster=upgrading_cluster).client(host="127.0.0.1")
    listener.send(w.encode_hello(w.ClientHello("sim")), 1)
    grant = Grant(Right.OBSERVE, ALL_TUBES)
    request = w.ChangeAccessRequest(1, [AddUser("a"), AddGrant("a", grant)])
    (response,) = decode_responses(listener.send(w.encode_request(request), 1_000))
    assert response.reply.text == "not all nodes support this operation yet; upgrade all nodes"
    page = w.UsersFound([w.UserInfo("a", False, [grant], [], Quota())], False)
    assert (page.without_newer_rights(13), page.without_newer_rights(12).users[0].grants) == (
        page,
        [],
    )


def test_hello_with_session_waits_for_the_first_leader():
    listener = Listeners(3, has_leader=False).client()
    decoder = FrameDecoder()
    decoder.raise_size_limit()
    decoder.feed(listener.send(w.encode_hello(w.SessionHello("sim", TOKEN)), 3_000))
    assert w.decode_attached_hello(decoder.next_frame()).epoch == 1


def test_change_of_users_waits_for_the_first_leader():
    listener = Listeners(3, has_leader=False).client(host="127.0.0.1")
    listener.send(w.encode_hello(w.ClientHello("sim")), 1)
    changes = [AddUser("ada"), *(AddGrant("ada", Grant(right, ALL_TUBES)) for right in Right)]
    changes.append(AddToken("ada", "first", bytes(32)))
    data = listener.send(w.encode_request(w.ChangeAccessRequest(1, changes)), 3_000)
    assert [type(response.reply) for response in decode_responses(data)] == [AccessChanged]
