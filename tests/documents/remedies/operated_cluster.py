"""Real nodes with TLS, a user and jobs, on which a test runs the commands of the manual."""

import json
import os
import re
import shlex
import shutil
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest
import yaml

from raftd.cli.docs import read_section
from raftd.client import Client
from raftd.server.jobs.snapshot.read import load
from raftd.server.jobs.snapshot.write import dump
from raftd.server.storage.filesystem import RealFileSystem
from raftd.server.storage.snapshots import SnapshotReader, encode
from raftd.testing.local_cluster import free_ports, wait_for
from tests.clusters.daemon.harness import TLS, probe
from tests.packages.server.backups.harness import body
from tests.support import forks

AUTOMATIC = {"auto_membership": {}}
each_membership = pytest.mark.parametrize("membership", [{}, AUTOMATIC], ids=["manual", "auto"])

TUBE = "mail"
#: Maximum time in seconds for a step that takes a few seconds on an idle machine.
TIMEOUT_S = 60


def quote(place: str, text: str) -> str:
    """Return `text`, after checking that it is in `place`: a page, and optionally a section."""
    page, _, section = place.partition(" ")
    assert text in " ".join(read_section(page, section).split()), f"{place} lacks: {text}"
    return text


def choose_address() -> dict[str, str | int]:
    return dict(zip(("peer", "client", "health"), free_ports(3), strict=True), host="127.0.0.1")


def flip_bit(path: Path, content: bytes) -> None:
    """Damage the first byte of `content` in a file."""
    with path.open("r+b") as file:
        file.seek(file.read().index(content))
        file.write(bytes([content[0] ^ 1]))


