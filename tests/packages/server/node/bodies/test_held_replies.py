"""Replies wait for their bodies, in order."""

from raftd.protocol.schema import commands as c
from raftd.protocol.schema import replies as r
from raftd.server.jobs import queries
from tests.packages.server.node.bodies.harness import body, expected, reserve_all, with_backlog
from tests.packages.server.node.harness import Client


def test_later_replies_wait_behind_a_body_and_other_clients_do_not():
    cluster = with_backlog(10, nodes=1)
    disk = cluster[1].store.bodies._reader
    disk.stall()
    worker, other = Client(cluster, 1), Client(cluster, 1)
    worker.reserve()
    worker.submit(c.Delete(worker.session.number, 1))
    other.put(b"small")
    cluster.run(500)
    assert (worker.results, other.results) == ([], [r.Inserted(11)])
    disk.resume()
    cluster.run(100)
    assert worker.results == [r.Reserved(1, body(1), 1), r.Deleted()]


def test_peek_does_not_move_the_body_into_memory():
    cluster = with_backlog(10, nodes=1)
    client = Client(cluster, 1)
    client.read(queries.peek(2))
    cluster.run(500)
    assert client.results[0].body == body(2)
    assert not isinstance(cluster[1].machine.jobs[2].body, bytes)


def test_one_read_serves_several_jobs():
    cluster = with_backlog(40, nodes=1)
    reads = []
    files = cluster[1].store.bodies
    read = files.read
    files.read = lambda *arguments: reads.append(read(*arguments))
    assert reserve_all(cluster, 1) == expected(range(1, 41))
    assert len(reads) <= 14
