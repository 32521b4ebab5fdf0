"""A raftd cluster that is configured as in production: TLS, a user, a policy and workers."""

from contextlib import ExitStack, closing
from pathlib import Path

from raftd.client.blocking import Client
from raftd.lab.bench.loaders.beanstalkd import BeanstalkdConnection
from raftd.lab.bench.loaders.generator import Protocol
from raftd.lab.bench.servers.raftd import RaftdServer
from raftd.lab.secure_cluster import CLIENT_USER, SecureCluster
from raftd.protocol.connection.admin import AdminConnection
from raftd.protocol.connection.credentials import CredentialFiles
from raftd.protocol.schema import users
from raftd.protocol.schema.replies import AccessChanged
from raftd.protocol.wire.client import ChangeAccessRequest

NAME = "raftd in production, 3 nodes"
_TIMEOUT_S = 5.0
_WORKERS = 8
POLICY = {"max_attempts": 5, "backoff": [1, 10, 60], "dead_letter": "bench-dead"}
#: A quota that is checked and charged for each put, but that no load reaches.
_QUOTA = users.Quota(jobs_per_s=1_000_000, bytes_per_s=10_000_000_000)
_CHANGES: list[users.Change] = [
    users.AddUser(CLIENT_USER),
    users.SetQuota(CLIENT_USER, _QUOTA),
    users.AddGrant(CLIENT_USER, users.Grant(users.Right.OPERATE, users.ALL_TUBES)),
    *(
        users.AddGrant(CLIENT_USER, users.Grant(right, "bench-*"))
        for right in (users.Right.PUT, users.Right.WORK, users.Right.READ, users.Right.MANAGE)
    ),
]


class ProductionServer(RaftdServer):
    """A cluster of three nodes, whose clients log in with a certificate."""

    def __init__(self, data: Path | None, protocol: Protocol = "beanstalkd") -> None:
        super().__init__(data, protocol=protocol, create_cluster=SecureCluster)

    def _start(self, directory: Path, stack: ExitStack) -> None:
        super()._start(directory, stack)
        self.name = NAME
        address = self._find_addresses("client")[0]
        with AdminConnection(address, _TIMEOUT_S, self.tls, CredentialFiles()) as connection:
            answer = connection.send_request(ChangeAccessRequest(1, _CHANGES))
        assert isinstance(answer.reply, AccessChanged), answer.reply

    def prepare(self, tube: str) -> None:
        super().prepare(tube)
        with Client(self.url) as client:
            client.set_policy(tube, POLICY)

    def attach_workers(self, tube: str, stack: ExitStack) -> None:
        for number in range(_WORKERS):
            address = self.addresses[number % len(self.addresses)]
            connection = BeanstalkdConnection(address, tube, b"", self.tls)
            stack.enter_context(closing(connection)).reserve(1)