class OperatedCluster:
    """A directory with `cluster.yaml`, `tls` and `data`, as in the guides.

    As a context manager, it starts the nodes, enables authentication, and puts the first jobs.
    Nodes are named by their keys in the file, which are slots with automatic membership.
    """

    def __init__(self, directory: Path, count: int = 3, **settings: object) -> None:
        self.directory = directory
        self.data = directory / "data"
        self.nodes = {node: choose_address() for node in range(1, count + 1)}
        tls = {**TLS, "crl": "tls/crl.pem"}
        self.settings = {"cluster": "demo", "data": "data", "tls": tls, **settings}
        self.running: dict[int, forks.ForkedProcess] = {}
        #: The bodies of the jobs that the cluster must have, by id.
        self.jobs: dict[int, bytes] = {}
        self.write_config()
        self.run("raftd tls init")

    def __enter__(self) -> OperatedCluster:
        try:
            self.start(*self.nodes)
            self.wait_until_ready()
            wait_for(lambda: not self.attempt("raftd init operator").returncode, TIMEOUT_S)
            self.put(b"first", b"second")
            self.check_jobs()
        except BaseException:
            self.__exit__()
            raise
        return self

    def __exit__(self, *exception: object) -> None:
        self.kill(*self.running)
        for path in sorted(self.directory.glob("*.log")):  # pytest shows this after a failure
            print(f"{path.name}:\n{path.read_text()}")

    def write_config(self) -> None:
        text = yaml.safe_dump({**self.settings, "nodes": self.nodes})
        (self.directory / "cluster.yaml").write_text(text)

    def url(self, *nodes: int) -> str:
        """Return the operator's URL for these nodes, by default for all running nodes."""
        hosts = ",".join("{host}:{client}".format(**self.nodes[n]) for n in nodes or self.running)
        tls = self.directory / "tls"
        files = f"ca={tls}/ca.pem&certificate={tls}/operator.pem&key={tls}/operator.key"
        return f"raftds://{hosts}?{files}"

    # -- commands -----------------------------------------------------------------------------

    def split(self, command: str, **placeholders: object) -> list[str]:
        """Return the words of a command, with `--config cluster.yaml` unless it names a target."""
        words = [str(placeholders.get(word, word)) for word in shlex.split(command)]
        if {"--config", "--url", "--directory"}.isdisjoint(words):
            words += ["--config", "cluster.yaml"]
        return words

    def attempt(self, command: str, **placeholders: object):
        """Run a command that can fail."""
        return forks.run(*self.split(command, **placeholders), cwd=self.directory)

    def run(self, command: str, **placeholders: object) -> str:
        """Run a command that must succeed, and return its output and its warnings."""
        result = self.attempt(command, **placeholders)
        assert result.returncode == 0, result.stdout + result.stderr
        return result.stdout + result.stderr

    def spawn(self, name: object, command: str, **placeholders: object) -> forks.ForkedProcess:
        """Start a command, whose output `log(name)` returns."""
        with open(os.devnull) as nothing, (self.directory / f"{name}.log").open("w") as log:
            arguments = self.split(command, **placeholders)
            return forks.ForkedProcess(arguments, (nothing, log, log), self.directory)

    def log(self, name: object) -> str:
        return (self.directory / f"{name}.log").read_text()

    def wait_for_log(self, name: object, text: str) -> None:
        wait_for(lambda: text in self.log(name), TIMEOUT_S, repr(text))

    # -- nodes --------------------------------------------------------------------------------

    def start(self, *nodes: int, options: str = "") -> None:
        for node in nodes:
            assert node not in self.running
            self.running[node] = self.spawn(node, f"raftd serve --node {node} {options}")

    def stop(self, *nodes: int) -> None:
        for node in nodes:
            self.running[node].terminate()
            assert self.wait_for_exit(node) == 0

    def kill(self, *nodes: int) -> None:
        for node in nodes:
            self.running[node].kill()
        for node in nodes:
            self.wait_for_exit(node)

    def wait_for_exit(self, node: int) -> int:
        status = self.running[node].wait(TIMEOUT_S)
        del self.running[node]
        return status

    def fail_to_start(self, node: int) -> str:
        """Start a node that must refuse to run, and return its error."""
        self.start(node)
        assert self.wait_for_exit(node) == 1
        return self.log(node)

    def is_ready(self, node: int) -> bool:
        assert self.running[node].poll() is None, self.log(node)
        return probe(self.nodes[node], "/readyz") == 200

    def wait_until_ready(self) -> None:
        wait_for(lambda: all(map(self.is_ready, self.running)), TIMEOUT_S, "ready nodes")

    def list_members(self) -> dict:
        return json.loads(self.run("raftd member list --json --url URL", URL=self.url()))

    def wait_for_voters(self, *ids: int) -> None:
        """Wait until these nodes are the only members, and all of them vote."""

        def are_voters() -> bool:
            listed = self.list_members()
            roles = {row["node"]: row["state"] for row in listed["members"]}
            return listed["is_settled"] and roles == dict.fromkeys(ids, "voter")

        self.wait_until_ready()
        wait_for(are_voters, TIMEOUT_S, f"the voters {ids}", interval_s=0.2)

    def move_aside(self, *ids: int) -> None:
        for id in ids:
            (self.data / str(id)).rename(self.data / f"{id}.old")

    def lose_disks(self, *nodes: int) -> None:
        self.kill(*nodes)
        for node in nodes:
            shutil.rmtree(self.data / str(node))

    # -- jobs ---------------------------------------------------------------------------------

    def put(self, *bodies: bytes) -> list[int]:
        with Client(self.url(), timeout=TIMEOUT_S) as client:
            for data in bodies:
                self.jobs[client.put(TUBE, data)] = data
        return list(self.jobs)[len(self.jobs) - len(bodies) :]

    def fill_body_files(self) -> list[int]:
        """Put large jobs, and make each node write them to a body file."""
        ids = self.put(*map(body, range(80)))
        self.write_snapshots()
        return ids

    def write_snapshots(self) -> None:
        for node in self.running:
            self.run("raftd backup unused --url URL", URL=self.url(node))
            (self.directory / "unused").unlink()

    def read_jobs(self, node: int) -> dict[int, bytes]:
        listed = self.run(f"raftd jobs {TUBE} --json-array --url URL", URL=self.url(node))
        with Client(self.url(node), timeout=TIMEOUT_S) as client:
            return {row["id"]: client.peek(row["id"]).body for row in json.loads(listed)}

    def check_jobs(self) -> None:
        """Check that the cluster accepts a job, and that each running node has exactly `jobs`."""
        self.wait_until_ready()
        self.put(b"job %d" % len(self.jobs))
        for node in self.running:
            assert self.read_jobs(node) == self.jobs

    def change_body(self, node: int, id: int, new_body: bytes) -> None:
        """Change a job in the snapshot of a stopped node, as faulty memory would."""
        path = max(self.data.glob(f"{node}/snap/*.snap"))
        reader = SnapshotReader(RealFileSystem(), str(path))
        machine = load(reader.pieces())
        machine.jobs[id].body = new_body
        path.write_bytes(b"".join(encode(reader.meta, dump(machine))))

    # -- procedures that several remedies refer to --------------------------------------------

    def start_new_cluster(self, instructions: str) -> None:
        """Start all nodes as `raftd restore` or `raftd recover` has printed."""
        command, slot = re.search(r"Start the node:\n +(.* --node (\d+))", instructions).groups()
        self.running[int(slot)] = self.spawn(slot, command)
        self.wait_until_ready()
        join = re.search(r"other nodes with empty data directories(?: and (.*))?", instructions)[1]
        for node in sorted(self.nodes.keys() - {int(slot)}):
            self.start(node, options=join or "")
            self.wait_until_ready()

    def recover(self, node: int) -> None:
        """Create a new cluster from one of the stopped nodes, and start all nodes."""
        for path in list(self.data.iterdir()):
            if path.name.isdecimal() and int(path.name) % 100 != node:
                self.move_aside(int(path.name))
        command = quote("backups recover", "raftd recover --new-cluster --config cluster.yaml")
        self.start_new_cluster(self.run(f"{command} --node {node}"))

    @contextmanager
    def restore_elsewhere(self, name: str) -> Iterator[OperatedCluster]:
        """Run a temporary node from the backup `name`, on ports of its own."""
        directory = self.directory / f"restored-{name}"
        directory.mkdir()
        shutil.copy(self.directory / name, directory / "jobs.raftd")
        other = OperatedCluster(directory, 1)
        try:
            other.run(quote("backups test", "raftd restore jobs.raftd --drop-tokens token"))
            other.start(1)
            other.wait_until_ready()
            yield other
        finally:
            other.__exit__()

    def replace_manually(self, old: int, new: int) -> None:
        """Replace a stopped node with a new node at the same address."""
        place, address = "cluster-behavior manual", self.nodes.pop(old)
        self.nodes[new] = address
        self.write_config()
        renew = quote(place, "raftd tls renew --config FILE --node NEW")
        self.run(renew, FILE="cluster.yaml", NEW=new)
        options = "--host {host} --peer {peer} --client {client}".format(**address)
        command = f"{quote(place, 'raftd member replace OLD NEW')} {options}"
        process = self.spawn("replace", command, OLD=old, NEW=new)
        try:
            self.wait_for_log("replace", "waiting for it to catch up")
            self.start(new)
            assert process.wait(TIMEOUT_S) == 0
        finally:
            process.kill()
        self.wait_for_voters(*self.nodes)
