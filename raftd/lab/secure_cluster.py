"""A local cluster that uses TLS with newly generated certificates."""

from collections.abc import Iterable
from pathlib import Path

from raftd.protocol.connection.tls import TlsFiles
from raftd.server.pki.authority import new_authority, new_client, new_node, save
from raftd.testing.local_cluster import LocalCluster

#: The user that the client certificate names.
CLIENT_USER = "bench"
_CLUSTER = "local"
#: The common name in the client certificate.
CLIENT_NAME = f"raftd {_CLUSTER} user {CLIENT_USER}"
_DAYS = 30


class SecureCluster(LocalCluster):
    """A local cluster with TLS on all listeners."""

    def __init__(self, directory: Path, count: int) -> None:
        names = {
            "ca": "tls/ca.pem",
            "certificate": "tls/node-{node}.pem",
            "key": "tls/node-{node}.key",
        }
        super().__init__(directory, count, tls=names)
        self.tls = create_certificates(self.directory / "tls", self.nodes)


def create_certificates(directory: Path, nodes: Iterable[int]) -> TlsFiles:
    """Create `directory` with `ca.pem`, and with `node-N.pem` and `node-N.key` for each node.

    Return the files of a client.
    """
    directory.mkdir(mode=0o700)
    authority = new_authority(_CLUSTER, _DAYS)
    save(directory, "ca", authority)
    save(directory, "client", new_client(authority, _CLUSTER, CLIENT_USER, _DAYS))
    for node in nodes:
        save(directory, f"node-{node}", new_node(authority, _CLUSTER, node, ["127.0.0.1"], _DAYS))
    return TlsFiles(*(str(directory / name) for name in ("ca.pem", "client.pem", "client.key")))
