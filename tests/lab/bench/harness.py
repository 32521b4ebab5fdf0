"""Helpers for the tests of benchmarks."""

from raftd.lab.bench.loaders.raftd import RaftdConnection


def receive_until(connection: RaftdConnection, name: str, count: int) -> None:
    while getattr(connection, name) < count:
        connection.receive()
