"""A cluster in which each node and client has only the certificates that were copied to it."""

import re
import shutil
import signal
import subprocess
from pathlib import Path

import yaml

from raftd.common.errors import LoginFailed, NodeNotListening, NodeUnreachable, NoReply
from raftd.protocol.connection.admin import AdminConnection
from raftd.protocol.connection.credentials import CredentialFiles
from raftd.protocol.connection.tls import TlsFiles
from raftd.protocol.wire.client import MembersRequest
from raftd.testing.local_cluster import wait_for
from tests.clusters.auth.instructions import (
    INSTRUCTION,
    fill_in,
    find_commands_for_new_keys,
    find_steps,
)
from tests.documents.remedies.operated_cluster import TIMEOUT_S, OperatedCluster

#: `shop` is also a user. `laptop` is not, so its certificate only admits the connection.
CLIENTS = ("shop", "laptop")
ADMITTED, REFUSED, LOGIN_FAILED = "admitted", "refused", "login failed"


def try_login(
    cluster: OperatedCluster, files: TlsFiles, credentials: CredentialFiles | None = None
) -> set[str]:
    """Return the outcomes of a login on each running node."""

    def try_node(node: int) -> str:
        address = cluster.nodes[node]["host"], cluster.nodes[node]["client"]
        try:
            with AdminConnection(address, TIMEOUT_S, files, credentials or CredentialFiles()) as to:
                to.send_request(MembersRequest(1))
        except LoginFailed:
            return LOGIN_FAILED
        except NodeNotListening:
            raise
        except NodeUnreachable, NoReply:  # a new revocation list also closes open connections
            return REFUSED
        return ADMITTED

    return set(map(try_node, cluster.running))


def wait_for_login(cluster: OperatedCluster, files: TlsFiles, outcome: str) -> None:
    wait_for(lambda: try_login(cluster, files) == {outcome}, TIMEOUT_S, outcome, interval_s=0.2)


def find_files(directory: Path, name: str, ca: Path | None = None) -> TlsFiles:
    paths = (ca or directory / "ca.pem", directory / f"{name}.pem", directory / f"{name}.key")
    return TlsFiles(*map(str, paths))


class CertifiedCluster(OperatedCluster):
    """`tls` is on the operator's workstation, and `hosts/NAME/tls` on a node or client."""

    def __init__(self, directory: Path, **settings: object) -> None:
        super().__init__(directory, **settings)
        self.tls = directory / "tls"
        settings = {**self.settings, "data": str(self.data), "nodes": self.nodes}
        for node in self.nodes:
            self.copy(["ca.pem", "crl.pem", "node-N.pem", "node-N.key"], node)
            self.find_config(node).write_text(yaml.safe_dump(settings))
        for name in CLIENTS:
            self.run(f"raftd tls client {name}")
            self.copy(["ca.pem", "NAME.pem", "NAME.key"], name)

    def __enter__(self) -> CertifiedCluster:
        super().__enter__()
        try:
            self.run("raftd user add shop --role producer")
        except BaseException:
            self.__exit__()
            raise
        return self

    def find_config(self, node: int) -> Path:
        return self.directory / f"hosts/{node}/cluster.yaml"

    def find_tls(self, host: object) -> Path:
        return self.directory / f"hosts/{host}/tls"

    def find_client(self, name: str) -> TlsFiles:
        return find_files(self.find_tls(name), name)

    def start(self, *nodes: int, options: str = "") -> None:
        for node in nodes:
            super().start(node, options=f"--config {self.find_config(node)} {options}")

    def restart_each_node(self) -> None:
        for node in self.nodes:
            self.stop(node)
            self.start(node)
            self.wait_until_ready()

    def steal(self, host: object | None = None) -> Path:
        """Return a copy of the files of a host, by default of the workstation."""
        source = self.tls if host is None else self.find_tls(host)
        return shutil.copytree(source, self.directory / "stolen")

    def copy(self, names: list[str], host: object) -> None:
        self.find_tls(host).mkdir(parents=True, exist_ok=True)
        for name in names:
            shutil.copy(self.tls / fill_in(name, host), self.find_tls(host))

    def run_line(self, line: str) -> None:
        if line.startswith("raftd"):
            self.run(line)
        else:
            subprocess.run(line, shell=True, cwd=self.directory, check=True)

    def follow(self, text: str, name: object = None) -> None:
        """Run the commands in `text`, and copy its files. `name` is the node or client, if any."""
        hosts = {"node N": [name] if name else self.nodes, "all nodes": self.nodes}
        hosts |= {"the client": [name], "each client": CLIENTS}
        for found in INSTRUCTION.finditer(text):
            if found["files"]:
                for host in hosts[found["target"]]:
                    self.copy(re.findall(r"`([\w-]+\.\w+)`", found["files"]), host)
            else:
                for line in (found["block"] or found["command"]).strip().splitlines():
                    self.run_line(fill_in(line.strip(), name))

    def reload(self) -> None:
        """Wait until each node has loaded its current files."""
        for node, process in self.running.items():
            loads = self.log(node).count("loaded new certificates")
            process.send_signal(signal.SIGHUP)
            wait_for(
                lambda n=node, old=loads: self.log(n).count("loaded new cert") > old, TIMEOUT_S
            )

    def replace_authority(self, needs_new_keys: bool) -> None:
        trust, issue, distrust = find_steps("Replace the authority")
        self.follow(trust)
        self.reload()
        delete, create = find_commands_for_new_keys()
        commands, copy, copies = issue.partition("Copy")
        if needs_new_keys:
            self.run_line(delete)
        self.follow(commands)
        if needs_new_keys:
            for name in ("operator", *CLIENTS):
                self.run(fill_in(create, name))
                self.copy(["NAME.key"], name)
        for step in (copy + copies, distrust):
            self.follow(step)
            self.reload()
            self.check_jobs()
