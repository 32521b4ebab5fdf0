"""Topics and messages after timeouts and disconnects: no message is lost."""

import pytest

from raftd.lab.sim.cluster import SimCluster
from raftd.protocol.schema import commands as c
from raftd.protocol.schema import operations
from raftd.protocol.schema.policy import Policy, PolicyChange
from raftd.protocol.wire.peer import Forward
from raftd.raft.messages import AppendEntries
from raftd.server.listeners.context import ServerContext
from raftd.server.web.topics import Topics
from tests.packages.server.node.harness import Client, follower, started
from tests.packages.server.web.calls import FakeCall, begin

NO = {"success": False}


class Listener:
    def __init__(self, cluster: SimCluster, node: int) -> None:
        self.cluster, self.node = cluster, cluster[node]
        self.topics = Topics(
            self.node,
            cluster.processes[node].store._clock,
            ServerContext(),
            False,
            lambda leader: None,
        )

    def begin(self, method: str, path: str, body: object = None) -> FakeCall:
        call = FakeCall(method, path, body)
        begin(call, self.topics.handles)
        return call

    def request(self, method: str, path: str, body: object = None) -> tuple[int, object]:
        call = self.begin(method, path, body)
        assert self.cluster.run(1_000, lambda: call.response is not None)
        return call.response


def create_listener(*messages: str) -> tuple[SimCluster, Listener]:
    cluster = started()
    listener = Listener(cluster, follower(cluster))
    assert listener.request("PUT", "/topic", {"topic": "t"}) == (200, {"success": True})
    for message in messages:
        assert listener.request("PUT", "/message", {"topic": "t", "message": message}) == (
            200,
            {"success": True},
        )
    return cluster, listener


def operation_types(forward: object) -> set[type]:
    payload = c.decode_payload(forward.payload) if isinstance(forward, Forward) else None
    commands = payload.commands if isinstance(payload, c.Batch) else []
    return {type(command.what) for command in commands if isinstance(command, c.Perform)}


def time_out_deletion(cluster: SimCluster, listener: Listener) -> None:
    """Read the first of two messages so slowly that it is deleted and then restored."""
    node = listener.node.config.node
    deleted = []

    def count_copies(sender: int, to: int, message: object) -> int:
        if sender == node and operations.Delete in operation_types(message):
            deleted.append(message)
        # The command is sent, but the node does not see it applied.
        return 0 if deleted and to == node and isinstance(message, AppendEntries) else 1

    cluster.network.count_copies = count_copies
    call = listener.begin("GET", "/message/t")
    assert cluster.run(900, lambda: call.response is not None)
    assert call.response == (503, NO)
    assert deleted
    # The message is deleted on a majority of the nodes.
    assert [job.body for job in cluster[cluster.leader].machine.jobs.values()] == [b"second"]
    cluster.network.count_copies = None
    assert cluster.run(5_000, lambda: not listener.node.gateway.sessions)


@pytest.mark.parametrize("pri", [5, 65_536])
def test_message_deleted_after_timeout_is_restored_in_order(pri):
    """The message keeps its priority and time to run, which may come from another listener."""
    cluster, listener = (
        create_listener("second") if pri == 5 else create_listener("first", "second")
    )
    if pri == 5:
        other = Client(cluster, follower(cluster))
        other.submit(c.Put(other.session.number, pri, 0, 7_000, b"first", "t"))
        assert cluster.run(1_000, lambda: bool(other.results))
        other.session.close()
        cluster.run(100)
    time_out_deletion(cluster, listener)
    jobs = cluster[cluster.leader].machine.jobs
    assert next((job.pri, job.ttr_ms) for job in jobs.values() if job.body == b"first") == (
        pri,
        7_000 if pri == 5 else 60_000,
    )
    assert [listener.request("GET", "/message/t")[1]["message"] for _ in range(2)] == [
        "first",
        "second",
    ]
    cluster.run(200)
    assert not listener.node.gateway.sessions


def perform(cluster: SimCluster, *requests: operations.ConnectionOperation) -> None:
    other = Client(cluster, follower(cluster))
    for request in requests:
        other.submit(c.Perform(other.session.number, request))
    assert cluster.run(1_000, lambda: len(other.results) == len(requests))
    other.session.close()
    cluster.run(100)


def test_restored_message_keeps_its_place_in_an_ordered_group():
    cluster, listener = create_listener()
    jobs = [operations.NewJob(5, 0, 60_000, body) for body in (b"first", b"second")]
    ordered = operations.SetPolicies([PolicyChange("t", Policy(is_ordered=True))])
    perform(cluster, ordered, operations.Put("t", jobs, group="g"))
    time_out_deletion(cluster, listener)
    messages = [listener.request("GET", "/message/t")[1]["message"] for _ in range(2)]
    assert messages == ["first", "second"]


def test_restored_message_keeps_its_parent():
    cluster, listener = create_listener()
    first, second = (operations.NewJob(5, 0, 60_000, body) for body in (b"first", b"second"))
    parent = operations.Put("parents", [second], open_ms=60_000)
    perform(cluster, parent, operations.Put("t", [first], parent=1))
    time_out_deletion(cluster, listener)
    workflows = listener.node.machine.workflows
    assert workflows.parent_ids.get(2) == 1
    assert (workflows.describe_children(1).pending, workflows.describe_children(1).done) == (1, 0)


