"""Configure and start nodes with `raftd serve` or `twistd`."""

import os
import subprocess
from contextlib import closing, contextmanager
from http.client import HTTPConnection
from pathlib import Path

import yaml

from raftd.testing.local_cluster import free_ports
from tests.clusters.harness import Closed, LineClient
from tests.support import forks

TLS = {"ca": "tls/ca.pem", "certificate": "tls/node-{node}.pem", "key": "tls/node-{node}.key"}


def configure(directory, count, **settings):
    """Write raftd.yaml and certificates. Return the nodes."""
    nodes = {
        node: dict(zip(("peer", "client", "health"), free_ports(3), strict=True), host="127.0.0.1")
        for node in range(1, count + 1)
    }
    values = {"cluster": "t", "data": "data", "nodes": nodes, "tls": TLS, **settings}
    (directory / "raftd.yaml").write_text(yaml.safe_dump(values))
    assert forks.run("raftd", "tls", "init", "-c", "raftd.yaml", cwd=directory).returncode == 0
    return nodes


@contextmanager
def serve(directory, node, *options, **variables):
    """Run a node that appends its output to NODE.log."""
    arguments = ["raftd", "serve", "-c", "raftd.yaml", "-n", str(node), *options]
    with open(os.devnull) as nothing, (directory / f"{node}.log").open("a") as log:
        process = forks.ForkedProcess(
            arguments, (nothing, log, log), directory, os.environ | variables
        )
    try:
        yield process
    finally:
        process.kill()
        process.wait()


def probe(address, path, method="GET"):
    """Return the status of a health check, or None if the node does not reply."""
    try:
        with closing(HTTPConnection(address["host"], address["health"], timeout=10)) as connection:
            connection.request(method, path)
            return connection.getresponse().status
    except OSError:
        return None


def run_twistd(*arguments: str, cwd: Path) -> subprocess.CompletedProcess:
    return forks.run("twistd", *arguments, cwd=cwd)


def write_config(path: Path, **changes: object) -> Path:
    line, client, peer = free_ports(3)
    raw = {
        "cluster": "t",
        "data": "data",
        "nodes": {1: {"host": "127.0.0.1", "line": line, "client": client, "peer": peer}},
    }
    path.write_text(yaml.safe_dump({**raw, **changes}))
    return path


def try_connect(port: int) -> LineClient | None:
    try:
        return LineClient(port)
    except Closed:
        return None
