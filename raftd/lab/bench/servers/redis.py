"""A Redis server, optionally with a replica."""

from contextlib import ExitStack, closing
from pathlib import Path

from raftd.lab.bench.loaders.redis import RedisConnection
from raftd.lab.bench.servers.base import (
    HOST,
    ExternalServer,
    find_program,
    find_version,
)
from raftd.lab.bench.servers.processes import ProcessGroup
from raftd.testing.local_cluster import free_ports

_SETTINGS = (
    *("--bind", HOST, "--appendonly", "yes", "--appendfsync", "always", "--save", ""),
    *("--repl-diskless-sync", "no"),  # the default delays the first replica by five seconds
)
_COUNT_JOBS = """
    local count = redis.call('LLEN', KEYS[1])
    for _, reserved in ipairs(redis.call('KEYS', KEYS[1] .. ':*')) do
        count = count + redis.call('LLEN', reserved)
    end
    return count
"""


class RedisServer(ExternalServer):
    """A primary that syncs every write. With `replica`, clients also WAIT for a replica."""

    def __init__(self, data: Path | None, replica: bool = False) -> None:
        super().__init__(data)
        self._has_replica = replica
        self.protocol = "redis-wait" if replica else "redis"
        self.durability = (
            "synced to disk on the primary, received by the replica; no automatic failover"
            if replica
            else "synced to disk on its only node"
        )

    def _start(self, directory: Path, stack: ExitStack) -> None:
        program = find_program("redis-server", "redis-server")
        self.name = f"Redis {find_version(program)}, fsync{', WAIT 1' if self._has_replica else ''}"
        port, replica_port = free_ports(2)
        self.addresses = [(HOST, port)]
        self._group = stack.enter_context(ProcessGroup(self.name, directory))
        self._group.start(program, *_SETTINGS, "--port", str(port))
        self._wait_until(lambda: self._request("DBSIZE") == 0, "the primary")
        if self._has_replica:
            (directory / "replica").mkdir()
            options = f"--port {replica_port} --dir replica --replicaof {HOST} {port}"
            self._group.start(program, *_SETTINGS, *options.split())
            self._wait_until(lambda: self._request("WAIT", "1", "100"), "the replica")

    def count_jobs(self, tube: str) -> int:
        return self._request("EVAL", _COUNT_JOBS, "1", tube)

    def _request(self, *words: str) -> int:
        with closing(RedisConnection(self.addresses[0], "", b"")) as connection:
            return connection.request(*words)
