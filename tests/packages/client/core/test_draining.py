"""Test clients whose node is draining, or is cut off from the other nodes."""

import signal
import subprocess
import sys
from contextlib import ExitStack, closing
from random import Random

import pytest
from msgspec.structs import replace

from raftd.client import PolicyDocument
from raftd.client.calls.jobs import flush
from raftd.client.calls.workflows import close_parent
from raftd.client.core.core import Core
from raftd.client.core.node_choice import Target
from raftd.client.errors import Draining
from raftd.client.retry import Retry
from raftd.protocol.schema import operations
from raftd.protocol.schema import replies as r
from raftd.protocol.wire import client as w
from raftd.server.listeners.native.operations import DRAINING
from raftd.testing.local_cluster import wait_for
from tests.clusters.secure import SecureCluster
from tests.packages.client.core.harness import Peer
from tests.packages.client.variants import VARIANTS
from tests.packages.server.listeners.harness import Listeners

pytestmark = pytest.mark.slow


def new_put(number):
    return operations.Put("t", [operations.NewJob(1, 0, 60_000, b"%d" % number)])


class World:
    """A client core and three nodes in memory. The port of an address selects the node."""

    def __init__(self, *ports):
        self.listeners = Listeners(3)
        self.core = Core([("node", port) for port in ports or (1, 2, 3)], "", Random(1), Retry())
        self.silent = set()  # nodes that do not reply to the hello
        self.listener = None
        self.now_s = 0.0
        self.results = []
        self.core.leader_watch.start_search = self.search
        self.run(lambda: self.core.is_attached)

    @property
    def node(self):
        return self.core.address[1]

    def search(self, search):
        cluster = self.listeners.cluster
        search.found = next((one for one in search.targets if cluster[one.port].raft.leader), None)
        search.is_running = False

    def drain(self, *nodes):
        for node, context in self.listeners.context.items():
            context.draining = node in nodes

    def submit(self, *submitted):
        for operation in submitted:
            self.core.submit(operation, self.now_s, self.now_s + 30, self.results.append)

    def call(self, *submitted):
        self.results.clear()
        self.submit(*submitted)
        self.run(lambda: len(self.results) == len(submitted))
        return self.results

    def run(self, is_done):
        core = self.core
        while not is_done():
            assert self.now_s < 80
            if core.wants_connection(self.now_s):
                self.listener = self.listeners.client(self.node)
                core.connected(self.now_s)
            sent = core.output()
            data = self.listener.send(b"" if self.node in self.silent else sent, 50)
            self.now_s += 0.05
            if (data and not core.received(data, self.now_s)) or not core.tick(self.now_s):
                self.listener.hang_up()
                core.lost(self.now_s, "")

    @property
    def bodies(self):
        return [int(job.body) for job in self.listeners.cluster[self.node].machine.jobs.values()]


@pytest.mark.parametrize("accepting", [1, 2])
def test_puts_move_to_another_node_once_and_in_order(accepting):
    """The touches are applied by the draining node, so the session has passed the puts' ids."""
    world = World()
    world.drain(world.node, *sorted({1, 2, 3} - {world.node})[accepting:])
    puts = [(new_put(number), operations.Touch([(999, 9)])) for number in range(120)]
    results = world.call(*(operation for pair in puts for operation in pair))
    assert [one.first for one in results if isinstance(one, r.InsertedMany)] == [*range(1, 121)]
    assert world.bodies == [*range(120)]


@pytest.mark.parametrize("last", [flush().operation, close_parent(1).operation])
def test_flush_and_close_of_a_parent_do_not_overtake_rejected_puts(last):
    world = World()
    world.call(replace(new_put(0), open_ms=60_000))
    world.drain(world.node)
    results = world.call(replace(new_put(1), parent=1), last)
    assert list(map(type, results)) == [r.InsertedMany, r.UnchangedJobs]


def test_put_fails_only_while_all_nodes_are_draining():
    world = World()
    world.drain(1, 2, 3)
    for error in world.call(new_put(0), new_put(1)):
        assert (type(error), str(error)) == (Draining, DRAINING.text)
    world.drain(*{1, 2, 3} - {world.node % 3 + 1})
    world.call(new_put(2))
    assert world.bodies == [2]


def test_session_outlasts_the_search_among_unreachable_nodes(monkeypatch):
    monkeypatch.setattr(
        "raftd.client.core.connection._HELLO_TIMEOUT_S", 3.0
    )  # two exceed the session timeout
    world = World()
    world.call(new_put(0), operations.Reserve(["t"]))
    world.drain(world.node)
    world.silent = {1, 2, 3} - {world.node}
    assert [type(error) for error in world.call(new_put(1))] == [Draining]
    assert world.core.session == 1
    assert len(world.core.reservations) == 1


