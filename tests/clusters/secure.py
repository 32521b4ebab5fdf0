"""Clusters of real nodes with TLS and generated certificates."""

from pathlib import Path
from typing import Any

import yaml
from cryptography import x509

from raftd.protocol.connection.tls import TlsFiles
from raftd.server.pki.authority import new_authority, new_client, new_node, save, write
from tests.clusters.harness import ProcessCluster

CLUSTER = "test"


class SecureCluster(ProcessCluster):
    """A cluster in which each node has its own configuration file, so that they can differ."""

    def __init__(
        self, directory: Path, count: int, mode: str | None = "required", **settings: Any
    ) -> None:
        """`mode`: the first TLS mode of all nodes, None for plain text."""
        self.authority = new_authority(CLUSTER, 30)
        self.files = directory / "tls"
        self.files.mkdir()
        super().__init__(directory, count, **settings)
        write(self.files / "ca.pem", self.authority.pem)
        for node in self.nodes:
            self.certify(node)
        save(self.files, "client", new_client(self.authority, CLUSTER, "tester", 30))
        self.secured = TlsFiles(
            str(self.files / "ca.pem"),
            str(self.files / "client.pem"),
            str(self.files / "client.key"),
        )
        self.tls = self.secured if mode == "required" else None
        self.modes = dict.fromkeys(self.nodes, mode)
        self.tls_options: dict[str, object] = {}

    def certify(self, node: int, **change: Any) -> x509.Certificate:
        """Create and save a new certificate for the node."""
        arguments = {
            "authority": self.authority,
            "cluster": CLUSTER,
            "node": node,
            "hosts": ["127.0.0.1"],
            "days": 30,
            **change,
        }
        signed = new_node(**arguments)
        save(self.files, f"node-{node}", signed)
        return signed.certificate

    def find_config(self, node: int) -> Path:
        path = self.directory / f"node-{node}.yaml"
        raw = yaml.safe_load(self.config.read_text())
        if (mode := self.modes[node]) is not None:
            names = {
                "ca": "tls/ca.pem",
                "certificate": "tls/node-{node}.pem",
                "key": "tls/node-{node}.key",
            }
            raw["tls"] = {**names, "mode": mode, **self.tls_options}
        path.write_text(yaml.safe_dump(raw))
        return path

    def url(self, *nodes: int, certificate: str | None = "client", ca: str = "ca") -> str:
        """Return the URL of the client listeners of these nodes, by default of all nodes."""
        addresses = ",".join(
            f"127.0.0.1:{self.addresses[node]['client']}" for node in nodes or self.nodes
        )
        client_certificate = (
            f"&certificate={self.files}/{certificate}.pem&key={self.files}/{certificate}.key"
            if certificate is not None
            else ""
        )
        return f"raftds://{addresses}?ca={self.files}/{ca}.pem{client_certificate}"

    def plain_url(self, *nodes: int) -> str:
        return "raftd://" + ",".join(
            f"127.0.0.1:{self.addresses[node]['client']}" for node in nodes or self.nodes
        )
