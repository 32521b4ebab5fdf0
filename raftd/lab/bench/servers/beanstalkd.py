"""A beanstalkd server."""

from contextlib import ExitStack, closing
from pathlib import Path

from raftd.lab.bench.loaders.beanstalkd import BeanstalkdConnection
from raftd.lab.bench.servers.base import (
    HOST,
    ExternalServer,
    find_program,
    find_version,
    is_listening,
)
from raftd.lab.bench.servers.processes import ProcessGroup
from raftd.testing.local_cluster import free_ports


class BeanstalkdServer(ExternalServer):
    """A single node that calls fsync after every write."""

    protocol = "beanstalkd"
    durability = "synced to disk on its only node"

    def _start(self, directory: Path, stack: ExitStack) -> None:
        program = find_program("beanstalkd", "beanstalkd")
        self.name = f"beanstalkd {find_version(program, '-v')} -f0"
        (port,) = free_ports(1)
        self.addresses = [(HOST, port)]
        self._group = stack.enter_context(ProcessGroup(self.name, directory))
        self._group.start(program, "-l", HOST, "-p", str(port), "-b", directory, "-f0")
        self._wait_until(lambda: is_listening((HOST, port)), "the listener")

    def count_jobs(self, tube: str) -> int:
        with closing(BeanstalkdConnection(self.addresses[0], tube, b"")) as connection:
            return connection.count_jobs()