def test_order_is_kept_if_drain_mode_ends_between_two_puts():
    world = World()
    world.drain(world.node)
    world.submit(new_put(0))
    rejection = world.listener.send(world.core.output())
    world.drain()
    world.submit(new_put(1))
    world.core.received(rejection, world.now_s)
    world.run(lambda: len(world.results) == 2)
    assert world.bodies == [0, 1]


def test_order_is_kept_if_the_connection_ends_between_two_rejections():
    peer = Peer()
    peer.attach()
    peer.submit(new_put(0))
    peer.submit(new_put(1))
    peer.reply(peer.sent()[0].id, DRAINING)
    peer.core.lost(0, "closed")
    assert [request.what for request in peer.attach(epoch=2)] == [new_put(0), new_put(1)]


def cut_off(world):
    node = world.node
    world.listeners.cluster.partition({node}, {1, 2, 3} - {node})
    return node


@pytest.mark.extended
@pytest.mark.parametrize("node", [1, 2, 3])
def test_put_moves_from_a_node_that_is_cut_off(node):
    world = World()
    world.core.nodes.plan_move_to(Target("node", node))
    world.listener.hang_up()
    world.core.lost(world.now_s, "")
    world.run(lambda: world.core.is_attached)
    assert cut_off(world) == node
    world.call(operations.Put("t", new_put(0).jobs, "key"))
    assert (world.bodies, world.now_s < 10) == ([0], True)


def start_activity(world, activity):
    if activity == "read":
        world.core.read(lambda id: w.JobRequest(id, 1), world.now_s, 99, world.results.append)
    elif activity == "wait":
        world.core.wait(1, world.now_s, 99, 99, world.results.append)


@pytest.mark.extended
@pytest.mark.parametrize("activity", ["none", "read", "wait"])
def test_worker_leaves_a_node_that_is_cut_off(activity):
    world = World()
    world.call(new_put(0), operations.Reserve(["t"]))
    node = cut_off(world)
    start_activity(world, activity)
    world.run(lambda: world.core.is_attached and world.node != node)
    assert world.now_s < 10


@pytest.mark.extended
def test_client_that_keeps_calling_connect_leaves_a_node_that_is_cut_off():
    """A Celery sender does so between its attempts."""
    world = World()
    node = cut_off(world)
    while world.node == node:
        assert world.now_s < 10
        world.core.read(w.MembersRequest, world.now_s, 99, world.results.append)
        until_s = world.now_s + 1
        world.run(lambda until_s=until_s: world.now_s >= until_s)


@pytest.mark.extended
@pytest.mark.parametrize(
    ("activity", "outage_s"), [("none", 68), ("read", 15), ("wait", 15), ("puts", 15)]
)
def test_worker_keeps_its_connection_during_an_outage(activity, outage_s):
    world = World()
    world.call(new_put(0), operations.Reserve(["t"]), operations.Declare("u", True))
    listener = world.listener
    world.listeners.cluster.partition({1}, {2}, {3})
    start_activity(world, activity)
    for second in range(1, outage_s + 8):
        if activity == "puts":
            world.submit(new_put(second))
        if second == outage_s:
            world.listeners.cluster.heal()
        world.run(lambda second=second: world.now_s >= second)
        assert world.listener is listener
    assert (world.core.session, len(world.core.reservations)) == (1, 1)


def raftd(*arguments):
    command = [sys.executable, "-m", "raftd", *map(str, arguments)]
    return subprocess.run(command, capture_output=True, text=True, check=True, timeout=60).stdout


@pytest.mark.load
def test_clients_and_commands_find_another_node_with_tls_users_and_a_policy(tmp_path):
    with SecureCluster(tmp_path, 3) as cluster, ExitStack() as stack:
        cluster.wait_for_followers()
        raftd("init", "tester", "--out", tmp_path / "token", "--config", cluster.find_config(1))
        url = f"{cluster.url(1)}&token={tmp_path / 'token'}"
        clients = [stack.enter_context(closing(make(url))) for make in VARIANTS.values()]
        clients[0].set_policy("t", PolicyDocument(max_jobs=10))
        for client in clients:
            client.put("t", "before")
        jobs = [client.reserve("t") for client in clients]
        cluster.running[1].process.send_signal(signal.SIGUSR1)
        wait_for(lambda: "draining" in cluster.log(1))
        assert [client.put("t", "after") for client in clients] == [4, 5, 6]
        assert raftd("put", "t", "after", "--url", url) == "7\n"
        for job in jobs:
            job.delete()
