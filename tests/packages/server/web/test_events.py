"""`/events` on simulated nodes: no event is lost or repeated, also after a change of nodes."""

import re

import pytest

from raftd.common.note import Note
from raftd.lab.sim.cluster import SimCluster
from raftd.protocol.schema import commands as c
from raftd.protocol.schema import operations
from raftd.raft.messages import AppendEntries
from raftd.server.listeners.context import ServerContext
from raftd.server.listeners.event_reporter import EventReporter
from raftd.server.web.events import (
    EVENT_HEARTBEAT_S,
    EVENTS_PER_ITERATION,
    MAX_EVENT_STREAMS,
    EventListener,
    Events,
)
from tests.packages.server.node.harness import Client, follower, started
from tests.packages.server.web.calls import FakeCall, FakeStream, begin


class Listener:
    def __init__(self, cluster: SimCluster, node: int) -> None:
        self.node = cluster[node]
        self.reporter = EventReporter(
            node, ServerContext(), lambda configuration: None, lambda: None
        )
        self.events = Events(self.node, cluster.processes[node].store._clock, self.reporter)

    def request(self, path: str = "/events", method: str = "GET", **headers: str) -> FakeCall:
        call = FakeCall(method, path, None, headers)

        async def handle(call):
            assert self.events.handles(call)

        begin(call, handle)
        return call

    def listen(self, path: str = "/events", **headers: str) -> FakeStream:
        before = set(self.events._listeners)
        self.request(path, **headers)
        (new,) = set(self.events._listeners) - before
        return new.stream

    @property
    def last(self) -> EventListener:
        return list(self.events._listeners)[-1]


def jobs(stream: FakeStream) -> list[tuple[str, int, str]]:
    return [
        (data["what"], data["job"], id)
        for id, event, data in stream.take_events()
        if event == "job"
    ]


def put(cluster: SimCluster, *bodies: bytes, tube: str = "t") -> None:
    client = Client(cluster, cluster.leader)
    for body in bodies:
        client.submit(c.Put(client.session.number, 1, 0, 60_000, body, tube))
    assert cluster.run(2_000, lambda: len(client.results) == len(bodies))
    client.session.close()
    cluster.run(200)


def test_stream_starts_with_role_of_node():
    cluster = started()
    listener = Listener(cluster, follower(cluster))
    stream = listener.listen()
    ((id, event, data),) = stream.take_events()
    assert (id, event, data["role"], data["leader"]) == ("", "role", "follower", cluster.leader)
    put(cluster, b"one", b"two")
    first, second = jobs(stream)
    assert (first[:2], second[:2]) == (("put", 1), ("put", 2))
    entry, number = map(int, second[2].split("."))
    assert entry >= 1
    assert number in (1, 2)


def test_stream_resumes_at_another_node_by_event_id():
    cluster = started()
    node, leader = follower(cluster), cluster.leader
    first, second = Listener(cluster, node), Listener(cluster, leader)
    stream, other = first.listen(), second.listen()
    put(cluster, b"one", b"two", b"three")
    events = jobs(stream)
    assert events == jobs(other)
    resumed = second.listen(**{"Last-Event-ID": events[0][2]})
    cluster.run(50)
    assert jobs(resumed) == events[1:]
    by_parameter = second.listen(f"/events?last_event_id={events[1][2]}")
    cluster.run(50)
    assert jobs(by_parameter) == events[2:]


@pytest.mark.parametrize("earlier", [(), (b"earlier",)])
def test_stream_that_ends_before_its_first_event_can_be_resumed(earlier):
    cluster = started()
    put(cluster, *earlier)
    stream = Listener(cluster, follower(cluster)).listen("/events?kind=job")
    (id,) = re.findall(r"^id: (.*)", stream.written.decode(), re.MULTILINE)
    put(cluster, b"missed")
    resumed = Listener(cluster, cluster.leader).listen("/events?kind=job", **{"Last-Event-ID": id})
    cluster.run(50)
    ((_, event, data),) = resumed.take_events()
    assert (event, data["job"]) == ("job", len(earlier) + 1)


def test_lagging_node_does_not_repeat_events():
    cluster = started()
    lagging = follower(cluster)
    ahead = Listener(cluster, cluster.leader)
    stream = ahead.listen()
    cluster.network.count_copies = lambda sender, to, message: (
        0 if to == lagging and isinstance(message, AppendEntries) and message.entries else 1
    )
    put(cluster, b"one", b"two")
    events = jobs(stream)
    listener = Listener(cluster, lagging)
    resumed = listener.listen(**{"Last-Event-ID": events[-1][2]})
    cluster.network.count_copies = None
    cluster.run(2_000)
    put(cluster, b"three")
    assert [event[:2] for event in jobs(resumed)] == [("put", 3)]


def test_events_are_filtered_by_tube_and_kind():
    cluster = started()
    listener = Listener(cluster, cluster.leader)
    tube_stream, role_stream = (
        listener.listen("/events?tube=a&tube=b"),
        listener.listen("/events?kind=role&kind=members"),
    )
    put(cluster, b"1", tube="a")
    put(cluster, b"2", tube="b")
    put(cluster, b"3", tube="c")
    assert [job for _, job, _ in jobs(tube_stream)] == [1, 2]
    listener.reporter.gateway_timed_out(3, 7)
    listener.reporter.members_changed(listener.node.raft.membership.latest)
    assert [event for _, event, _ in role_stream.take_events()] == ["role", "members"]
    assert [event for _, event, _ in tube_stream.take_events()] == ["gateway-silent", "members"]


