"""Record the stored data of a released version, and the replies of its interfaces.

    python -m tests.releases.make_data 0.8.0-level-12

starts a node of that version on loopback, fills it, sends requests, and writes two files to
`recorded`: `NAME.tar.xz` (the data directory with a snapshot and the log after it, a backup and
an encrypted backup) and `NAME.json` (each request and its reply).
"""

import argparse
import json
import os
import socket
import subprocess
import tarfile
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import yaml

from raftd.testing.local_cluster import free_ports, wait_for
from tests.releases.fill import fill_after_snapshot, fill_queue, hold_connections
from tests.releases.node_requests import Node, call, send
from tests.releases.versions import RECORDED, RELEASED, RELEASES, Release, find_release, installed

CLUSTER = "released"
#: The log keeps this address, and clients may try it: no node but this one listens there.
HOST = "127.0.77.1"
PASSPHRASE = "correct horse battery staple"
#: Commands that find the node in a configuration; the others in `$RAFTD_URL`.
OPERATE = ("member", "user", "audit")
#: Commands that read the data directory; the others connect to the node.
FILE_COMMANDS = ("log dump --json", "job 1 --json")
#: Requests of a user with few rights; some are refused.
WORKER_REQUESTS = (
    *("GET /v1/tubes", "GET /v1/tubes/mail", "GET /v1/tubes/dead", "GET /v1/jobs/3"),
    *("GET /v1/policies", "GET /v1/users", "GET /v1/session", "POST /v1/tubes/mail/kick"),
    *("DELETE /v1/tubes/empty", "GET /topic", "client [24, 1]", "client [33, 1]"),
)
NODE_COMMANDS = {
    1: ("status --json", "member list --json"),
    6: (
        *("status --json", "member list --json", "user list --json", "audit --json"),
        *("tubes --json", "stats --json", "stats mail --json", "tube show"),
        *("peek 3 --json", "peek --tube dead --json"),
        *("schedule list --json", "schedule show report --json"),
    ),
}
NODE_COMMANDS |= {level: NODE_COMMANDS[6] for level in RELEASED if level > 6}


class Released:
    """A node of a released version with its own configuration, and its commands."""

    def __init__(self, programs: Path, place: Path) -> None:
        self._programs = programs
        self.place = place
        line, client, peer, http = free_ports(4)
        self.node = Node(HOST, line, client, http)
        #: The token of a user with few rights.
        self.worker = ""
        address = {"host": HOST, "line": line, "client": client, "peer": peer, "http": http}
        settings = {"cluster": CLUSTER, "data": "data", "snapshot_log_bytes": 1 << 20}
        self.config = place / "cluster.yaml"
        self.config.write_text(yaml.safe_dump({**settings, "nodes": {1: address}}))
        # The released version must not import the current code.
        self._environment = {**os.environ, "PYTHONPATH": "", "RAFTD_URL": self.url}

    @property
    def url(self) -> str:
        return f"raftd://{HOST}:{self.node.client}"

    def log_in(self, token: str) -> None:
        self.node = self.node._replace(token=token)
        self._environment["RAFTD_TOKEN"] = token

    def start(self) -> subprocess.Popen[bytes]:
        twistd = [str(self._programs / "twistd"), "-n", "--pidfile=", "raftd"]
        with (self.place / "node.log").open("wb") as log:
            process = subprocess.Popen(
                [*twistd, "--config", str(self.config)],
                cwd=self.place,
                env=self._environment,
                stdout=log,
                stderr=log,
            )
        wait_for(self._leads, description="a node that leads")
        return process

    def _leads(self) -> bool:
        try:
            return bool(call(self.node, "GET", "/v1/tubes")[0] == 200)
        except OSError:
            return False

    def program(self, name: str) -> str:
        return str(self._programs / name)

    def run(self, program: str, *arguments: str) -> str:
        """Return the output of a program of the version."""
        return subprocess.run(
            [self.program(program), *arguments],
            cwd=self.place,
            env=self._environment,
            stdout=subprocess.PIPE,
            check=True,
            text=True,
        ).stdout

    def call(self, *what: Any) -> list[Any]:
        reply = call(self.node, *what)
        if reply[0] >= 300:
            raise AssertionError(f"{what}: {reply}")
        return reply

    def send_lines(self, lines: bytes) -> None:
        """Send lines to the line listener, and close the connection after the last reply."""
        with socket.create_connection((HOST, self.node.line)) as connection:
            connection.sendall(lines + b"quit\r\n")
            while connection.recv(1000):
                pass


def fill(version: Released, level: int) -> None:
    """Create everything that the version knows, with a snapshot before the last changes."""
    script = str(Path(__file__).parent / "fill.py")
    backup = ["backup", "--config", str(version.config), "online.raftd"]
    take_snapshot = partial(version.run, "raftd", *backup)
    login = b""
    fill_queue(version.call, version.send_lines)
    if level > 1:
        version.run("python", script, "policies", version.url)
        if level > 6:
            version.run("python", script, "lifetimes", version.url)
        if level > 7:
            version.run("python", script, "workflows", version.url)
        if level > 10:
            version.run("python", script, "turns", version.url)
        if level > 11:
            version.run("python", script, "history", version.url)
            version.run("python", script, "steps", version.url)
        make_users(version)
        version.call("PUT", "/topic", {"topic": "owned"})
        login = f"auth root {version.node.token}\r\n".encode()
        raftd = version.program("raftd")
        take_snapshot = partial(
            version.run, "python", script, "sessions", version.url, raftd, *backup
        )
    hold_connections((HOST, version.node.line), login, take_snapshot)
    if level > 1:
        version.run("raftd", "grant", "worker", "read", "late*")
    fill_after_snapshot(version.call)
    if level > 11:
        version.run("python", script, "steps", version.url)


