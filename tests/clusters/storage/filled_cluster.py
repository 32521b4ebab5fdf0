"""Real nodes with TLS and users, whose jobs are in body files that a test can damage."""

import ssl
import urllib.request
from pathlib import Path

from raftd.client import Client
from raftd.protocol.connection.admin import AdminConnection
from raftd.protocol.wire.client import BackupReply, BackupRequest
from tests.clusters.secure import SecureCluster
from tests.packages.cli.harness import run
from tests.packages.server.backups.harness import body

#: Enough for a body file that the next snapshot does not merge with another.
JOBS = {id: body(id) for id in range(1, 81)}


class FilledCluster(SecureCluster):
    """Three nodes that each have `JOBS` in one body file. The user `tester` can only operate."""

    def fill(self) -> None:
        self.wait_for_followers()
        with Client(self.url()) as client:
            for data in JOBS.values():
                client.put("default", data)
        self.administer("init", "root")
        self.administer("user", "add", "tester")
        self.administer("grant", "tester", "operate", "*")
        for node in self.nodes:
            with AdminConnection(self.address(node, "client"), 30, self.secured) as connection:
                assert isinstance(connection.send_request(BackupRequest(1)).reply, BackupReply)

    def administer(self, *arguments: str) -> str:
        result = run(*arguments, "--config", str(self.find_config(1)))
        assert result.returncode == 0, result.stderr
        return result.stdout

    def operate(self, *arguments: object):
        return run(*map(str, arguments), "--url", self.url(1))

    def find_body_file(self, node: int) -> Path:
        (path,) = self.directory.glob(f"data/{node}/bodies/*.bodies")
        return path

    def damage(self, id: int, *nodes: int) -> None:
        for node in nodes:
            with self.find_body_file(node).open("r+b") as file:
                file.seek(file.read().index(JOBS[id]))
                file.write(bytes([JOBS[id][0] ^ 1]))

    def get(self, path: str) -> bytes:
        context = ssl.create_default_context(cafile=self.secured.ca)
        context.load_cert_chain(self.secured.certificate, self.secured.key)
        url = "https://{}:{}{}".format(*self.address(1, "http"), path)
        with urllib.request.urlopen(url, context=context, timeout=30) as response:
            return response.read()

    def read_metric(self, name: str) -> float:
        lines = self.get("/metrics").decode().splitlines()
        (value,) = (line.split()[1] for line in lines if line.startswith(f"raftd_{name} "))
        return float(value)
