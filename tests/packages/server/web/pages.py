"""Open pages of the dashboard on simulated nodes."""

from typing import Any

import msgspec

from raftd.lab.sim.cluster import SimCluster
from raftd.protocol.schema import commands as c
from raftd.protocol.schema import operations
from raftd.protocol.schema.users import Login
from raftd.server.listeners.attention.concerns import Attention
from raftd.server.listeners.context import ServerContext
from raftd.server.listeners.event_reporter import EventReporter
from raftd.server.listeners.stats import own_status
from raftd.server.web.dashboard.summary import (
    Summary,
    Viewer,
)
from raftd.server.web.v1.tube_listing import TubeTable
from tests.packages.server.node.harness import Client, follower, started
from tests.packages.server.web.calls import FakeCall, FakeStream, begin


class Page:
    """An open page of the dashboard on one node of a simulated cluster."""

    def __init__(self, cluster: SimCluster, node: int) -> None:
        self.cluster, self.node = cluster, cluster[node]
        clock: Any = cluster.processes[node].store._clock
        self.observations = self.node.observations
        self.reporter = EventReporter(
            node, ServerContext(), lambda configuration: None, lambda: None
        )
        self.attention = Attention(self.node, clock, lambda: cluster.wall_s(node))
        self.summary = Summary(
            self.node,
            clock,
            TubeTable(clock, self.observations),
            self.attention,
            self.reporter,
            lambda node: f"host:{node}",
        )

    def request(self, path: str, method: str = "GET", login: Login | None = None) -> FakeCall:
        call = FakeCall(method, path, None, {})
        call.login = login

        async def handle(call):
            assert self.summary.handles(call)

        begin(call, handle)
        return call

    def open(self, path: str = "/summary", **more: Any) -> FakeStream:
        self.request(path, **more)
        return self.last.stream

    @property
    def last(self) -> Viewer:
        return list(self.summary._viewers)[-1]

    def sample(self) -> None:
        for _ in self.observations.sample():
            pass


def open_page(nodes: int = 3) -> tuple[SimCluster, Page]:
    cluster = started(nodes)
    for node in cluster.config.voters:
        cluster[node].statuses.get_local_status = lambda node=node: own_status(
            cluster[node], ServerContext(), f"host:{node}"
        )
    return cluster, Page(cluster, follower(cluster) if nodes > 1 else 1)


def run(cluster: SimCluster, *commands: c.Command) -> None:
    client = Client(cluster, cluster.leader)
    for command in commands:
        client.submit(msgspec.structs.replace(command, session=client.session.number))
    assert cluster.run(2_000, lambda: len(client.results) == len(commands))
    client.session.close()
    cluster.run(200)


def put(cluster: SimCluster, tube: str, count: int = 1, pri: int = 1) -> None:
    run(cluster, c.PutMany(0, tube, [operations.NewJob(pri, 0, 60_000, b"x")] * count))


def newest(stream: FakeStream) -> dict[str, Any]:
    *_, (_, event, data) = stream.take_events()
    assert event == "summary"
    return data