def test_gap_event_reports_dropped_events(monkeypatch):
    cluster = started()
    listener = Listener(cluster, cluster.leader)
    recent = listener.node.job_events
    recent._ring = [()] * 5  # room for four events
    put(cluster, *(b"%d" % number for number in range(8)))
    stream = listener.listen(**{"Last-Event-ID": "1.1"})
    cluster.run(50)
    events = stream.take_events()
    assert [event for _, event, _ in events] == ["role", "gap", *["job"] * 4]
    assert events[1][2] == {"known_from": recent.first_complete_entry}


def test_gap_event_reports_dropped_events_of_same_log_entry():
    cluster = started()
    listener = Listener(cluster, cluster.leader)
    listener.node.job_events._ring = [()] * 5  # room for four events
    client = Client(cluster, cluster.leader)
    client.submit(
        c.PutMany(client.session.number, "t", [operations.NewJob(1, 0, 60_000, b"x")] * 6)
    )
    assert cluster.run(2_000, lambda: bool(client.results))
    first = listener.node.job_events[listener.node.job_events.begin]
    stream = listener.listen(**{"Last-Event-ID": f"{first.entry}.1"})
    cluster.run(50)
    assert [event for _, event, _ in stream.take_events()] == ["role", "gap", *["job"] * 4]


def test_event_id_beyond_end_of_log_resumes_with_new_events():
    """This happens after a restore from an older backup."""
    cluster = started()
    listener = Listener(cluster, cluster.leader)
    stream = listener.listen(**{"Last-Event-ID": "99999.1"})
    cluster.run(500)
    assert [event for _, event, _ in stream.take_events()] == ["role", "gap"]
    put(cluster, b"x")
    assert [event[:2] for event in jobs(stream)] == [("put", 1)]


def test_other_websites_cannot_open_stream():
    cluster = started()
    listener = Listener(cluster, cluster.leader)
    assert (
        listener.request(Host="127.0.0.1:1", Origin="http://evil.example").problem_name
        == "cross-site"
    )
    assert listener.request(Host="127.0.0.1:1", Origin="http://127.0.0.1:1").response == (200, None)


def test_slow_client_receives_gap_and_stalled_client_is_disconnected():
    cluster = started()
    listener = Listener(cluster, cluster.leader)
    listener.node.job_events._ring = [()] * 5  # room for four events
    stream = listener.listen()
    event_listener = listener.last
    event_listener.pauseProducing()
    stream.take_events()
    put(cluster, *(b"%d" % number for number in range(8)))
    listener.reporter.message_logged(Note("something"))
    assert stream.take_events() == []
    event_listener.resumeProducing()
    cluster.run(50)
    assert [event for _, event, _ in stream.take_events()] == ["gap", *["job"] * 4]
    event_listener.pauseProducing()
    stream.unsent = 70_000
    cluster.run(2 * EVENT_HEARTBEAT_S * 1_000 + 100)
    assert stream.is_aborted
    event_listener.stopProducing()
    assert not listener.events._listeners


def test_number_of_events_per_loop_iteration_is_limited():
    cluster = started()
    listener = Listener(cluster, cluster.leader)
    put(cluster, *(b"x" for _ in range(3 * EVENTS_PER_ITERATION)))
    streams = [listener.listen(**{"Last-Event-ID": "0.0"}) for _ in range(2)]
    listener.events._pump()
    assert [len(jobs(stream)) for stream in streams] == [EVENTS_PER_ITERATION // 2] * 2
    cluster.run(200)
    assert [len(jobs(stream)) for stream in streams] == [
        3 * EVENTS_PER_ITERATION - EVENTS_PER_ITERATION // 2
    ] * 2


def test_idle_stream_has_heartbeats():
    cluster = started()
    stream = Listener(cluster, cluster.leader).listen()
    stream.written = b""
    cluster.run(EVENT_HEARTBEAT_S * 1_000 + 100)
    assert stream.written == b":\n\n"
    put(cluster, b"x", tube="other")
    listener = Listener(cluster, cluster.leader)
    filtered = listener.listen("/events?tube=t")
    put(cluster, b"y", tube="other")
    assert jobs(filtered) == []
    cluster.run(EVENT_HEARTBEAT_S * 1_000 + 100)
    # The id lets a client that reconnects skip the filtered events.
    assert filtered.written.startswith(b"id: ")


@pytest.mark.parametrize(
    ("path", "headers"),
    [
        ("/events?tube=a%20b", {}),
        ("/events?kind=everything", {}),
        ("/events?since=1", {}),
        ("/events?last_event_id=x", {"Last-Event-ID": "1.1"}),
        ("/events", {"Last-Event-ID": "x"}),
        ("/events", {"Last-Event-ID": "1"}),
        ("/events", {"Last-Event-ID": "1.1\n"}),
        ("/events?last_event_id=" + "9" * 30 + ".1", {}),
    ],
)
def test_invalid_event_request_is_rejected(path, headers):
    cluster = started()
    assert Listener(cluster, cluster.leader).request(path, **headers).problem_name == "bad-request"


def test_event_streams_are_limited_and_require_get():
    cluster = started()
    listener = Listener(cluster, cluster.leader)
    assert listener.request(method="POST").response_headers == {"Allow": "GET, HEAD"}
    assert listener.request(method="HEAD").response == (200, None)
    for _ in range(MAX_EVENT_STREAMS):
        listener.request()
    assert listener.request().problem_name == "too-many-streams"
