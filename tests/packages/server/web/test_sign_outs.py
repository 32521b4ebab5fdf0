"""A sign-out ends the user's browser sessions on all nodes."""

from msgspec.structs import replace

from raftd.lab.sim.cluster import SimCluster
from raftd.protocol.schema.users import Login
from raftd.protocol.wire.peer import SignedOut
from raftd.server.web.auth.cookies import BrowserSessions
from tests.packages.server.node.harness import started


def make_sign_in(cluster, node):
    sessions = BrowserSessions(cluster.processes[node].store._clock, "sim", node)
    cluster[node].sign_outs.on_sign_out = sessions.user_signed_out
    return lambda identity: sessions.begin(Login("token", ""), identity, False)


def sign_out(cluster, node, identity):
    cluster[node].run_guarded(cluster[node].sign_outs.announce, identity)
    cluster.run(100)


def test_disconnected_node_ends_the_earlier_sessions_when_it_returns():
    cluster = started()
    sign_in = {node: make_sign_in(cluster, node) for node in (1, 2, 3)}
    earlier, other = [sign_in[node]("ann 1") for node in (1, 2, 3)], sign_in[2]("bob 2")
    cluster.partition({1, 2}, {3})
    cluster.run(1_000)
    sign_out(cluster, 1, "ann 1")
    assert [session.has_ended for session in earlier] == [True, True, False]
    cluster.run(1_000)
    later = sign_in[3]("ann 1")
    cluster.heal()
    assert cluster.run(10_000, lambda: earlier[2].has_ended)
    assert (later.has_ended, other.has_ended) == (False, False)


def test_older_nodes_receive_no_sign_out():
    cluster = SimCluster(3)
    cluster.config = replace(cluster.config, level=SignedOut.since - 1)
    cluster.start()
    assert cluster.run(5_000, lambda: cluster[1].is_at_min_level)
    session = make_sign_in(cluster, 2)("ann 1")
    sign_out(cluster, 1, "ann 1")
    assert not session.has_ended