def make_users(version: Released) -> None:
    """Create an operator, and a user with grants, quotas, a password and a token."""
    raftd = partial(version.run, "raftd")
    version.log_in(raftd("init", "root").split()[-1])
    (version.place / "password").write_text("swordfish-7\n")
    raftd("user", "add", "worker")
    raftd("user", "add", "nobody")
    raftd("user", "passwd", "worker", "--password-file", "password")
    raftd("user", "quota", "worker", "--jobs", "50", "--bytes", "6000", "--connections", "7")
    raftd("user", "quota", "worker", "--tubes", "8")
    raftd("grant", "worker", "work", "mail*")
    raftd("grant", "worker", "read", "*")
    raftd("grant", "worker", "read", "dead", "--deny")
    version.worker = raftd("token", "create", "worker", "ci", "--expires", "36500d").split()[-1]
    raftd("user", "remove", "nobody")


def list_requests(version: Released, level: int) -> Iterator[str]:
    """Yield requests for everything that the node has."""
    (last,) = version.call("POST", "/v1/tubes/default/jobs", {"body": "last"})[1]["ids"]
    version.call("DELETE", f"/v1/jobs/{last}")
    tubes = [tube["name"] for tube in version.call("GET", "/v1/tubes")[1]["tubes"]]
    yield from ("GET /v1/tubes", "GET /v1/stats", "GET /v1/cluster")
    yield from ("GET /topic", "GET /status", "GET /healthz", "GET /readyz")
    yield from ("line list-tubes", "line stats", "client [7, 1]", "client [9, 1]")
    for id in range(1, last + 1):
        yield from (f"GET /v1/jobs/{id}", f"line stats-job {id}", f"line peek {id}")
    for tube in tubes:
        yield from (f"GET /v1/tubes/{tube}", f"line stats-tube {tube}")
        for state in ("ready", "delayed", "buried"):
            yield f"GET /v1/tubes/{tube}/next?state={state}"
    if level == 1:
        return
    yield from ("GET /v1/policies", "GET /v1/schedules", "GET /v1/users", "GET /v1/audit")
    yield from ("GET /v1/session", "client [24, 1]", "client [27, 1]", "client [30, 1]")
    yield from ("client [31, 1]", "client [32, 1]", "client [33, 1]")
    for name in ("launch", "beat", "report"):
        yield from (f"GET /v1/schedules/{name}", f'client [30, 1, "{name}"]')
    for id in range(1, last + 1):
        yield from (f"GET /v1/jobs/{id}/result", f"client [22, 1, {id}]", f"client [28, 1, {id}]")
    for tube in tubes:
        yield f"GET /v1/tubes/{tube}/dead"
        for state in ("ready", "reserved", "delayed", "buried"):
            yield f"GET /v1/tubes/{tube}/jobs?state={state}"
    if level > 7:
        yield "GET /v1/tubes/ordered/groups"
        yield from (f"GET /v1/jobs/{id}/children/results" for id in range(1, last + 1))
    if level > 11:
        yield from (f"GET /v1/jobs/{id}/checkpoints" for id in range(1, last + 1))
        yield from (f"GET /v1/jobs/{id}?history=true" for id in range(1, last + 1))
        for tube in ("recorded", "orders.fulfil", "orders.pack"):
            yield f"GET /v1/tubes/{tube}/search?outcome=any"


def run_node_command(version: Released, command: str) -> str:
    where = ["--config", str(version.config)] if command.startswith(OPERATE) else []
    if command.startswith("status"):
        where = [f"{HOST}:{version.node.client}"]
    return version.run("raftd", *command.split(), *where)


def make(release: Release) -> None:
    level = release.level
    with installed(release) as programs, TemporaryDirectory() as directory:
        place = Path(directory)
        version = Released(programs, place)
        process = version.start()
        try:
            fill(version, level)
            requests = list(list_requests(version, level))
            replies = {request: send(version.node, request) for request in requests}
            for request in requests:
                if "/next?" in request and replies[request][0] == 404:
                    del replies[request]
            if version.worker:
                worker = version.node._replace(token=version.worker)
                replies |= {
                    f"worker {request}": send(worker, request) for request in WORKER_REQUESTS
                }
            for command in NODE_COMMANDS[level]:
                replies[f"raftd {command}"] = run_node_command(version, command)
        finally:
            process.terminate()
            process.wait()
        for command in FILE_COMMANDS:
            output = version.run("raftd", *command.split(), "--data", "data")
            replies[f"raftd {command}"] = output
        backup = ["backup", "--directory", "data/1"]
        version.run("raftd", *backup, "backup.raftd")
        stored = ["data", "backup.raftd"]
        if level > 1:
            (place / "passphrase").write_text(f"{PASSPHRASE}\n")
            version.run("raftd", *backup, "encrypted.raftd", "--passphrase-file", "passphrase")
            stored += ["encrypted.raftd", "passphrase"]
        with tarfile.open(RECORDED / f"{release}.tar.xz", "w:xz") as archive:
            for name in stored:
                archive.add(place / name, name)
        write_replies(release, {"token": version.node.token, "worker": version.worker, **replies})


def write_replies(release: Release, replies: dict[str, Any]) -> None:
    """Write a request and its reply on each line."""
    lines = [f"{json.dumps(request)}: {json.dumps(reply)}" for request, reply in replies.items()]
    (RECORDED / f"{release}.json").write_text("{\n" + ",\n".join(lines) + "\n}\n")


if __name__ == "__main__":
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawTextHelpFormatter
    )
    parser.add_argument("release", choices=list(map(str, RELEASES)))
    make(find_release(parser.parse_args().release))