@pytest.mark.parametrize("ttl_ms", [500, 10_000])
def test_restored_message_expires_at_its_original_time(ttl_ms):
    cluster, listener = create_listener("second")
    other = Client(cluster, follower(cluster))
    put = operations.Put("t", [operations.NewJob(5, 0, 60_000, b"first")], ttl_ms=ttl_ms)
    other.submit(c.Perform(other.session.number, put))
    assert cluster.run(1_000, lambda: bool(other.results))
    other.session.close()
    machine = listener.node.machine
    expires_ms = machine.jobs[2].created_ms + ttl_ms
    time_out_deletion(cluster, listener)
    restored_ms = machine.now_ms
    assert cluster.run(20_000, lambda: machine.policies.expired == 1)
    assert 0 <= machine.now_ms - max(expires_ms, restored_ms) < 200


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16"])
def test_message_can_have_a_byte_order_mark(encoding):
    _, listener = create_listener()
    body = '{"topic": "t", "message": "größer"}'.encode(encoding)
    assert listener.request("PUT", "/message", body) == (200, {"success": True})
    assert listener.request("GET", "/message/t")[1]["message"] == "größer"


def test_job_reserved_after_timeout_of_request_is_released():
    cluster, listener = create_listener("kept")
    node = listener.node.config.node
    cluster.network.count_copies = lambda sender, to, message: (
        0 if to == node and isinstance(message, AppendEntries) and message.entries else 1
    )
    call = listener.begin("GET", "/message/t")
    assert cluster.run(900, lambda: call.response is not None)
    assert call.response == (503, NO)
    cluster.network.count_copies = None
    cluster.run(3_000)
    assert listener.request("GET", "/message/t") == (200, {"success": True, "message": "kept"})


def test_message_rejected_without_leader_is_never_stored():
    cluster, listener = create_listener()
    node = listener.node.config.node
    cluster.partition({node}, set(cluster.config.voters) - {node})
    cluster.run(2_000)  # until the node knows no leader
    call = listener.begin("PUT", "/message", {"topic": "t", "message": "too late"})
    assert cluster.run(900, lambda: call.response is not None)
    assert call.response == (503, NO)
    cluster.heal()
    cluster.run(5_000)
    assert not cluster[cluster.leader].machine.jobs


def test_disconnected_client_loses_no_message():
    cluster, listener = create_listener("kept")
    call = listener.begin("GET", "/message/t")
    cluster.run(0.5)
    call.hang_up()
    cluster.run(2_000)
    assert call.response is None
    assert listener.request("GET", "/message/t") == (200, {"success": True, "message": "kept"})
    cluster.run(200)
    assert not listener.node.gateway.sessions


def test_waiting_request_fails_when_gateway_is_closed():
    cluster, listener = create_listener("kept")
    node = listener.node.config.node
    cluster.network.count_copies = lambda sender, to, message: (
        0 if to == node and isinstance(message, AppendEntries) else 1
    )
    call = listener.begin("GET", "/message/t")
    cluster.run(50)
    listener.node.gateway.close()
    listener.node.wake()
    cluster.run(20)  # clients are notified in the next loop iteration
    assert call.response == (503, NO)


#: Headers of a browser that loads an image for a page that hides its origin.
_IMAGE = {"User-Agent": "Mozilla/5.0 (X11)", "Accept-Language": "en"}


def test_tool_with_user_agent_of_browser_is_accepted():
    _, listener = create_listener("kept")
    call = FakeCall(
        "GET",
        "/message/t",
        None,
        {"Host": "localhost:11303", "User-Agent": "Mozilla/5.0 (Windows NT) PowerShell/7"},
    )
    begin(call, listener.topics.handles)
    assert listener.cluster.run(1_000, lambda: call.response is not None)
    assert call.response == (200, {"success": True, "message": "kept"})


def test_cross_site_requests_are_rejected():
    cluster, listener = create_listener("kept")
    for foreign in (
        {"Sec-Fetch-Site": "cross-site"},
        {"Origin": "http://evil.example"},
        {"Referer": "http://evil.example/page"},
        _IMAGE,
    ):
        for method, path, body in (
            ("GET", "/message/t", None),
            ("PUT", "/topic", {"topic": "s"}),
            ("PUT", "/message", {"topic": "t", "message": "m"}),
        ):
            if foreign is _IMAGE and method != "GET":
                continue  # browsers send the origin with other methods
            call = FakeCall(method, path, body, {"Host": "localhost:11303", **foreign})
            begin(call, listener.topics.handles)
            status, problem = call.response
            assert (status, problem["success"]) == (403, False), (foreign, path)
            assert problem["type"].endswith("#cross-site")
    for own in (
        {},
        {"Sec-Fetch-Site": "same-origin"},
        {"Origin": "http://localhost:11303", "User-Agent": "Mozilla/5.0"},
    ):
        call = FakeCall("GET", "/topic", None, {"Host": "localhost:11303", **own})
        begin(call, listener.topics.handles)
        assert cluster.run(1_000, lambda call=call: call.response is not None)
        assert call.response == (200, {"success": True, "topics": ["t"]})
    assert listener.request("GET", "/message/t") == (200, {"success": True, "message": "kept"})
    assert not cluster[cluster.leader].machine.jobs


@pytest.mark.parametrize(
    ("body", "reason"),
    [
        (b"", "empty"),
        (b'{"topic": "t"}', "`message`"),
        (b'{"topic": "t", "message": "gr\xf6\xdfer"}', "UTF-8"),
        (b'{"topic": "t", "message": "%b"}' % (b"x" * 70_000), "max_job_size"),
    ],
    ids=["empty", "missing field", "Latin-1", "too large"],
)
def test_header_explains_a_rejected_body(body, reason):
    _, listener = create_listener()
    call = listener.begin("PUT", "/message", body)
    assert call.response == (400, NO)
    assert reason in call.response_headers["X-Raftd-Error"]
